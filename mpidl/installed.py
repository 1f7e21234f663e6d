"""Import hooks that find mpidl's compiled kernels, and reduce file system calls at start-up.

In a clone, Python imports the local sources, but `pip install .` puts the compiled kernels only
into the environment.

`mpidl/__init__.py` imports this module first, so it must import little itself.
"""

from __future__ import annotations

import atexit
import filecmp
import marshal
import os
import sys
from contextlib import suppress
from importlib import machinery
from importlib.machinery import ModuleSpec
from importlib.util import MAGIC_NUMBER, cache_from_source, spec_from_file_location
from typing import TYPE_CHECKING, Any
from zlib import crc32

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from pathlib import Path

SOURCES = ("*.h", "cpu/*.[ch]", "cuda/*.cu*", "python/*.c")

# The top-level modules in the `BytecodeBundle`, and all that `ListingFinder` handles
BUNDLED = sys.stdlib_module_names | {
    *("mpidl", "numpy", "h5py", "mpi4py", "msgspec", "ml_dtypes", "threadpoolctl"),
    "typing_extensions",
}
# Not bundled: they are large, or few ranks import them
LIBRARIES = BUNDLED | {"cupy", "cupyx", "torch", "sympy", "tensorboardX", "google", "matplotlib"}
MAX_BUNDLE_BYTES = 16 << 20
# Of `mpidl.environment.RANK_VARIABLES`; that module's imports would come before the finder
RANK_SUFFIXES = ("_RANK", "_RANKID", "_PROCID")
_SUFFIXES = (
    *machinery.EXTENSION_SUFFIXES,
    *machinery.SOURCE_SUFFIXES,
    *machinery.BYTECODE_SUFFIXES,
)


class BytecodeBundle:
    """A single cache file with the bytecode of many modules, so that ranks open fewer files.

    The file is in mpidl's `__pycache__`. Like a .pyc file, an entry is used only if it has the
    modification time and size of its source file. A missing or corrupt bundle counts as empty.
    """

    def __init__(self, path: str) -> None:
        self._path = path
        self._entries: dict[str, bytes] = {}
        self._used: dict[str, bytes] = {}
        self._is_outdated = False
        with suppress(OSError, EOFError, ValueError, TypeError), open(path, "rb") as file:
            checksum, content = file.read(4), file.read()
            if checksum == crc32(content).to_bytes(4):
                self._entries = dict(marshal.loads(content))

    def read(self, path: str, header: bytes, read_file: Callable[[str], bytes]) -> bytes:
        """Return a .pyc file's contents, from this cache if its copy starts with `header`."""
        content = self._entries.get(path, b"")
        if not content.startswith(header):
            content = read_file(path)
            self._is_outdated |= content.startswith(header)
        if content.startswith(header):
            self._used[path] = content
        return content

    def save(self) -> None:
        """Rewrite the cache file if it lacked modules that were imported. Ignore write errors."""
        if not self._is_outdated or sys.dont_write_bytecode:
            return
        entries = self._entries | self._used
        if sum(map(len, entries.values())) > MAX_BUNDLE_BYTES:  # such as of other environments
            entries = dict(self._used)
        content, partial = marshal.dumps(entries), f"{self._path}.{os.urandom(4).hex()}"
        with suppress(OSError):
            try:
                with open(partial, "xb") as file:
                    file.write(crc32(content).to_bytes(4) + content)
                os.replace(partial, self._path)
            except OSError:
                os.unlink(partial)


class _BundleLoader(machinery.SourceFileLoader):
    """Loads a source module as usual, but reads its bytecode through a `BytecodeBundle`."""

    bundle: BytecodeBundle
    _header = b""  # that valid bytecode begins with (PEP 552)

    def path_stats(self, path: str) -> Mapping[str, Any]:
        stats = super().path_stats(path)
        numbers = 0, int(stats["mtime"]), stats["size"]
        self._header = MAGIC_NUMBER + b"".join((n % 2**32).to_bytes(4, "little") for n in numbers)
        return stats

    def get_data(self, path: str) -> bytes:
        if self._header and str(path).endswith(".pyc"):
            return self.bundle.read(path, self._header, super().get_data)
        return super().get_data(path)


class ListingFinder:
    """Import hook that finds the modules of `LIBRARIES` in cached directory listings.

    For each import, Python's `PathFinder` calls stat on every directory of the search path and on
    each candidate file. On a parallel file system, thousands of ranks send these calls to one
    metadata server. This finder lists each directory once and makes the same choice. It leaves
    everything except regular packages and modules to `PathFinder`. Bytecode is still checked
    against its source file.
    """

    def __init__(self, bundle: BytecodeBundle) -> None:
        self._bundle = bundle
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
                return spec_from_file_location(name, file, loader=self._loader(name, file))
        return None

    def _loader(self, name: str, file: str) -> _BundleLoader | None:
        """Return the loader for a bundled module, or None for Python's default loader."""
        if not file.endswith(".py") or name.partition(".")[0] not in BUNDLED:
            return None
        loader = _BundleLoader(name, file)
        loader.bundle = self._bundle
        return loader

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
    ranks = {rank for name, rank in os.environ.items() if name.endswith(RANK_SUFFIXES)}
    if not ranks or machinery.PathFinder not in sys.meta_path:
        return
    bundle = BytecodeBundle(cache_from_source(__file__, optimization="bundle"))
    # Just before `PathFinder`, so that other import hooks keep their priority
    sys.meta_path.insert(sys.meta_path.index(machinery.PathFinder), ListingFinder(bundle))
    if ranks == {"0"}:
        atexit.register(bundle.save)


def find_kernels() -> ModuleSpec | None:
    """Return the module spec of `mpidl._kernels`.

    The spec refers to an in-place build, or to an installed build that was compiled from the same
    kernel sources.
    """
    from pathlib import Path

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
