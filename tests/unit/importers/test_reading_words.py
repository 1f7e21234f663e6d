"""What users say of how files are read, on the command line and in plan.toml."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from mpidl.data.schema.plan import OPEN, ArrayPlan, ColumnPlan, ReadingPlan, SeriesPlan
from mpidl.data.schema.plan_options import (
    describe_plan,
    load_plan,
    read_words,
    write_option,
    write_plan,
)
from mpidl.errors import ConfigError
from tests.support.raising import raises

WHOLE = ReadingPlan(
    columns={
        "a b": ColumnPlan("number", "feature", "m/s", "1.234,5", ("-999", '"'), why="all numbers"),
        "kind=of": ColumnPlan("word", "label", words=("é", "no\nline")),
    },
    arrays={"u": ArrayPlan(("time", "channel", "y", "x"), why="its attributes # say so\x1b[31m")},
    series=SeriesPlan(("station",), ("date",), 3600.0, "it is sorted by it"),
    missing=("none",),
)


def test_words_say_kinds_roles_and_series() -> None:
    found = read_words(["gdp=number price=drop", "station=series date=time", "'my day'=date,label"])
    assert read_words(["my day=date,label gdp=number"]).column("my day").role == "label"
    assert read_words(["a=categorical b=category"]) == read_words(["a=word b=word"])
    assert found.column("gdp").kind == "number" and found.column("price").kind == "drop"
    assert found.column("my day") == ColumnPlan("date", "label")
    assert found.series == SeriesPlan(by=("station",), order=("date",))
    assert found.column("else") == ColumnPlan() and read_words() == OPEN
    assert (
        read_words(["gdp = number price= drop"]).columns
        == read_words(["gdp=number price=drop"]).columns
    )
    found = read_words(["store=series year=time", "month=time item=series"])
    assert found.series == SeriesPlan(by=("store", "item"), order=("year", "month"))


@pytest.mark.parametrize(
    "name", ["price", "plot id", "two  spaces", "it's", "a=b", 'the "x"', "$é"]
)
def test_options_in_messages_mean_what_they_say(name: str) -> None:
    option, *words = shlex.split(write_option("--read", name, "word"))
    assert option == "--read" and [*read_words(words).columns] == [name]
    option, *words = shlex.split(write_option("--missing-value", name, "< 5"))
    assert read_words(missing=words).column(name).missing == ("< 5",)


def test_axes_and_missing_values_are_of_all_or_of_one() -> None:
    found = read_words(
        axes=["time,level,lat,lon", "u=sample,y,x"], missing=["-999", "rain=-1", "rain=99"]
    )
    assert found.axes == ("time", "channel", "y", "x")
    assert found.array("u").axes == ("sample", "y", "x")
    assert found.missing == ("-999",) and found.column("rain").missing == ("-1", "99")


def test_what_a_user_says_counts_more_than_what_is_known() -> None:
    found = WHOLE.with_words(read_words(["a b=class", "region=series"], missing=["-1"]))
    assert found.column("a b").kind == "class" and found.column("a b").unit == "m/s"
    assert found.column("kind=of") == WHOLE.column("kind=of")
    assert found.series == SeriesPlan(("region",), ("date",), 3600.0, "it is sorted by it")
    assert found.missing == ("none", "-1")


def test_a_plan_is_written_and_read_again(tmp_path: Path) -> None:
    path = tmp_path / "plan.toml"
    path.write_text(write_plan(WHOLE), "utf-8")
    found = load_plan(path)
    assert found.columns["kind=of"].words == ("é", "no\nline")
    assert "\x1b" not in path.read_text("utf-8") and "# all numbers" in path.read_text("utf-8")
    without_reasons = read_words([str(path)])
    assert without_reasons == found
    assert write_plan(found.with_words(OPEN)).count("[columns") == 2


def test_people_see_what_becomes_of_columns_and_arrays() -> None:
    lines = describe_plan(WHOLE)
    assert lines[0].split() == ["a", "b", "number", "[m/s]", "feature", "all", "numbers"]
    assert lines[1].split()[:3] == ["kind=of", "word", "label"]
    assert "(time, channel, y, x)" in lines[2]
    assert re.search("^series.*date.*station", lines[3]) and WHOLE.series.why in lines[3]


@pytest.mark.parametrize(
    ("words", "where", "remedy"),
    [
        ({"read": ["gdp=nummber"]}, "--read", "number"),
        ({"read": ["gdp"]}, "--read", "NAME=WORD"),
        ({"read": ["'gdp=number"]}, "--read", "quotes"),
        ({"axes": ["time,hight"]}, "--axes", "'hight'"),
    ],
)
def test_unknown_words_are_refused(words: dict[str, list[str]], where: str, remedy: str) -> None:
    with raises(ConfigError, option=where) as caught:
        read_words(**words)
    assert remedy in caught.value.remedy


def test_a_wrong_plan_names_its_key(tmp_path: Path) -> None:
    path = tmp_path / "plan.toml"
    path.write_text('[columns.a]\nkind = "amount"\n', "utf-8")
    with pytest.raises(ConfigError, match=r"columns.*kind|kind.*columns"):
        load_plan(path)
