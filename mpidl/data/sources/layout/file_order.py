"""Orders numbered files as people count them, and expands patterns of file names."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path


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
        visible = (match for match in matches if not match.name.startswith("."))  # as in a shell
        expanded += sorted(visible, key=lambda match: natural_key(str(match))) or [path]
    return tuple(expanded)


def find_misplaced(paths: Sequence[str]) -> tuple[str, str] | None:
    """Return the first two neighbors whose names differ only in numbers, which descend."""
    for first, second in pairwise(paths):
        is_alike = re.sub("[0-9]+", "0", first) == re.sub("[0-9]+", "0", second)
        if is_alike and natural_key(first) > natural_key(second):
            return first, second
    return None
