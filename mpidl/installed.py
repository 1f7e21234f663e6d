"""Finds the compiled kernels when mpidl is imported from a source clone.

In a clone, Python imports the local sources, but `pip install .` puts the compiled kernels only
into the environment.
"""

from __future__ import annotations

import filecmp
import sys
from importlib.machinery import ModuleSpec
from pathlib import Path

SOURCES = ("*.h", "cpu/*.[ch]", "cuda/*.cu*", "python/*.c")


def find_kernels() -> ModuleSpec | None:
    """Return the module spec of `mpidl._kernels`.

    The spec refers to an in-place build, or to an installed build that was compiled from the same
    kernel sources.
    """
    sources = Path(__file__).parents[1] / "kernels"
    if any(sources.glob("*.so")):
        return _spec(sources)
    installed = (Path(entry, "mpidl", "_kernels") for entry in sys.path if entry)
    return next((_spec(folder) for folder in installed if _are_same(sources, folder)), None)


def _are_same(sources: Path, other: Path) -> bool:
    """Return whether two directories contain identical kernel sources."""
    names = sorted(
        str(path.relative_to(sources)) for kind in SOURCES for path in sources.glob(kind)
    )
    if not names or not any(other.glob("*.so")):
        return False
    return len(filecmp.cmpfiles(sources, other, names, shallow=False)[0]) == len(names)


def _spec(folder: Path) -> ModuleSpec:
    """Return a module spec that imports `folder` as the namespace package `mpidl._kernels`.

    The folder has no `__init__.py`, because it would then shadow the unrelated `kernels` package
    that the transformers library imports.
    """
    spec = ModuleSpec("mpidl._kernels", None, is_package=True)
    spec.submodule_search_locations = [str(folder)]
    return spec
