"""Finds the user's own files that a file imports, without executing any of them.

Import statements count wherever they are, also inside functions. Installed packages are not
followed.
"""

# ruff: noqa: PTH112, PTH113 (the methods of Path raise for unreadable folders on sys.path)
from __future__ import annotations

import ast
import importlib.util
import os
import sys
import warnings
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from importlib.machinery import EXTENSION_SUFFIXES
from itertools import islice
from os.path import isdir, isfile
from pathlib import Path, PurePosixPath

from mpidl.base.files import reading
from mpidl.base.usercode.local import is_installed

INIT = "__init__.py"
MAX_PACKAGE_FILES = 1000  # a larger package is a library
_NEVER_RUN = ("__name__ == '__main__'", "TYPE_CHECKING", "typing.TYPE_CHECKING")
_EVERYTHING = "*"  # as the last part of a name: all modules of a package
added_folders: set[str] = set()  # that mpidl has appended to sys.path for earlier models


@dataclass(frozen=True)
class ImportedFile:
    """A Python file that a model imports.

    Attributes:
        relative: Its path below the folder that it is imported from, such as "nets/__init__.py".
        path: The file that `content` was read from, which may be a run's copy.
    """

    relative: str
    path: Path
    content: bytes

    @property
    def is_package(self) -> bool:
        """Whether the file is the `__init__.py` of a package."""
        return PurePosixPath(self.relative).name == INIT

    @property
    def module(self) -> str:
        """The dotted name under which the file is imported."""
        path = PurePosixPath(self.relative)
        return ".".join((path.parent if self.is_package else path.with_suffix("")).parts)

    def imported_names(self) -> tuple[str, ...]:
        """Return the absolute names of the modules that the file may import."""
        package = self.module if self.is_package else self.module.rpartition(".")[0]
        return imported_names(self.content, package)


@lru_cache(maxsize=4096)
def imported_names(content: bytes, package: str) -> tuple[str, ...]:
    """Return the absolute names of the modules that source code in a package may import."""
    try:
        with warnings.catch_warnings(action="ignore"):
            waiting: list[ast.AST] = [ast.parse(content)]
    except (SyntaxError, ValueError, RecursionError, MemoryError):
        return ()  # executing the file reports the error
    names: list[str] = []
    while waiting:
        node = waiting.pop()
        if isinstance(node, ast.If) and _is_never_true(node.test):
            waiting += node.orelse
            continue
        waiting += ast.iter_child_nodes(node)
        for name in _names_in(node, package):
            with suppress(ImportError):  # a relative import outside a package
                names.append(importlib.util.resolve_name(name, package))
    return tuple(dict.fromkeys(names))


def _is_never_true(test: ast.expr) -> bool:
    simple = isinstance(test, ast.Name | ast.Attribute | ast.Compare)
    return simple and len(list(ast.walk(test))) < 8 and ast.unparse(test) in _NEVER_RUN


def _names_in(node: ast.AST, package: str) -> list[str]:
    if isinstance(node, ast.Import):
        return [alias.name for alias in node.names]
    if isinstance(node, ast.ImportFrom):
        base = "." * node.level + (node.module or "")
        return [base, *(f"{base}{'.' if node.module else ''}{alias.name}" for alias in node.names)]
    if not isinstance(node, ast.Call) or not node.args:
        return []
    function = getattr(node.func, "attr", getattr(node.func, "id", ""))
    if function not in ("import_module", "__import__"):
        return []
    start = node.args[0]
    if isinstance(start, ast.Constant):
        return [str(start.value)]
    # A computed name can be any module of the package that it begins with.
    while isinstance(start, ast.BinOp | ast.JoinedStr) and getattr(start, "values", True):
        start = start.left if isinstance(start, ast.BinOp) else start.values[0]
    text = str(start.value) if isinstance(start, ast.Constant) else ""
    parent = text.partition("%")[0].rpartition(".")[0] or package
    return [f"{parent}.{_EVERYTHING}"] if parent else []


class Folders:
    """The folders that the imports of a file are searched in, in Python's order.

    Args:
        entry: The file that the settings name.
        module: The dotted name of that file, if the settings name it as a module.
    """

    def __init__(self, entry: Path, module: str = "") -> None:
        entry = entry.absolute()
        depth = module.count(".") + (entry.name == INIT and bool(module))
        home = entry.parents[min(depth, len(entry.parents) - 1)]
        searched = [folder for folder in sys.path if folder not in added_folders]
        self._all = [Path(folder).absolute() for folder in (*searched, str(home), ".")]
        listed = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
        local = (str(home), ".", *sys.path[:1], *listed)
        self._local = {Path(folder).absolute() for folder in local}

    def locate(self, top: str) -> list[Path]:
        """Return the user's file or folders for a top-level module name; [] for a library."""
        if top in sys.stdlib_module_names or top in ("mpidl", "__main__"):
            return []
        places = _locate(top, self._all)
        if not all(place.parent in self._local and _is_source(place) for place in places):
            return []
        return places


def _locate(name: str, folders: Sequence[Path]) -> list[Path]:
    """Search `folders` for a module; return its file, its package folder, or namespace folders."""
    portions = []
    for folder in dict.fromkeys(folders) if name.isidentifier() else ():
        if isfile(folder / name / INIT):
            return [folder / name]
        for suffix in (*EXTENSION_SUFFIXES, ".py"):
            if isfile(folder / f"{name}{suffix}"):
                return [folder / f"{name}{suffix}"]
        if isdir(folder / name):
            portions.append(folder / name)
    return portions


def _is_source(place: Path) -> bool:
    """Return whether a module or package is the user's Python code, and not a library."""
    if is_installed(place) or any(place.parent.glob("*.dist-info")):
        return False
    if not (place / INIT).is_file():
        return place.is_dir() or place.suffix == ".py"
    suffixes = [path.suffix for path in islice(_package_files(place), MAX_PACKAGE_FILES + 1)]
    return len(suffixes) <= MAX_PACKAGE_FILES and ".so" not in suffixes


def _package_files(folder: Path) -> Iterator[Path]:
    """Yield the Python files and compiled extensions of a package and its subpackages."""
    for path in sorted(folder.iterdir()):
        if path.suffix in (".py", ".so"):
            yield path
        elif not path.is_symlink() and isfile(path / INIT):
            yield from _package_files(path)


def find_imports(content: bytes, entry: Path, module: str = "") -> tuple[ImportedFile, ...]:
    """Read the user's files that a file imports, directly or indirectly, sorted by name.

    Args:
        content: The source code of the file.
        entry: The location of the file.
        module: The dotted name of the file, if the settings name it as a module.
    """
    if module and is_installed(entry):
        return ()
    folders = Folders(entry, module)
    package = module if entry.name == INIT else module.rpartition(".")[0]
    waiting = [module, *imported_names(content, package)]
    places: dict[str, list[Path]] = {}
    files = []
    while waiting:
        name = waiting.pop()
        parent, _, last = name.rpartition(".")
        if not name or name in places:
            continue
        if parent and parent not in places:
            waiting += [name, parent]
            continue
        inside = [place for place in places.get(parent, ()) if place.is_dir()]
        places[name] = _locate(last, inside) if parent else folders.locate(name)
        if last == _EVERYTHING:
            waiting += _submodules(parent, inside)
        file = _read(name, places[name])
        is_entry = name == module if module else name == entry.stem
        if file is not None and not (is_entry and (module or _is_same(file.path, entry))):
            files.append(file)
            waiting += file.imported_names()
    return tuple(sorted(files, key=lambda file: file.relative))


def _is_same(first: Path, second: Path) -> bool:
    return os.path.realpath(first) == os.path.realpath(second)


def _submodules(package: str, folders: list[Path]) -> list[str]:
    paths = [path.relative_to(folder) for folder in folders for path in _package_files(folder)]
    modules = [path.parent if path.name == INIT else path.with_suffix("") for path in paths]
    return [".".join((package, *path.parts)) for path in modules if path.stem != "__main__"]


def _read(name: str, places: list[Path]) -> ImportedFile | None:
    if not places:
        return None
    is_package = places[0].is_dir()
    path = places[0] / INIT if is_package else places[0]
    if path.suffix != ".py" or not path.is_file():
        return None
    relative = name.replace(".", "/") + (f"/{INIT}" if is_package else ".py")
    with reading(path):
        return ImportedFile(relative, path, path.read_bytes())
