"""What columns of tables are: the same for CSV and Parquet, decided by all of their cells."""

from __future__ import annotations

import csv
import datetime
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as arrow
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from pyarrow import parquet

from mpidl.data.schema.plan_options import read_words
from mpidl.data.sources.source import Source
from mpidl.errors import DataError
from mpidl.importers.formats import open_source
from mpidl.importers.tables.columns.dates import dates_to_seconds
from tests.support.raising import raises

pytestmark = pytest.mark.ci

Cells = Sequence[Any]


def write(path: Path, columns: dict[str, Cells]) -> Path:
    """A table as CSV, or with the same cells as Parquet."""
    if path.suffix == ".csv":
        with path.open("w", newline="") as file:
            writer = csv.writer(file)
            writer.writerow(columns)
            writer.writerows(zip(*columns.values(), strict=True))
    else:
        parquet.write_table(arrow.table(columns), path)
    return path


@pytest.fixture(params=["csv", "parquet"])
def table(tmp_path: Path, request: pytest.FixtureRequest) -> Any:
    """table(cells, ...): 40 rows of "x", a feature of these cells, "n" and the label "kind"."""

    def read(cells: Cells, label: str | None = "kind", **options: Any) -> Source:
        rows = [cells[row % len(cells)] for row in range(40)]
        columns = {"x": rows, "n": [row / 7 for row in range(40)], "kind": ["a", "b"] * 20}
        return open_source([write(tmp_path / f"a.{request.param}", columns)], label, **options)

    return read


def day(form: str) -> list[str]:
    start = datetime.datetime(2024, 1, 1, 6)
    return [(start + datetime.timedelta(step, step * 60)).strftime(form) for step in range(40)]


KINDS: dict[str, tuple[Cells, str, list[float] | None]] = {
    "plain": (["1.5", "-2", "1e3"], "number", [1.5, -2, 1000]),
    "thousands": (["122,000", "59,500", "950"], "number", [122000, 59500, 950]),
    "thousands and decimals": (["1,234.5", "12", "0.5"], "number", [1234.5, 12, 0.5]),
    "decimal commas": (["1,5", "12", "1.234,25"], "number", [1.5, 12, 1234.25]),
    "groups apart by spaces": (["1 234", "12 345 678", "5"], "number", [1234, 12345678, 5]),
    "Indian groups": (["12,34,567", "1,00,000", "5"], "number", [1234567, 100000, 5]),
    "Swiss groups": (["1'234.5", "12'345", "5"], "number", [1234.5, 12345, 5]),
    "percent": (["8.769%", "12%", "0.5%"], "number", [8.769, 12, 0.5]),
    "dollars": (["$1,200.50", "$3", "-$7"], "number", [1200.5, 3, -7]),
    "euros": (["12 €", "3,5 €", "7 €"], "number", [12, 3.5, 7]),
    "codes of currencies": (["USD 12", "USD 3.5"], "number", [12, 3.5]),
    "millions": (["€110.5M", "€600K"], "number", [110.5e6, 600e3]),
    "of accountants": (["(300)", "1,200"], "number", [-300, 1200]),
    "units": (["5 km/h", "12 km/h"], "number", [5, 12]),
    "booleans": (["True", "False", "True"], "number", [1, 0, 1]),
    "booleans of R": (["TRUE", "FALSE"], "number", [1, 0]),
    "words": (["clay", "sand", "silt"], "word", None),
    "strands": (["+", "-"], "word", None),
    "strands and dots": (["+", "-", "."], "word", None),
    "codes with and without letters": (
        [f"A/{n}" if n % 2 else f"{n}" for n in range(9)],
        "word",
        None,
    ),
    "sizes": (["S", "M", "38", "40"], "word", None),
    "ranges": (["$0 to $19,999", "$20,000 to $49,999", "$50,000 and up"], "word", None),
    "counts and ranges": (["0", "1-2", "3-5", ">5"], "word", None),
    "durations": (["6 months", "1 year", "2 years"], "word", None),
    "mostly none": (["None", "None", "Minor"], "word", None),
    "airports": (["LAX", "NAN"], "word", None),
    "millions without a currency": (["5", "2k", "1.5M"], "number", [5, 2e3, 1.5e6]),
    "ordinal numbers": (["1st", "2nd"], "word", None),
    "names": ([f"name {row}" for row in range(40)], "id", None),
    "tickets": ([f"PC {row}" if row % 2 else f"{row}" for row in range(40)], "id", None),
    "nothing": ([""], "drop", None),
    "hardly anything": (["late", *[""] * 9], "drop", None),
    "weeks": ([f"2024-W{row + 1:02d}" for row in range(40)], "date", None),
    "days as numbers": ([f"202401{row + 1:02d}" for row in range(20)], "date", None),
    **{
        form: (day(form), "date", None)
        for form in (
            *("%Y-%m-%d", "%Y-%m-%d %H:%M:%S", "%Y-%m-%dT%H:%M", "%Y-%m-%dT%H:%M:%S.000Z"),
            *("%Y-%m-%d %H:%M:%S+00:00", "%Y/%m/%d %H:%M", "%d.%m.%Y", "%m/%d/%Y", "%m/%d/%y"),
            *("%d-%b-%Y", "%d %b %Y", "%b %d, %Y", "%B %d, %Y", "%H:%M", "%Y-%m", "%Y%m%dT%H%M%S"),
            *("%a, %d %b %Y %H:%M:%S GMT", "%I:%M %p", "%b %Y", "%d/%b/%Y:%H:%M:%S +0000"),
        )
    },
}


@pytest.mark.parametrize("name", KINDS)
def test_the_kind_of_a_column(table: Any, name: str) -> None:
    cells, kind, values = KINDS[name]
    source = table(cells)
    plan = source.plan.columns["x"]
    assert plan.kind == kind and plan.why
    names = source.fields["features"].columns
    if kind == "word":
        words = [f"x={word}" for word in sorted(set(cells))]
        assert names == (*words, "n")
        found = source.read(0, 40)["features"][:, :-1]
        assert [words[row.argmax()] for row in found] == [
            f"x={cells[i % len(cells)]}" for i in range(40)
        ]
        assert (found.sum(axis=1) == 1).all()
    elif values is None:
        assert names == ("n",) and any("'x'" in note for note in source.notes)
    else:
        assert names == ("x", "n")
        found = source.read(0, len(values))["features"][:, 0]
        np.testing.assert_array_equal(found, np.array(values, np.float32))


def test_dates_are_known_for_series(table: Any) -> None:
    for form in ("%Y-%m-%d %H:%M", "%d.%m.%Y %H:%M", "%b %d, %Y %I:%M %p", "%Y%m%dT%H%M%S"):
        found = table(day(form)).values("x")
        assert found[0] == datetime.datetime(2024, 1, 1, 6, tzinfo=datetime.UTC).timestamp()
        np.testing.assert_array_equal(np.diff(found), 86400 + 60)


def test_day_or_month_first(table: Any) -> None:
    source = table(["01/02/2024", "02/02/2024"])
    assert np.diff(source.values("x")[:2]) == 31 * 86400
    said = table(["01/02/2024", "02/02/2024"], plan=read_words(["x=day"]))
    assert np.diff(said.values("x")[:2]) == 86400


def test_whole_hours_and_weeks_are_times() -> None:
    cells = arrow.array(["18.00.00", "2020-W53", "2021-W01-2", "2021 01 31"])
    days = [datetime.date(1970, 1, 1), *(datetime.date(2020, 12, 28), datetime.date(2021, 1, 5))]
    days.append(datetime.date(2021, 1, 31))
    seconds = [(day - datetime.date(1970, 1, 1)).days * 86400 for day in days]
    assert dates_to_seconds(cells).tolist() == [18 * 3600, *seconds[1:]]


REFUSED: dict[str, tuple[Cells, str, str]] = {
    "a slip": (["1", "2", "3", "four", *"56789"] * 4, "'four'", "--read x=word"),
    "no value": (["5.5", "61", "70.25", "-999"], "-999", "--missing-value x=-999"),
    "no value of surveys": (["1", "2", "3", "-9"], r" -9\b", "--read x=number"),
    "a fill value": (["280.5", "290", "9.969209968386869e36"], r" 9\.9", "--missing-value x="),
    "commas of both kinds": (["1,5", "1,234,567"], "decimal comma", "--read x=word"),
    "units that differ": ([*(f"{n} km" for n in range(5, 30)), "3 mi"], "'5 km'", "--read x=word"),
    "a gap": (["5", "6", ""], "no value", "--missing mean"),
    "a gap among words": (["clay", "sand", "NA"], "'NA'", "--missing"),
    "a word or a gap": (["A/A", "A/G", "-"], "'-'", "--read x=class"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_what_only_the_user_knows_is_refused(table: Any, name: str, request: Any) -> None:
    cells, what, remedy = REFUSED[name]
    if "parquet" in request.node.name and name in ("a gap among words", "a word or a gap"):
        assert f"x={cells[-1]}" in table(cells).fields["features"].columns  # Parquet has nulls
        return
    with raises(DataError, match=what, column="x") as caught:
        table(cells)
    assert remedy in caught.value.remedy


SAID: dict[str, tuple[Cells, dict[str, Any], Any]] = {
    "word": (["7", "8", "7"], {"read": ["x=word"]}, ("x=7", "x=8", "n")),
    "class": (["02139", "10001"], {"read": ["x=class"]}, None),
    "class with a stroke": (["pos", "-"], {"read": ["x=class"]}, ("x=-", "x=pos", "n")),
    "class with places": (["1st", "-"], {"read": ["x=class"]}, ("x=-", "x=1st", "n")),
    "drop": (["7", "8", "7"], {"read": ["x=drop"]}, ("n",)),
    "id": (["7", "8", "7"], {"read": ["x=id"]}, ("n",)),
    "number": (["1", "2", "3", "-9"], {"read": ["x=number"]}, ("x", "n")),
    "other": (["7", "8", "7"], {"read": ["x=other"]}, ("n",)),
    "feature": (["7", "8", "7"], {"read": ["x=feature"]}, ("x",)),
}


@pytest.mark.parametrize("name", SAID)
def test_what_the_user_says_counts(table: Any, name: str) -> None:
    cells, words, names = SAID[name]
    found = table(cells, plan=read_words(**words)).fields["features"].columns
    assert found == names if names else len(found) == 3


def test_missing_values_that_the_user_names(table: Any) -> None:
    plan = read_words(missing=["x=-999"])
    found = table(["5.5", "-999", "-999.0"], plan=plan, missing=True)
    column = found.read(0, 3)["features"][:, 0]
    assert column[0] == 5.5 and np.isnan(column[1:]).all()
    assert found.plan.columns["x"].missing == ("-999",)
    with raises(DataError, match="no value", column="x"):
        table(["5.5", "-999"], plan=plan)


LABELS: dict[str, tuple[Cells, str, Any]] = {
    "thousands": (["122,000", "59,500"], "number", [122000, 59500]),
    "money": (["$12", "$7"], "number", [12, 7]),
    "classes": (["0", "1", "2"], "class", [0, 1, 2]),
    "classes as real numbers": (["0.0", "1.0"], "class", [0, 1]),
    "real numbers": (["0.5", "1.25"], "number", [0.5, 1.25]),
    "amounts": ([f"{1000 + 37 * row}" for row in range(40)], "number", [1000, 1037]),
    "thousands apart": (["122\u00a0000", "1\u202f059\u202f500"], "number", [122000, 1059500]),
    "minus behind": (["0.5-", "1.25"], "number", [-0.5, 1.25]),
    "degrees": (["-4", "0", "7"], "number", [-4, 0, 7]),
    "words": (["dog", "cat"], "class", [1, 0]),
    "booleans": (["True", "False"], "class", [1, 0]),
    "signs": (["-1", "1", "1"], "class", [0, 1, 1]),
}


@pytest.mark.parametrize("name", LABELS)
def test_labels(table: Any, name: str) -> None:
    cells, kind, values = LABELS[name]
    source = table(cells, "x")
    found = source.read(0, len(values))["label"]
    assert found.tolist() == values and source.plan.columns["x"].kind == kind
    assert (found.dtype.kind == "f") == (kind == "number")


def test_a_label_may_be_said_to_be_classes_or_amounts(table: Any) -> None:
    zips = ["2139", "10001", "60601"]
    assert table(zips, "x").class_names is None
    said = table(zips, "x", plan=read_words(["x=class"]))
    assert said.class_names == ("2139", "10001", "60601")
    assert said.read(0, 3)["label"].tolist() == [0, 1, 2]
    assert table(["0", "1"], "x", plan=read_words(["x=number"])).read(0, 2)["label"].dtype == float


@pytest.mark.slow
@given(
    st.lists(
        st.tuples(
            st.integers(-8, 10**6),
            st.floats(-8, 1e6),
            st.sampled_from(["clay", "fine sand", "é", "no, not"]),
            st.booleans(),
            st.dates(datetime.date(1971, 1, 1), datetime.date(2099, 1, 1)),
            st.sampled_from(["ant", "bee"]),
        ),
        min_size=6,
        max_size=30,
    )
)
@settings(
    max_examples=25, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
def test_csv_and_parquet_give_equal_data(tmp_path: Path, rows: list[tuple[Any, ...]]) -> None:
    names = ("whole", "real", "soil", "wet", "day", "kind")
    columns = dict(zip(names, map(list, zip(*rows, strict=True)), strict=True))
    one, other = (
        open_source([write(tmp_path / f"a.{suffix}", columns)], "kind")
        for suffix in ("csv", "parquet")
    )
    assert one.fields == other.fields and one.class_names == other.class_names
    first, second = one.read(0, len(rows)), other.read(0, len(rows))
    assert first.keys() == second.keys()
    for name, array in first.items():
        np.testing.assert_array_equal(array, second[name])
    np.testing.assert_array_equal(one.values("day"), other.values("day"))


@pytest.mark.parametrize("rows", [40, 3000])  # with and without types by a sample
def test_points_group_thousands_beside_decimal_commas(tmp_path: Path, rows: int) -> None:
    text = "".join(f"{n % 9},5;{100 + n % 800}.{n % 2}00\n" for n in range(rows))
    (tmp_path / "a.csv").write_text("area;price\n" + text)
    source = open_source([tmp_path / "a.csv"], "price")
    assert source.read(0, 3)["label"].tolist() == [100000, 101100, 102000]
    (tmp_path / "b.csv").write_text("area;price\n" + text.replace(",", "."))
    source = open_source([tmp_path / "b.csv"], "price")
    assert source.read(0, 2)["label"].tolist() == pytest.approx([100.0, 101.1])


def test_days_as_excel_counts_them_are_dates(tmp_path: Path) -> None:
    rows = "".join(f"{45292 + n},{45292 + n},{n}.5\n" for n in range(40))
    (tmp_path / "a.csv").write_text("date,parts,price\n" + rows)
    source = open_source([tmp_path / "a.csv"], "price")
    assert source.fields["features"].columns == ("parts",) and source.values is not None
    first = datetime.datetime(2024, 1, 1, tzinfo=datetime.UTC).timestamp()
    assert source.values("date")[:2].tolist() == [first, first + 86400]


def test_days_of_excel_in_a_column_of_another_name_are_noted(tmp_path: Path) -> None:
    """They may as well be prices; the word that the note names makes dates of them."""
    rows = "".join(f"{45292 + n}.0,{900 + n},{n}.5\n" for n in range(40))
    (tmp_path / "a.csv").write_text("period,area,price\n" + rows)
    source = open_source([tmp_path / "a.csv"], "price")
    assert source.fields["features"].columns == ("period", "area")
    (note,) = (note for note in source.notes if "Excel" in note)
    assert "'period'" in note and "--read period=date" in note
    told = open_source([tmp_path / "a.csv"], "price", plan=read_words(["period=date"]))
    assert told.fields["features"].columns == ("area",) and told.values is not None
    first = datetime.datetime(2024, 1, 1, tzinfo=datetime.UTC).timestamp()
    assert told.values("period")[:2].tolist() == [first, first + 86400]
    assert not any("Excel" in note for note in told.notes)


def test_slips_in_names_and_words(tmp_path: Path) -> None:
    """Names of columns may differ in case, and so may words."""
    rows = "".join(f"{soil},{n}.5\n" for n in range(9) for soil in ("clay", "sand", "Clay "))
    (tmp_path / "a.csv").write_text("Soil,PRICE\n" + rows)
    source = open_source([tmp_path / "a.csv"], "price")
    assert source.label == "label" and source.plan is not None
    assert source.plan.columns["PRICE"].role == "label"
    assert source.plan.columns["Soil"].words == ("clay", "sand")


@pytest.mark.parametrize("unit", [1, 1000])
def test_seconds_since_1970_are_dates_by_their_name(tmp_path: Path, unit: int) -> None:
    times = [1_704_067_200 + 60 * row for row in range(40)]
    columns: dict[str, Cells] = {"timestamp": [unit * time for time in times], "n": range(40)}
    for suffix in ("csv", "parquet"):
        source = open_source([write(tmp_path / f"a.{suffix}", {**columns, "y": ["a", "b"] * 20})])
        assert source.fields["features"].columns == ("n",)
        assert source.values and source.values("timestamp").tolist() == times


def test_notes_and_remedies_can_be_typed(tmp_path: Path) -> None:
    """In a shell, as they stand: with quotes around names and cells that need them."""
    columns: dict[str, Cells] = {"my n": [*range(40), "see note"], "plot id": range(41)}
    with raises(DataError, match="'see note'", column="my n") as caught:
        open_source([write(tmp_path / "a.csv", columns)], features=["my n"])
    assert "--missing-value 'my n=see note'" in caught.value.remedy
    assert "--read 'my n=word'" in caught.value.remedy
    source = open_source([tmp_path / "a.csv"], plan=read_words(["my n=word"]))
    assert any("--read 'plot id=number'" in note for note in source.notes)
