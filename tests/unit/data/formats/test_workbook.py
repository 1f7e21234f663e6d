"""Workbooks of Excel as tables: their first sheet with rows, by the rules of text tables."""

from __future__ import annotations

import io
import re
import zipfile
from collections.abc import Sequence
from pathlib import Path
from xml.sax.saxutils import escape

import numpy as np
import pytest

from mpidl.data.formats import open_source
from mpidl.errors import DataError

TYPES = """<Types xmlns="http://schemas.openxmlformats.org/package/2006/content-types">
<Default Extension="rels" ContentType="application/vnd.openxmlformats-package.relationships+xml"/>
<Default Extension="xml" ContentType="application/xml"/>
<Override PartName="/xl/workbook.xml"
 ContentType="application/vnd.openxmlformats-officedocument.spreadsheetml.sheet.main+xml"/>
</Types>"""
OFFICE = "http://schemas.openxmlformats.org/officeDocument/2006/relationships"
RELATIONS = '<Relationships xmlns="http://schemas.openxmlformats.org/package/2006/relationships">'
MAIN = "http://schemas.openxmlformats.org/spreadsheetml/2006/main"


def write_workbook(path: Path, sheets: Sequence[Sequence[Sequence[str | float]]]) -> Path:
    """A workbook of texts and numbers, as Excel writes it."""
    numbers = range(1, len(sheets) + 1)
    names = "".join(f'<sheet name="S{n}" sheetId="{n}" r:id="rId{n}"/>' for n in numbers)
    parts = {
        "[Content_Types].xml": TYPES,
        "_rels/.rels": f'{RELATIONS}<Relationship Id="rId1" Type="{OFFICE}/officeDocument" '
        'Target="xl/workbook.xml"/></Relationships>',
        "xl/workbook.xml": f'<workbook xmlns="{MAIN}" xmlns:r="{OFFICE}"><sheets>{names}</sheets>'
        "</workbook>",
        "xl/_rels/workbook.xml.rels": RELATIONS
        + "".join(
            f'<Relationship Id="rId{n}" Type="{OFFICE}/worksheet" Target="worksheets/s{n}.xml"/>'
            for n in numbers
        )
        + "</Relationships>",
    }
    for number, rows in zip(numbers, sheets, strict=True):
        lines = ("".join(map(_cell, row)) for row in rows)
        body = "".join(f"<row>{line}</row>" for line in lines)
        parts[f"xl/worksheets/s{number}.xml"] = (
            f'<worksheet xmlns="{MAIN}"><sheetData>{body}</sheetData></worksheet>'
        )
    with zipfile.ZipFile(path, "w") as archive:
        for name, text in parts.items():
            archive.writestr(name, text)
    return path


def _cell(value: str | float) -> str:
    if isinstance(value, str):
        return f'<c t="inlineStr"><is><t>{escape(value)}</t></is></c>'
    return f"<c><v>{value!r}</v></c>"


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
