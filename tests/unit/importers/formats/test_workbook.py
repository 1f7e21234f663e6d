"""Workbooks of Excel as tables: their first sheet with rows, by the rules of text tables."""

from __future__ import annotations

import io
import re
import struct
import zipfile
from pathlib import Path

import numpy as np
import pytest

from mpidl.errors import DataError
from mpidl.importers.formats import open_source
from mpidl.importers.tables.text.sheet_area import excel_extents
from tests.support.data.workbooks import write_workbook
from tests.support.raising import raises

pytestmark = pytest.mark.ci

ROWS: list[list[str | float]] = [
    ["Temperatur", "Stoff", "Ausbeute"],
    ["[°C]", "", "[%]"],
    [71.5, "A", 50.25],
    [72, "B, fein", 51.5],
    [73.5, "A", 52.5],
]


def test_a_sheet_is_read_as_a_text_table_is(tmp_path: Path) -> None:
    pytest.importorskip("python_calamine")
    path = write_workbook(tmp_path / "April 2024.xlsx", [[], ROWS, [["other"], [1], [2]]])
    source = open_source([path], "Ausbeute")
    assert source.plan is not None and source.plan.columns["Temperatur"].unit == "°C"
    assert source.fields["features"].columns == ("Temperatur", "Stoff=A", "Stoff=B, fein")
    found = source.read(0, 3)
    np.testing.assert_array_equal(found["features"], [[71.5, 1, 0], [72, 0, 1], [73.5, 1, 0]])
    assert found["label"].tolist() == [50.25, 51.5, 52.5]
    assert any(re.search("'S2'.*'S3'", note) for note in source.notes)


def test_a_damaged_workbook(tmp_path: Path) -> None:
    pytest.importorskip("python_calamine")
    whole = write_workbook(tmp_path / "a.xlsx", [ROWS]).read_bytes()
    kept = io.BytesIO()
    with zipfile.ZipFile(io.BytesIO(whole)) as old, zipfile.ZipFile(kept, "w") as new:
        for name in old.namelist():
            new.writestr(name, b"" if "worksheets" in name else old.read(name))
    for content in (whole[:-60], kept.getvalue(), b"\xd0\xcf\x11\xe0" + bytes(600)):
        (tmp_path / "b.xlsx").write_bytes(content)
        with pytest.raises(DataError) as caught:
            open_source([tmp_path / "b.xlsx"])
        assert caught.value.file == str(tmp_path / "b.xlsx") and caught.value.remedy


def edit_workbook(path: Path, old: str, new: str, part: str = "xl/worksheets/s1.xml") -> Path:
    """Replace text in the XML of a workbook."""
    with zipfile.ZipFile(path) as archive:
        parts = {name: archive.read(name).decode() for name in archive.namelist()}
    assert old in parts[part]
    parts[part] = parts[part].replace(old, new)
    with zipfile.ZipFile(path, "w") as archive:
        for name, text in parts.items():
            archive.writestr(name, text)
    return path


def test_the_sheet_is_chosen_by_option_label_and_visibility(tmp_path: Path) -> None:
    pytest.importorskip("python_calamine")
    sheets = [[["a", name], [n, 0.5], [n, 1.5]] for n, name in enumerate(["b", "b", "c"], 1)]
    path = write_workbook(tmp_path / "a.xlsx", sheets)
    edit_workbook(path, 'name="S1"', 'name="S1" state="hidden"', "xl/workbook.xml")
    for label, sheet, number in [("b", None, 2), ("c", None, 3), ("b", "S1", 1), ("b", "1", 1)]:
        assert open_source([path], label, sheet=sheet).read(0, 1)["features"] == number
    with raises(DataError, option="--sheet") as caught:
        open_source([path], sheet="S9")
    assert "'S3'" in caught.value.remedy
    with raises(DataError, column="d") as caught:
        open_source([path], "d")
    assert "--sheet" in caught.value.remedy


def test_cells_keep_their_values(tmp_path: Path) -> None:
    """Semicolons do not split cells, merged cells fill their rows, and numbers are not text."""
    pytest.importorskip("python_calamine")
    rows = [["k;l;m", "a", "b", "y"], ["p;q;r", 1.234, "1,5", 0], ["", 345, "2,5", 1]]
    path = write_workbook(tmp_path / "a.xlsx", [rows])
    merged = '</sheetData><mergeCells><mergeCell ref="A2:A3"/></mergeCells>'
    source = open_source([edit_workbook(path, "</sheetData>", merged)])
    expected = np.float32([[1, 1.234, 1.5], [1, 345, 2.5]])
    np.testing.assert_array_equal(source.read(0, 2)["features"], expected)
    assert any("merged" in note for note in source.notes)


def test_a_far_away_cell_is_named_only_if_its_sheet_is_read(tmp_path: Path) -> None:
    pytest.importorskip("python_calamine")
    path = write_workbook(tmp_path / "a.xlsx", [ROWS, ROWS])
    stray = '<row r="1048576"><c r="XFD1048576"><v>1</v></c></row></sheetData>'
    edit_workbook(path, "</sheetData>", stray, "xl/worksheets/s2.xml")
    assert open_source([path], "Ausbeute").samples == 3
    with raises(DataError, match="16384.*1048576"):
        open_source([path], sheet="S2")


@pytest.mark.parametrize("last", ["<t:table-cell/>", '<t:table-cell o:value-type="float"/>'])
def test_a_far_away_cell_of_libreoffice_is_rejected(tmp_path: Path, last: str) -> None:
    """Empty cells up to the end of the sheet are usual, and do not count."""
    pytest.importorskip("python_calamine")
    row = '<t:table-row t:number-rows-repeated="{}">{}</t:table-row>'.format
    cells = '<t:table-cell o:value-type="float" o:value="1.5" t:number-columns-repeated="2"/>'
    gap = '<t:table-cell t:number-columns-repeated="16383"/>'
    spaces = " ".join(
        f'xmlns:{name}="urn:oasis:names:tc:opendocument:xmlns:{name}:1.0"'
        for name in ("office", "table")
    )
    rows = row(3, cells) + row(1_000_000, gap) + row(1, gap + last)
    content = f'<o:document-content {spaces}><t:table t:name="A">{rows}</t:table>'
    content = re.sub(r"\bt:", "table:", re.sub(r"\bo:", "office:", content))
    with zipfile.ZipFile(tmp_path / "a.ods", "w") as archive:
        archive.writestr("mimetype", "application/vnd.oasis.opendocument.spreadsheet")
        archive.writestr("META-INF/manifest.xml", "<manifest/>")
        archive.writestr("content.xml", content + "</office:document-content>")
    if "float" in last:
        with raises(DataError, match="16384.*1000004"):
            open_source([tmp_path / "a.ods"])
    else:
        assert open_source([tmp_path / "a.ods"]).samples == 3


@pytest.mark.core
def test_the_cells_of_a_binary_sheet_are_located(tmp_path: Path) -> None:
    """Use four records: a long one of another type, a row, a blank cell and a number."""
    records = b"\x94\x01\x80\x01" + bytes(128) + struct.pack("<BBI", 0, 4, 999_999)
    records += struct.pack("<BBII", 1, 8, 9000, 0) + struct.pack("<BBIId", 5, 16, 700, 0, 1.5)
    with zipfile.ZipFile(tmp_path / "a.xlsb", "w") as archive:
        archive.writestr("xl/workbook.bin", b"")
        archive.writestr("xl/worksheets/sheet2.bin", records)
    assert list(excel_extents(tmp_path / "a.xlsb", "B", 2)) == [(1, 1_000_000, 701)]
