"""Text files of all usual kinds: what is a row, a name, a unit, and what is none."""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import re
import zipfile
from dataclasses import replace
from pathlib import Path
from typing import Any

import pyarrow as arrow
import pytest

from mpidl.errors import ConfigError, DataError
from mpidl.importers.formats import detect_format, open_source
from mpidl.importers.tables.text.opening import TextHints
from mpidl.importers.tables.text.table import TextTable, open_text
from tests.support.data.text_tables import rows_of
from tests.support.raising import raises

pytestmark = pytest.mark.ci

A = [("1", "2"), ("3", "4"), ("5", "6")]
BELOW = "1,2\n3,4\n5,6\n"


@pytest.fixture
def read(tmp_path: Path) -> Any:
    """read(text, ...): the table in a file of this text."""

    def made(content: str | bytes, name: str = "a.csv", **said: Any) -> TextTable:
        path = tmp_path / name
        path.write_bytes(content if isinstance(content, bytes) else content.encode())
        return open_text([path], None, TextHints(**said))

    return made


def zipped(text: str) -> bytes:
    held = io.BytesIO()
    with zipfile.ZipFile(held, "w") as archive:
        archive.writestr("a.csv", text)
        archive.writestr("__MACOSX/._a.csv", "x")
    return held.getvalue()


SAME: dict[str, str | bytes] = {
    "semicolons": "a;b\n1;2\n3;4\n5;6\n",
    "tabs": "a\tb\n1\t2\n3\t4\n5\t6\n",
    "spaces": "a b\n1 2\n3 4\n5 6\n",
    "runs of spaces": "  a     b\n  1     2\n  3     4 \n  5     6\n",
    "spaces and tabs": "a \t b\n1\t2\n3 \t4\n5  6\n",
    "fixed width": "a   b\n1   2\n3   4\n5   6",
    "spaces around cells": "a , b\n 1, 2\n3 , 4\n5,6 \n",
    "spaces before quotes": 'a, "b"\n1, "2"\n3, "4"\n5, "6"\n',
    "quotes": '"a","b"\n"1","2"\n"3","4"\n"5","6"\n',
    "lines of Windows": "a,b\r\n1,2\r\n3,4\r\n5,6\r\n",
    "lines of old Macs": "a,b\r1,2\r3,4\r5,6\r",
    "no end of the last line": "a,b\n1,2\n3,4\n5,6",
    "a mark": b"\xef\xbb\xbfa,b\n" + BELOW.encode(),
    "Unicode text of Excel": "a\tb\r\n1\t2\r\n3\t4\r\n5\t6\r\n".encode("utf-16"),
    "the separator told": "sep=;\r\na;b\r\n1;2\r\n3;4\r\n5;6\r\n",
    "gzip": gzip.compress(("a,b\n" + BELOW).encode()),
    "several gzip members": gzip.compress(b"a,b\n1,") + gzip.compress(b"2\n3,4\n5,6\n"),
    "bzip2": bz2.compress(("a,b\n" + BELOW).encode()),
    "xz": lzma.compress(("a,b\n" + BELOW).encode()),
    "zstd": arrow.compress(("a,b\n" + BELOW).encode(), "zstd", asbytes=True),
    "zip": zipped("a,b\n" + BELOW),
    "empty lines": "\n\na,b\n\n1,2\n,\n3,4\n\n \n5,6\n\n",
    "comments at the top": "# by hand\n# in 2020, again\na,b\n" + BELOW,
    "comments of MATLAB": "% by hand\na,b\n" + BELOW,
    "names in a comment": "# a b\n1 2\n3 4\n5 6\n",
    "names with a mark": "#a,b\n" + BELOW,
    "comments within": 'a,b\n1,2\n# it broke, 5" long\n3,4\n#7,8\n5,6\n',
    "trailing separators": "a,b,\n1,2,\n3,4,\n5,6,\n",
    "trailing separators of rows": "a,b\n1,2,\n3,4,\n5,6,\n",
    "trailing separators of some rows": "a,b\n1,2\n3,4,\n5,6,,\n",
    "empty columns behind": "a,b,,\n1,2,,\n3,4,,\n5,6,,\n",
    "the header in the middle": "a,b\n1,2\na,b\n3,4\na,b\n5,6\n",
    "names of groups above": "both,\na,b\n1,2\n3,4\n5,6\n",
    "rules of psql": " a | b \n---+---\n 1 | 2\n 3 | 4\n 5 | 6\n",
    "Markdown": "| a | b |\n|---|---|\n| 1 | 2 |\n| 3 | 4 |\n| 5 | 6 |\n",
}


@pytest.mark.parametrize("name", SAME)
def test_one_table_written_in_many_ways(read: Any, name: str) -> None:
    table = read(SAME[name])
    assert table.names == ("a", "b") and rows_of(table) == A and table.total == 3


# Text -> names, rows, units, and a pattern of the notes if there are any
FOUND: dict[
    str, tuple[str | bytes, tuple[str, ...], list[tuple[str, ...]], dict[str, str], str]
] = {
    "a title": ("Pipes of 2020\n\na,b\n" + BELOW, ("a", "b"), A, {}, "'Pipes of 2020'"),
    "a title with separators": (
        "Pipes of 2020,,\n,,\na,b,c\n1,2,3\n",
        ("a", "b", "c"),
        [("1", "2", "3")],
        {},
        "'Pipes of 2020",
    ),
    "what is known of a station": (
        "Station,Bonn\nLatitude,50.7\n\nhour,temp,wind\n1,2,3\n4,5,6\n",
        ("hour", "temp", "wind"),
        [("1", "2", "3"), ("4", "5", "6")],
        {},
        "2 line",
    ),
    "units in names": (
        "a [m],b (kg/m2)\n" + BELOW,
        ("a [m]", "b (kg/m2)"),
        A,
        {"a [m]": "m", "b (kg/m2)": "kg/m2"},
        "",
    ),
    "a line of units": (
        "a,b\nm,°C\n" + BELOW,
        ("a", "b"),
        A,
        {"a": "m", "b": "°C"},
        "below the names",
    ),
    "units in brackets": (
        "a,k\n[m],\n1,x\n2,y\n",
        ("a", "k"),
        [("1", "x"), ("2", "y")],
        {"a": "m"},
        "below the names",
    ),
    "a row of totals": (
        "k,a\nx,1\ny,2\nz,3\nTotal,6\n",
        ("k", "a"),
        [("x", "1"), ("y", "2"), ("z", "3")],
        {},
        "1 line.*Total",
    ),
    "a source below": (
        "a,b,c\n1,2,3\n4,5,6\n\nSource: World Bank\n",
        ("a", "b", "c"),
        [("1", "2", "3"), ("4", "5", "6")],
        {},
        "World Bank",
    ),
    "names of rows of R": (
        '"a" "b"\n"x" 1 2\n"y" 3 4\n',
        ("", "a", "b"),
        [("x", "1", "2"), ("y", "3", "4")],
        {},
        "",
    ),
    "texts of several words": (
        "town       n   k\nNew York   1   x\nBonn           y\nLos Angel  3   z\n",
        ("town", "n", "k"),
        [("New York", "1", "x"), ("Bonn", "", "y"), ("Los Angel", "3", "z")],
        {},
        "",
    ),
    "texts of several words in each row": (
        "town       n  k\nNew York   1  x\nLos Angel  2  y\n",
        ("town", "n", "k"),
        [("New York", "1", "x"), ("Los Angel", "2", "y")],
        {},
        "",
    ),
    "a title above two columns": (
        "Sunspots,\n,\nyear,n\n1700,5\n1701,11\n",
        ("year", "n"),
        [("1700", "5"), ("1701", "11")],
        {},
        "1 line.*'Sunspots'",
    ),
    "names and units in comments": (
        "# a title\n#YY wind gust t\n#yr m/s m/s s\n" + "2024 5 7 1\n" * 5,
        ("YY", "wind", "gust", "t"),
        [("2024", "5", "7", "1")] * 5,
        {"YY": "yr", "wind": "m/s", "gust": "m/s", "t": "s"},
        "",
    ),
    "ids with a mark": ("id,a\n#1,2\n#2,3\n", ("id", "a"), [("#1", "2"), ("#2", "3")], {}, ""),
    "names that come twice": (
        "a,b,b\n1,2,3\n",
        ("a", "b (column 2)", "b (column 3)"),
        [("1", "2", "3")],
        {},
        "",
    ),
    "a value without a name": (
        "a,b,\n1,2,\n3,4,5\n",
        ("a", "b", "column3"),
        [("1", "2", ""), ("3", "4", "5")],
        {},
        "",
    ),
    "inches": ('a,b\n5" pipe,2\nx,3\n', ("a", "b"), [('5" pipe', "2"), ("x", "3")], {}, ""),
    "one column": ("price\n1.5\n2.5\n", ("price",), [("1.5",), ("2.5",)], {}, ""),
}


@pytest.mark.parametrize("name", FOUND)
def test_what_stands_around_the_rows(read: Any, name: str) -> None:
    text, names, rows, units, note = FOUND[name]
    table = read(text)
    assert table.names == names and rows_of(table) == rows
    assert table.units == units
    assert re.search(note, " ".join(table.notes)) if note else not table.notes, table.notes


def test_a_total_that_is_a_word_of_its_column_stays(read: Any) -> None:
    assert len(rows_of(read("k,a\ntotal,1\npart,2\ntotal,3\n"))) == 3


def test_other_encodings_are_named(read: Any) -> None:
    text = "k,a\nМосква,1\n".encode("cp1251")
    assert rows_of(read(text, encoding="cp1251")) == [("Москва", "1")]
    with pytest.raises(DataError) as caught:
        read(text)
    assert "--encoding" in caught.value.remedy


def test_cells_come_in_the_types_that_are_wanted(read: Any) -> None:
    table = read("a,b,k\n1,2.5,x\n,NA,y\n3,low,x\n")
    types = {name: arrow.float64() for name in "ab"} | {
        "k": arrow.dictionary(arrow.int32(), arrow.string())
    }
    ((_, batch),) = replace(table, types=types).pieces(["k", "b", "a"])
    assert batch.to_pydict() == {"k": ["x", "y", "x"], "b": ["2.5", "NA", "low"], "a": [1, None, 3]}


def test_several_files_are_one_table(tmp_path: Path) -> None:
    texts = ["a,b\n1,2\n", "b;a\n4;3\n", "5,6\n", "a,c\n1,2\n"]
    paths = [tmp_path / f"{number}.csv" for number in range(len(texts))]
    for path, text in zip(paths, texts, strict=True):
        path.write_text(text)
    table = open_text(paths[:3])
    assert rows_of(table) == A and table.place(1) == "line 2 of 1.csv"
    with raises(DataError, match=r"0\.csv", file=paths[3], column="b"):
        open_text(paths)


def test_a_sample_is_spread_over_the_file(read: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("mpidl.importers.tables.text.blocks.BLOCK", 1000)
    table = read("a,b\n" + "".join(f"{n},x\n" for n in range(10_000)))
    found = [int(cells[0]) for cells in rows_of(table.sampled(160))]
    assert len(found) == 160 and found[0] == 0 and found[-1] > 9000
    assert table.sampled(160).place(159) == f"line {found[-1] + 2}"


TABLES = ["a\tb\n1\tx\n2\ty\n3\tx\n", "a,b\n1,2\n3,4\n", "# t p\n 1 2\n 3 4\n 5 6\n"]
PROSE = [
    "Once upon a time, there was a ship.\nIt sailed, far, away.\nNobody knew, why.\n",
    "to be\nor not\nto be\nthat is\n",
    "one\ntwo\nthree\nfour\n",
    "",
]


@pytest.mark.parametrize("text", [*TABLES, *PROSE])
def test_tables_are_told_from_prose(tmp_path: Path, text: str) -> None:
    path = tmp_path / "a.txt"
    path.write_text(text)
    assert detect_format(path) == ("csv" if text in TABLES else "text")
    assert detect_format(path, ["window"]) == "text"


def test_what_is_found_out_can_be_said(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_bytes("1:ä\n2:ö\n".encode("latin1"))
    source = open_source([path], "column2", separator=":", encoding="latin1", header=False)
    assert source.class_names == ("ä", "ö")
    for wrong in ({"separator": "::"}, {"encoding": "hex"}, {"encoding": "cp9"}):
        with raises(ConfigError, option=f"--{next(iter(wrong))}"):
            open_source([path], **wrong)  # type: ignore[arg-type]


def test_some_rows_of_a_large_table_are_enough_to_look_at(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text("a,kind\n" + "".join(f"{n},{'xy'[n % 2]}\n" for n in range(5000)))
    source = open_source([path], "kind", few=100)
    assert source.total == 5000 and source.samples == 100 and source.class_names == ("x", "y")
    assert "100 of 5,000 rows" in source.notes[0]
    assert open_source([path], "kind", few=1000).total is None


@pytest.mark.parametrize("separator", ["", " "])
@pytest.mark.parametrize("title", ["run 3, at 300 K", "run 3; at 300 K", "one, two, three, four"])
def test_punctuation_in_a_title_keeps_the_space_as_separator(
    read: Any, title: str, separator: str
) -> None:
    rows = [(f"{n}.5", f"-{n}", f"{n}e-3") for n in range(30)]
    table = read("\n".join([title, "t u v", *map(" ".join, rows)]), separator=separator)
    assert rows_of(table) == rows


def test_a_given_space_separates_cells_that_end_in_a_comma(read: Any) -> None:
    assert rows_of(read("a b\nx, 2\ny 4\n", separator=" ")) == [("x,", "2"), ("y", "4")]


def test_grouped_digits_below_a_title_stay_one_column(read: Any) -> None:
    cells = [f"{n} 500" for n in range(1, 30)]
    table = read("\n".join(["Towns, by size", "people", *cells]))
    assert rows_of(table) == [(cell,) for cell in cells]


@pytest.mark.parametrize("name", ["energy.out", "energy.out.gz"])
def test_the_error_for_an_unknown_suffix_names_the_format_of_text_tables(
    tmp_path: Path, name: str
) -> None:
    path = tmp_path / name
    content = f"a,b\n{BELOW}".encode()
    path.write_bytes(gzip.compress(content) if name.endswith(".gz") else content)
    with pytest.raises(DataError) as caught:
        open_source([path])
    assert "--format csv" in caught.value.remedy
    assert open_source([path], format="csv").samples == 3


def test_a_title_that_is_longer_than_the_rows_defines_no_columns(read: Any) -> None:
    rows = [(f"{n**3}.5", f"-{n}", f"{n}e-3") for n in range(30)]
    titles = ["Command:  solver" + " --verbose" * 9, "Results", "t u v"]
    assert rows_of(read("\n".join([*titles, *map(" ".join, rows)]))) == rows


@pytest.mark.parametrize("width", range(2, 8))
def test_the_directives_of_an_xvg_file_are_not_a_header(tmp_path: Path, width: int) -> None:
    rows = [[n / 2 + column for column in range(width)] for n in range(30)]
    lines = ["# two words", "#", '@    title "Energies"', "@TYPE xy"]
    lines += [f'@ s{n} legend "term {n}"' for n in range(width - 1)]
    path = tmp_path / "a.xvg"
    path.write_text("\n".join([*lines, *(" ".join(map(str, row)) for row in rows)]))
    source = open_source([path], format="csv")
    assert source.read(0, source.samples)["features"].tolist() == rows
    assert list(source.plan.columns) == [f"column{n + 1}" for n in range(width)]
    labeled = open_source([path], format="csv", label=["term 0"], real_labels=True)
    assert labeled.read(0, 30)["label"].tolist() == [row[1] for row in rows]


def test_numbers_below_a_title_are_a_table(tmp_path: Path) -> None:
    path = tmp_path / "a.txt"
    path.write_text("Pitches, by voice\nt u v\n" + "".join(f"{n} {n}.5 -{n}\n" for n in range(99)))
    assert open_source([path]).fields["features"].columns == ("t", "u", "v")
    assert "tokens" in open_source([path], format="text").fields
    assert open_source([path], label=["u"]).samples == 99


@pytest.mark.parametrize("title", ["Run 5", "Results of the run", "Run 5\nat 300 K and 1"])
def test_numbers_without_a_header_may_have_a_title(read: Any, title: str) -> None:
    rows = [(str(n), f"{n}.5", f"{n * n}") for n in range(30)]
    assert rows_of(read("\n".join([title, *map(" ".join, rows)]))) == rows
    with pytest.raises(DataError, match="line 1"):
        read("\n".join(["1 2", *map(" ".join, rows)]))
