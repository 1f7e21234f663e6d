"""Compares the units of columns and fields between files, datasets and models."""

from __future__ import annotations

from collections.abc import Mapping

from mpidl.base.messages import MessageText, Phrase
from mpidl.data.schema.plan import OPEN, ReadingPlan
from mpidl.data.schema.plan_options import SCALED, write_option
from mpidl.data.schema.unit_spellings import is_same_unit
from mpidl.errors import DataError

MAX_SHOWN = 3  # columns in an error
Units = Mapping[str, str]  # by column or field


def list_units(plan: ReadingPlan | None) -> dict[str, str]:
    """Return the unit of each feature and label column that has one."""
    plan = plan or OPEN
    return {
        name: plan.same_units.get(column.unit, column.unit)
        for name, column in plan.columns.items()
        if column.unit and column.unit != SCALED and column.role != "other"
    }


def check_units(
    units: Units,
    known: Units,
    where: str,
    origin: str,
    kind: str = "column",
    same: Mapping[str, str] = OPEN.same_units,
) -> None:
    """Raise DataError if the `units` in `where` are not the `known` ones of `origin`.

    Args:
        same: The values of --same-unit.
    """
    differences = {}
    for name, unit in units.items():
        expected = known.get(name, "")
        if not is_same_unit(same.get(unit, unit), same.get(expected, expected)):
            differences[name] = unit, same.get(expected, expected)
    if not differences:
        return
    what = "; ".join(
        f"{kind} {name!r} is in {units[name]!r} in {where}, but in {known[name]!r} in {origin}"
        for name in [*differences][:MAX_SHOWN]
    )
    if len(differences) > MAX_SHOWN:
        what += f"; {len(differences) - MAX_SHOWN} more differ too"
    pairs = dict.fromkeys(differences.values())
    options = " ".join(write_option("--same-unit", *pair) for pair in pairs)
    confirm = Phrase("same_unit", f"add {options} to the command that reads the raw files")
    remedy = MessageText("convert the values; if only the spelling differs, ", confirm)
    raise DataError(what, file=where, where="", column=next(iter(differences)), remedy=remedy)
