"""1/2/2024 in series: whether the day comes first, as steps tell."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from mpidl.data.schema.plan import ColumnPlan, ReadingPlan, SeriesPlan
from mpidl.data.schema.plan_options import read_words
from mpidl.errors import DataError
from mpidl.importers.formats import open_source
from mpidl.importers.tables.columns.dates import prefer_swapped, swap
from tests.support.raising import raises

pytestmark = pytest.mark.ci

DAY = 86400.0
SERIES = ReadingPlan(series=SeriesPlan())


def seconds(days: list[str]) -> np.ndarray:
    return np.array(days, "datetime64[s]").astype(np.float64)


def test_day_and_month_change_places() -> None:
    times = seconds(["2024-02-01T06:30", "1969-12-11", "2023-05-05"])
    assert (
        swap(times).tolist() == seconds(["2024-01-02T06:30", "1969-11-12", "2023-05-05"]).tolist()
    )
    assert np.isnan(swap(np.array([np.nan]))).all()


def test_steps_tell_what_comes_first() -> None:
    monthly = np.arange("2020-01", "2023-01", dtype="datetime64[M]").astype("datetime64[s]")
    times = monthly.astype(np.float64)
    assert prefer_swapped(times) is False and prefer_swapped(swap(times)) is True
    assert prefer_swapped(swap(times)[::-1]) is True
    days = seconds([f"2024-01-{day:02d}" for day in range(1, 6)])
    assert prefer_swapped(np.repeat(days, 24)) is False, "hours of five days, not of five months"
    assert prefer_swapped(np.repeat(swap(days), 24)) is True
    assert prefer_swapped(seconds(["2024-03-01", "2024-02-04", "2024-05-03"])) is None


@pytest.mark.parametrize("form", ["{day:02d}/{month:02d}/{year}", "{month}/{day}/{year}"])
def test_months_of_several_years(tmp_path: Path, form: str) -> None:
    rows = [form.format(day=1, month=n % 12 + 1, year=1990 + n // 12) for n in range(36)]
    path = tmp_path / "a.csv"
    path.write_text("date,n\n" + "".join(f"{row},{n / 7}\n" for n, row in enumerate(rows)))
    source = open_source([path], "n", plan=SERIES)
    assert source.values
    assert (np.diff(source.values("date")) >= 28 * DAY).all()
    told = open_source([path], "n", plan=SERIES.with_words(read_words(["date=day"])))
    assert told.values
    assert (np.diff(told.values("date"))[0] == DAY) == form.startswith("{month}")


def test_what_nothing_tells_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text("date,n\n01/03/2024,1.5\n04/02/2024,2.5\n03/05/2024,3.5\n")
    with raises(DataError, file=path, column="date") as caught:
        open_source([path], "n", plan=SERIES)
    assert "--read date=day" in caught.value.remedy and "--read date=month" in caught.value.remedy
    assert open_source([path]).samples == 3


def test_an_order_that_did_not_matter_is_not_applied_to_new_files(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text("date,x,n\n" + "".join(f"06/09/2011 0{n}:00,0.5,{n}.5\n" for n in range(5)))
    plan = open_source([path], "n", plan=SERIES).plan
    plan = plan.with_words(read_words(["date=time"]))
    path.write_text(
        "date,x\n" + "".join(f"0{n // 2}/09/2011 0{n % 2}:00,0.5\n" for n in range(2, 8))
    )
    times = open_source([path], known={"x": {}}, plan=plan).values("date")
    assert times[2] - times[0] == DAY


@pytest.mark.parametrize("form", ["%y-%m-%d", "%d-%m-%y", "%m/%d/%y"])
def test_a_leading_two_digit_year_needs_the_format(tmp_path, form):
    days = np.arange("2024-01-01", "2024-03-10", dtype="datetime64[D]").tolist()
    path, plan = tmp_path / "a.csv", SERIES
    path.write_text("date,n\n" + "".join(f"{day:{form}},0.5\n" for day in days))
    if form.startswith("%y"):
        with raises(DataError, match=f"--time-format date={form}", column="date"):
            open_source([path], "n", plan=plan)
        plan = ReadingPlan({"date": ColumnPlan("date", form=form)}, series=SeriesPlan())
    assert (np.diff(open_source([path], "n", plan=plan).values("date")) == DAY).all()
