"""Gives a CPU-only PyTorch real `cuda:N` tensors in host memory, and counts what a GPU would cost.

    python -m tests.gpu.mock_torch MODE script.py ...
    python -m tests.gpu.mock_torch MODE -m mpidl ...
    MPIDL_TEST_DEVICE=MODE pytest ...

MODE is "cuda" or "rocm", both without CuPy, or "cupy": CUDA with `tests/gpu/mock_cupy`.
EMULATED_DEVICES sets the number of GPUs, and EMULATED_BYTES the memory that a process may allocate.
Work runs at once, and `order` reports what a GPU could reorder. The first use compiles the device.
"""

import atexit
import ctypes
import fcntl
import hashlib
import importlib.util
import logging
import os
import subprocess
import sys
import time
from collections import Counter
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from tests.paths import cache_folder

MODES = "cuda", "rocm", "cupy"
DEVICES = int(os.environ.get("EMULATED_DEVICES", "4"))
_LIBRARY_CODE = "site-packages/torch/", "/tests/gpu/mock_torch/", "/mock_cupy/", "contextlib"
_FIGURES = "used", "peak", "launches", "to_host", "to_device"

mode = None  # after `install`
lib = None
waits = Counter()  # host synchronizations, by place in the code
collectives = Counter()  # calls of NCCL, by name


def find_obstacle():
    """Return why the device cannot be emulated on this machine, or "" if it can."""
    from mpidl.base.extras import find_torch_vendor

    if importlib.util.find_spec("torch") is None:
        return "the emulated GPU needs PyTorch"
    if find_torch_vendor():  # it registers its own hooks and kernels for the device
        return "the emulated GPU needs a CPU build of PyTorch"
    try:
        command = ["g++", "-std=c++20", "-fsyntax-only", "-xc++", "-"]
        subprocess.run(command, input=b"#include <concepts>", check=True, capture_output=True)
    except (OSError, subprocess.CalledProcessError):
        return "the emulated GPU needs g++ with C++20"
    return ""


def build():
    """Compile the device against the installed PyTorch, and return the path of the library."""
    root = Path(importlib.util.find_spec("torch").origin).parent
    folder = Path(__file__).parent
    cache = cache_folder("emulated-device")
    inputs = folder / "device.cpp", folder / "order.cpp", folder / "order.h", root / "version.py"
    key = hashlib.sha256(b"".join(path.read_bytes() for path in inputs)).hexdigest()
    target = cache / f"{key[:20]}.so"
    if target.exists():
        return target
    if obstacle := find_obstacle():
        sys.exit(obstacle)
    with (cache / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not target.exists():
            partial = target.with_suffix(".partial")
            checker = target.with_suffix(".o")
            compiler = ["g++", "-std=c++20", "-w", "-fPIC"]
            subprocess.run([*compiler, "-O1", "-c", inputs[1], "-o", checker], check=True)
            flags = ["-O0", "-shared", f"-I{root}/include", f"-L{root}/lib", "-lc10", "-ltorch_cpu"]
            subprocess.run([*compiler, checker, inputs[0], *flags, "-o", partial], check=True)
            checker.unlink()
            partial.replace(target)
    return target


def calling_lines(count):
    """Return the innermost lines of the call stack outside PyTorch and the mocks."""
    frame = sys._getframe(1)
    lines = []
    while frame and len(lines) < count:
        if not any(part in frame.f_code.co_filename for part in _LIBRARY_CODE):
            lines.append(f"{'/'.join(Path(frame.f_code.co_filename).parts[-3:])}:{frame.f_lineno}")
        frame = frame.f_back
    return lines or ["PyTorch"]


def note_wait(reason):
    """Count a host synchronization at the line that has caused it."""
    waits[f"{calling_lines(1)[0]} {reason}"] += 1


_on_wait = ctypes.CFUNCTYPE(None, ctypes.c_char_p)(lambda reason: note_wait(reason.decode()))


def figures():
    """Return bytes in use and at the peak, operators launched, and bytes copied since the start."""
    return {name: lib.emu_counter(index) for index, name in enumerate(_FIGURES)}


@dataclass
class Cost:
    """What a block of code has cost the device.

    Attributes:
        peak: The most bytes in use, above those in use at the start.
        to_host: Bytes copied to the host.
    """

    waits: Counter = field(default_factory=Counter)
    collectives: Counter = field(default_factory=Counter)
    operators: int = 0
    peak: int = 0
    to_host: int = 0


@contextmanager
def counting():
    """Yield a `Cost`, which is filled in at the end of the block."""
    lib.emu_reset_peak()
    cost, start = Cost(), figures()
    earlier_waits, earlier_collectives = waits.copy(), collectives.copy()
    yield cost
    end = figures()
    cost.waits, cost.collectives = waits - earlier_waits, collectives - earlier_collectives
    cost.operators = end["launches"] - start["launches"]
    cost.peak, cost.to_host = end["peak"] - start["used"], end["to_host"] - start["to_host"]


def _load_library():
    """Load the library and the parts of PyTorch that it needs, but not PyTorch's Python code."""
    root = Path(importlib.util.find_spec("torch").origin).parent
    ctypes.CDLL(str(root / "lib" / "libtorch_cpu.so"))
    library = ctypes.CDLL(str(build()))
    long, pointer = ctypes.c_long, ctypes.c_void_p
    library.emu_counter.restype = library.emu_stream.restype = long
    library.emu_allocate.restype, library.emu_allocate.argtypes = pointer, [long]
    library.emu_free.argtypes, library.emu_limit.argtypes = [pointer], [long]
    library.emu_resize.argtypes = [pointer, long]
    library.emu_set_stream.argtypes = [ctypes.c_int, long]
    library.emu_generator.argtypes = [ctypes.c_int, pointer]
    return library


def _is_thread_running():
    """Return whether a thread of autograd or Gloo runs, or waits for a core."""
    for status in Path("/proc/self/task").glob("*/stat"):
        with suppress(OSError):  # the thread has ended
            _, name, state = status.read_text().split()[:3]
            if name.startswith(("(pt_autograd", "(pt_gloo")) and state == "R":
                return True
    return False


def _wait_for_threads():
    """Let PyTorch's threads release their last work before the interpreter is finalized.

    They need the GIL for it, and abort the process if they ask too late (pytorch issue 190489).
    This affects programs that exit right after a backward pass on a busy machine, as tests do.
    """
    limit = time.monotonic() + 10
    while _is_thread_running() and time.monotonic() < limit:
        time.sleep(0.002)


def install(new_mode):
    """Register the device. PyTorch looks for it once, so this must precede `import torch`."""
    global lib, mode
    assert new_mode in MODES, f"the mode must be one of {MODES}"
    assert "torch" not in sys.modules, "PyTorch has already been imported"
    mode, lib = new_mode, _load_library()
    atexit.register(_wait_for_threads)
    lib.emu_start(DEVICES)
    lib.emu_on_wait(_on_wait)
    lib.emu_limit(int(float(os.environ.get("EMULATED_BYTES", str(1 << 40)))))
    logging.getLogger("torch.utils.flop_counter").disabled = True  # it misses Triton
    from tests.gpu.mock_torch import runtime

    runtime.install(is_rocm=mode == "rocm")
    if mode == "cupy":
        from tests.gpu.mock_torch import with_cupy

        with_cupy.install()
    else:
        sys.modules["cupy"] = None  # an import fails, also if CuPy is installed
