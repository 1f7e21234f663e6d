"""Writes a table in a random dialect, as spreadsheets, loggers, R, pandas or Fortran would."""

from __future__ import annotations

import csv
import gzip
import io
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from random import Random
from statistics import fmean, pstdev

from tests.roundtrip.truth import Column, Truth, weighted
from tests.support.data.workbooks import write_workbook

LAYOUTS = (
    *((34, ","), (18, ";"), (12, "\t"), (3, "|"), (3, ", ")),
    *((6, " "), (10, "right"), (4, "left"), (10, "workbook")),
)
SEPARATORS = {",": "comma", ", ": "comma", ";": "semicolon", "\t": "tab", "|": "|"}
# (format of the day, format of the time of day)
TIMES = (
    *((30, ("%Y-%m-%d", " %H:%M:%S")), (15, ("%Y-%m-%d", "T%H:%M:%SZ"))),
    *((5, ("%Y-%m-%d", " %H:%M:%S+00")), (3, ("%Y-%m-%d", " %H:%M UTC"))),
    *((12, ("%d.%m.%Y", " %H:%M")), (8, ("%d/%m/%Y", " %H:%M")), (8, ("%m/%d/%Y", " %I:%M %p"))),
    *((5, ("%Y/%m/%d", " %H:%M")), (4, ("%d-%b-%Y", " %H:%M:%S")), (5, ("%Y%m%d", "%H%M"))),
    (2, ("%Y%m%d", ":%H%M")),
)
ENCODINGS = ((65, "utf-8"), (12, "utf-8-sig"), (15, "cp1252"), (8, "utf-16"))
ABOVE = ((68, ""), (2, "logger"), (12, "comments"), (8, "title"), (4, "metadata"), (6, "units"))
BELOW = ((90, ""), (4, "empty"), (2, "comment"), (2, "total"), (1, "summary"), (2, "source"))


@dataclass
class Dialect:
    """How a table is written.

    Attributes:
        mark: The decimal mark.
        group: The thousands separator, or "".
        unit: The template of the cells of the first numeric column, such as "{} %".
        gap: The spelling of a missing value.
        options: The true command-line arguments, by the text that names them in an error.
    """

    layout: str
    mark: str = "."
    group: str = ""
    exponent: str = ""
    unit: str = "{}"
    trimmed: bool = False
    gap: str = ""
    time: str = ""
    header: bool = True
    above: str = ""
    below: str = ""
    encoding: str = "utf-8"
    options: dict[str, list[str]] = field(default_factory=dict, repr=False)

    @property
    def is_spaced(self) -> bool:
        return self.layout in (" ", "right", "left")


def draw_dialect(rng: Random, truth: Truth) -> Dialect:
    """Draw a dialect in which the table cannot be mistaken for an everyday file of other values."""
    rows = len(truth.label.values)
    dialect = Dialect(weighted(rng, *LAYOUTS[: -1 if rows > 10_000 else None]))
    # "1.234" and "1,234" have their English meaning, unless semicolons or other cells cast doubt
    has_evidence = any(column.decimals != 3 for column in truth.of_kind("real"))
    share = {";": 0.75, "\t": 0.2, ",": 0.04}.get(dialect.layout, 0)
    if rng.random() < share and (has_evidence or dialect.layout == ";"):
        dialect.mark = ","
    if dialect.layout in (",", ";", "\t") and rng.random() < 0.2:
        dialect.group = rng.choice("..\u00a0" if dialect.mark == "," else ",,,'")
    elif dialect.layout != "workbook" and rng.random() < 0.08:
        dialect.exponent = rng.choice("eeED" if dialect.is_spaced else "eE")
    if not (dialect.is_spaced or dialect.exponent) and rng.random() < 0.05:
        dialect.unit = rng.choice(("{}%", "${}", "{} km"))
    dialect.trimmed = rng.random() < 0.4 and dialect.layout not in ("right", "left")
    dialect.gap = weighted(rng, (50, ""), (25, "NA"), (15, "NaN"), (4, "#N/A"), (3, "-9999"))
    numbers = [value for column in truth.of_kind("real", "count") for value in column.values]
    is_far = all(value is None or value >= 0 for value in numbers)
    has_word_gaps = any(None in column.values for column in truth.of_kind("word", "flag"))
    if (dialect.gap, dialect.layout) == ("", " ") or (
        dialect.gap == "-9999" and (has_word_gaps or not is_far)
    ):
        dialect.gap = "NA"
    for column in truth.of_kind("time"):
        day, clock = weighted(rng, *TIMES)
        dialect.time = day + (clock if any(t.hour or t.minute for t in column.values) else "")
    dialect.header = bool(truth.of_kind("id", "time")) or rng.random() < 0.88
    if dialect.header:
        dialect.above, dialect.below = weighted(rng, *ABOVE), weighted(rng, *BELOW)
    dialect.encoding = weighted(rng, *ENCODINGS)
    if dialect.encoding == "cp1252" and any(c.name == "region" for c in truth.columns):
        dialect.encoding = "cp1251"
    _adapt_names(truth, dialect)
    return dialect


def _adapt_names(truth: Truth, dialect: Dialect) -> None:
    """Change the column names and words that the dialect cannot represent."""
    for place, column in enumerate(truth.columns, 1):
        column.name = column.name if dialect.header else f"column{place}"
        if dialect.is_spaced:
            column.name = column.name.replace(" ", "_")
        if dialect.encoding == "cp1251":
            column.name = column.name.encode("ascii", "ignore").decode()
        if column.kind == "word" and dialect.is_spaced:
            column.values = [v and v.replace("\n", " ") for v in column.values]
        if column.kind == "word" and dialect.encoding == "cp1251":
            column.values = [
                v and v.encode("cp1251", "ignore").decode("cp1251") for v in column.values
            ]


def spell(value, column: Column, dialect: Dialect):
    """Return a cell as text, or as a number if it is one in a workbook."""
    if value is None:
        return dialect.gap
    if isinstance(value, datetime):
        return value.strftime(dialect.time)
    if column.kind not in ("real", "count"):
        return str(value)
    if dialect.layout == "workbook":
        return value
    text = f"{value:{',' if dialect.group else ''}.{column.decimals}f}"
    if dialect.exponent and column.decimals:
        text = f"{value:.12e}".replace("e", dialect.exponent)
    elif dialect.trimmed and column.decimals:
        text = text.rstrip("0").rstrip(".")
    return text.translate({ord(","): dialect.group, ord("."): dialect.mark})


def write_table(rng: Random, truth: Truth, dialect: Dialect, folder: Path) -> Path:
    """Write the file, and fill in `dialect.options`."""
    cells = [[spell(value, column, dialect) for value in column.values] for column in truth.columns]
    numeric = [column.kind in ("real", "count") for column in truth.columns]
    if dialect.layout != "workbook":
        first = numeric.index(True)
        cells[first] = [c if c == dialect.gap else dialect.unit.format(c) for c in cells[first]]
    rows = [list(row) for row in zip(*cells, strict=True)]
    if dialect.is_spaced and dialect.above in ("units", "logger"):
        dialect.above = ""
    if dialect.above == "units":
        rows.insert(0, [rng.choice(("[m]", "[kg]", "[%]")) if known else "" for known in numeric])
    if dialect.above == "logger":  # as in TOA5 files
        rows[:0] = [[word if known else "" for known in numeric] for word in ("mV", "Avg")]
    if dialect.header:
        rows.insert(0, [column.name for column in truth.columns])
    above, below = _surroundings(rng, dialect)
    if not numeric[0] and not dialect.is_spaced:
        below += _summaries(truth, dialect)
    footer = len(below) if any(below) else 0
    dialect.options = _true_options(truth, dialect, len(above), footer)
    if dialect.layout == "workbook":
        sheets = [[*above, *rows, *below], [["Notes"], ["measured in spring"]]]
        sheets = weighted(rng, (6, sheets[:1]), (3, sheets), (1, sheets[::-1]))
        dialect.options["--sheet"] = ["--sheet", "S2" if sheets[0][0] == ["Notes"] else "S1"]
        return write_workbook(folder / "table.xlsx", sheets)
    quoting = weighted(rng, (85, csv.QUOTE_MINIMAL), (15, csv.QUOTE_ALL))
    lines = _join(rows, dialect, quoting)
    lines = [*_join_notes(above, dialect), *lines, *_join_notes(below, dialect)]
    end = weighted(rng, (65, "\n"), (33, "\r\n"), (2, "\r"))
    data = (end.join(lines) + end * (rng.random() < 0.9)).encode(dialect.encoding)
    path = folder / ("table.dat" if dialect.is_spaced else "table.csv")
    if rng.random() < 0.06:
        path, data = path.with_name(f"{path.name}.gz"), gzip.compress(data, 1)
    path.write_bytes(data)
    return path


def _summaries(truth: Truth, dialect: Dialect) -> list[list[str]]:
    """Return rows of totals or statistics, whose first cell is their name."""
    functions = {"total": {"Total": sum}, "summary": {"Mean": fmean, "SD": pstdev}}
    rows = []
    for name, function in functions.get(dialect.below, {}).items():
        rows.append([name])
        for column in truth.columns[1:]:
            cell = ""
            if column.kind in ("real", "count"):
                number = function([value for value in column.values if value is not None])
                cell = spell(round(number, column.decimals), column, dialect)
            rows[-1].append(cell)
    return rows


def _surroundings(rng: Random, dialect: Dialect) -> tuple[list[list[str]], list[list[str]]]:
    """Return the lines above and below the table, as cells."""
    comments = [
        [f"# run {number}: calibrated, 2 probes"] for number in range(rng.choice((1, 4, 30)))
    ]
    above = {
        "comments": comments,
        "logger": [["TOA5", "Station", "CR1000", "6843", "Std.32", "CPU:met.CR1", "51", "Hourly"]],
        "title": [["Measurements of the spring campaign"], []][: rng.randint(1, 2)],
        "metadata": [["Station:", "Alpha"], ["Latitude:", f"47{dialect.mark}25"], []],
    }
    below = {"empty": [[], []], "comment": [["# end"]], "source": [[], ["Source: own survey"]]}
    return above.get(dialect.above, []), below.get(dialect.below, [])


def _join_notes(rows: list[list[str]], dialect: Dialect) -> list[str]:
    if dialect.is_spaced:
        return [" ".join(row) for row in rows]
    return ["".join(row) if len(row) < 2 else _join([row], dialect)[0] for row in rows]


def _join(rows: list[list[str]], dialect: Dialect, quoting: int = csv.QUOTE_MINIMAL) -> list[str]:
    """Return the rows as lines."""
    if dialect.layout in ("right", "left"):
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        pad = str.rjust if dialect.layout == "right" else str.ljust
        return ["  ".join(map(pad, row, widths)) for row in rows]
    buffer = io.StringIO()
    csv.writer(buffer, delimiter=dialect.layout[0], quoting=quoting).writerows(rows)
    text = buffer.getvalue()
    if dialect.layout == ", ":  # the separators are the commas outside quotes
        parts = text.split('"')
        parts[::2] = [part.replace(",", ", ") for part in parts[::2]]
        text = '"'.join(parts)
    return text.split("\r\n")[:-1]


def _true_options(truth: Truth, dialect: Dialect, above: int, below: int) -> dict[str, list[str]]:
    """Return what a user who knows the file would answer to each option that an error names."""
    options = {
        "--header": ["--header" if dialect.header else "--no-header"],
        "--no-header": ["--header" if dialect.header else "--no-header"],
        "--skip-rows": ["--skip-rows", str(above)],
        "--skip-footer": ["--skip-footer", str(below)],
        "--header-row": ["--header-row", str(above + 1)],
    }
    if not dialect.header:
        del options["--header-row"]
    if extra := {"logger": 2, "units": 1}.get(dialect.above):
        options["--skip-rows"] = options["--header-row"]
        options["--header-row"] += ["--skip-rows", str(above + 1 + extra)]
    if dialect.layout != "workbook":
        options["--separator"] = ["--separator", SEPARATORS.get(dialect.layout, "space")]
    if dialect.encoding.startswith("cp"):
        options["--encoding"] = ["--encoding", dialect.encoding]
    if "comment" in dialect.above + dialect.below:
        options["--comment"] = ["--comment", "#"]
    if truth.has_gaps and dialect.gap:
        options["--missing-value"] = [f"--missing-value={dialect.gap}"]
    for column in truth.columns:
        words = {"word": ["word"], "id": ["id"], "time": ["date"]}.get(column.kind, ["number"])
        if column.kind in ("real", "count"):
            words.append("comma" if dialect.mark == "," else "point")
        elif column.kind == "time":
            words.append("month" if dialect.time.startswith("%m") else "day")
            options["--time-format"] = ["--time-format", f"{column.name}={dialect.time}"]
        for word in words:
            options[f"{column.name}={word}"] = ["--read", f"{column.name}={word}"]
    return options
