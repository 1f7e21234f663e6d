"""Reads the column names that pandas has pickled into an HDF5 attribute, without unpickling."""

from __future__ import annotations

import pickletools
from collections.abc import Iterable

MAX_NAME = 1000  # characters
_STRINGS = {"UNICODE", "BINUNICODE", "SHORT_BINUNICODE", "BINUNICODE8", "STRING", "SHORT_BINSTRING"}
_NUMBERS = {"INT", "BININT", "BININT1", "BININT2", "LONG", "LONG1", "FLOAT", "BINFLOAT"}
_SCALARS = _STRINGS | _NUMBERS
_IGNORED = {"PROTO", "FRAME", "EMPTY_LIST", "APPEND", "STOP"}


def join_levels(levels: Iterable[str]) -> str:
    """Return the name of a column of a MultiIndex, such as "snout.x"."""
    return ".".join(filter(None, levels))[:MAX_NAME]


def read_pickled_strings(pickled: bytes) -> list[str]:
    """Return all strings of a pickle, which are the names for `ReadingPlan.undecoded`."""
    return [str(text) for code, text, _ in pickletools.genops(pickled) if code.name in _STRINGS]


def read_pickled_names(pickled: bytes) -> list[str]:
    """Return the items of a list of strings, numbers and tuples; nothing for any other pickle."""
    names: list[str] = []
    marks: list[int] = []
    memo: dict[object, list[str]] = {}
    try:
        for code, argument, _ in pickletools.genops(pickled):
            if code.name in _SCALARS:
                names.append(str(argument))
            elif code.name == "MARK":
                marks.append(len(names))
            elif code.name in ("LIST", "APPENDS"):
                marks.pop()
            elif code.name.startswith("TUPLE"):
                start = marks.pop() if code.name == "TUPLE" else -int(code.name[-1])
                names[start:] = [join_levels(name[:MAX_NAME] for name in names[start:])]
            elif code.name.endswith("PUT") or code.name == "MEMOIZE":
                memo[len(memo) if argument is None else argument] = names[-1:]
            elif code.name.endswith("GET"):
                names += memo[argument]
            elif code.name not in _IGNORED:
                return []
    except (ValueError, LookupError):
        return []
    return names
