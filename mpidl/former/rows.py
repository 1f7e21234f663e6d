"""What a line of the tables says."""

from __future__ import annotations

import importlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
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
