"""Rejects sheets with a stray far-away cell, since calamine allocates every cell up to it."""

from __future__ import annotations

import re
import zipfile
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from xml.etree import ElementTree

from mpidl.errors import DataError

_FILLED = re.compile(rb'<(?:\w+:)?c\b[^>]*? r="([A-Z]{1,3})(\d{1,7})"[^>/]*>')  # in .xlsx files
_ODS = "{urn:oasis:names:tc:opendocument:xmlns:table:1.0}"
_AREA, _SPARSE = 2_000_000, 20  # a sheet with a larger area must have 1 in 20 cells filled
Extent = tuple[int, int, int]  # a number of filled cells, and their last row and last column


def check_area(path: Path, sheet: str, extents: Iterable[Extent]) -> None:
    """Raise a `DataError` if the cells of a sheet, given in groups, fill too little of its area."""
    count = rows = columns = 0
    for cells, row, column in extents:
        count, rows, columns = count + cells, max(rows, row), max(columns, column)
    if rows * columns > max(_AREA, _SPARSE * count):
        raise DataError(
            f"the sheet {sheet!r} is mostly empty, but has cells up to column {columns} and row "
            f"{rows}",
            file=path,
            remedy="delete the cells outside the table, or export the table as CSV",
        )


def check_ods(path: Path) -> None:
    """Check all sheets of a LibreOffice workbook, because calamine loads them all at once."""
    with suppress(zipfile.BadZipFile, KeyError), zipfile.ZipFile(path) as archive:  # other formats
        extents, row = list[Extent](), 0
        for _, element in ElementTree.iterparse(archive.open("content.xml")):
            if element.tag == f"{_ODS}table-row":
                row, column = row + int(element.get(f"{_ODS}number-rows-repeated", 1)), 0
                for cell in element:
                    repeats = int(cell.get(f"{_ODS}number-columns-repeated", 1))
                    column += repeats
                    if any(key.endswith("value-type") for key in cell.attrib):
                        extents.append((repeats, row, column))
                element.clear()
            elif element.tag == f"{_ODS}table":
                check_area(path, element.get(f"{_ODS}name", ""), extents)
                extents, row = [], 0


def excel_extents(path: Path, sheet: str, number: int) -> Iterator[Extent]:
    """Yield the extents of the cells in sheet `number` (from 1) of an .xlsx or .xlsb file."""
    with suppress(zipfile.BadZipFile, KeyError), zipfile.ZipFile(path) as archive:  # other formats
        if "xl/workbook.bin" in archive.namelist():
            yield from _binary_extents(archive.read(f"xl/worksheets/sheet{number}.bin"))
            return
        book, links = (
            [element.attrib for element in ElementTree.fromstring(archive.read(part)).iter()]
            for part in ("xl/workbook.xml", "xl/_rels/workbook.xml.rels")
        )
        keys = {key for entry in book if entry.get("name") == sheet for key in entry.values()}
        target = "".join(link["Target"] for link in links if link.get("Id") in keys)
        file, data = archive.open(target[1:] if target.startswith("/") else f"xl/{target}"), b""
        while chunk := file.read(1 << 18):
            data = data[-100:] + chunk  # a tag may span two chunks
            if cells := _FILLED.findall(data):
                last = max(column.rjust(3, b"@") for column, _ in cells)  # "@" precedes "A"
                width = sum((letter - 64) * 26**power for power, letter in enumerate(last[::-1]))
                yield len(cells), max(int(row) for _, row in cells), width


def _binary_extents(data: bytes) -> Iterator[Extent]:
    """Yield the position of each filled cell in an .xlsb sheet, which is a series of records."""
    header, start, row = re.compile(rb"([\x80-\xff]?[\0-\x7f])([\x80-\xff]{,3}[\0-\x7f])"), 0, 0
    while record := header.match(data, start):  # the type and the size, with 7 bits per byte
        index = int.from_bytes(data[record.end() : record.end() + 4], "little") + 1
        start = record.end() + sum((byte & 127) << 7 * n for n, byte in enumerate(record[2]))
        if record[1][0] == 0:  # a row begins
            row = index
        elif 2 <= record[1][0] <= 11:  # a value or a formula
            yield 1, row, index
