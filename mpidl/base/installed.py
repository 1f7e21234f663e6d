"""Finds mpidl's compiled kernels and its manual, and reduces file system calls at start-up.

In a clone, Python imports the local sources, but `pip install .` puts the compiled kernels only
into the environment.

`mpidl/__init__.py` imports this module first, so it must import little itself.
"""

from __future__ import annotations

import filecmp
import os
import sys
from importlib import machinery
from importlib.machinery import ModuleSpec
from importlib.util import spec_from_file_location
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

SOURCES = ("*.h", "cpu/*.[ch]", "cuda/*.cu*", "python/*.c")

# The top-level modules that `ListingFinder` handles
LIBRARIES = sys.stdlib_module_names | {
    *("mpidl", "numpy", "h5py", "mpi4py", "msgspec", "ml_dtypes", "threadpoolctl", "cupy", "cupyx"),
    *("typing_extensions", "torch", "sympy", "tensorboardX", "google", "matplotlib"),
}
# Of `mpidl.base.environment.RANK_VARIABLES`; that module's imports would come before the finder
RANK_SUFFIXES = ("_RANK", "_RANKID", "_PROCID")
_SUFFIXES = (
    *machinery.EXTENSION_SUFFIXES,
    *machinery.SOURCE_SUFFIXES,
    *machinery.BYTECODE_SUFFIXES,
)


class ListingFinder:
    """Import hook that finds the modules of `LIBRARIES` in cached directory listings.

    For each import, Python's `PathFinder` calls stat on every directory of the search path and on
    each candidate file. On a parallel file system, thousands of ranks send these calls to one
    metadata server. This finder lists each directory once and makes the same choice. It leaves
    everything except regular packages and modules to `PathFinder`. Bytecode is still checked
    against its source file.
    """

    def __init__(self) -> None:
        self._listings: dict[str, frozenset[str] | None] = {}

    def invalidate_caches(self) -> None:
        """Forget the listings; called by `importlib.invalidate_caches`."""
        self._listings.clear()

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: object = None
    ) -> ModuleSpec | None:
        """Return the spec of a module, or None to leave the search to other finders."""
        if name.partition(".")[0] not in LIBRARIES or target is not None:
            return None
        last = name.rpartition(".")[2]
        for entry in sys.path if path is None else path:
            finder = sys.path_importer_cache.get(entry)
            if not isinstance(entry, str) or not isinstance(finder, machinery.FileFinder | None):
                return None
            try:
                folder = os.path.abspath(entry)
            except OSError:  # the working directory was deleted
                return None
            if (names := self._list(folder)) is None:
                return None
            package = os.path.join(folder, last)
            file = self._find_file(package, "__init__") if last in names else None
            if file := file or self._find_file(folder, last):
                return spec_from_file_location(name, file)
        return None

    def _find_file(self, folder: str, stem: str) -> str | None:
        names = self._list(folder) or ()
        return next((os.path.join(folder, stem + s) for s in _SUFFIXES if stem + s in names), None)

    def _list(self, folder: str) -> frozenset[str] | None:
        """Return the names in a directory; None if it cannot be listed, such as a zip file."""
        if folder not in self._listings:
            try:
                self._listings[folder] = frozenset(os.listdir(folder))
            except FileNotFoundError:
                self._listings[folder] = frozenset()
            except OSError:
                self._listings[folder] = None
        return self._listings[folder]


def reduce_path_lookups() -> None:
    """Install a `ListingFinder` if a launcher has started this process as a rank of a job."""
    is_rank = any(name.endswith(RANK_SUFFIXES) for name in os.environ)
    if is_rank and machinery.PathFinder in sys.meta_path:
        # Just before `PathFinder`, so that other import hooks keep their priority
        sys.meta_path.insert(sys.meta_path.index(machinery.PathFinder), ListingFinder())


def locate_pages(text: str) -> str:
    """Replace the manual's pages in a message, such as docs/guide/jobs.md, by their real paths.

    A path that can be opened from the working directory stays, as in the root of a clone.
    """
    if "docs/" not in text:
        return text
    import re

    package = os.path.dirname(os.path.dirname(os.path.realpath(__file__)))
    manual = os.path.join(package, "_docs")
    if not os.path.isdir(manual):
        manual = os.path.join(os.path.dirname(package), "docs")

    def locate(match: re.Match[str]) -> str:
        path = os.path.join(manual, match[1])
        return path if os.path.isfile(path) and not os.path.exists(match[0]) else match[0]

    located = re.sub(r"(?<![\w/.-])docs/([\w-]+/[\w/-]+\.md)", locate, text)
    return text if located == text else located  # a `MessageText` keeps its type


def find_kernels() -> ModuleSpec | None:
    """Return the module spec of `mpidl._kernels`.

    The spec refers to an in-place build, or to an installed build that was compiled from the same
    kernel sources.
    """
    from pathlib import Path

    sources = Path(__file__).parents[2] / "kernels"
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
