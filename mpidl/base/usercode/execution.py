"""Finds user modules without executing them, and executes exactly the content that was checked.

A file and the user's files that it imports can run in a private package. Two models can then import
different files of the same name in one process, and a late import still runs the checked content,
even if the file has been edited since.
"""

from __future__ import annotations

import builtins
import importlib
import importlib.util
import os
import re
import sys
import time
import types
from collections.abc import Sequence
from contextlib import suppress
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from typing import Any

from mpidl.base.files import sharedfs
from mpidl.base.usercode.imports import INIT, Folders, ImportedFile, added_folders
from mpidl.base.usercode.local import is_installed


def find_module(name: str, import_packages: bool) -> Path | None:
    """Return the file of a module, or None if there is no such module.

    Args:
        name: The dotted name.
        import_packages: Import the parent packages if the module is not found otherwise, since
            they may extend their search path. If False, no code is executed.
    """
    if import_packages and (path := find_module(name, False)) is not None:
        return path
    top, *rest = [name] if import_packages else name.split(".")
    try:
        spec = importlib.util.find_spec(top)
    except (ImportError, ValueError):
        return None
    for part in rest:
        folders = list(spec.submodule_search_locations or ()) if spec else []
        spec = PathFinder.find_spec(part, folders)
    return Path(spec.origin) if spec is not None and spec.origin else None


def extend_search_path(file: Path) -> None:
    """Let modules next to a file and in the working directory be imported, as for a script."""
    for folder in (str(file.parent.absolute()), str(Path.cwd())):
        if folder not in sys.path:
            sys.path.append(folder)
            added_folders.add(folder)


def execute_file(path: Path, content: bytes, original: Path) -> types.ModuleType:
    """Execute the content of a file as a new top-level module.

    Args:
        path: The file that the content was read from, for tracebacks.
        original: The module's `__file__`.
    """
    return _execute_new(original.stem, "", _CheckedContent(path, content, original))


def execute_module(name: str, path: Path, content: bytes, original: Path) -> types.ModuleType:
    """Execute `content` as the module `name`, even if the module's file has changed since.

    Args:
        path: The file that the content was read from, for tracebacks.
        original: The module's `__file__`.
    """
    checked = _CheckedContent(path, content, original, name)
    parent = name.rpartition(".")[0]
    current = find_module(name, False)
    if name not in sys.modules and current is not None:
        # The finder also applies if a parent package imports the module first.
        checked.original = current
        sys.meta_path.insert(0, checked)
        try:
            return importlib.import_module(name)
        finally:
            sys.meta_path.remove(checked)
    if current is not None and is_installed(current) and current.read_bytes() == content:
        return sys.modules[name]  # libraries register names on import, and cannot run twice
    checked.original = current or original
    return _execute_new(name, name if checked.is_package else parent, checked)


def _execute_new(name: str, package: str, checked: _CheckedContent) -> types.ModuleType:
    """Execute a module under a name that no other module has."""
    while name in sys.modules:
        name = f"{name}_{len(sys.modules)}"
    module = sys.modules[name] = types.ModuleType(name)
    module.__file__, module.__package__ = str(checked.original.absolute()), package
    try:
        checked.exec_module(module)
    except BaseException:
        sys.modules.pop(name, None)
        raise
    return module


class _CheckedContent(MetaPathFinder, Loader):
    """Supplies the module `name` from memory, bypassing its file and its cached bytecode."""

    def __init__(self, path: Path, content: bytes, original: Path, name: str = "") -> None:
        self.original = original
        self._path = path
        self._content = content
        self._name = name

    @property
    def is_package(self) -> bool:
        return self.original.stem == "__init__"

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: types.ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname != self._name:
            return None
        folders = [str(self.original.parent)] if self.is_package else None
        spec = ModuleSpec(fullname, self, origin=str(self.original))
        spec.submodule_search_locations, spec.has_location = folders, True
        return spec

    def exec_module(self, module: types.ModuleType) -> None:
        code = compile(self._content, str(self._path), "exec", dont_inherit=True)
        exec(code, vars(module))


_PRIVATE = re.compile(r"^_mpidl_[0-9a-f]+_*\.")


def public_name(module: str) -> str:
    """Return a module's name without the prefix that `PrivatePackage` has added."""
    return _PRIVATE.sub("", module)


def is_private(module: str) -> bool:
    """Return whether a module is a `PrivatePackage`, or belongs to one."""
    return bool(_PRIVATE.match(f"{module}."))


def _top(name: str) -> str:
    return name.partition(".")[0]


def private_names(files: Sequence[ImportedFile], entry: str) -> set[str]:
    """Return the top-level modules in `files` that must be imported afresh for this model.

    A module that the program has itself imported from exactly this content is shared, so that the
    program's changes to it stay visible and its side effects are not repeated.

    Args:
        entry: The name under which the files may import the file that the settings name.
    """
    private = {_top(file.module) for file in files if not _is_loaded(file)}
    uses = {(_top(file.module), _top(name)) for file in files for name in file.imported_names()}
    while private:
        users = {user for user, used in uses if used in private or used == _top(entry)} - private
        if not users:
            break
        private |= users
    return private


def _is_loaded(file: ImportedFile) -> bool:
    loader = getattr(sys.modules.get(file.module), "__loader__", None)
    if not isinstance(loader, SourceFileLoader):
        return False
    with suppress(OSError, ValueError, AttributeError):
        path = Path(loader.path)
        changed = path.stat().st_ctime - sharedfs.clock_offset_of(path.parent)
        return changed < _process_start() and path.read_bytes() == file.content
    return False


def _process_start() -> float:
    """Return the wall-clock time at which this process started, rounded up."""
    ticks = int(Path("/proc/self/stat").read_text().rpartition(")")[2].split()[19])
    age = time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")
    return time.time() - age + 0.02  # the start is rounded down to a clock tick


def _open(*args: Any, **kwargs: Any) -> Any:
    """Call the present built-in `open`, which `record_files` may have replaced."""
    return builtins.open(*args, **kwargs)


class PrivatePackage(MetaPathFinder, Loader):
    """An import hook that loads a user's modules from memory under a unique package name.

    Args:
        digest: Checksum of the files, from which the package gets its name.
        files: The modules of the package.
        folders: Locates the user's originals, whose paths become `__file__` and `__path__`.
        originals: The original paths that are known already, by module name.
    """

    def __init__(
        self,
        digest: str,
        files: Sequence[ImportedFile],
        folders: Folders,
        originals: dict[str, Path],
    ) -> None:
        self._name = f"_mpidl_{digest[:12]}"
        while self._name in sys.modules:
            self._name += "_"
        self._files = {file.module: file for file in files}
        self._tops = {top: folders.locate(top) for top in map(_top, self._files)}
        self._originals = originals
        self._builtins = vars(builtins) | {"__import__": self._import, "open": _open}
        self._importlib = types.ModuleType("importlib")
        vars(self._importlib).update(
            __getattr__=lambda name: getattr(importlib, name), import_module=self.import_module
        )
        root = ModuleSpec(self._name, None, is_package=True)
        sys.modules[self._name] = importlib.util.module_from_spec(root)
        sys.meta_path.insert(0, self)

    def import_module(self, name: str, package: str | None = None) -> types.ModuleType:
        """Import a module as `importlib.import_module` does, preferring the private modules."""
        name = importlib.util.resolve_name(name, package)
        return importlib.import_module(f"{self._name}.{name}" if _top(name) in self._tops else name)

    def _import(
        self,
        name: str,
        globals: Any = None,
        locals: Any = None,
        fromlist: Any = (),
        level: int = 0,
    ) -> Any:
        if level or _top(name) not in self._tops:
            module = builtins.__import__(name, globals, locals, fromlist, level)
            return self._importlib if module is importlib else module
        module = builtins.__import__(f"{self._name}.{name}", globals, locals, fromlist)
        return module if fromlist else sys.modules[f"{self._name}.{_top(name)}"]

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: types.ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return the specification of a private module or namespace package, else None."""
        root, _, name = fullname.partition(".")
        if root != self._name:
            return None
        file = self._files.get(name)
        if file is None and not any(module.startswith(f"{name}.") for module in self._files):
            return None
        spec = ModuleSpec(fullname, self)
        top, *rest = name.split(".")
        places = [place.with_name(top).joinpath(*rest) for place in self._tops[top]]
        if file is None or file.is_package:
            spec.submodule_search_locations = list(map(str, places))
        if file is not None:
            beside = [place / INIT if file.is_package else f"{place}.py" for place in places]
            origin = self._originals.get(name) or next(iter(beside), file.path)
            spec.origin, spec.has_location = str(Path(origin).absolute()), True
        return spec

    def exec_module(self, module: types.ModuleType) -> None:
        """Execute the checked content of a module."""
        if (file := self._files.get(module.__name__.partition(".")[2])) is not None:
            vars(module)["__builtins__"] = self._builtins
            exec(compile(file.content, str(file.path), "exec", dont_inherit=True), vars(module))
