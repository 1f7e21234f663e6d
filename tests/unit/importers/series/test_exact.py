"""Keys, groups and times stay exact, and the time column is found or reported."""

from __future__ import annotations

from datetime import datetime, timedelta

import numpy as np
import pandas as pd
import pyarrow as arrow
import pytest
from pyarrow import parquet

from mpidl.data.schema.plan import ReadingPlan, SeriesPlan
from mpidl.data.schema.plan_options import read_words
from mpidl.data.sources.source import Roles
from mpidl.errors import ConfigError, DataError
from mpidl.importers.common.series.order import order_steps
from mpidl.importers.formats import open_source
from mpidl.importers.planning.split import read_groups
from mpidl.importers.tables.arrays import to_texts
from mpidl.importers.tables.columns.dates import dates_to_seconds, find_dates
from mpidl.importers.tables.read import read_table
from mpidl.importers.tables.stored import FrameTable
from tests.support.raising import raises

SERIES = ReadingPlan(series=SeriesPlan())


def write(path, **columns):
    rows = zip(*columns.values(), strict=True)
    path.write_text("\n".join(";".join(map(str, row)) for row in (columns, *rows)) + "\n")
    return path


def steps_of(paths, *words, formats=(), **options):
    plan = SERIES.with_words(read_words(words, time_formats=formats))
    return order_steps(open_source(paths, plan=plan, **options), "the table")


def levels(count):
    return [row + 0.5 for row in range(count)]


KEYS = {
    "beyond float32": [211000001, 211000002, 211000003],
    "beyond float64": [2**62, 2**62 + 1, 2**62 + 2],
    "beyond int64": [10**20, 10**20 + 1, 10**20 + 2],
    "decimals": ["1000000.01", "1000000.02", "1000000.03"],
    "words": ["b", "a", "c"],
}


@pytest.mark.core("beyond float64", "beyond int64")
@pytest.mark.ci
@pytest.mark.parametrize("keys", KEYS.values(), ids=KEYS)
def test_keys_identify_series_and_groups_exactly(tmp_path, keys):
    ships = [key for key in keys for _ in range(4)]
    path = write(tmp_path / "a.csv", ship=ships, step=[*range(4)] * 3, y=levels(12))
    for words in (["ship=series"], []):  # named, and inferred from the repeated steps
        assert steps_of([path], *words).stops.tolist() == [4, 8, 12]
    assert np.bincount(read_groups(open_source([path]), "ship")).tolist() == [4, 4, 4]
    other = write(tmp_path / "b.csv", y=levels(12), step=[*range(4, 8)] * 3, ship=ships)
    other.write_text(other.read_text().replace(";", ","))
    assert steps_of([path, other], "ship=series").stops.tolist() == [8, 16, 24]


@pytest.mark.parametrize("ids", [["007", "7", "07"], ["1.1", "1.10", "11e-1"], ["1A", "1B", "1"]])
def test_ids_that_equal_the_same_number_are_different_groups(tmp_path, ids):
    path = write(tmp_path / "a.csv", site_id=ids * 2, x=levels(6), y=levels(6))
    assert np.bincount(read_groups(open_source([path]), "site_id")).tolist() == [2, 2, 2]


def test_series_that_a_model_does_not_know_stay_separate(tmp_path):
    path = write(tmp_path / "a.csv", site=[*"aabb"], x=levels(4), y=levels(4))
    source = open_source([path], plan=read_words(["site=series"]))
    known = {name: {} for name in source.fields["features"].columns}
    new = write(tmp_path / "b.csv", site=[*"ccdd"], x=levels(4))
    unknown = open_source([new], known=known, plan=source.plan, keeps_bad_cells=True)
    assert order_steps(unknown, "").stops.tolist() == [2, 4]


@pytest.mark.parametrize("suffix", ["csv", "parquet"])
def test_each_file_may_be_a_series_or_a_group(tmp_path, suffix):
    paths = [tmp_path / f"{count}.{suffix}" for count in (3, 5)]
    for path, count in zip(paths, (3, 5), strict=True):
        columns = {"x": levels(count), "y": levels(count)}
        parquet.write_table(arrow.table(columns), path) if suffix != "csv" else write(
            path, **columns
        )
    assert steps_of(paths, "file=series").stops.tolist() == [3, 8]
    assert read_groups(open_source(paths), "file").tolist() == [0] * 3 + [1] * 5


def test_files_of_separate_periods_are_one_series_in_any_order(tmp_path):
    periods = {"10": [9, 10], "1": [1, 2], "2": [3, 4, 5, 6, 7, 8]}
    paths = [write(tmp_path / f"{k}.csv", time=t, y=levels(len(t))) for k, t in periods.items()]
    steps = steps_of(paths)
    assert steps.stops.tolist() == [10] and steps.rows.tolist() == [*range(2, 10), 0, 1]
    paths.append(write(tmp_path / "run.csv", time=[3.5, 4.5], y=levels(2)))
    assert steps_of(paths).plan.by == ("file",)


HOURS = [datetime(2023, 12, 30) + timedelta(hours=hour) for hour in range(72)]
CLOCKS = {
    "julian": ("JD", [f"{2460000 + row / 1000:.3f}" for row in range(72)]),
    "unix": ("t", [1_700_000_000 + row for row in range(72)]),
    "nanoseconds": ("time", [1_700_000_000_000_000_000 + row for row in range(72)]),
    "unit": ("Time (s)", levels(72)),
    "hours": ("MESS_DATUM", [f"{time:%Y%m%d%H}" for time in HOURS]),
    "minutes": ("TIMESTAMP_START", [f"{time:%Y%m%d%H%M}" for time in HOURS]),
    "offset": ("when", [f"{time}+01" for time in HOURS]),
    "zone": ("when", [f"{time} CEST" for time in HOURS]),
    "two-digit years": ("date", [f"15.06.{year % 100:02}" for year in range(1940, 2012)]),
}


@pytest.mark.parametrize(("name", "times"), CLOCKS.values(), ids=CLOCKS)
def test_a_table_with_the_newest_row_first_is_sorted_without_gaps(tmp_path, name, times):
    path = write(tmp_path / "a.csv", **{name: times[::-1]}, x=[0.5] * 72, y=levels(72))
    steps = steps_of([path])
    assert steps.rows.tolist() == [*range(72)][::-1] and steps.stops.tolist() == [72]


@pytest.mark.parametrize("name", ["T", "time_s", "x"])
def test_a_series_without_a_time_column_is_reported(tmp_path, name):
    steps = steps_of([write(tmp_path / "a.csv", **{name: [2.5, 1.5, 3.5]}, y=levels(3))])
    assert steps.rows is None and "--time-format" in steps.notes[0]


FORMATS = ("%y-%m-%d %H", "%d%m%Y%H", "%Hh%M %d/%m/%Y", "%Y-%j %I%p", "%b %d %Y at %H:%M:%S.%f%z")


@pytest.mark.ci
@pytest.mark.parametrize("form", FORMATS)
def test_a_time_format_agrees_with_strptime_and_is_stored(tmp_path, form):
    times = [(time + timedelta(microseconds=250_000)).astimezone() for time in HOURS]
    cells = [time.strftime(form) for time in times]
    parsed = [datetime.strptime(cell, form) for cell in cells]
    expected = [pd.Timestamp(time).timestamp() for time in parsed]
    path = write(tmp_path / "a.csv", when=cells, x=levels(72), y=levels(72))
    plan = SERIES.with_words(read_words(time_formats=[f"when={form}"]))
    source = open_source([path], plan=plan)
    assert order_steps(source, "").times.tolist() == expected
    stored = source.plan.with_words(ReadingPlan(series=SeriesPlan(order=("when",))))
    assert open_source([path], known={"x": {}}, plan=stored).values("when").tolist() == expected


def test_a_time_that_cannot_be_parsed_is_rejected_with_its_line(tmp_path):
    path = write(tmp_path / "a.csv", when=["28~02~2023", "29~02~2023"], x=levels(2), y=levels(2))
    with raises(DataError, match="line 2", column="when") as caught:
        steps_of([path], "when=time")
    assert "--time-format" in caught.value.remedy
    with raises(DataError, match="line 3", column="when"):
        steps_of([path], formats=["when=%d~%m~%Y"])
    for text in ("%Y", "when=iso", "when=%Y%y", "when=%Q"):
        with raises(ConfigError, option="--time-format"):
            read_words(time_formats=[text])


def test_month_names_and_zones():
    cells = [
        "3 juin 2024",
        "3 juil. 2024",
        "3 févr. 2024",
        "2024-10-27 02:30 CEST",
        "2024-10-27 02:30 CET",
    ]
    times = ["2024-06-03", "2024-07-03", "2024-02-03", "2024-10-27T00:30", "2024-10-27T01:30"]
    assert (dates_to_seconds(to_texts(cells)) == np.array(times, "datetime64[s]").astype(int)).all()
    assert not find_dates(to_texts(["Marker 12", "Decoy-20"])).is_date.any()


@pytest.mark.parametrize(
    ("name", "count", "plan", "is_regression"),
    [
        ("dust", 300, ReadingPlan(), True),
        ("y", 30, SERIES, True),
        ("label", 300, SERIES, False),
        ("y", 300, ReadingPlan(), False),
        ("dust", 300, read_words(["dust=class"]), False),
    ],
)
def test_many_uneven_integers_are_classes_only_by_name(tmp_path, name, count, plan, is_regression):
    path = write(
        tmp_path / "a.csv", x=levels(6 * count + 1), **{name: [*range(count)] * 6 + [count]}
    )
    source = open_source([path], name, plan=plan)
    assert (source.read(0, 1)["label"].dtype.kind == "f") == is_regression
    assert bool(source.notes) == (not plan.columns)


def test_types_of_pandas():
    frame = pd.DataFrame(
        {
            "user_id": [None, 1234567.0, 2.0, 3.0],
            "grade": pd.Categorical([1, 2, 2, 2]),
            "band": pd.cut([1, 2, 8, 9], [0, 5, 10]),
            "month": pd.period_range("2023-11", periods=4, freq="M"),
            "y": pd.to_timedelta([1, 2, 3, 4.5], "min"),
        }
    )
    source = read_table(FrameTable(frame), Roles(plan=SERIES), "x")
    arrays = source.read(0, 4)
    assert source.fields["features"].columns == (
        "grade=1",
        "grade=2",
        "band=0 to 5",
        "band=5 to 10",
    )
    assert arrays["features"].tolist() == [[1, 0, 1, 0], [0, 1, 1, 0], [0, 1, 0, 1], [0, 1, 0, 1]]
    assert arrays["label"].tolist() == [60, 120, 180, 270]
    assert source.values("month").tolist() == [p.start_time.timestamp() for p in frame["month"]]
    known = {"grade=1": {}, "grade=2": {}}
    again = read_table(FrameTable(frame), Roles(known=known, plan=source.plan), "x")
    assert list(again.keys) == ["", "1234567", "2", "3"]
