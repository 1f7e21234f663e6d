"""Finds the kernel sources and the compiled C library that fits this processor."""

from __future__ import annotations

import ctypes
import importlib
import os
import platform
import re
from functools import cache
from pathlib import Path

import numpy as np

from mpidl import environment

_ENUMERATOR = re.compile(r"\b([A-Z][A-Z0-9_]*)\s*=\s*(\d+)")
_STRUCT = re.compile(r"typedef struct \{(.*?)\}\s*(\w+);", re.S)
_FIELDS = re.compile(r"long long ([\w, ]+);")


def kernel_folder() -> Path:
    """The folder that holds cuda/, cpu/, the shared headers and the built libraries.

    In a copy of the sources that is not installed it lies beside the package.
    """
    try:
        installed = importlib.import_module("mpidl._kernels")
    except ImportError:
        return Path(__file__).parents[2] / "kernels"
    return Path(installed.__path__[0])


def shared_headers() -> str:
    """The text of both headers."""
    folder = kernel_folder()
    return (folder / "codes.h").read_text() + (folder / "geometry.h").read_text()


@cache
def codes(prefix: str) -> dict[str, int]:
    """The numbers of an enumeration: `codes("ACT")` is {"relu": 0, "gelu": 1, ...}."""
    text = (kernel_folder() / "codes.h").read_text()
    return {
        name.removeprefix(f"{prefix}_").lower(): int(number)
        for name, number in _ENUMERATOR.findall(text)
        if name.startswith(f"{prefix}_")
    }


@cache
def structs() -> dict[str, np.dtype[np.void]]:
    """The structs as dtypes of NumPy records, by name; all their fields are int64."""
    text = (kernel_folder() / "geometry.h").read_text()
    found = {}
    for body, name in _STRUCT.findall(text):
        fields = [f.strip() for line in _FIELDS.findall(body) for f in line.split(",")]
        found[name] = np.dtype([(field, np.int64) for field in fields])
    return found


# Best first; the flags (as the Linux kernel names them) that tell each level of the x86-64 psABI
# from the one below it.
LEVELS: dict[str, frozenset[str]] = {
    "v4": frozenset(
        {"avx512f", "avx512bw", "avx512cd", "avx512dq", "avx512vl", "avx2", "fma", "bmi2"}
    ),
    "v3": frozenset({"avx2", "fma", "bmi1", "bmi2", "f16c", "movbe", "abm"}),
    "v2": frozenset({"sse4_2", "ssse3", "popcnt", "cx16"}),
    "generic": frozenset(),
}

TENSOR_HEADER = "mma.cuh"  # needs compute capability 8.0
# For sources that name them, in the order in which they need each other
HEADERS = (
    TENSOR_HEADER,
    "counter.cuh",
    "tiles.cuh",
    "window.cuh",
    "conv.cuh",
    "strips.cuh",
    "segments.cuh",
    "rows.cuh",
    "fragments.cuh",
    "flash.cuh",
)


def cpu_flags() -> frozenset[str]:
    """The instruction-set flags of this processor; empty where the system does not say."""
    try:
        lines = Path("/proc/cpuinfo").read_text().splitlines()
    except OSError:
        return frozenset()
    flags = (line.split(":", 1)[1].split() for line in lines if line.startswith("flags"))
    return frozenset(next(flags, []))


def supported_levels() -> list[str]:
    """Built levels that this processor can run, best first.

    MPIDL_CPU_LEVEL limits them to one, or to none.
    """
    wanted = environment.CPU_LEVEL.value
    flags = cpu_flags()
    x86 = platform.machine() in ("x86_64", "AMD64")
    return [
        level
        for level, needed in LEVELS.items()
        if needed <= flags
        and (level == "generic") != x86
        and library_path(level).exists()
        and wanted in ("", level)
    ]


def library_path(level: str) -> Path:
    """Where the library of `level` lies once it has been built."""
    return kernel_folder() / f"libmpidl_cpu_{level}.so"


@cache
def load_library() -> tuple[ctypes.CDLL, str] | None:
    """The best C library for this processor and its level; None where none was built or can run.

    OpenMP is told to sleep where its threads wait, unless the user says otherwise: on a node shared
    with other ranks spinning takes the cores that they need.
    """
    os.environ.setdefault("OMP_WAIT_POLICY", "passive")
    for level in supported_levels():
        try:
            return ctypes.CDLL(str(library_path(level))), level
        except OSError:
            continue
    return None


def cuda_source(family: str) -> str:
    """The CUDA C++ text of one family of kernels, with the headers that it needs."""
    return with_headers((kernel_folder() / "cuda" / f"{family}.cu").read_text())


def with_headers(text: str) -> str:
    """CUDA C++ with the headers in front that it needs.

    In front and not by #include, since CuPy's cache does not notice that an included header has
    changed.
    """
    headers = ["common.cuh", *(name for name in HEADERS if name in text)]
    folder = kernel_folder() / "cuda"
    return shared_headers() + "".join((folder / name).read_text() for name in headers) + text


def element_types(family: str) -> tuple[str, ...]:
    """What REAL may be in a family; tensor cores take no double precision."""
    short = ("float", "f16", "bf16")
    return short if TENSOR_HEADER in cuda_source(family) else (*short, "double")


def cuda_families() -> list[str]:
    """The names of all CUDA sources."""
    return sorted(path.stem for path in (kernel_folder() / "cuda").glob("*.cu"))
