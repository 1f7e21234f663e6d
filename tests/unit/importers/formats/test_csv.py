"""Tables of text: any separator, with and without a header, and errors that name the line."""

from __future__ import annotations

import gzip
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from mpidl.errors import DataError
from mpidl.importers.formats import open_source
from tests.support.raising import raises

pytestmark = pytest.mark.ci


@dataclass
class Table:
    """What a file was read as."""

    columns: tuple[str, ...]
    features: Any
    label: Any
    class_names: tuple[str, ...] | None
    candidates: tuple[str, ...]
    notes: tuple[str, ...]


@pytest.fixture
def table(tmp_path: Path) -> Any:
    """table(text, ...): what open_source makes of a file with this text."""

    def read(text: str | bytes, name: str = "a.csv", **options: Any) -> Table:
        path = tmp_path / name
        path.write_bytes(text if isinstance(text, bytes) else text.encode())
        source = open_source([path], **options)
        arrays = source.read(0, source.samples)
        columns = source.fields["features"].columns
        names, notes = source.class_names, source.notes
        return Table(
            columns, arrays["features"], arrays.get("label"), names, source.candidates, notes
        )

    return read


@pytest.mark.parametrize("separator", [",", ";", "\t", "|"])
@pytest.mark.parametrize("ending", ["\n", "\r\n"])
def test_any_separator(table: Any, separator: str, ending: str) -> None:
    found = table(
        separator.join(["a", "label", "b"]) + ending + separator.join(["1.5", "0", "-2e3"]) + ending
    )
    assert (
        found.columns == ("a", "b")
        and found.features.tolist() == [[1.5, -2000]]
        and found.label.tolist() == [0]
    )


def test_decimal_commas(table: Any) -> None:
    found = table("breite;höhe;art\n1,5;2;x\n3;4,25;y\n", label="art")
    assert found.features.tolist() == [[1.5, 2], [3, 4.25]] and found.class_names == ("x", "y")
    assert any("decimal comma" in note for note in found.notes)
    assert not table("a,b\n1,2\n").notes


def test_a_file_without_header_keeps_its_first_line(table: Any) -> None:
    found = table("1,2,3\n4,5,6\n")
    assert found.features.tolist() == [[1, 2, 3], [4, 5, 6]] and found.columns == (
        "column1",
        "column2",
        "column3",
    )
    assert any("header" in note and "column1" in note and "column3" in note for note in found.notes)
    found = table("5.1,3.5,setosa\n4.9,3.0,virginica\n", label="column3")
    assert found.class_names == ("setosa", "virginica") and len(found.features) == 2


def test_the_header_can_be_said(table: Any) -> None:
    assert len(table("1,2\n3,4\n", header=True).features) == 1
    assert table("1,2\n3,4\n", header=False).columns == ("column1", "column2")
    assert not table("1,2\n3,4\n", header=False).notes
    assert table("0,1,species\n7,8,cat\n9,9,dog\n", label="species").columns == ("0", "1"), (
        "pandas numbers its columns"
    )


@pytest.mark.parametrize("label", [None, "class"])
def test_wavelengths_are_names_beside_a_label(table: Any, label: str | None) -> None:
    found = table("400,410.5,class\n1,2,ok\n3,4,bad\n", label=label)
    assert found.columns == ("400", "410.5") and found.class_names == ("bad", "ok")
    answers = table("1,2,y\n3,4,n\n5,6,y\n", label="column3")
    assert len(answers.features) == 3, "a usual name of a label may be a value"


@pytest.mark.parametrize("name", ["", "Unnamed: 0", "__index_level_0__"])
def test_numbers_of_rows_are_no_feature(table: Any, name: str) -> None:
    text = f"{name},a,y\n0,1.5,0\n1,2.5,1\n"
    found = table(text)
    assert found.columns == ("a",) and repr(name) in found.notes[0]
    named = table(text, features=[name, "a"], label="y")
    assert named.columns == (name, "a") and not named.notes


@pytest.mark.parametrize("text", [b"\xef\xbb\xbfa,y\n1,0\n", "\na,y\n\n1,0\n\n,\n"])
def test_marks_and_empty_lines(table: Any, text: str | bytes) -> None:
    found = table(text)
    assert (
        found.columns == ("a",) and found.features.tolist() == [[1]] and found.label.tolist() == [0]
    )


def test_gzip(table: Any, tmp_path: Path) -> None:
    assert table(gzip.compress(b"a;y\n1;0\n"), "a.csv.gz").columns == ("a",)
    assert table(gzip.compress(b"a;y\n1;0\n"), "A.CSV.GZ").columns == ("a",)
    with raises(DataError, match="damaged", file=tmp_path / "a.csv.gz"):
        table(gzip.compress(b"a;y\n1;0\n" * 100)[:-12], "a.csv.gz")


def test_unicode_text_of_windows(table: Any) -> None:
    found = table("a\ty\n1\t0\n".encode("utf-16"))
    assert found.columns == ("a",) and found.label.tolist() == [0]


def test_labels(table: Any) -> None:
    assert table("a,y\n1,7\n2,0\n").label.tolist() == [7, 0]
    assert table("a,y\n1,2.0\n2,0.0\n").label.dtype == np.int64, (
        "whole numbers that a program wrote as floats"
    )
    real = table("a,y\n1,0.25\n2,17\n")
    assert real.label.dtype == np.float32 and real.class_names is None, (
        "real numbers are no classes"
    )
    assert table("x,Class,y2\n1,b,3\n1,a,3\n").class_names == ("a", "b")


def test_the_separator_that_excel_writes_is_no_row(table: Any) -> None:
    found = table("sep=;\r\na;label\r\n1,5;0\r\n2,5;1\r\n")
    assert found.columns == ("a",) and found.features.tolist() == [[1.5], [2.5]]


def test_letters_with_accents_are_the_same_however_they_are_written(table: Any) -> None:
    one, two = "é", "e\N{COMBINING ACUTE ACCENT}"
    found = table(f"a,caf{two}\n1,Andr{one}\n2,Andr{two}\n", label=f"caf{one}")
    assert found.class_names == (f"Andr{one}",) and found.label.tolist() == [0, 0]


@pytest.mark.parametrize("other", ["red_oak ", "red oak."])
def test_classes_that_look_alike_are_rejected(tmp_path: Path, other: str) -> None:
    path = tmp_path / "a.csv"
    path.write_text("a,kind\n1,red oak\n2,red oaks\n3,C\n4,C++\n5,Red oak\n")
    assert len(open_source([path], "kind").class_names) == 4
    path.write_text(f"a,kind\n1,red oak\n2,{other}\n")
    with raises(DataError, column="kind", match="one category or two"):
        open_source([path], "kind")


def test_candidates_for_the_label(table: Any) -> None:
    found = table("width,kind,id\n" + "".join(f"{n / 7},{n % 3},{n}\n" for n in range(40)))
    assert found.label is None and found.candidates == ("kind",)
    assert table("a,b\n1.5,2.5\n").candidates == ("a", "b")


# Text, options, the column concerned, and terms of the message
WRONG: dict[str, tuple[str, dict[str, Any], str, list[str]]] = {
    "a short line": ("a,b,c\n1,2,3\n4,5\n6,7,8\n", {}, "", ["line 3", "2 column", "comma"]),
    "a long line": ("a;b\n1;2\n3;4\n3;4;5\n", {}, "", ["line 4", "3 column", "semicolon"]),
    "a quoted line break before": ('a,b\n"1",2\n"3\n",4\nx,5\n', {}, "a", ["line 5", "'x'"]),
    "a word": ("a,b\n1,2\n3,four\n", {}, "b", ["line 3", "'four'", "1 of 2"]),
    "a gap": ("a,b\n1,2\n3,\n", {}, "b", ["line 3", "--missing mean"]),
    "a label that is not there": ("a,b\n1,2\n", {"label": "c"}, "c", ["--label", "a, b"]),
    "a label twice": ("a,b,b\n1,2,3\n", {"label": "b"}, "b", ["b (column 2)"]),
    "two usual labels": ("y,a,label\n1,2,3\n", {}, "", ["'y', 'label'", "--label"]),
    "a label that is empty": ("a,y\n1,2\n3,\n", {}, "y", ["line 3", "no label"]),
    "numbers and words": ("a,y\n1,0\n1,low\n", {}, "y", ["line 2: '0'", "line 3: 'low'"]),
    "a huge label": ("a,y\n1,99999999999999999999\n", {}, "y", ["too large"]),
    "a label of many digits": ("a,y\n1,1\n2," + "9" * 5000 + "\n", {}, "y", ["line 3", "finite"]),
    "a label beyond 64 bits": ("a,y\n1,0.0\n2,9.3e18\n", {}, "y", ["too large"]),
    "an infinite label": ("a,y\n1,0\n2,inf\n", {}, "y", ["line 3", "'inf'", "finite"]),
    "a label that is NaN": ("a,y\n1,0\n2,nan\n", {}, "y", ["line 3", "no label"]),
    "a number with underscores": ("a,b\n1,2\n3,1_000\n", {}, "b", ["line 3", "'1_000'"]),
    "a quote that never ends": ('a,y\n1,"x\n2,1\n3,0\n', {}, "", ["line 2", "quote"]),
    "a quote that ends too early": ('a,y\n1,"x"y\n2,1\n', {}, "", ["line 2", "quote"]),
    "commas and points": (
        "a;b\n1.5;2\n2;1,234\n",
        {},
        "b",
        ["line 3", "'1,234'", "--read b=comma"],
    ),
    "a header only": ("a,b\n", {}, "", ["no samples"]),
    "nothing": ("", {}, "", ["empty"]),
    "a label only": ("y\n1\n", {}, "", ["feature"]),
}


@pytest.mark.parametrize("name", WRONG)
def test_what_is_wrong_is_named(table: Any, tmp_path: Path, name: str) -> None:
    text, options, column, terms = WRONG[name]
    with raises(DataError, file=tmp_path / "a.csv", column=column) as caught:
        table(text, **options)
    assert all(term in str(caught.value) for term in terms), str(caught.value)
    assert caught.value.remedy


@pytest.mark.parametrize(
    "content",
    [b"a,b\n\xff\xfe,2\n", b"a,b\n1,\0\n", b'a,b\n1,"' + b"x" * 200_000, b"PK\x03\x04\0\0\0\0"],
)
def test_what_is_no_text(table: Any, tmp_path: Path, content: bytes) -> None:
    with raises(DataError, file=tmp_path / "a.csv"):
        table(content)


@pytest.mark.slow
@given(st.binary(max_size=80) | st.text('0129.,;\t|\n"-exyE', max_size=60).map(str.encode))
@settings(
    max_examples=400, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
def test_anything_is_a_table_or_a_data_error(table: Any, content: bytes) -> None:
    try:
        found = table(content)
    except DataError as error:
        assert error.remedy
    else:
        assert found.features.shape[1] == len(found.columns) and len(found.features) >= 1


@pytest.mark.slow
@given(
    st.lists(
        st.lists(st.floats(-8, 1e6, width=32), min_size=3, max_size=3), min_size=2, max_size=20
    ),
    st.booleans(),
)
@settings(
    max_examples=40, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
def test_what_was_written_is_read(table: Any, rows: list[list[float]], header: bool) -> None:
    text = "".join(";".join(map(repr, row)) + "\n" for row in rows)
    found = table("a;b;c\n" + text if header else text)
    np.testing.assert_array_equal(found.features, np.array(rows, np.float32))
