"""What orders the steps of series, and tells several series apart."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray

from mpidl.data.schema.plan import ColumnPlan, Kind, ReadingPlan, SeriesPlan
from mpidl.data.sources.selection import subset
from mpidl.data.sources.source import Source, concatenated, source_from_arrays
from mpidl.errors import DataError
from mpidl.importers.common.series.order import order_steps
from mpidl.importers.common.series.windows import Windows, cut_series
from mpidl.importers.planning.split import divide_groups, divide_series, read_groups
from tests.support.raising import raises

DAY = 86400.0


def make(
    columns: Mapping[str, tuple[Kind, Sequence[float]]], said: SeriesPlan | None = None
) -> Source:
    """A table whose only feature is the number of the row."""
    held: dict[str, NDArray[Any]] = {name: np.array(one) for name, (_, one) in columns.items()}
    rows = np.arange(float(len(next(iter(held.values())))))
    plan = ReadingPlan({name: ColumnPlan(kind) for name, (kind, _) in columns.items()}, series=said)
    source = source_from_arrays({"features": rows[:, None]}, "a table")
    return Source(source.samples, source.read, plan=plan, values=held.__getitem__)


def windows_of(source: Source, frames: int, **options: Any) -> list[list[int]]:
    found = cut_series(source, Windows(frames, stride=1), "a table", **options)
    return found.read(0, found.samples)["features"][..., 0].astype(int).tolist()


def test_a_series_with_the_newest_row_first_runs_forward() -> None:
    source = make({"date": ("date", DAY * np.arange(5)[::-1])})
    assert windows_of(source, 3) == [[4, 3, 2], [3, 2, 1], [2, 1, 0]]
    steps = order_steps(source, "a table")
    assert steps.plan.order == ("date",) and steps.plan.step == DAY
    assert "order" in steps.notes[0]


def test_predictions_come_in_the_order_of_the_rows() -> None:
    source = make({"date": ("date", DAY * np.arange(5)[::-1])})
    found = cut_series(source, Windows(3), "a table", targets=False)
    assert found.numbers is not None and found.numbers.tolist() == [0, 1, 2]
    assert found.read(0, 1)["features"][0, :, 0].tolist() == [2, 1, 0]


def test_stations_in_one_table_are_series_of_their_own() -> None:
    """Also where their rows alternate; a column that does not tell them apart is not taken."""
    dates, stations = np.repeat(np.arange(4), 2), np.tile([7, 3], 4)
    source = make(
        {
            "date": ("date", DAY * dates),
            "weekday": ("class", dates % 2),
            "station": ("word", stations),
        }
    )
    assert windows_of(source, 3) == [[0, 2, 4], [2, 4, 6], [1, 3, 5], [3, 5, 7]]
    steps = order_steps(source, "a table")
    assert steps.plan.by == ("station",) and "--read station=series" in steps.notes[0]


def test_parts_of_the_time_are_one_clock() -> None:
    """A year, a month, a day and an hour; or a date and an hour, each in a column of its own."""
    hours = np.datetime64("2023-12-30T22") + np.arange(60).astype("timedelta64[h]")
    days, months = hours.astype("datetime64[D]"), hours.astype("datetime64[M]")
    hour = (hours - days).astype(float)
    parts: dict[str, tuple[Kind, Any]] = {
        "hr": ("number", hour),
        "year": ("number", 1970 + months.astype("datetime64[Y]").astype(int)),
        "mnth": ("number", months.astype(int) % 12 + 1),
        "day": ("number", (days - months).astype(int) + 1),
        "min": ("number", hour * 7),  # the lowest temperature, maybe
    }
    dated: dict[str, tuple[Kind, Any]] = {
        "time": ("date", 3600 * hour),
        "date": ("date", DAY * days.astype(int)),
    }
    expected = {("year", "mnth", "day", "hr"): parts, ("date", "time"): dated}
    expected[("date", "hr")] = {"date": dated["date"], "hr": parts["hr"]}
    for order, columns in expected.items():
        steps = order_steps(make(columns), "a table")
        assert steps.plan.order == order and steps.plan.step == 3600
        assert steps.rows is None and steps.stops.tolist() == [60] and not steps.notes
        assert steps.times is not None
        assert steps.times[0] == hours[0].astype("datetime64[s]").astype(int)


def test_two_columns_may_tell_series_apart() -> None:
    """Numbers, too; but no measured value that happens to differ where the time is the same."""
    rng = np.random.default_rng(0)
    columns: dict[str, tuple[Kind, Any]] = {
        "date": ("date", DAY * np.tile(np.arange(20), 6)),
        "humidity": ("number", rng.permutation(120) // 2 + 0.5),
        "store": ("number", np.repeat([1, 2], 60)),
        "item": ("word", np.tile(np.repeat([0, 1, 2], 20), 2)),
    }
    steps = order_steps(make(columns), "a table")
    assert steps.plan.by == ("store", "item") and steps.stops.tolist() == [*range(20, 121, 20)]
    assert "--read store=series --read item=series" in steps.notes[0]


def test_what_is_said_counts() -> None:
    columns: dict[str, tuple[Kind, Any]] = {
        "n": ("number", [3, 2, 1, 0]),
        "run": ("number", [5, 5, 4, 4]),
    }
    source = make(columns, SeriesPlan(by=("run",), order=("n",)))
    assert windows_of(source, 2) == [[1, 0], [3, 2]]
    with raises(DataError, column="other"):
        order_steps(make(columns, SeriesPlan(order=("other",))), "a table")


def test_a_time_twice_is_refused_with_the_word_that_decides() -> None:
    source = make({"date": ("date", [0, DAY, DAY, 2 * DAY])})
    with raises(DataError, match="1 and sample 2", column="date") as caught:
        order_steps(source, "a table")
    assert "--read station=series" in str(caught.value)
    with raises(DataError, match="sample 1 ", column="date"):
        order_steps(make({"date": ("date", [0, np.nan, DAY])}), "a table")


def test_no_sample_reaches_over_a_gap() -> None:
    days = [0, 1, 2, 3, 30, 31, 32, *range(33, 60)]
    source = make({"date": ("date", DAY * np.array(days))})
    found = windows_of(source, 3)
    assert [1, 2, 3] in found and [4, 5, 6] in found and [2, 3, 4] not in found
    assert "1 long gap(s)" in cut_series(source, Windows(3), "a table").notes[0]


def test_weekends_are_no_gaps() -> None:
    days = np.array([day for day in range(70) if day % 7 < 5])
    source = make({"date": ("date", DAY * days)})
    assert len(windows_of(source, 10)) == len(days) - 9


def test_files_whose_time_begins_anew_are_runs_of_their_own() -> None:
    parts = [make({"time": ("number", np.arange(4.0))}) for _ in range(2)]
    joined = concatenated(parts)
    source = Source(joined.samples, joined.read, plan=parts[0].plan, values=joined.values)
    assert order_steps(source, "files").plan.by == ("file",)
    steady = concatenated([make({"time": ("number", np.arange(4.0) + 4 * n)}) for n in range(2)])
    source = Source(steady.samples, steady.read, plan=parts[0].plan, values=steady.values)
    assert order_steps(source, "files").plan.by == ()


def test_parts_of_several_series_are_divided_at_one_date() -> None:
    dates, stations = np.tile(np.arange(20), 2), np.repeat([0, 1], 20)
    source = make({"date": ("date", DAY * dates), "station": ("word", stations)})
    cut = cut_series(source, Windows(3, stride=1), "a table")
    assert cut.spans is not None
    parts = divide_series(cut.spans, {"train": 0.5, "test": 0.5})
    train, test = (subset(cut, numbers) for numbers in parts.values())
    assert train.spans is not None and test.spans is not None
    assert train.spans[:, 1].max() < test.spans[:, 0].min()
    assert len(parts["train"]) == 18 and len(parts["test"]) == 14


@pytest.mark.parametrize("seed", range(5))
def test_groups_stay_together(seed: int) -> None:
    rng = np.random.default_rng(seed)
    patients = rng.integers(0, 30, 400)
    source = make({"patient": ("id", patients)})
    parts = divide_groups(read_groups(source, "patient"), {"a": 0.7, "b": 0.2, "c": 0.1}, seed)
    seen = [set(patients[numbers]) for numbers in parts.values()]
    assert not (seen[0] & seen[1] or seen[0] & seen[2] or seen[1] & seen[2])
    assert sorted(np.concatenate([*parts.values()])) == list(range(400))
    assert abs(len(parts["a"]) - 280) < 40 and len(parts["c"])
    with raises(DataError, match="1 group", option="--group"):
        divide_groups(np.zeros(9, np.int64), {"a": 0.5, "b": 0.5}, seed)
    with raises(DataError, column="site", option="--group"):
        read_groups(source, "site")


@pytest.mark.parametrize("year", [2023, 2024])
def test_months_days_and_hours_are_a_clock_without_a_year(year):
    hours = np.arange(f"{year}-01-01T00", f"{year}-04-01T00", dtype="datetime64[h]").tolist()
    names = ("Month", "Day", "Hour")
    columns = {name: ("number", [getattr(h, name.lower()) for h in hours]) for name in names}
    steps = order_steps(make(columns), "a table")
    assert steps.plan.order == names and not steps.plan.by
    assert steps.rows is None and steps.stops.tolist() == [len(hours)]


@pytest.mark.parametrize(
    "columns",
    [
        {"time": ("date", 3600.0 * np.array([22, 23, 0, 1]))},
        {"month": ("number", [12, 12, 1, 1]), "day": ("number", [30, 31, 1, 2])},
    ],
)
def test_times_that_may_wrap_around_are_sorted_only_on_request(columns):
    with raises(DataError, match="=drop", column=next(iter(columns))):
        order_steps(make(columns), "a table")
    steps = order_steps(make(columns, SeriesPlan(order=tuple(columns))), "a table")
    assert steps.rows.tolist() == [2, 3, 0, 1]
