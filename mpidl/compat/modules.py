"""Keeps deprecated module paths importable, with a warning."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from importlib import import_module
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, NamedTuple

from mpidl.compat.moved import MOVED
from mpidl.compat.names import warn
from mpidl.compat.rows import find
from mpidl.compat.tables import names_of


class MovedModule(NamedTuple):
    """The release that has moved a module, and the current modules that have its contents."""

    since: str
    parts: list[str]


def _read_rows(rows: str) -> Iterator[tuple[str, str]]:
    """Yield the old and the new path of each module in an entry of `MOVED`."""
    for row in rows.strip().splitlines():
        packages, _, modules = row.partition(": ")
        package, _, new_package = packages.partition(">")
        for module in modules.split():
            name, _, new_name = module.partition(">")
            yield f"{package}.{name}", f"{new_package or package}.{new_name or name}"


@cache
def list_moved_modules() -> dict[str, MovedModule]:
    """Return the moved modules by their deprecated paths."""
    later: dict[str, MovedModule] = {}
    for release, rows in reversed(MOVED.items()):
        moved: dict[str, MovedModule] = {}
        for old, new in _read_rows(rows):
            parts = later[new].parts if new in later else [new]
            moved.setdefault(old, MovedModule(release, [])).parts.extend(parts)
        later = moved | later
    return later


def find_module(name: str) -> ModuleSpec | None:
    """Return the import spec (PEP 451) of a deprecated module name, or None."""
    if moved := list_moved_modules().get(name):
        return ModuleSpec(name, _Loader(moved.parts, moved.since), is_package=True)
    return None


class _FormerModule(ModuleType):
    """Stands in for a deprecated module, and forwards attribute access to its replacements."""

    _parts: list[str]

    def __getattr__(self, name: str) -> Any:
        if not name.startswith("__"):
            if row := names_of(self.__name__).get(name):
                warn(f"{self.__name__}.{name} is outdated since mpidl {row.since}: use {row.new}")
                return find(row.by or f"{self._parts[0]}:{row.new}")
            for part in self._parts:
                with suppress(AttributeError):
                    return getattr(import_module(part), name)
        raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")


class _Loader(Loader):
    def __init__(self, parts: list[str], since: str) -> None:
        self.parts = parts
        self.since = since

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        warn(f"{spec.name} is outdated since mpidl {self.since}: import {' or '.join(self.parts)}")
        module = _FormerModule(spec.name, import_module(self.parts[0]).__doc__)
        module._parts = self.parts
        return module

    def exec_module(self, module: ModuleType) -> None:
        """Do nothing: attributes are resolved on access."""
