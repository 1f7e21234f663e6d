"""What a line of the tables says."""

from __future__ import annotations

import importlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cache
from types import ModuleType
from typing import Any

SECOND = "0.2.0"  # the release in which most names changed
THIRD = "0.3.0"
FOURTH = "0.4.0"


@dataclass(frozen=True)
class Name:
    """A former name of a module or class.

    Attributes:
        new: What has its place, as the warning says it: a name of the same module or class, or a
            path from it ("options.weight_decay").
        by: "module:name" of what does it in the former way, where the new name does something else.
            What it gives a class is a method, or a function of the object (`Value`).
        since: The release that has the new name.
    """

    new: str
    by: str = ""
    since: str = SECOND


@dataclass(frozen=True)
class Variable(Name):
    """A former attribute that programs set too: of objects, and in classes of their own.

    Options are such variables also without saying so. Other former names a program may use for
    what it likes, as it could when they were gone.
    """


@dataclass(frozen=True)
class Value(Name):
    """A former attribute whose value `by` makes from the object."""


@dataclass(frozen=True)
class Call:
    """Former arguments of a function, method or class.

    Attributes:
        new: How it is called now, as the warning says it; "" for arguments with new names.
        names: Former names of arguments, and the present ones.
        by: "module:name" of a function with the former signature, behind a first parameter: the
            present function.
        when: Says of the arguments whether they are meant in the former way, where they fit the
            present signature too; None: they do not.
        since: The release that has the new arguments.
    """

    new: str = ""
    names: Mapping[str, str] = field(default_factory=dict)
    by: str = ""
    when: Callable[..., bool] | None = None
    since: str = SECOND


Names = Mapping[str, Name | str]  # a text alone is the new name


def renamed_in_third(**names: str) -> Names:
    """Return the rows of names that 0.3.0 changed, given as deprecated="current"."""
    return {old: Name(new, since=THIRD) for old, new in names.items()}


def find(place: str) -> Any:
    """What "module:name" names."""
    module, _, name = place.partition(":")
    return getattr(importlib.import_module(module), name)


def package_of(module: str) -> str:
    """The part of mpidl that a module belongs to: "mpidl.nn" of "mpidl.nn.layer"."""
    return ".".join(module.split(".")[:2])


@cache
def _table(package: str) -> ModuleType | None:
    """The lines of a package, or None."""
    if not package.startswith("mpidl."):
        return None
    name = package.replace("mpidl.", "mpidl.former.tables.")
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError:
        return None


@cache
def names_of(place: str) -> dict[str, Name]:
    """Former names of a module ("mpidl.nn") or class ("mpidl.nn:Layer")."""
    table = _table(package_of(place.partition(":")[0]))
    rows: Names = table.NAMES.get(place, {}) if table is not None else {}
    return {old: Name(row) if isinstance(row, str) else row for old, row in rows.items()}


@cache
def calls_of(place: str) -> dict[str, Call]:
    """Former arguments of the functions of a package, or of the methods of a class, by name."""
    package, _, kind = place.partition(":")
    table = _table(package)
    rows: Mapping[str, Call] = table.CALLS if table is not None else {}
    paths = {tuple(key.partition(":")[2].rpartition(".")[::2]): row for key, row in rows.items()}
    return {name: row for (owner, name), row in paths.items() if owner == kind}


def every_table() -> Iterator[ModuleType]:
    """All of them, in the order of their names."""
    from pkgutil import iter_modules

    from mpidl.former import tables

    for found in iter_modules(tables.__path__):
        yield importlib.import_module(f"{tables.__name__}.{found.name}")
