"""Orders numbered files as people count them, and expands patterns of file names."""

from __future__ import annotations

import re
from collections.abc import Sequence
from decimal import Decimal
from fnmatch import fnmatchcase
from itertools import pairwise
from pathlib import Path

from mpidl.comm import launcher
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
    if hidden and not launcher.rank():
        logger.warning(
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


def find_misplaced(paths: Sequence[str]) -> tuple[str, str] | None:
    """Return the first two neighbors whose names differ only in numbers, which descend."""
    if list(paths) == sorted(paths, key=_decimal_key):
        return None
    for first, second in pairwise(paths):
        is_alike = re.sub("[0-9]+", "0", first) == re.sub("[0-9]+", "0", second)
        if is_alike and natural_key(first) > natural_key(second):
            return first, second
    return None
