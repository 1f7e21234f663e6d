"""Connect the real CuPy to the interpreter. This must happen before `import cupy`.

CuPy's Cython modules call the CUDA API through function pointers, which they take from capsules
when they are imported. Each pointer is replaced by a generated C function that calls Python.
"""

import ctypes
import hashlib
import os
import re
import subprocess
import sys
import sysconfig

from tests.gpu.ptx import libraries, runtime
from tests.paths import cache_folder

_CALLS = vars(runtime.CALLS)


def install():
    """Make `import cupy` use the interpreter."""
    assert "cupy" not in sys.modules, "CuPy has already taken its function pointers"
    os.environ["CUPY_ACCELERATORS"] = ""  # CUB and cuTENSOR are compiled code
    os.environ["CUPY_CACHE_DIR"] = str(cache_folder(f"ptx/sm_{runtime.ARCHITECTURE}"))
    from cupy_backends.cuda import api

    __import__(api.__name__, fromlist=["driver", "runtime"])
    _redirect(api.driver, api.runtime)
    import cupy

    target = f"-arch=compute_{runtime.ARCHITECTURE}", "ptx"
    cupy.cuda.compiler._get_arch_for_options_for_nvrtc = lambda arch=None: target
    libraries.replace(cupy)


def _redirect(*modules):
    python = ctypes.pythonapi
    python.PyCapsule_GetName.restype = ctypes.c_char_p
    capsules = {}
    for module in modules:
        for name in _CALLS.keys() & module.__pyx_capi__.keys():
            capsules[name] = ctypes.py_object(module.__pyx_capi__[name])
        for name in _CALLS.keys() & vars(module).keys():
            setattr(module, name, _CALLS[name])
    functions = [
        _write_function(name, python.PyCapsule_GetName(capsules[name]).decode())
        for name in sorted(capsules)
    ]
    library = _compile("\n".join(["#include <Python.h>", "PyObject *calls;", *functions]))
    ctypes.c_void_p.in_dll(library, "calls").value = id(_CALLS)
    python.Py_IncRef(ctypes.py_object(_CALLS))  # CuPy frees memory while Python shuts down
    for name, capsule in capsules.items():
        python.PyCapsule_SetPointer(capsule, ctypes.cast(library[f"soft_{name}"], ctypes.c_void_p))


def _write_function(name, signature):
    """Return a C function with a capsule's signature that calls `calls[name]`."""
    result, listed = re.fullmatch(r"(.*?) ?\((.*)\)", signature).groups()
    kinds = [kind.strip() for kind in listed.split(",") if "__pyx_" not in kind and kind != "void"]
    result = "PyObject *" if "*" in result else result
    parameters = ", ".join(f"{kind} a{index}" for index, kind in enumerate(kinds)) or "void"
    codes = "".join("O" if "*" in kind else "L" for kind in kinds)
    values = "".join(f", {'(long long)' * (code == 'L')}a{i}" for i, code in enumerate(codes))
    error = 0 if result != "int" else -2 if name == "funcGetAttribute" else -1  # Cython's `except`
    unbox = "PyFloat_AsDouble" if result == "float" else "PyLong_AsLongLong"
    ending = f"if (!r) return {error}; {result} v = {unbox}(r); Py_DECREF(r); return v;"
    return (
        f"{result} soft_{name}({parameters}) {{ "
        f'PyObject *f = PyDict_GetItemString(calls, "{name}"); '
        f'PyObject *r = PyObject_CallFunction(f, "({codes})"{values}); '
        f"{'return r;' if '*' in result else ending} }}"
    )


def _compile(source):
    digest = hashlib.sha256((sys.version + source).encode()).hexdigest()[:16]
    library = cache_folder("ptx") / f"calls-{digest}.so"
    if not library.exists():
        temporary = library.with_suffix(f".{os.getpid()}")  # other ranks compile it too
        include = "-I" + sysconfig.get_paths()["include"]
        command = ["gcc", "-shared", "-fPIC", "-xc", "-", include, "-o", temporary]
        subprocess.run(command, input=source, text=True, check=True)
        temporary.replace(library)
    return ctypes.CDLL(str(library))
