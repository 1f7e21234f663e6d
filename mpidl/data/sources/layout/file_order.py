"""Orders numbered files as people count them, and expands patterns of file names."""

from __future__ import annotations

import re
from collections.abc import Sequence
from decimal import Decimal
from fnmatch import fnmatchcase
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from mpidl.log import WarningText, logger


def natural_key(name: str) -> str:
    """Return a key that sorts "config_2" before "config_10"."""
    return re.sub(r"[0-9]+", lambda number: number[0].zfill(20), name) + "\0" + name


def expand_patterns(paths: Sequence[Path]) -> tuple[Path, ...]:
    """Replace each pattern that names no file itself by its matches, in natural order."""
    expanded: list[Path] = []
    for path in paths:
        is_pattern = not {"*", "?", "["}.isdisjoint(str(path)) and not path.exists()
        is_pattern = is_pattern and all(part == "**" or "**" not in part for part in path.parts)
        root = Path(path.anchor)
        matches = root.glob(str(path.relative_to(root))) if is_pattern else ()
        visible = [match for match in matches if not match.name.startswith(".")]  # as in a shell
        _warn_of_hidden(path, visible)
        expanded += sorted(visible, key=lambda match: natural_key(str(match))) or [path]
    return tuple(expanded)


def _warn_of_hidden(pattern: Path, matches: Sequence[Path]) -> None:
    named = [part for part in pattern.parts if part.startswith(".")]

    def is_hidden(folder: str) -> bool:
        return folder.startswith(".") and not any(fnmatchcase(folder, part) for part in named)

    hidden = [match for match in matches if any(map(is_hidden, match.parts))]
    if hidden:
        logger.shared_warning(
            f"'{pattern}' also reads {len(hidden):,} file(s) in hidden folders, such as "
            f"{min(hidden)}; if they are backups, remove them, or write [!.]* for each folder"
        )


def _decimal_key(name: str) -> list[str | Decimal]:
    """Return a key that sorts "u_0.25" before "u_0.5"."""
    parts = re.split(r"([0-9]+(?:\.[0-9]+)?)", name)
    return [Decimal(part) if place % 2 else part for place, part in enumerate(parts)]


def doubt_decimals(paths: Sequence[str]) -> list[str]:
    """Return a warning if names in natural order would have another order as decimal numbers."""
    if list(paths) != sorted(paths, key=natural_key):
        return []
    for first, second in pairwise(paths):
        ours = _decimal_key(first)
        theirs = _decimal_key(second)
        if ours[::2] == theirs[::2] and ours > theirs:
            text = (
                f"{first} is read before {second}, because the digits after a point count as an "
                "integer; if these are decimal numbers, list the files in their order"
            )
            return [WarningText(text)]
    return []


class NumberedName(NamedTuple):
    """The real numbers in a name, and the strings around them."""

    strings: tuple[str, ...]
    numbers: tuple[Decimal, ...]


def parse_numbered_names(names: Sequence[str]) -> list[NumberedName]:
    """Split names such as "u_0.25", "0_25", "t0p25", "2.5E-01" or "t-3", in a common notation."""
    fraction = r"\.[0-9]+"
    marked = r"[_p,]([0-9]+)(?![0-9]|[_.][0-9])"
    digits = {found[-1] for name in names if (found := re.findall(f"[0-9]{marked}", name))}
    # Decimals of varying width have no trailing zeros, so "1_9" and "1_10" are pairs of integers.
    if len(set(map(len, digits))) == 1 or not any(len(d) > 1 and d[-1] == "0" for d in digits):
        fraction += "|" + marked.replace("(", "(?:", 1)
    number = rf"[0-9]+(?:{fraction})?(?:(?:[eE][+-]?|[dD][+-])[0-9]{{1,3}}(?![0-9a-zA-Z]))?"
    notation = str.maketrans("_p,dD", "...ee")

    def parse(name: str, sign: str) -> NumberedName:
        parts = re.split(f"({sign}{number})", name)
        numbers = (Decimal(part.translate(notation)) for part in parts[1::2])
        return NumberedName(tuple(parts[::2]), tuple(numbers))

    # A hyphen after a letter is a minus sign only if other names lack it.
    signs = ("(?:(?<![^/_=])[+-])?", "(?:(?<![0-9])[+-])?")
    readings = ([parse(name, sign) for name in names] for sign in signs)
    return min(readings, key=lambda parsed: len({name.strings for name in parsed}))


def find_misplaced(paths: Sequence[str]) -> tuple[str, str] | None:
    """Return the first two neighbors whose names differ only in numbers, which descend."""
    if list(paths) == sorted(paths, key=_decimal_key):
        return None
    for first, second in pairwise(paths):
        is_alike = re.sub("[0-9]+", "0", first) == re.sub("[0-9]+", "0", second)
        if is_alike and natural_key(first) > natural_key(second):
            return first, second
    return None
