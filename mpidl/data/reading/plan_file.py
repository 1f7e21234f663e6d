"""A plan of reading for people: as a TOML file, which they change, and in lines to look at."""

from __future__ import annotations

from pathlib import Path

import msgspec

from mpidl.data.reading.plan import ArrayPlan, ColumnPlan, ReadingPlan
from mpidl.errors import ConfigError, at_place
from mpidl.files import read_toml
from mpidl.toml import write_comment, write_value

# What becomes of a column, by its kind, where its role does not say more
OUTCOME = {
    "word": "a feature of 0 and 1 for each word",
    "class": "a feature of 0 and 1 for each class",
    "date": "no feature",
    "id": "tells samples apart",
    "text": "left out",
    "drop": "left out",
}
MOST = 60  # columns and arrays that have a line of their own


def load_plan(path: Path) -> ReadingPlan:
    """The plan in a TOML file.

    Raises:
        ConfigError: It cannot be read, or is no plan; the message names the key.
    """
    tree = read_toml(path)
    try:
        return msgspec.convert(tree, ReadingPlan)
    except msgspec.ValidationError as error:
        raise ConfigError(
            " in ".join(at_place(error)),
            file=path,
            remedy="'mpidl look FILE --write plan.toml' writes a plan with all of its keys",
        ) from error


def write_plan(plan: ReadingPlan) -> str:
    """The text of such a file: a table for each column and array, and the reason above it."""
    lines = ["# How this file is read. Change a word, and give the file to --read."]
    top = {"axes": plan.axes, "missing": plan.missing, "labels": plan.labels}
    lines += [f"{key} = {write_value(value)}" for key, value in top.items() if value]
    parts = {"columns": plan.columns, "arrays": plan.arrays}
    blocks = [
        (f"{kind}.{write_value(name)}", one)
        for kind, found in parts.items()
        for name, one in found.items()
    ]
    if plan.series is not None:
        blocks.append(("series", plan.series))
    if plan.names:
        pairs = (f"{write_value(old)} = {write_value(new)}" for old, new in plan.names.items())
        lines += ["", "[names]", *pairs]
    for name, block in blocks:
        held = msgspec.to_builtins(block)
        why = held.pop("why", "")
        lines += ["", *(write_comment(why) if why else ()), f"[{name}]"]
        lines += [f"{key} = {write_value(value)}" for key, value in held.items()]
    return "\n".join(lines) + "\n"


def describe_plan(plan: ReadingPlan) -> list[str]:
    """Lines of one name each: what it is, what it is for, and why."""
    rows = [(name, *_column(one), one.why) for name, one in plan.columns.items()]
    rows += [(name, *_array(one), one.why) for name, one in plan.arrays.items()]
    shown = rows[:MOST]
    widths = [max((len(row[place]) for row in shown), default=0) for place in range(3)]
    lines = [
        "  ".join(
            [*(text.ljust(width) for text, width in zip(row, widths, strict=False)), row[3]]
        ).rstrip()
        for row in shown
    ]
    if len(rows) > MOST:
        lines.append(f"{len(rows) - MOST:,} more (--write plan.toml has all)")
    return lines + _series(plan)


def _column(one: ColumnPlan) -> tuple[str, str]:
    """What a column is, and what becomes of it."""
    kind = one.kind or "open"
    unit = f" [{one.unit}]" if one.unit else ""
    if one.role == "label":
        return f"{kind}{unit}", "label"
    if one.role == "feature" or (one.role is None and kind == "number"):
        return f"{kind}{unit}", OUTCOME[kind] if kind in ("word", "class") else "feature"
    return f"{kind}{unit}", OUTCOME.get(kind, "left out")


def _array(one: ArrayPlan) -> tuple[str, str]:
    """The axes of an array, and what becomes of it."""
    unit = f" [{one.unit}]" if one.unit else ""
    role = "left out" if one.kind == "drop" else one.role or "open"
    return f"({', '.join(one.axes)}){unit}", role


def _series(plan: ReadingPlan) -> list[str]:
    """A line on what orders samples, and one on what tells series apart."""
    found = plan.series
    if found is None:
        return []
    said = {
        "in the order of": ", ".join(found.order),
        "a series for each": ", ".join(found.by),
    }
    text = "; ".join(f"{key} {value}" for key, value in said.items() if value)
    return [f"series: {text}{f' ({found.why})' if found.why else ''}"] if text else []
