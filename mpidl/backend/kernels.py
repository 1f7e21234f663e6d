"""Locate the kernel sources and load the compiled C library for this processor.

Also parses the constants in kernels/codes.h and the structs in kernels/geometry.h, so that C, CUDA
and Python share one definition.
"""

from __future__ import annotations

import ctypes
import importlib
import os
import re
from functools import cache
from pathlib import Path

import numpy as np

from mpidl.base import environment

_ENUMERATOR = re.compile(r"\b([A-Z][A-Z0-9_]*)\s*=\s*(\d+)")
_STRUCT = re.compile(r"typedef struct \{(.*?)\}\s*(\w+);", re.S)
_INCLUDE = re.compile(r'^#include "([\w./]+)"$', re.M)
_FIELDS = re.compile(r"long long ([\w, ]+);")


def kernel_folder() -> Path:
    """Return the directory that contains cuda/, cpu/, the shared headers and the built libraries.

    In a source checkout that is not installed, the directory is next to the package.
    """
    try:
        installed = importlib.import_module("mpidl._kernels")
    except ImportError:
        return Path(__file__).parents[2] / "kernels"
    return Path(installed.__path__[0])


@cache
def codes(prefix: str) -> dict[str, int]:
    """Return an enum of codes.h as a dict: `codes("ACT")` is {"relu": 0, "gelu": 1, ...}."""
    text = (kernel_folder() / "codes.h").read_text()
    return {
        name.removeprefix(f"{prefix}_").lower(): int(number)
        for name, number in _ENUMERATOR.findall(text)
        if name.startswith(f"{prefix}_")
    }


@cache
def structs() -> dict[str, np.dtype[np.void]]:
    """Return the structs of geometry.h as NumPy record dtypes, by name. All fields are int64."""
    text = (kernel_folder() / "geometry.h").read_text()
    dtypes = {}
    for body, name in _STRUCT.findall(text):
        fields = [f.strip() for line in _FIELDS.findall(body) for f in line.split(",")]
        dtypes[name] = np.dtype([(field, np.int64) for field in fields])
    return dtypes


# The x86-64 psABI levels, best first, each with the /proc/cpuinfo flags that it requires
LEVELS: dict[str, frozenset[str]] = {
    "v4": frozenset(
        {"avx512f", "avx512bw", "avx512cd", "avx512dq", "avx512vl", "avx2", "fma", "bmi2"}
    ),
    "v3": frozenset({"avx2", "fma", "bmi1", "bmi2", "f16c", "movbe", "abm"}),
    "v2": frozenset({"sse4_2", "ssse3", "popcnt", "cx16"}),
    "generic": frozenset(),
}


def cpu_flags() -> frozenset[str]:
    """Return the instruction-set flags of this processor, or an empty set if unknown."""
    try:
        lines = Path("/proc/cpuinfo").read_text().splitlines()
    except OSError:
        return frozenset()
    flags = (line.split(":", 1)[1].split() for line in lines if line.startswith("flags"))
    return frozenset(next(flags, []))


def supported_levels() -> list[str]:
    """Return the instruction-set levels that this CPU supports and for which a C library is built.

    The best level comes first. If MPIDL_CPU_LEVEL is set, all other levels are excluded, so the
    result may be empty.
    """
    wanted = environment.CPU_LEVEL.value
    flags = cpu_flags()
    return [
        level
        for level, needed in LEVELS.items()
        if needed <= flags and library_path(level).exists() and wanted in ("", level)
    ]


def library_path(level: str) -> Path:
    """Return the path of the C library built for instruction-set level `level`."""
    return kernel_folder() / f"libmpidl_cpu_{level}.so"


@cache
def load_library() -> tuple[ctypes.CDLL, str] | None:
    """Load the best C library for this processor.

    Unless the user has set OMP_WAIT_POLICY, idle OpenMP threads spin only long enough to bridge the
    gap between two small steps, and then sleep: longer spinning would take cores from other work.

    Returns:
        The library and its instruction-set level, or None if no library can be loaded.
    """
    if "OMP_WAIT_POLICY" not in os.environ:
        os.environ["OMP_WAIT_POLICY"] = "passive"
        os.environ.setdefault("GOMP_SPINCOUNT", "50000")  # 0.25 to 2.5 ms, by processor
    for level in supported_levels():
        try:
            return ctypes.CDLL(str(library_path(level))), level
        except OSError:
            continue
    return None


def cuda_source(family: str) -> str:
    """Return the CUDA source of one kernel family, with its headers expanded."""
    return expand_includes(_read_cuda(f"{family}.cu"))


def _read_cuda(name: str) -> str:
    return (kernel_folder() / "cuda" / name).read_text().replace("#pragma once\n", "")


def expand_includes(text: str, included: set[str] | None = None) -> str:
    """Replace each `#include "NAME"` of CUDA source text with that header, once for each header.

    NVRTC could do this itself, but CuPy's cache would not detect changes to the headers.

    Args:
        included: Receives the names of the headers.
    """
    names = set() if included is None else included

    def expand(match: re.Match[str]) -> str:
        if match[1] in names:
            return ""
        names.add(match[1])
        return expand_includes(_read_cuda(match[1]), names)

    return _INCLUDE.sub(expand, text)


def cuda_families() -> list[str]:
    """Return the names of all CUDA source files, without suffix."""
    return sorted(path.stem for path in (kernel_folder() / "cuda").glob("*.cu"))
