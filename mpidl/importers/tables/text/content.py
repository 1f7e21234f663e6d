"""Opens any text file as UTF-8: decrypts, decompresses and recodes it, or converts a workbook."""

from __future__ import annotations

import bz2
import codecs
import csv
import gzip
import io
import lzma
import re
import zipfile
import zlib
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import date, datetime, time, timedelta
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any
from xml.etree import ElementTree

from mpidl.base.extras import load_extra
from mpidl.base.files import reading
from mpidl.data.sources.questions import or_opener
from mpidl.errors import ConfigError, DataError, errno_of, unreadable
from mpidl.importers.tables.text.sheet_area import check_area, check_ods, excel_extents
from mpidl.storage import decrypted_path
from mpidl.storage.reading import content_size, open_plaintext

if TYPE_CHECKING:
    from python_calamine import CalamineSheet, CalamineWorkbook

WORKBOOKS = (".xlsx", ".xlsm", ".xlsb", ".xls", ".ods")
MergedRange = tuple[tuple[int, int], tuple[int, int]]  # row and column of its first and last cell
_PARTS = {"[Content_Types].xml", "content.xml"}  # files in Excel and LibreOffice workbooks
_COMMA = re.compile(r"\D*[\d. ]+,\d+\D*")  # text that may be a number with a decimal comma


def is_workbook(path: Path) -> bool:
    """Return whether a file is an Excel or LibreOffice workbook, judging by its content."""
    head = TextBytes(path).head(_SIGNATURE) if path.is_file() else b""
    if head.startswith(_ZIP):
        with (
            suppress(zipfile.BadZipFile, OSError, RuntimeError),
            open_plaintext(path) as file,
            zipfile.ZipFile(file) as archive,
        ):
            return not _PARTS.isdisjoint(archive.namelist())
    return head.startswith(_OLD_EXCEL)


def read_sheet(path: Path, sheet: str | None, expected: Collection[str]) -> TextBytes:
    """Return a sheet as UTF-8 CSV, whose line numbers are the sheet's row numbers.

    Args:
        sheet: Its name or number. By default, the first visible sheet that has one of the
            `expected` column names, or else the first one with rows.

    Raises:
        DataError: The workbook is damaged or password-protected, or has no such sheet.
        PlatformError: The package that reads workbooks is not installed.
    """
    calamine = load_extra("python_calamine", "reading workbooks")
    try:
        check_ods(path)
        with calamine.CalamineWorkbook.from_path(path) as book:
            names, visible = book.sheet_names, calamine.SheetVisibleEnum.Visible
            choices = [entry.name for entry in book.sheets_metadata if entry.visible == visible]
            if sheet is not None:
                numbered = {str(number): name for number, name in enumerate(names, 1)}
                choices = [sheet if sheet in names else numbered.get(sheet)]
            if None in choices:
                remedy = f"choose one of {', '.join(map(repr, names))} with --sheet"
                raise DataError(
                    f"has no sheet {sheet!r}", file=path, option="--sheet", remedy=remedy
                )
            chosen, chosen_merged = None, list[MergedRange]()
            for name in choices:
                check_area(path, name, excel_extents(path, name, names.index(name) + 1))
                candidate, merged = _load_sheet(book, name)
                if not zipfile.is_zipfile(path):  # .xls, in which a cell takes at least 6 bytes
                    extent = path.stat().st_size // 6, candidate.height, candidate.width
                    check_area(path, name, [extent])
                top = {str(cell).strip() for row in candidate.to_python(nrows=100) for cell in row}
                if candidate.height > 1 and (not expected or not top.isdisjoint(expected)):
                    chosen, chosen_merged = candidate, merged
                    break
                if chosen is None and candidate.height > 1:
                    chosen, chosen_merged = candidate, merged
            content, notes = _write(chosen, chosen_merged) if chosen else ("", [])
            unread = [name for name in names if chosen and sheet is None and name != chosen.name]
            others = ", ".join(repr(name) for name in unread if not _is_empty(book, path, name))
    except (
        calamine.CalamineError,
        OSError,
        ValueError,
        ElementTree.ParseError,
        *_DAMAGED,
    ) as error:
        raise _damaged(path, error) from error
    if chosen and others:
        notes.append(f"the sheet {chosen.name!r} is read, and not {others} (--sheet NAME)")
    return TextBytes(path, content.encode(), tuple(notes), is_workbook=True)


def _load_sheet(book: CalamineWorkbook, name: str) -> tuple[CalamineSheet, list[MergedRange]]:
    """Return a sheet and its merged cells, as far as calamine reads them for this format."""
    import python_calamine as calamine

    try:
        sheet = book.get_sheet_by_name(name, load_merged_cells=True)
    except calamine.MergedCellsNotSupported:  # .ods
        return book.get_sheet_by_name(name, load_merged_cells=False), []
    return sheet, sheet.merged_cell_ranges


def _is_empty(book: CalamineWorkbook, path: Path, name: str) -> bool:
    """Return whether a sheet is known to have no cells. Filled .xlsx sheets are not loaded."""
    from python_calamine import CalamineError

    with suppress(CalamineError, ValueError, ElementTree.ParseError, *_DAMAGED):
        has_cells = any(excel_extents(path, name, book.sheet_names.index(name) + 1))
        return not (has_cells or _load_sheet(book, name)[0].height)
    return False


def _write(sheet: Any, merged: list[MergedRange]) -> tuple[str, list[str]]:
    """Return a sheet as CSV, and notes on merged cells and durations."""
    rows, (top, left), notes = sheet.to_python(), sheet.start, []
    for (low, column), (high, _) in merged:
        if high > low and 0 <= low - top < len(rows) and 0 <= column - left < sheet.width:
            notes = ["the value of a merged cell is repeated in each of its rows"]
            for row in rows[low - top : high - top + 1]:
                row[column - left] = rows[low - top][column - left]
    if any(timedelta in map(type, row) for row in rows):
        notes.append("durations are read as seconds")
    if any(isinstance(cell, str) and _COMMA.fullmatch(cell) for row in rows for cell in row):
        # Text with decimal commas must not turn the stored number 1.234 into 1234
        rows = [[f"{c:.4f}" if _is_grouped(c) else c for c in row] for row in rows]
    buffer = io.StringIO()
    csv.writer(buffer, lineterminator="\n").writerows(map(_cell, row) for row in rows)
    return "\n" * top + buffer.getvalue(), notes


def _is_grouped(value: Any) -> bool:
    return isinstance(value, float) and repr(value)[-4:-3] == "."


def _cell(value: Any) -> Any:
    """Format a cell for CSV: integers without a decimal point, dates in ISO 8601."""
    if isinstance(value, timedelta):
        value = value.total_seconds()
    if isinstance(value, float) and value.is_integer() and abs(value) < 2**53:
        return int(value)
    if isinstance(value, datetime):
        return value.isoformat(" ")
    return value.isoformat() if isinstance(value, date | time) else value


HEAD = 1 << 18  # bytes that are read to detect the dialect
_SIGNATURE = 200  # bytes that show the compression and the encoding
_ZIP = b"PK\x03\x04"
MAGIC = {b"\x1f\x8b": "gzip", b"BZh": "bzip2", b"\xfd7zXZ\0": "xz", b"\x28\xb5\x2f\xfd": "zstd"}
MAGIC[_ZIP] = "zip"
_OLD_EXCEL = b"\xd0\xcf\x11\xe0"  # .xls
# Byte order marks, longest first: the UTF-32 LE mark starts with the UTF-16 LE mark
MARKS = {
    codecs.BOM_UTF32_LE: "utf-32-le",
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF8: "utf-8",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
}
_DAMAGED = (
    EOFError,
    zlib.error,
    lzma.LZMAError,
    zipfile.BadZipFile,
    NotImplementedError,
)
NAME_ENCODING = (
    "save it as UTF-8, or name its encoding. Excel writes --encoding cp1252 in Western Europe and "
    "the Americas, cp1250 in Central Europe, cp1251 for Cyrillic, and gbk in China. Text with zero "
    "bytes is usually utf-16-le"
)


@dataclass(frozen=True)
class TextBytes:
    """A text file that `open` presents decrypted, uncompressed and in UTF-8.

    Attributes:
        content: The bytes, if the file is a pipe or a converted workbook.
        notes: Notes for the user on how a workbook is read.
        packed: The compression, such as "gzip" or "zip"; "" for none.
        encoding: The file's encoding; "" for UTF-8, which needs no recoding.
        start: Length of the byte order mark.
    """

    path: Path
    content: bytes | None = None
    notes: tuple[str, ...] = ()
    packed: str = ""
    encoding: str = ""
    start: int = 0
    is_workbook: bool = False

    @property
    def size(self) -> int | None:
        """Return the size of the text in bytes, or None if it is unknown before reading."""
        if self.packed or self.encoding:
            return None
        if self.content is not None:
            return len(self.content) - self.start
        return content_size(self.path, self.path.stat().st_size) - self.start

    @contextmanager
    def open(self, offset: int = 0) -> Iterator[IO[bytes]]:
        """Open the text at a byte offset.

        Raises:
            DataError: The file cannot be read, or is damaged.
        """
        with self.converting_errors(), ExitStack() as stack:
            file: Any = io.BytesIO(self.content or b"")
            if self.content is None:
                file = stack.enter_context(open_plaintext(self.path))
            if self.packed:
                file = stack.enter_context(_UNPACK[self.packed](file))
            skip(file, self.start)
            if self.encoding:
                import pyarrow as arrow  # late, because every command lists the formats

                source = arrow.PythonFile(file, "r")
                file = arrow.transcoding_input_stream(source, self.encoding, "utf-8")
            if self.packed or self.encoding:
                skip(file, offset)
            else:
                file.seek(self.start + offset)
            yield file

    @contextmanager
    def converting_errors(self) -> Iterator[None]:
        """Convert the errors of reading and decompressing the text to `DataError`."""
        try:
            with reading(self.path):
                yield
        except UnicodeError as error:
            raise self.explain_undecodable(str(getattr(error, "reason", error))) from error
        except _DAMAGED as error:
            raise _damaged(self.path, error) from error

    def explain_undecodable(self, reason: str) -> DataError:
        """Return the error for bytes that are not text in the file's encoding."""
        what = f"is not {(self.encoding or 'utf-8').upper()} text: {reason}"
        remedy = or_opener(NAME_ENCODING, "parse the file")
        return DataError(what, file=self.path, option="--encoding", remedy=remedy)

    def in_memory(self) -> TextBytes:
        """Return the same text with a known size and fast seeks, by loading it if necessary."""
        if self.size is not None:
            return self
        with self.open() as file:
            return TextBytes(self.path, file.read())

    def head(self, size: int) -> bytes:
        """Return the first `size` bytes of the text."""
        with self.open() as file:
            return read_up_to(file, size)


def _damaged(path: Path, error: Exception) -> DataError:
    if failure := unreadable(errno_of(error), str(path)):
        return failure
    remedy = "the file is damaged, password-protected or of another kind: copy or save it again"
    return DataError(
        f"cannot be read as a table: {error}", file=path, remedy=or_opener(remedy, "parse the file")
    )


def open_bytes(
    path: Path,
    encoding: str | None = None,
    sheet: str | None = None,
    expected: Collection[str] = (),
) -> TextBytes:
    """Open a text file or a workbook; see `read_sheet` for the last two arguments.

    Args:
        encoding: Applies unless the file has a byte order mark; None for UTF-8.

    Raises:
        ConfigError: There is no such encoding.
        DataError: The file is unreadable or damaged.
    """
    if is_workbook(path):
        with decrypted_path(path) as plain:
            return replace(read_sheet(Path(plain), sheet, expected), path=path)
    with reading(path):
        text = TextBytes(path, None if path.is_file() else path.read_bytes())
    head = text.head(_SIGNATURE)
    packed = next((name for magic, name in MAGIC.items() if head.startswith(magic)), "")
    if packed:
        text = replace(text, packed=packed)
        head = text.head(_SIGNATURE)
    given = b"", _codec_name(encoding or "utf-8")
    mark, name = next((pair for pair in MARKS.items() if head.startswith(pair[0])), given)
    return replace(text, encoding="" if name in ("utf-8", "utf-8-sig") else name, start=len(mark))


def _codec_name(encoding: str) -> str:
    try:
        "a".encode(encoding)  # rejects codecs such as zlib too
    except (LookupError, ValueError) as error:
        what = f"{encoding!r} is not an encoding of text"
        remedy = "use one such as cp1252, latin2, cp1251 or gbk"
        raise ConfigError(what, option="--encoding", remedy=remedy) from error
    return codecs.lookup(encoding).name


def read_up_to(file: IO[bytes], size: int) -> bytes:
    """Read `size` bytes or up to the end, retrying the short reads of compressed streams."""
    pieces = []
    while size and (piece := file.read(size)):
        pieces.append(piece)
        size -= len(piece)
    return b"".join(pieces)


def skip(file: IO[bytes], size: int) -> None:
    """Skip `size` bytes of a stream that cannot seek."""
    while size and (piece := file.read(min(size, HEAD))):
        size -= len(piece)


def _unzip(file: IO[bytes]) -> IO[bytes]:
    """Open the only file in a zip archive; raise `BadZipFile` unless there is exactly one."""
    archive = zipfile.ZipFile(file)
    names = [
        name
        for name in archive.namelist()
        if not name.endswith("/") and not name.startswith("__MACOSX")
    ]
    if len(names) != 1:
        raise zipfile.BadZipFile(f"the archive has {len(names)} files, and not one table")
    return archive.open(names[0])


def _unpack_zstd(file: IO[bytes]) -> Any:
    import pyarrow as arrow

    return arrow.CompressedInputStream(arrow.PythonFile(file, "r"), "zstd")


_UNPACK: dict[str, Callable[[IO[bytes]], Any]] = {
    "gzip": gzip.open,
    "bzip2": bz2.open,
    "xz": lzma.open,
    "zip": _unzip,
    "zstd": _unpack_zstd,
}
