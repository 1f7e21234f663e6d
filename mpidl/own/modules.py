"""Finds modules without executing them, and executes exactly the content that was checked."""

from __future__ import annotations

import importlib
import importlib.util
import sys
import types
from collections.abc import Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path

from mpidl.own.imports import added_folders
from mpidl.own.local import is_installed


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
    """Execute content as the module `name`, whatever the file of that module holds by now.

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
