"""Detects that an iterator has advanced, since its position cannot be saved."""

from __future__ import annotations

import gc
import io
import itertools
from collections.abc import Collection, Iterator
from operator import length_hint
from types import CellType, GeneratorType
from typing import Any

from mpidl.base.usercode.inspection import attributes_of, is_a

MAX_PARTS = 64  # of an iterator and those that it wraps
_RESUMABLE = ("mpidl.", "torchdata.")  # packages whose loaders save their position
Position = list[object] | None


def is_iterator(value: Any) -> bool:
    """Return whether a value is an iterator, whose position cannot be saved. Files do not count."""
    return is_a(value, Iterator) and not is_a(value, io.IOBase)


def position_of(iterator: Any, saved: Collection[int] = ()) -> Position:
    """Return the counters of an iterator, and of those that it wraps.

    A generator that only draws random numbers has none. The result is None if the iterator reads a
    loader that saves its position, or an object whose id is in `saved`.
    """
    position: list[object] = []
    pending = [iterator]
    seen: set[int] = set()
    while pending and len(seen) < MAX_PARTS:
        value = pending.pop()
        kind = type(value)
        modules = [base.__module__ for base in kind.__mro__]
        if kind is GeneratorType and value.gi_frame is not None:
            modules.append(value.gi_frame.f_globals.get("__name__"))
        if id(value) in saved or any(str(module).startswith(_RESUMABLE) for module in modules):
            return None
        if kind is int:
            position.append(value)
        elif kind is CellType or (kind is tuple and len(value) <= MAX_PARTS):
            pending += gc.get_referents(value)
        elif is_iterator(value) and id(value) not in seen:
            seen.add(id(value))
            if kind is itertools.count:
                position.append(repr(value))
            elif kind is not GeneratorType and kind.__module__ in ("builtins", "itertools"):
                position.append(length_hint(value))
            pending += attributes_of(value).values() or gc.get_referents(value)
    return position


def has_advanced(before: Position, now: Position) -> bool:
    """Return whether two results of `position_of` show a change that a restart would lose."""
    return before is not None and now is not None and before != now
