"""A table is read in the only way that fits all rows, or the error names the deciding option."""

from __future__ import annotations

import gzip
import re
import shlex

import msgspec
import numpy as np
import pytest

from mpidl.data.schema.plan import LinePlan
from mpidl.data.schema.plan_options import load_plan, read_words, write_plan
from mpidl.errors import ConfigError, DataError
from mpidl.importers.formats import open_source
from mpidl.importers.tables.arrays import to_texts
from mpidl.importers.tables.columns.dates import dates_to_seconds
from tests.support.raising import raises
from tests.support.thread_ranks import on_ranks

pytestmark = pytest.mark.ci

NAN = float("nan")


@pytest.fixture
def read(tmp_path):
    """Return a function that opens a text with the label "y" and the given command-line flags."""

    def open_text(text, flags="", name="a.csv", **options):
        path = tmp_path / name
        path.write_bytes(gzip.compress(text.encode()) if name.endswith("gz") else text.encode())
        words = shlex.split(flags)
        keys = (flag[2:].replace("-", "_") for flag in words[::2])
        given = dict(zip(keys, words[1::2], strict=True))
        lists = [[given.pop(key)] if key in given else [] for key in ("read", "missing_value")]
        plan = read_words(lists[0], missing=lists[1])
        options |= {key: int(value) if value.isdigit() else value for key, value in given.items()}
        return open_source([path], "y", **{"plan": plan, "missing": True, **options})

    return open_text


def first_feature(source):
    return source.read(0, source.samples)["features"][:, 0]


def column(cells, separator=","):
    """Return a table whose first column "x" has these cells."""
    rows = (f"{cell}{separator}{number % 2}\n" for number, cell in enumerate(cells))
    return f"x{separator}y\n" + "".join(rows)


LOGGER = (
    '"TOA5","Mast","CR6","77","CR6.Std.9","CPU:mast.CR6","12","Hourly"\n'
    '"TIMESTAMP","x","y"\n"TS","meters/second","Deg C"\n"","Avg","Smp"\n'
    '"2024-05-01 10:00:00",1,0.5\n"2024-05-01 11:00:00",2,"NAN"\n"2024-05-01 12:00:00",3,2.5\n'
)
GAUGE = "# daily, in feet\n" * 9 + "agency\tx\ty\n5s\t14n\t14n\nA\t1\t.5\nA\t2\t.6\nA\t3\t.7\n"
SOLAR = (
    "Latitude (decimal degrees): 45.0\nmonth,year\n"
    + "".join(f"{month},2016\n" for month in range(1, 13))
    + "x,z,y\n1,5,0.5\n2,6,1.5\n3,7,2.5\n\nx: Wind speed, at 10 m\ny: Irradiance (W/m2)\n"
)
SITES = "site,x,y\nA,1,0.5\nB,2,1.5\nC,3,2.5\n"
# Text -> the first feature without any option
CLEAR = {
    "logger": (LOGGER, [1, 2, 3]),
    "gauge": (GAUGE, [1, 2, 3]),
    "legend": ("x,z,y\n1,5,0.5\n2,6,1.5\n\nx: Wind speed, at 10 m\nSurvey (c) 2024\n", [1, 2]),
    "padded remark": ("x,z,y\n1,5,0.5\n2,6,1.5\n3,7,1\nmeasured by hand,,\n", [1, 2, 3]),
    "errors of Excel": (column(["1", "#N/A", "3", "#DIV/0!"]), [1, NAN, 3, NAN]),
    "sum": (SITES + "Total (3 sites),6,4.5\n", [1, 2, 3]),
    "mean and deviation": (SITES + "Mean,2,1.5\nSD,1,1\n", [1, 2, 3]),
    "mean and range": (SITES + "Mean,2,1.5\nMin,1,0.5\nMax,3,2.5\n", [1, 2, 3]),
    "the name Max": (SITES + "Max,2,1.5\n", [1, 2, 3, 2]),
    "uppercase formats": (GAUGE.replace("14n", "14N"), [1, 2, 3]),
    "total before empty rows": (SITES + "Total,6,\n" + ",,\n" * 100_000, [1, 2, 3]),
    "total phosphorus": (SITES + "Total phosphorus,4,0.5\n", [1, 2, 3, 4]),
    "Somme": (SITES + "Somme,4,0.5\n", [1, 2, 3, 4]),
    "Fortran": (column(["1.250D-03", "2.500D+01"], " "), [0.00125, 25]),
    "zero without a unit": (column(["5%", "0", "7%"]), [5, 0, 7]),
    "a unit apart": (column(["77 K", "300 K"]), [77, 300]),
    "thousands beside commas": ("x;y\n345;0,5\n1.234;1,5\n", [345, 1234]),
    "decimals beside points": ("x;y\n345;0.5\n1.234;1.5\n", [345, 1.234]),
    "aligned below a title": (
        "Results of the run\n   x    z    y\n   1  0.5  1.5\n   2       2.5\n   3  0.7  3.5\n",
        [1, 2, 3],
    ),
    "aligned above a remark": ("  x    y\n" + "  1  0.5\n" * 6 + "\nSource: my survey\n", [1] * 6),
    "dimensionless": ("k,x,y\n,-,-\nA,1,0.5\nB,2,1.5\n", [1, 2]),
    "spaces between tabs": ("x\twind speed\ty\n1\t5 km\t0.5\n2\t6 km\t1.5\n", [1, 2]),
    "padded metadata": ("Station:,Alpha,\nHeight:,47,\n,,\nx,z,y\n1,5,0.5\n2,6,1.5\n", [1, 2]),
    "metadata as wide as the table": ("Mast,7,Hourly\nx,z,y\n1,5,0.5\n2,6,1.5\n", [1, 2]),
    "amperes": (column(["1.5A", "2A"]), [1.5, 2]),
    "watts": (column(["60 W", "900 W"]), [60, 900]),
    "a category Total": (SITES + "Total,9,9\nA,1,1\nB,1,1\nTotal,5,7\n", [1, 2, 3, 9, 1, 1, 5]),
    "units in words": ("k,x,y\nname,volts,Deg C\nA,1,0.5\nB,2,1.5\n", [1, 2]),
    "a source directly below": (SITES + "Source: my survey\n", [1, 2, 3]),
    "remarks after an empty line": (SITES + "\nby hand\nin May\n", [1, 2, 3]),
    "a long cell": (f"x,z,y\n1,{'AC' * 99_999},0.5\n2,{'GT' * 99_999},1.5\n", [1, 2]),
}


@pytest.mark.parametrize("name", CLEAR)
def test_an_unambiguous_file_needs_no_option(read, name):
    text, values = CLEAR[name]
    source = read(text, features=["x"])
    np.testing.assert_array_equal(first_feature(source), np.float32(values))


# Text, the cell that the error shows, and the first feature for each option that it names
AMBIGUOUS = {
    "three decimals": (
        column(["1.250", "2.500"], ";"),
        "1.250",
        {"--read x=point": [1.25, 2.5], "--read x=comma": [1250, 2500]},
    ),
    "point": (
        column(["345", "1.234"], ";"),
        "1.234",
        {"--read x=comma": [345, 1234], "--read x=point": [345, 1.234]},
    ),
    "point in tabs": (column(["345", "1.234"], "\t"), "1.234", {"--read x=comma": [345, 1234]}),
    "percent": (column(["8%", "0.08"]), "0.08", {"--read x=number": [8, 0.08]}),
    "detection limit": (
        column(["<0.5", "1", "2"]),
        "<0.5",
        {"--missing-value 'x=<0.5'": [NAN, 1, 2]},
    ),
    "two limits": (column(["<5", "<1", "7", "9"]), "<5", {"--read x=word": [0, 0, 1, 0]}),
    "two remarks": (column(["ND", "BDL", "7.5"]), "ND", {"--read x=word": [0, 0, 1]}),
    "not detected": (
        "x,z,y\nND,ND,NA\n1,2,.5\n3,4,.7\n",
        "ND",
        {"--missing-value x=ND": [NAN, 1, 3]},
    ),
    "commented out": (column(["1", "#2", "3", "4"]), "#2", {"--comment '#'": [1, 3, 4]}),
    "South Dakota": (
        "state,year,z,x,y\nIA,2020,0,1,0.5\nMN,2021,0,2,1.5\nSD,2021,0,9,7.5\n",
        "SD",
        {"--skip-footer 0": [1, 2, 9]},
    ),
    "west": (column(["12.5°W", "13.5°W"]), "12.5°W", {"--read x=number": [12.5, 13.5]}),
    "two units": (column(["5 MB", "7 kB"]), "5 MB", {"--read x=word": [1, 0]}),
    "subtotals": (
        SITES + "Total,6,4.5\nD,4,1\nE,5,1\nTotal,9,2\n",
        "Total",
        {"--comment Total": [1, 2, 3, 4, 5], "--read site=word": [1, 2, 3, 6, 4, 5, 9]},
    ),
    "subtotals above": (
        "site,x,y\nEast Sum,3,2\nA,1,.5\nB,2,1.5\nWest Sum,9,2\nD,4,1\nE,5,1\n",
        "East Sum",
        {"--read site=id": [3, 1, 2, 9, 4, 5]},
    ),
    "means of groups": (
        SITES + "Mean,2,1.5\nD,4,1\n",
        "Mean",
        {"--comment Mean": [1, 2, 3, 4]},
    ),
    "South Dakota with the mean": (
        "state,x,y\nIA,1,.5\nMN,1,.7\nSD,1,.9\n",
        "SD",
        {"--skip-footer 0": [1, 1, 1]},
    ),
    "total": (
        "site,x,y\nA,1,0.5\nB,2,1.5\nTotal,9,7.5\n",
        "Total",
        {"--skip-footer 1": [1, 2], "--skip-footer 0": [1, 2, 9]},
    ),
}


@pytest.mark.parametrize("name", AMBIGUOUS)
def test_an_ambiguous_file_names_the_cell_and_the_options(read, name):
    text, cell, readings = AMBIGUOUS[name]
    with raises(DataError, match=rf"line \d.*{re.escape(cell)}") as caught:
        read(text, features=["x"])
    for flags, values in readings.items():
        assert flags in caught.value.remedy
        source = read(text, flags, features=["x"])
        np.testing.assert_array_equal(first_feature(source), np.float32(values))


# Cells that an earlier release accepted -> the first feature, and the other reading with its option
NOTED = {
    "a letter": (column(["1A", "2A"]), [1, 2], "--read x=word", [1, 0]),
    "watts": (column(["12.5 W", "13.5 W"]), [12.5, 13.5], "--read x=word", [1, 0]),
    "some units": (column(["5 km", "12"]), [5, 12], "--read x=word", [0, 1]),
    "none": (column(["Drug", "None"]), [1, NAN], "--read x=class", [1, 0]),
    "Nadi": (column(["LAX", "NAN"]), [1, 0], "--missing-value x=NAN", [1, NAN]),
}


@pytest.mark.parametrize("name", NOTED)
def test_a_note_names_the_other_reading(read, name):
    text, values, flags, others = NOTED[name]
    source = read(text)
    np.testing.assert_array_equal(first_feature(source), np.float32(values))
    assert any(flags in note for note in source.notes)
    np.testing.assert_array_equal(first_feature(read(text, flags)), np.float32(others))


@pytest.mark.parametrize(
    ("text", "line", "flags"),
    [
        ("site,x,y\nA,error,fail\nB,1,.5\nC,2,.6\nD,3,.7\n", 2, "--header-row 1 --skip-rows 2"),
        ("site,x,y\n,low,high\nB,1,.5\nC,2,.6\nD,3,.7\n", 2, "--header-row 1 --skip-rows 2"),
        (SITES + "San Diego,big\n", 5, "--skip-footer 1"),
        (SITES + "San Diego\n", 5, "--skip-footer 1"),
        ("x z y\n1 2 .5\n2 3 .5\n3 6 .8\n3 .7\n", 5, "--skip-footer 1"),
        (
            "   x       z   y\n"
            + "".join(f"   {n}  -2.500  .5\n" for n in "123")
            + "   4-122.500  .7\n",
            5,
            "--skip-footer 1",
        ),
    ],
    ids=range(6),
)
def test_a_line_that_may_be_a_sample_is_skipped_only_on_request(read, text, line, flags):
    with raises(DataError, match=f"line {line}") as caught:
        read(text, features=["x"])
    assert flags.split()[0] in caught.value.remedy
    assert first_feature(read(text, flags, features=["x"])).tolist() == [1, 2, 3]


DECEMBER = 1_701_388_800  # 2023-12-01
INTERVALS = [f"2023-12-0{day}T00:00:00.0/2023-12-0{day + 1}T00:00:00.0" for day in (1, 2)]


@pytest.mark.parametrize(
    ("name", "cells", "formats", "days"),
    [
        ("span", INTERVALS, [], 1),
        ("month", ["202312", "202401"], ["month=%Y%m"], 31),
        ("date", ["2023335", "2024001"], [], 31),
        ("time", ["45261", "45261.25", ""], ["time=excel"], 0.25),
        ("time", ["45261,0", "45261,5"], ["time=excel"], 0.5),
    ],
)
def test_times_are_no_features(read, name, cells, formats, days):
    text = f"{name};x;y\n" + "".join(f"{cell};1;2\n" for cell in cells)
    source = read(text, plan=read_words(time_formats=formats))
    assert source.fields["features"].columns == ("x",)
    form = source.plan.columns[name].form
    times = dates_to_seconds(to_texts(cells), form)
    assert times[:2].tolist() == [DECEMBER, DECEMBER + days * 86400]


def test_numbers_that_resemble_times_stay_features(read):
    source = read("price,date,time,y\n202311,202313,45261.5,0\n202312,202314,45262.5,1\n")
    assert source.fields["features"].columns == ("price", "date", "time")
    assert any("--read time=date" in note for note in source.notes)


def test_an_ambiguous_column_that_is_not_needed_is_no_error(read):
    assert read("x,z,y\n1,77K,0\n2,80K,1\n", features=["x"]).samples == 2


def test_a_decimal_comma_in_every_row_is_no_separator(tmp_path):
    (tmp_path / "a.csv").write_text("9,5;oak;wet\n1,25;elm;dry\n")
    assert first_feature(open_source([tmp_path / "a.csv"], "column3")).tolist() == [9.5, 1.25]


@pytest.mark.parametrize("sentinel", ["-999", "-999,0"])
def test_a_sentinel_among_decimal_commas_is_rejected(read, sentinel):
    text = column(["1,5", sentinel, "2,5"], ";")
    with raises(DataError, match="-999", column="x"):
        read(text)
    values = first_feature(read(text, "--missing-value x=-999"))
    np.testing.assert_array_equal(values, [1.5, NAN, 2.5])


def test_codes_with_letters_are_categories(read):
    source = read(column(["1A", "1B", "2B"]))
    assert source.fields["features"].columns == ("x=1A", "x=1B", "x=2B")


def test_words_that_are_one_space_apart_are_one_aligned_cell(tmp_path):
    (tmp_path / "a.dat").write_text("1.5  E. coli    0\n2.5  S. aureus  1\n")
    source = open_source([tmp_path / "a.dat"], "column2")
    assert source.class_names == ("E. coli", "S. aureus")


def test_names_and_classes_stay_as_typed(read):
    source = read("%Fe,%Cu,y\n1,2,02134\n3,4,10001\n", "--read y=class")
    assert source.fields["features"].columns == ("%Fe", "%Cu")
    assert source.class_names == ("02134", "10001")
    assert source.read(0, 2)["label"].tolist() == [0, 1]


@pytest.mark.parametrize("name", ["a.csv", "a.csv.gz"])
@pytest.mark.parametrize(
    ("text", "flags"),
    [
        (LOGGER, "--header-row 2 --skip-rows 4"),
        (GAUGE, "--header-row 10 --skip-rows 11"),
        (SOLAR, "--skip-rows 14 --skip-footer 3"),
        ("# x z y\n9 9 9\n1 5 .5\n2 5 .6\n3 5 .7\n", "--header-row 1 --skip-rows 2"),
        ("text\n" * 3000 + "x,y\n1,.5\n2,.6\n3,.7\n", "--header-row 3001"),
        ("!a\nx,y\n1,.5\n!7,.5\n2,.6\n3,.7\n", "--comment !"),
    ],
    ids=range(6),
)
def test_options_select_the_lines(read, text, flags, name):
    source = read(text, flags, name, features=["x"])
    assert first_feature(source).tolist() == [1, 2, 3]
    assert any("skipped" in note for note in source.notes)


def test_invalid_line_options_are_rejected(read):
    with raises(DataError, option="--header-row"):
        read("a title\nx,z,w,y\n1,2,3,4\n5,6,7,8\n", "--header-row 1")
    for flags in ("--skip-rows 9", "--skip-footer 9", "--skip-footer 3", "--skip-footer 4"):
        with pytest.raises(DataError):
            read(SITES, flags)
    with raises(ConfigError, option="--header-row"):
        read(SITES, "--header-row 0")
    with raises(ConfigError, option="--header-row"):
        read(SITES, "--header-row 1", header=False)
    with raises(DataError, option="--sheet"):
        read(SITES, sheet="2")


def reread(read, trained, text, **options):
    """Read a new file as a model of the source `trained` does."""
    known = {name: {} for name in trained.fields["features"].columns}
    return first_feature(read(text, known=known, plan=trained.plan, **options)).tolist()


def test_the_plan_stores_the_lines_and_applies_them_only_to_like_files(read, tmp_path):
    trained = read(SOLAR, "--header-row 15 --skip-footer 3")
    assert trained.plan.lines == LinePlan(header_row=15, skip_footer=3)
    (tmp_path / "plan.toml").write_text(write_plan(trained.plan))
    assert read(SOLAR, plan=load_plan(tmp_path / "plan.toml")).samples == 3
    assert reread(read, trained, SOLAR) == [1, 2, 3]
    assert reread(read, trained, "x,z,y\n" + "4,5,0.5\n" * 30) == [4] * 30
    without_legend = SOLAR.partition("\n\n")[0] + "\n4,8,0.5\n"
    with raises(DataError, option="--skip-footer"):
        reread(read, trained, without_legend)
    assert reread(read, trained, without_legend, skip_footer=0) == [1, 2, 3, 4]


def test_a_model_reads_letters_as_in_its_training_data(read):
    scaled = read(column(["2K", "3M"]), "--read x=scaled")
    assert reread(read, scaled, column(["5K"])) == [5000]
    assert reread(read, read(column(["2K"]), "--read x=number"), column(["5K"])) == [5]
    columns = {"x": msgspec.structs.replace(scaled.plan.columns["x"], unit=None)}  # as of 0.3.0
    plan = msgspec.structs.replace(scaled.plan, columns={**scaled.plan.columns, **columns})
    assert first_feature(read(column(["5K"]), known={"x": {}}, plan=plan)) == [5000]


ROWS = 1300  # more than any sample
# Lines of a file, and the first feature
LATE = {
    "thousands": (["x;y", *(f"{n:,};0,5".replace(",", ".", n > 999) for n in range(ROWS))], 1),
    "wider numbers": (
        ["     x     z     y", *(f"{-n:6}{'' if n == 7 else 5:>6}   0.5" for n in range(ROWS))],
        -1,
    ),
    "an empty cell": (
        ["     x     z     y", *(f"{n:6}{'' if n == 1200 else 5:>6}   0.5" for n in range(ROWS))],
        1,
    ),
}


@pytest.mark.parametrize("ranks", [1, 3])
@pytest.mark.parametrize("name", LATE)
def test_rows_after_the_sample_count(tmp_path, monkeypatch, name, ranks):
    monkeypatch.setattr("mpidl.importers.tables.text.blocks.BLOCK", 4096)
    monkeypatch.setattr("mpidl.importers.tables.text.table._SMALL", 0)
    monkeypatch.setattr("mpidl.importers.tables.scan.SAMPLE", 10)
    lines, sign = LATE[name]
    path = tmp_path / "a.csv"
    path.write_text("\n".join(lines))

    def values(context):
        return first_feature(open_source([path], "y", missing=True, context=context)).tolist()

    assert on_ranks(ranks, values) == [[sign * n for n in range(ROWS)]] * ranks


@pytest.mark.parametrize(
    ("cell", "flags", "value"),
    [
        ("1.234,5", "", 1234.5),
        ("1.234", "", 1234),
        ("1,234", "", 1.234),
        ("NA", "", NAN),
        ("-99,9", "--missing-value x=-99,9", NAN),
        ("-999,0", "--missing-value x=-999", NAN),
        ("# remark\n2,5", "", 2.5),
    ],
)
def test_late_cells_among_decimal_commas(read, cell, flags, value):
    source = read(column(["0,5"] * ROWS + [cell], ";"), flags)
    np.testing.assert_array_equal(first_feature(source), np.float32([0.5] * ROWS + [value]))
    assert source.plan.columns["x"].form == "1.234,5"


def test_short_columns_of_several_blocks_keep_their_own_cells(read, monkeypatch):
    monkeypatch.setattr("mpidl.importers.tables.text.blocks.BLOCK", 64)
    source = read("a,b,c,y\n" + "".join(f"{n}%,{2 * n}%,{3 * n} km,0\n" for n in range(30)))
    assert source.read(0, 30)["features"].tolist() == [[n, 2 * n, 3 * n] for n in range(30)]


def test_a_late_decimal_point_among_decimal_commas_is_rejected(read):
    with raises(DataError, column="x"):
        read(column(["0,5"] * ROWS + ["2.5"], ";"))


@pytest.mark.parametrize("seed", range(3))
def test_a_category_total_beside_small_integers_is_no_subtotal(read, seed):
    rng = np.random.default_rng(seed)
    kinds, cells = rng.choice(["Total", "Partial", "Annular"], 60), rng.integers(0, 3, (60, 12))
    rows = "".join(f"{k},{','.join(map(str, row))}\n" for k, row in zip(kinds, cells, strict=True))
    assert read(f"kind,{','.join('abcdefghijk')},y\n{rows}Partial{',1' * 12}\n").samples == 61


def test_subtotals_in_one_of_several_files_are_rejected(tmp_path):
    (tmp_path / "a.csv").write_text(SITES)
    (tmp_path / "b.csv").write_text("site;x;y\nTotal;6;4,5\nD;4;1\n")
    with raises(DataError, match="line 2 of b.csv", column="site"):
        open_source([tmp_path / "a.csv", tmp_path / "b.csv"], "y")


def test_numbers_before_the_first_words_are_categories_too(read, monkeypatch):
    monkeypatch.setattr("mpidl.importers.tables.text.blocks.BLOCK", 1024)
    monkeypatch.setattr("mpidl.importers.tables.scan.SAMPLE", 10)
    source = read(column(["07"] * 900 + ["S", "M"] * 200))
    assert source.fields["features"].columns == ("x=07", "x=M", "x=S")
    assert first_feature(source).sum() == 900
    with raises(DataError, match="0x1F"):
        read(column(["7"] * 900 + ["0x1F"]))


def test_a_word_across_two_aligned_columns_is_rejected(read):
    rows = "".join(f"{n % 9:3}{'' if n == 7 else 5:>4}  0.5\n" for n in range(ROWS))
    with raises(DataError, match=f"line {ROWS + 2}"):
        read("  x   z    y\n" + rows + "  123456  0.5\n")


@pytest.mark.slow
@pytest.mark.parametrize(("separator", "mark"), [(",", "."), (";", ",")])
def test_a_wide_table(read, separator, mark, monkeypatch):
    monkeypatch.setattr("mpidl.importers.tables.text.blocks.BLOCK", 4096)  # grows to about two rows
    values = np.random.default_rng(0).normal(size=(9, 1200)).round(2)
    rows = [[*(f"c{n}" for n in range(1199)), "y"], *values.astype(str).tolist()]
    rows[5][7], values[4, 7] = "NA", NAN
    source = read("".join(separator.join(row).replace(".", mark) + "\n" for row in rows))
    np.testing.assert_array_equal(source.read(0, 9)["features"], np.float32(values[:, :-1]))


def test_a_row_beyond_the_limit_is_rejected(read, monkeypatch):
    monkeypatch.setattr("mpidl.importers.tables.text.blocks.BLOCK", 64)
    monkeypatch.setattr("mpidl.importers.tables.text.blocks.LONGEST", 1024)
    assert read(f"x,z,y\n1,a,0\n2,{'A' * 1015},1\n3,c,1\n").samples == 3
    with raises(DataError, match="line 3"):
        read(f"x,z,y\n1,a,0\n2,{'A' * 1030},1\n3,c,1\n")


def test_messages_lead_to_a_commented_header_with_spaces_in_a_name(read, tmp_path):
    text = "% Model: plate\n% x y T (K)\n1.5 .5 300\n2.25 .6 301\n3 .7 302\n"
    with pytest.raises(DataError, match="in quotes"):
        read(text, "--header-row 2")
    notes = open_source([tmp_path / "a.csv"], "column3").notes
    assert any("first row ('1.5', ...)" in note for note in notes)
    source = read(text.replace("T (K)", '"T (K)"'), "--header-row 2")
    assert source.fields["features"].columns == ("x", "T (K)")
