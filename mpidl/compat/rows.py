"""Row types of the deprecation tables."""

from __future__ import annotations

import importlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

SECOND = "0.2.0"  # the release in which most names changed
THIRD = "0.3.0"
FOURTH = "0.4.0"
FIFTH = "0.5.0"


@dataclass(frozen=True)
class Name:
    """A deprecated attribute of a module or class.

    Attributes:
        new: The replacement shown in the warning: an attribute of the same module or class, or a
            dotted path such as "options.weight_decay".
        by: "module:name" of an adapter, if the replacement behaves differently. On a class the
            adapter becomes a method, or a property for `Value`.
        since: The release that deprecated the name.
    """

    new: str
    by: str = ""
    since: str = SECOND


@dataclass(frozen=True)
class Variable(Name):
    """A deprecated attribute that programs may also assign, on instances or in subclasses.

    Names that map to "options.*" are always assignable. Programs may reuse all other deprecated
    names for their own purposes.
    """


@dataclass(frozen=True)
class Value(Name):
    """A deprecated attribute whose value the adapter `by` computes from the instance."""


@dataclass(frozen=True)
class Call:
    """A deprecated signature of a function, method or class.

    Attributes:
        new: The current call, shown in the warning; "" if arguments were only renamed.
        names: Maps deprecated argument names to current names.
        by: "module:name" of an adapter that takes the current function, followed by the deprecated
            arguments.
        when: Predicate that detects a deprecated call whose arguments also bind to the current
            signature.
        since: The release that deprecated the signature.
    """

    new: str = ""
    names: Mapping[str, str] = field(default_factory=dict)
    by: str = ""
    when: Callable[..., bool] | None = None
    since: str = SECOND


Names = Mapping[str, Name | str]  # a text alone is the new name


def renamed_in_third(**names: str) -> Names:
    """Return table rows for the names that 0.3.0 renamed, passed as `old_name="new_name"`."""
    return {old: Name(new, since=THIRD) for old, new in names.items()}


def renamed_in_fifth(**names: str) -> Names:
    """Return table rows for the attributes that 0.5.0 renamed, passed as `old_name="new_name"`."""
    return {old: Variable(new, since=FIFTH) for old, new in names.items()}


def find(place: str) -> Any:
    """Import and return the object "module:name"."""
    module, _, name = place.partition(":")
    return getattr(importlib.import_module(module), name)


def package_of(module: str) -> str:
    """Return the top-level subpackage of a module: "mpidl.nn" for "mpidl.nn.layer"."""
    return ".".join(module.split(".")[:2])
