"""Parses reading plans from --read, --axes and TOML files, and formats them for display."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, get_args

import msgspec

from mpidl.base.files import read_toml, write_comment, write_value
from mpidl.base.files.decoding import decode_tree
from mpidl.data.schema.categories import ANY_CASE, EXACT_CASE
from mpidl.data.schema.plan import (
    OPEN,
    ArrayPlan,
    Axis,
    AxisPick,
    ColumnPlan,
    Kind,
    ReadingPlan,
    Role,
    SeriesPlan,
)
from mpidl.errors import ConfigError, at_place, nearest

# How each kind of column is used unless its role overrides it
OUTCOME = {
    "word": "one-hot feature",
    "class": "one-hot feature",
    "date": "not a feature",
    "id": "sample identifier",
    "text": "ignored",
    "drop": "ignored",
}
MAX_LISTED = 60  # maximum number of columns and arrays that `describe_plan` lists


def load_plan(path: Path) -> ReadingPlan:
    """Read a plan from a TOML file.

    Raises:
        ConfigError: The file is unreadable or not a valid plan.
    """
    tree = read_toml(path)
    try:
        return decode_tree(tree, ReadingPlan)
    except msgspec.ValidationError as error:
        raise ConfigError(
            " in ".join(at_place(error)),
            file=path,
            remedy="'mpidl look FILE --write plan.toml' writes a plan with all of its keys",
        ) from error


def write_plan(plan: ReadingPlan) -> str:
    """Return a plan as TOML, with one table per column or array and the reason as a comment."""
    lines = ["# How this file is read. Edit the values and pass this file to --read."]
    top = {"axes": plan.axes, "missing": plan.missing, "labels": plan.labels}
    lines += [f"{key} = {write_value(value)}" for key, value in top.items() if value]
    parts = {"columns": plan.columns, "arrays": plan.arrays}
    blocks = [
        (f"{kind}.{write_value(name)}", entry)
        for kind, entries in parts.items()
        for name, entry in entries.items()
    ]
    blocks += [(name, part) for name in ("series", "lines") if (part := getattr(plan, name))]
    if plan.names:
        pairs = (f"{write_value(old)} = {write_value(new)}" for old, new in plan.names.items())
        lines += ["", "[names]", *pairs]
    for name, block in blocks:
        values = msgspec.to_builtins(block)
        why = values.pop("why", "")
        lines += ["", *(write_comment(why) if why else ()), f"[{name}]"]
        lines += [f"{key} = {write_value(value)}" for key, value in values.items()]
    return "\n".join(lines) + "\n"


def describe_plan(plan: ReadingPlan) -> list[str]:
    """Return one aligned line per column or array, with its type, its use and the reason."""
    rows = [(name, *_describe_column(entry), entry.why) for name, entry in plan.columns.items()]
    rows += [(name, *_describe_array(entry), entry.why) for name, entry in plan.arrays.items()]
    shown = rows[:MAX_LISTED]
    widths = [max((len(row[place]) for row in shown), default=0) for place in range(3)]
    lines = [
        "  ".join(
            [*(text.ljust(width) for text, width in zip(row, widths, strict=False)), row[3]]
        ).rstrip()
        for row in shown
    ]
    if len(rows) > MAX_LISTED:
        lines.append(f"{len(rows) - MAX_LISTED:,} more (--write plan.toml has all)")
    return lines + _describe_series(plan)


def _describe_column(column: ColumnPlan) -> tuple[str, str]:
    kind = column.kind or "open"
    unit = f" [{column.unit}]" if column.unit else ""
    if column.role == "label":
        return f"{kind}{unit}", "label"
    if column.kept:
        return f"{kind}{unit}", "field, no input"
    if column.role == "feature" or (column.role is None and kind == "number"):
        return f"{kind}{unit}", OUTCOME[kind] if kind in ("word", "class") else "feature"
    return f"{kind}{unit}", OUTCOME.get(kind, "ignored")


def _describe_array(array: ArrayPlan) -> tuple[str, str]:
    unit = f" [{array.unit}]" if array.unit else ""
    role = "ignored" if array.kind == "drop" else array.role or "open"
    return f"({', '.join(array.axes)}){unit}", role


def _describe_series(plan: ReadingPlan) -> list[str]:
    series = plan.series or SeriesPlan()
    parts = {"in the order of": ", ".join(series.order), "a series for each": ", ".join(series.by)}
    text = "; ".join(f"{key} {value}" for key, value in parts.items() if value)
    return [f"series: {text}{f' ({series.why})' if series.why else ''}"] if text else []


KINDS: tuple[Kind, ...] = get_args(Kind)
ROLES: tuple[Role, ...] = get_args(Role)
SYNONYMS = {"category": "word", "categorical": "word"}
SERIES = ("series", "time")  # keywords for the series identifier and the time column
# Keywords for cell formats: the decimal mark, and whether 1/2/2024 starts with day or month
FORMS = {"point": "1,234.5", "comma": "1.234,5", "day": "%d/%m/%Y", "month": "%m/%d/%Y"}
FORMS |= {"anycase": ANY_CASE, "exactcase": EXACT_CASE}  # whether case tells categories apart
SCALED = "1"  # the unit of a column in which k, K, M and B are multipliers instead of units
SERIAL = "days since 1899-12-30"  # the format of the day numbers of Excel
_CODES = "%Y or %y, %m or %b, %d, %j, %a, %H or %I, %M, %S, %f, %p, %z"  # of --time-format
_SAME_PART = {"y": "Y", "b": "m", "B": "m", "A": "a", "I": "H", "Z": "z"}
# Axis names that --axes accepts
AXES: dict[str, Axis] = {axis: axis for axis in get_args(Axis)}
_AXIS_SYNONYMS: dict[Axis, tuple[str, ...]] = {
    "sample": ("samples", "member", "n"),
    "time": ("t",),
    "channel": ("channels", "level", "levels", "band", "bands", "depth"),
    "y": ("lat", "latitude", "height", "row", "rows"),
    "x": ("lon", "longitude", "width", "column", "columns"),
    "other": ("z", "node", "nodes", "cell", "cells", "point", "points", "particle", "particles"),
}
AXES |= {word: axis for axis, words in _AXIS_SYNONYMS.items() for word in words}


def read_picks(by_value: Sequence[str], by_position: Sequence[str]) -> tuple[AxisPick, ...]:
    """Return the values of --sel and --isel, each of the form [FIELD:]AXIS=SELECTION."""
    picks = []
    for option, texts in (("--sel", by_value), ("--isel", by_position)):
        for text in texts:
            name, _, selection = text.partition("=")
            field, _, dimension = name.rpartition(":")
            if not (dimension and selection) or len(name) > 1000 or len(selection) > 100_000:
                remedy = "write AXIS=A, AXIS=A,B or AXIS=A:B, and FIELD:AXIS=A for one field"
                raise _option_error(option, text, remedy)
            picks.append(AxisPick(dimension, selection, option == "--isel", field))
    return tuple(picks)


def read_words(
    read: Sequence[str] = (),
    axes: Sequence[str] = (),
    missing: Sequence[str] = (),
    rename: Sequence[str] = (),
    time_formats: Sequence[str] = (),
) -> ReadingPlan:
    """Return the plan that the command-line options specify, with everything else undecided.

    Args:
        read: Space-separated "name=keywords" entries, or the path of a TOML plan. Keywords are
            comma-separated kinds, roles, formats, "series" or "time".
        axes: "time,level,y,x" for all arrays with that many axes, or "name=time,y,x" for one.
        missing: "-999" for all columns and arrays, or "name=-999" for one.
        rename: Space-separated "old=new" column renames.
        time_formats: "name=%d.%m.%Y" entries, with the `strptime` format of a time column, or
            "name=excel" for Excel's day numbers.

    Raises:
        ConfigError: An entry is malformed or has an unknown keyword.
    """
    plan = OPEN
    series_names: dict[str, list[str]] = {word: [] for word in SERIES}  # columns by keyword
    for word in _split(read):
        name, value = _split_assignment(word)
        if value is None and word.startswith("="):  # an unnamed column, such as pandas' index
            name, value = "", word[1:]
        if value is None and word.endswith(".toml"):
            plan = plan.with_words(load_plan(Path(word)))
        elif value is None:
            remedy = "write NAME=WORD, as in price=number, or name a file such as plan.toml"
            raise _option_error("--read", word, remedy)
        else:
            plan = plan.with_words(_parse_keywords(name, value, series_names))
    if any(series_names.values()):
        series = SeriesPlan(by=tuple(series_names["series"]), order=tuple(series_names["time"]))
        plan = plan.with_words(ReadingPlan(series=series))
    for text in axes:
        name, value = _split_assignment(text)
        if value is None:
            plan = plan.with_words(ReadingPlan(axes=_parse_axes(name)))
        else:
            plan = plan.with_words(ReadingPlan(arrays={name: ArrayPlan(_parse_axes(value))}))
    for text in missing:
        name, value = _split_assignment(text)
        if value is None:
            plan = plan.with_words(ReadingPlan(missing=(name,)))
        else:
            settings: dict[str, Any] = {"missing": (*plan.column(name).missing, value)}
            plan = plan.with_words(_column_or_array(name, settings))
    for text in _split(rename, "--rename"):
        name, value = _split_assignment(text)
        if value is None:
            raise _option_error("--rename", text, "write OLD=NEW, as in Druck=pressure")
        plan = plan.with_words(ReadingPlan(names={name: value}))
    return plan.with_words(ReadingPlan(dict(map(_parse_time_format, time_formats))))


def read_same_units(texts: Sequence[str]) -> ReadingPlan:
    """Return the plan that the values of --same-unit specify."""
    units = {}
    for text in texts:
        unit, expected = _split_assignment(text)
        if not expected or len(text) > 1000:
            raise _option_error("--same-unit", text, "write UNIT=EXPECTED, as in mb=hPa")
        units[unit] = expected
    return ReadingPlan(same_units=units)


def _parse_time_format(text: str) -> tuple[str, ColumnPlan]:
    name, form = _split_assignment(text)
    if form == "excel":
        return name, ColumnPlan("date", form=SERIAL)
    codes = re.findall("%(.?)", form or "")
    parts = [_SAME_PART.get(code, code) for code in codes if code != "%"]
    if not parts or len(set(parts)) < len(parts) or not set(parts) <= set("YmdjHMSfpza"):
        remedy = "write NAME=excel, or NAME=FORMAT as in 'date=%d.%m.%Y', with at most one each of "
        raise _option_error("--time-format", text, remedy + _CODES)
    return name, ColumnPlan("date", form=form)


def write_option(option: str, name: str, word: str) -> str:
    """Return the shell-quoted argument `option name=word`, for suggestions in error messages."""
    text = f"{name}={word}"
    if option == "--read" and ("'" in name or '"' in name or _split([text]) != [text]):
        text = shlex.quote(text)
    return f"{option} {shlex.quote(text)}"


def write_omission(option: str, name: str, omitted: Iterable[int]) -> str:
    """Return the --sel or --isel that keeps all integers but `omitted`, as in `--sel run=:1,3:`."""
    numbers = set(omitted)
    starts = ["", *(number + 1 for number in sorted(numbers) if number + 1 not in numbers)]
    firsts = [number for number in sorted(numbers) if number - 1 not in numbers]
    stops = firsts if option == "--isel" else [number - 1 for number in firsts]
    ranges = (f"{start}:{stop}" for start, stop in zip(starts, [*stops, ""], strict=True))
    return write_option(option, name, ",".join(ranges))


def _split(strings: Iterable[str], option: str = "--read") -> list[str]:
    """Split option values into entries. Names may contain spaces, quoted or not."""
    entries = []
    for text in strings:
        if "'" not in text and '"' not in text:
            text = re.sub(r"\s*=\s*", "=", text)  # soil = word
        try:
            words = shlex.split(text)
        except ValueError as error:
            raise _option_error(option, text, "close the quotes") from error
        name: list[str] = []  # words of the current entry
        for word in words:
            name.append(word)
            if "=" in word or word.endswith(".toml"):
                entries.append(" ".join(name))
                name = []
        entries += name
    return entries


def _split_assignment(text: str) -> tuple[str, str | None]:
    """Split "name=value" at the last "="; the value is None if there is none."""
    name, mark, word = text.rpartition("=")
    return (name, word) if mark and name else (text, None)


def _column_or_array(name: str, specified: dict[str, Any]) -> ReadingPlan:
    """Return a plan that applies these settings to `name`, whether it is a column or an array."""
    return ReadingPlan({name: ColumnPlan(**specified)}, {name: ArrayPlan(**specified)})


def _parse_keywords(name: str, words: str, marks: dict[str, list[str]]) -> ReadingPlan:
    """Return the plan for a column's keywords, and record `SERIES` keywords in `marks`."""
    plan = OPEN
    for word in (word.strip().lower() for word in words.split(",")):
        word = SYNONYMS.get(word, word)
        if word in KINDS:
            override = _column_or_array(name, {"kind": word})
        elif word in ROLES:
            override = _column_or_array(name, {"role": word})
            if word == "other":
                override = override.with_words(ReadingPlan({name: ColumnPlan(kept=True)}))
        elif word in FORMS:
            override = ReadingPlan({name: ColumnPlan(form=FORMS[word])})
            if FORMS[word] in (ANY_CASE, EXACT_CASE):
                override = _column_or_array(name, {"form": FORMS[word]})
        elif word == "scaled":
            override = ReadingPlan({name: ColumnPlan("number", unit=SCALED)})
        elif word in SERIES:
            marks[word].append(name)
            continue
        else:
            known_words = (*KINDS, *ROLES, *SERIES, *FORMS, "scaled")
            remedy = nearest(word, known_words) or f"choose one of {', '.join(known_words)}"
            raise _option_error("--read", f"{name}={word}", remedy)
        plan = plan.with_words(override)
    return plan


def _parse_axes(text: str) -> tuple[Axis, ...]:
    axes = []
    for word in (word.strip().lower() for word in text.split(",")):
        if word not in AXES:
            usual = ", ".join(get_args(Axis))
            raise _option_error("--axes", text, f"{word!r} is not an axis: choose from {usual}")
        axes.append(AXES[word])
    return tuple(axes)


def _option_error(option: str, word: str, remedy: str) -> ConfigError:
    return ConfigError(f"invalid value {word!r}", option=option, remedy=remedy)


def name_in_source(name: str, label_columns: Sequence[str]) -> str:
    """Return the user's name of a field: the field "label" of a table is one of its columns."""
    return label_columns[0] if name == "label" and len(label_columns) == 1 else name


def advise_on_empty_classes(label: str, *, is_column: bool) -> str:
    """Return how to avoid the classes without samples that integer labels such as 1 to 9 imply."""
    if is_column:
        return "read the labels with " + write_option("--read", label, "class")
    return "number the classes from 0, without gaps"
