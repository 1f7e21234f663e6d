"""Compiles a CUDA source with g++ against host_cuda.h and launches its kernels on NumPy arrays.

Arguments are checked against the kernel's signature as strictly as a GPU would need them: kind,
dtype and contiguity.
"""

from __future__ import annotations

import ctypes
import hashlib
import math
import os
import re
import subprocess
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from typing import Any

import ml_dtypes
import numpy as np

from mpidl.backend.kernels import structs
from tests.gpu.mock_cupy.compiler import require_compiler
from tests.paths import cache_folder

HEADER = Path(__file__).with_name("host_cuda.h")
KERNEL = re.compile(
    r'extern "C" __global__ void\s+(?:__launch_bounds__\([^)]*\)\s+)?(\w+)\(([^)]*)\)\s*\{', re.S
)
FUNCTION = re.compile(r"__device__[^;{}()]*?(\w+)\s*\([^;{}]*?\)\s*(?:const\s*)?\{")
MEETING = re.compile(r"__sync|__shfl|__shared__|mma|load_matrix|copy_async")
REALS = {"float": np.float32, "double": np.float64, "f16": np.float16, "bf16": ml_dtypes.bfloat16}
SCALARS = {
    "i64": np.int64,
    "int": np.int32,
    "u16": np.uint16,
    "u8": np.uint8,
    "i8": np.int8,
    "unsigned": np.uint32,
    "float": np.float32,
    "double": np.float64,
}


class HostModule:
    """Like cupy.RawModule: code and options in, functions out."""

    order = 0  # 0 forward, 1 reversed, more: a random order with that seed

    def __init__(self, code: str, options: Sequence[str] = ()) -> None:
        real = next((option[7:] for option in options if option.startswith("-DREAL=")), "float")
        self.types: dict[str, Any] = (
            SCALARS
            | structs()
            | {
                "REAL": REALS[real],
                "ACC": np.float64 if real == "double" else np.float32,
            }
        )
        self.signatures = {name: _parameters(text) for name, text in KERNEL.findall(code)}
        bodies = {m.group(1): _body(code, m.end()) for m in KERNEL.finditer(code)}
        meeting = _meeting(code)
        self.cooperative = {name: meeting(body) for name, body in bodies.items()}
        # PyDLL: only one kernel at a time, since a library has the state of one block
        self.library = ctypes.PyDLL(str(_compile(code, options, self.signatures)))

    def get_function(self, name: str) -> Any:
        """A kernel that runs at once on NumPy arrays."""
        if name not in self.signatures:
            raise KeyError(f"no kernel {name!r}")

        def launch(grid: tuple[int, ...], block: tuple[int, ...], args: tuple[Any, ...]) -> None:
            kinds = self.signatures[name]
            packed = [
                self._argument(name, kind, arg) for kind, arg in zip(kinds, args, strict=True)
            ]
            self.bind(name, grid, block, packed)()

        return launch

    def bind(
        self,
        name: str,
        grid: tuple[int, ...],
        block: tuple[int, ...],
        packed: Sequence[np.ndarray[Any, Any]],
    ) -> Callable[[], None]:
        """A launch that can run later; `packed` has each argument as bytes in memory."""
        assert 0 < math.prod(block) <= 1024, f"{name}: block {block}"
        assert grid[0] < 2**31 and min(grid) >= 1 and max(grid[1:], default=1) < 65536, (
            f"{name}: grid {grid}"
        )
        function = getattr(self.library, f"launch_{name}")
        function.restype = ctypes.c_char_p
        pointers = (ctypes.c_void_p * len(packed))(*[value.ctypes.data for value in packed])
        extents = [(ctypes.c_uint * 3)(*(*e, 1, 1)[:3]) for e in (grid, block)]

        def work(held: Any = packed) -> None:
            problem = function(*extents, pointers, int(self.cooperative[name]), self.order)
            assert problem is None, f"{name}: {problem.decode()}"

        return work

    def _argument(self, kernel: str, kind: tuple[str, bool], arg: Any) -> np.ndarray[Any, Any]:
        """One argument as bytes in memory: the address of an array, or the value of a scalar."""
        base, pointer = kind
        wanted = np.dtype(self.types[base])
        if pointer and isinstance(arg, np.uint64) and arg == 0:
            return np.array([arg])  # a null pointer
        if pointer:
            assert isinstance(arg, np.ndarray) and arg.dtype == wanted, (
                f"{kernel}: {base}* got {type(arg)} {arg.dtype}"
            )
            strided = (
                kernel.startswith("attention") and arg.strides[-1] == arg.itemsize
            )  # these are told the strides
            assert arg.flags.c_contiguous or strided, (
                f"{kernel}: {base}* got an array that is not contiguous"
            )
            return np.array([arg.ctypes.data], np.uint64)
        # CuPy takes numbers as NumPy scalars, but records of any size only as arrays without axes
        kind = np.ndarray if wanted.names else np.generic
        assert isinstance(arg, kind) and arg.dtype == wanted and not arg.ndim, (
            f"{kernel}: {base} got {type(arg)} {arg!r}"
        )
        return np.array([arg])


def _parameters(text: str) -> list[tuple[str, bool]]:
    """(base type, is a pointer) for each parameter."""
    result = []
    for parameter in text.split(","):
        words = (
            parameter.replace("const", "").replace("__restrict__", "").replace("*", " * ").split()
        )
        result.append((words[0], "*" in words))
    return result


def _body(code: str, start: int) -> str:
    depth, end = 1, start
    while depth:
        depth += {"{": 1, "}": -1}.get(code[end], 0)
        end += 1
    return code[start:end]


def _meeting(code: str) -> Callable[[str], bool]:
    """Tells of the body of a function whether threads wait for each other in it, or in what it
    calls.
    """
    waiting = {match.group(1): _body(code, match.end()) for match in FUNCTION.finditer(code)}
    found: set[str] = set()

    def meets(body: str) -> bool:
        return bool(MEETING.search(body)) or not found.isdisjoint(re.findall(r"\w+", body))

    while more := {name for name, body in waiting.items() if meets(body)} - found:
        found |= more
    return meets


@cache
def _compiler_version() -> str:
    require_compiler()
    command = ["g++", "-dumpfullversion", "-dumpmachine"]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


def _compile(
    code: str, options: Sequence[str], signatures: dict[str, list[tuple[str, bool]]]
) -> Path:
    launchers = []
    for name, parameters in signatures.items():
        args = ", ".join(
            f"*({base}{'*' if pointer else ''}*)a[{i}]"
            for i, (base, pointer) in enumerate(parameters)
        )
        launchers.append(f"static void call_{name}(void **a) {{ {name}({args}); }}")
        launchers.append(
            f'extern "C" const char *launch_{name}'
            "(const unsigned *g, const unsigned *b, void **a, int c, int s) "
            f"{{ return launch(call_{name}, g, b, a, c, s); }}"
        )
    text = "\n".join([HEADER.read_text(), code, *launchers])
    key = hashlib.sha256(repr((text, tuple(options), _compiler_version())).encode()).hexdigest()
    library = cache_folder("mock-gpu") / f"{key[:20]}.so"
    if not library.exists():
        partial = library.with_suffix(f".{os.getpid()}.{id(text)}.partial")
        flags = [option for option in options if option.startswith(("-D", "-I"))]
        command = [
            "g++",
            "-std=c++17",
            "-O2",
            "-shared",
            "-fPIC",
            "-D_GLIBCXX_BITS_SPECFUN_H",  # unused, and half of the time to parse <cmath>
            *flags,
            "-xc++",
            "-",
            "-o",
            str(partial),
        ]
        subprocess.run(command, input=text, check=True, capture_output=True, text=True)
        partial.replace(library)
    return library
