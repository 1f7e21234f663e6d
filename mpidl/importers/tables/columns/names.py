"""Matches column names that differ only in case, spacing or a unit suffix."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from unicodedata import normalize

from mpidl.data.schema.plan_options import SCALED
from mpidl.data.schema.unit_spellings import is_same_unit

UNIT = re.compile(r"(.*\S)\s*(?:\[([^\[\]]*)\]|\(([^()]*)\))")  # height [m], height (m)


def unit_in(name: str) -> str:
    """Return the bracketed unit at the end of a column name, or ""."""
    match = UNIT.fullmatch(name)
    return (match[2] or match[3] or "").strip() if match else ""


def match_names(
    names: Sequence[str], known: Mapping[str, str], specified: Mapping[str, str]
) -> dict[str, str]:
    """Return the renames that map a file's column names to known names.

    Only unambiguous names with compatible units are matched.

    Args:
        known: The unit of each known column; "" if unknown.
        specified: The user's renames, which take precedence.
    """
    present = set(names)
    renames = {
        name: specified[name]
        for name in names
        if name in specified and specified[name] not in present
    }
    wanted = _by_plain(n for n in known if n not in present and n not in renames.values())
    free = _by_plain(n for n in names if n not in known and n not in renames) if wanted else {}
    for plain, targets in wanted.items():
        if len(targets) == len(free.get(plain, ())) == 1:
            name, target = free[plain][0], targets[0]
            unit = known[target] or unit_in(target)
            if unit == SCALED or is_same_unit(unit_in(name), unit):
                renames[name] = target
    return renames


def _by_plain(names: Iterable[str]) -> dict[str, list[str]]:
    """Group names by their normalized form without the unit."""
    groups: dict[str, list[str]] = {}
    for name in names:
        bare = UNIT.fullmatch(name)
        groups.setdefault(_normalize(bare[1] if bare else name), []).append(name)
    return groups


def _normalize(name: str) -> str:
    """Normalize case, spaces, underscores, quotes and a leading "%", as of a comment."""
    return re.sub(r"[\s_]+", " ", normalize("NFC", name)).strip(" '").casefold().removeprefix("%")
