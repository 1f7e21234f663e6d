"""Compares the units of table columns between files, datasets and models."""

from __future__ import annotations

import re
from collections.abc import Mapping
from unicodedata import normalize

from mpidl.data.schema.plan import ReadingPlan
from mpidl.data.schema.plan_options import SCALED
from mpidl.log import WarningText

MAX_SHOWN = 3  # columns in a warning


def normalize_spelling(text: str) -> str:
    """Normalize case, spaces, underscores and a leading "%", which may be a comment prefix."""
    return re.sub(r"[\s_]+", " ", normalize("NFC", text)).strip().casefold().removeprefix("%")


def is_same_unit(unit: str, other: str) -> bool:
    """Return whether two units are spelled the same, or either is unknown."""
    is_garbled = "\ufffd" in unit + other  # mpidl 0.2 stored Windows-1252 units like this
    if not unit or other in ("", SCALED) or is_garbled:
        return True
    return normalize_spelling(unit) == normalize_spelling(other)


def list_units(plan: ReadingPlan | None) -> dict[str, str]:
    """Return the unit of each feature and label column that has one."""
    columns = plan.columns if plan else {}
    return {
        name: column.unit
        for name, column in columns.items()
        if column.unit and column.unit != SCALED and column.role != "other"
    }


def describe_other_units(
    units: Mapping[str, str],
    known: Mapping[str, str],
    where: str,
    origin: str,
    kind: str = "column",
) -> tuple[WarningText, ...]:
    """Return a warning if columns have other `units` in `where` than the `known` ones in `origin`.

    It is no error, because two spellings may mean the same unit.
    """
    differences = [
        f"{kind} {name!r} is in {unit!r} in {where}, but in {known[name]!r} in {origin}"
        for name, unit in units.items()
        if not is_same_unit(unit, known.get(name, ""))
    ]
    if not differences:
        return ()
    text = "; ".join(differences[:MAX_SHOWN])
    if len(differences) > MAX_SHOWN:
        text += f"; {len(differences) - MAX_SHOWN} further {kind}(s) differ too"
    remedy = "unless only the spelling differs, convert them in the file"
    return (WarningText(f"{text}. The numbers are not converted\n  what to do: {remedy}"),)
