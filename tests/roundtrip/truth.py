"""Generates tables with known values. Nothing here depends on how mpidl reads them."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from random import Random

MEASURES = (
    *("temp", "pressure", "Flow rate", "pH", "mass_kg", "NO2", "x1", "depth", "Höhe", "débit"),
    *("wind speed", "dose", "income", "Fe", "v", "load"),
)
VOCABULARIES = {
    "soil": ("clay", "sand", "loam"),
    "sex": ("F", "M"),
    "city": ("Köln", "Orléans", "Málaga", "Bern"),
    "species": ("E. coli", "S. aureus", "B. subtilis"),
    "site": ("New York", "Rome", "San José"),
    "stage": ("1A", "1B", "2A", "2B"),
    "code": ("J45.0", "E11.9", "I10"),
    "remark": ("dry, warm", "wet; cold", 'the "usual"', "calm"),
    "analyte": ("Total nitrogen", "Nitrate", "Total phosphorus"),
    "note": ("ok", "seen twice,\nchecked", "late"),
    "period": ("1M", "3M", "1Y"),
    "region": ("Москва", "Казань", "Пермь"),
}
# (weight, choices): the sizes surround the 100 and 1,000 lines that are sampled
ROWS = ((66, range(6, 90)), (14, range(95, 300)), (12, range(990, 1010)), (8, range(1100, 2600)))
# Every 200th table exceeds one of these: 256 KiB, 1 MiB, 65,536 rows, or a block of 4 MiB
LARGE = (9_000, 30_000, 66_000, 130_000)


@dataclass
class Column:
    """A column whose `kind` is real, count, word, flag, time or id. None is a missing value."""

    name: str
    kind: str
    values: list
    decimals: int = 0


@dataclass
class Truth:
    """A table. If `key` is set, it names the column that identifies each row's time series."""

    columns: list[Column]
    label: Column
    key: Column | None = None

    def of_kind(self, *kinds: str) -> list[Column]:
        return [column for column in self.columns if column.kind in kinds]

    @property
    def has_gaps(self) -> bool:
        return any(None in column.values for column in self.columns)


def weighted(rng: Random, *options: tuple):
    """Draw a value from (weight, value) pairs."""
    weights, values = zip(*options, strict=True)
    return rng.choices(values, weights)[0]


def draw_truth(rng: Random, *, large: bool) -> Truth:
    rows = rng.choice(LARGE) if large else rng.choice(weighted(rng, *ROWS))
    names = rng.sample(MEASURES, rng.randint(2, 5))
    if rows < 90 and rng.random() < 0.02:
        names += [f"band{number}" for number in range(rng.choice((30, 120)))]
    columns = [_draw_numbers(rng, name, rows) for name in names[1:]]
    words = rng.sample([*VOCABULARIES][: weighted(rng, (9, -1), (1, None))], 3)
    columns += [_draw_words(rng, name, rows) for name in words[: rng.choice((0, 0, 1, 2))]]
    if rng.random() < 0.1:
        columns.append(Column("treated", "flag", [rng.random() < 0.5 for _ in range(rows)]))
    if rng.random() < 0.25:
        _add_gaps(rng, rng.choice(columns))
    label = _draw_words(rng, words[2], rows)
    if rng.random() < 0.6:
        label = _draw_numbers(rng, names[0], rows, "real")
        label.values[0] = round(int(label.values[0]) + 0.3, 1)  # integers might be classes
    rng.shuffle(columns)
    columns.insert(weighted(rng, (7, len(columns)), (3, rng.randint(0, len(columns)))), label)
    truth = Truth(columns, label)
    if rng.random() < 0.35:
        _add_times(rng, truth, rows)
    elif rng.random() < 0.35:
        style = rng.choice(("{}", "{:06}", "S-{:04}", "90071992547{:06}"))
        ids = [style.format(number) for number in rng.sample(range(1, 4 * rows), rows)]
        columns.insert(0, Column(rng.choice(("id", "sample_id")), "id", ids))
    return truth


def _draw_numbers(rng: Random, name: str, rows: int, kind: str = "") -> Column:
    """Draw measurements. In some columns, large or negative values occur only in late rows."""
    kind = kind or weighted(rng, (7, "real"), (3, "count"))
    decimals = rng.randint(1, 4) if kind == "real" else 0
    scale = rng.choice((1, 10, 100, 900, 5000, 2_000_000)[kind == "count" :])
    low = -scale if rng.random() < 0.25 else 0
    values = [rng.uniform(low, scale) for _ in range(rows)]
    if rng.random() < 0.25 and scale < 5000:
        late, factor = rng.randrange(rows * 3 // 4, rows), rng.choice((-1, 12, 1000))
        values[late:] = [value * factor for value in values[late:]]
    return Column(name, kind, [round(value, decimals or None) for value in values], decimals)


def _draw_words(rng: Random, name: str, rows: int) -> Column:
    words = VOCABULARIES[name]
    values = [*words, *rng.choices(words, k=rows - len(words))]
    rng.shuffle(values)
    return Column(name, "word", sorted(values) if rng.random() < 0.3 else values)


def _add_gaps(rng: Random, column: Column) -> None:
    rows = len(column.values)
    first = rng.choice((0, rows * 9 // 10))
    for row in rng.sample(range(first, rows), max(1, (rows - first) // 15)):
        column.values[row] = None


def _add_times(rng: Random, truth: Truth, rows: int) -> None:
    """Add a time column: ascending, newest first, or repeated for each of several series."""
    length = rng.choice((3, 6, rows // 2)) if rng.random() < 0.3 else rows
    step = timedelta(minutes=rng.choice((10, 60, 1440) if length < 5000 else (10, 60)))
    start = datetime(rng.randint(1965, 2025), rng.randint(1, 12), rng.randint(1, 28))
    times = [start + row % length * step for row in range(rows)]
    times = times[::-1] if rng.random() < 0.25 else times
    truth.columns.insert(0, Column(rng.choice(("date", "time", "Timestamp")), "time", times))
    if length < rows:
        style = rng.choice(("P{:05}", "{}", "211{:06}", "90071992547{:06}"))
        keys = [style.format(row // length + 1) for row in range(rows)]
        truth.key = Column("station_id", "id", keys)
        truth.columns.insert(rng.randint(0, 1), truth.key)
