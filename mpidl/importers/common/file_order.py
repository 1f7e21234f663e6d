"""Orders numbered files as people count them, and expands patterns of file names."""

from __future__ import annotations

import re
from collections.abc import Sequence
from decimal import Decimal
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple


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
        visible = [match for match in matches if not _is_hidden(match, path)]
        expanded += sorted(visible, key=lambda match: natural_key(str(match))) or [path]
    return tuple(expanded)


def _is_hidden(match: Path, pattern: Path) -> bool:
    """Return whether a wildcard has matched a leading dot, which a shell's wildcards do not."""
    named = [part for part in pattern.parts if part.startswith(".")]
    hidden = (part for part in match.parts if part.startswith(".") and part not in named)
    return any(not any(fnmatchcase(part, name) for name in named) for part in hidden)


def is_sorted(paths: Sequence[str]) -> bool:
    """Return whether mpidl or a shell, whose locale may ignore punctuation, gives this order."""
    collated = [re.sub(r"[\W_]", "", path).casefold() for path in paths]
    return any(keys == sorted(keys) for keys in ([*paths], [*map(natural_key, paths)], collated))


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
