"""Lets tests and benchmarks of GPUs run where only CuPy, NumPy and ml_dtypes are installed.

Machines with GPUs that are lent for an hour often have no network. What `mpidl.nn`, `mpidl.optim`
and the steps of `mpidl.train` need of other packages is little; `prepare` puts a plain replacement
where one is missing. Reading data and settings, and exchange between ranks, need the real ones.
"""

from __future__ import annotations

import importlib
import sys
import types
from importlib.util import find_spec
from pathlib import Path

NEEDED = {"numpy": "numpy", "ml_dtypes": "ml_dtypes"}


class Anything(type):
    """A class that has every attribute."""

    def __getattr__(cls, name: str) -> type:
        if name.startswith("__"):
            raise AttributeError(name)
        return Anything(name, (), {})


class Blank(types.ModuleType):
    """A module whose names may be asked for while others are imported, and not used."""

    def __getattr__(self, name: str) -> type:
        if name.startswith("__"):
            raise AttributeError(name)
        return Anything(name, (), {})


def has(name: str) -> bool:
    """Whether a package is installed."""
    try:
        return find_spec(name) is not None
    except (ImportError, ValueError):
        return False


def prepare(*more: str) -> list[str]:
    """Make `import mpidl` work here.

    Args:
        more: Packages that are needed besides.

    Returns:
        What was replaced.

    Raises:
        SystemExit: A package that has no replacement is missing; says which.
    """
    missing = [name for name in (*NEEDED, *more) if not has(name)]
    if missing:
        words = " ".join(missing)
        sys.exit(
            f"this needs {words}: pip install {words}, or put the unpacked wheel on PYTHONPATH"
        )
    sys.path[:0] = [str(Path(__file__).parents[4])]
    replaced = []
    if not has("msgspec"):
        sys.modules["msgspec"] = importlib.import_module("scripts.bench.gpu.bare.structs")
        for part in ("json", "msgpack", "structs"):
            sys.modules[f"msgspec.{part}"] = getattr(sys.modules["msgspec"], part)
        replaced.append("msgspec")
    for name in ("h5py", "threadpoolctl"):
        if not has(name):
            sys.modules[name] = Blank(name)
            replaced.append(name)
    return replaced
