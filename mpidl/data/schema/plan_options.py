"""What a user says on the command line of how files are read: --read, --axes and others."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, get_args

import msgspec

from mpidl.data.schema.plan import (
    OPEN,
    ArrayPlan,
    Axis,
    ColumnPlan,
    Kind,
    ReadingPlan,
    Role,
    SeriesPlan,
)
from mpidl.errors import ConfigError, at_place, nearest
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


KINDS: tuple[Kind, ...] = get_args(Kind)
ROLES: tuple[Role, ...] = get_args(Role)
SERIES = ("series", "time")  # tells series apart; orders their steps
# How cells are written: the decimal mark of numbers; what comes first in 1/2/2024
FORMS = {"point": "1,234.5", "comma": "1.234,5", "day": "%d/%m/%Y", "month": "%m/%d/%Y"}
# What people and conventions call axes
AXES: dict[str, Axis] = {axis: axis for axis in get_args(Axis)}
_ALSO: dict[Axis, tuple[str, ...]] = {
    "sample": ("samples", "member", "n"),
    "time": ("t",),
    "channel": ("channels", "level", "levels", "band", "bands", "z", "depth"),
    "y": ("lat", "latitude", "height", "row", "rows"),
    "x": ("lon", "longitude", "width", "column", "columns"),
}
AXES |= {word: axis for axis, words in _ALSO.items() for word in words}


def read_words(
    read: Sequence[str] = (),
    axes: Sequence[str] = (),
    missing: Sequence[str] = (),
    rename: Sequence[str] = (),
) -> ReadingPlan:
    """What a user says, as a plan that leaves anything else open.

    Args:
        read: "name=word" for columns and arrays, several in one text apart by spaces;
            words are kinds, roles, "series" and "time", joined by commas. Or the
            path of a plan in TOML.
        axes: "time,level,y,x" for all arrays of as many axes, or "name=time,y,x" for one.
        missing: "-999" for all, or "name=-999" for one column or array.
        rename: "old=new" for columns, several in one text as in `read`.

    Raises:
        ConfigError: A word is unknown; the message names near ones.
    """
    plan = OPEN
    marks: dict[str, list[str]] = {word: [] for word in SERIES}  # names of which it is said
    for word in _split(read):
        name, said = _divide(word)
        if said is None and word.endswith(".toml"):
            plan = plan.with_words(load_plan(Path(word)))
        elif said is None:
            raise _bad("--read", word, "write NAME=WORD, as in price=number, or a file plan.toml")
        else:
            plan = plan.with_words(_of_words(name, said, marks))
    if any(marks.values()):
        series = SeriesPlan(by=tuple(marks["series"]), order=tuple(marks["time"]))
        plan = plan.with_words(ReadingPlan(series=series))
    for text in axes:
        name, said = _divide(text)
        found = _axes(said if said is not None else name)
        one = ReadingPlan(axes=found)
        if said is not None:
            one = ReadingPlan(arrays={name: ArrayPlan(axes=found)})
        plan = plan.with_words(one)
    for text in missing:
        name, said = _divide(text)
        if said is None:
            plan = plan.with_words(ReadingPlan(missing=(name,)))
        else:
            held: dict[str, Any] = {"missing": (*plan.column(name).missing, said)}
            plan = plan.with_words(_both(name, held))
    for text in _split(rename, "--rename"):
        name, said = _divide(text)
        if said is None:
            raise _bad("--rename", text, "write OLD=NEW, as in Druck=pressure")
        plan = plan.with_words(ReadingPlan(names={name: said}))
    return plan


def write_option(option: str, name: str, word: str) -> str:
    """What a user types to say something of a column or array, in quotes where a shell needs them.

    Args:
        option: "--read" or "--missing-value".
        name: The name of the column or array.
        word: What is said of it.
    """
    text = f"{name}={word}"
    if option == "--read" and ("'" in name or '"' in name or _split([text]) != [text]):
        text = shlex.quote(text)
    return f"{option} {shlex.quote(text)}"


def _split(texts: Iterable[str], option: str = "--read") -> list[str]:
    """The words of several texts; names may hold spaces, in quotes or not."""
    found = []
    for text in texts:
        if "'" not in text and '"' not in text:
            text = re.sub(r"\s*=\s*", "=", text)  # soil = word
        try:
            words = shlex.split(text)
        except ValueError as error:
            raise _bad(option, text, "close the quotes") from error
        name: list[str] = []  # of several words, so far
        for word in words:
            name.append(word)
            if "=" in word or word.endswith(".toml"):
                found.append(" ".join(name))
                name = []
        found += name
    return found


def _divide(text: str) -> tuple[str, str | None]:
    """Name and word of "name=word"; a name may hold a "=" itself."""
    name, mark, word = text.rpartition("=")
    return (name, word) if mark and name else (text, None)


def _both(name: str, said: dict[str, Any]) -> ReadingPlan:
    """A plan for a column or an array: which of them it is, the file tells."""
    return ReadingPlan({name: ColumnPlan(**said)}, {name: ArrayPlan(**said)})


def _of_words(name: str, words: str, marks: dict[str, list[str]]) -> ReadingPlan:
    """What the words behind a name say of it; those of `SERIES` go to `marks`."""
    plan = OPEN
    for word in (word.strip().lower() for word in words.split(",")):
        if word in KINDS:
            one = _both(name, {"kind": word})
        elif word in ROLES:
            one = _both(name, {"role": word})
        elif word in FORMS:
            one = ReadingPlan({name: ColumnPlan(form=FORMS[word])})
        elif word in SERIES:
            marks[word].append(name)
            continue
        else:
            known_words = (*KINDS, *ROLES, *SERIES, *FORMS)
            remedy = nearest(word, known_words) or f"choose one of {', '.join(known_words)}"
            raise _bad("--read", f"{name}={word}", remedy)
        plan = plan.with_words(one)
    return plan


def _axes(text: str) -> tuple[Axis, ...]:
    """The axes that a text names, separated by commas."""
    found = []
    for word in (word.strip().lower() for word in text.split(",")):
        if word not in AXES:
            usual = ", ".join(get_args(Axis))
            raise _bad("--axes", text, f"{word!r} is not an axis: choose from {usual}")
        found.append(AXES[word])
    return tuple(found)


def _bad(option: str, word: str, remedy: str) -> ConfigError:
    return ConfigError(f"cannot be understood: {word!r}", option=option, remedy=remedy)
