"""The bytes of text files, whatever they are compressed with, from any position on."""

from __future__ import annotations

import bz2
import codecs
import csv
import gzip
import io
import lzma
import zipfile
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import date, datetime, time
from pathlib import Path
from typing import IO, Any, cast

import pyarrow as arrow

from mpidl.errors import DataError
from mpidl.extras import load_extra
from mpidl.files import reading

SUFFIXES = (".xlsx", ".xlsm", ".xlsb", ".xls", ".ods")
_PARTS = {"[Content_Types].xml", "content.xml"}  # of Excel, of LibreOffice


def is_workbook(path: Path) -> bool:
    """Whether a zip archive is a workbook."""
    with suppress(zipfile.BadZipFile, OSError, RuntimeError), zipfile.ZipFile(path) as archive:
        return not _PARTS.isdisjoint(archive.namelist())
    return False


def read_sheet(path: Path) -> tuple[bytes, str]:
    """The first sheet that has rows, as CSV in UTF-8, and a note on the others.

    Raises:
        BadZipFile: The workbook is damaged, or sealed with a password.
        PlatformError: The package that reads workbooks is not installed.
    """
    calamine = load_extra("python_calamine", "reading workbooks")
    try:
        with calamine.CalamineWorkbook.from_path(path) as book:
            sheets = {name: book.get_sheet_by_name(name).to_python() for name in book.sheet_names}
    except (calamine.CalamineError, OSError, ValueError) as error:
        raise zipfile.BadZipFile(f"the workbook cannot be read: {error}") from error
    filled = [name for name, rows in sheets.items() if len(rows) > 1]
    others = ", ".join(map(repr, filled[1:]))
    note = f"the sheet {filled[0]!r} is read, and not {others}" if others else ""
    return _write(sheets[filled[0]] if filled else []).encode(), note


def _write(rows: Iterable[Iterable[Any]]) -> str:
    found = io.StringIO()
    csv.writer(found, lineterminator="\n").writerows([_cell(one) for one in row] for row in rows)
    return found.getvalue()


def _cell(value: Any) -> Any:
    """A cell as CSV has it: whole numbers without a point, dates as of ISO 8601."""
    if isinstance(value, float) and value.is_integer() and abs(value) < 2**53:
        return int(value)
    if isinstance(value, datetime):
        return value.isoformat(" ")
    return value.isoformat() if isinstance(value, date | time) else value


HEAD = 1 << 18  # bytes at the beginning that tell compression, encoding and dialect
MAGIC = {b"\x1f\x8b": "gzip", b"BZh": "bzip2", b"\xfd7zXZ\0": "xz", b"\x28\xb5\x2f\xfd": "zstd"}
_ZIP = b"PK\x03\x04"
_OLD_EXCEL = b"\xd0\xcf\x11\xe0"  # .xls
# The longer ones first: those of UTF-32 begin with those of UTF-16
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
    UnicodeDecodeError,
)


@dataclass(frozen=True)
class TextBytes:
    """A text file whose letters of ASCII are one byte each, as `open` gives it.

    Attributes:
        content: Its bytes, where it can be read only once, as a pipe, or holds no text itself.
        note: What was taken of it, for people.
        packed: What it is compressed with: "gzip", ..., "zip"; none: "".
        wide: Its encoding, where letters of ASCII have more than one byte: it becomes UTF-8.
        start: Bytes before the text, which mark its encoding.
    """

    path: Path
    content: bytes | None = None
    note: str = ""
    packed: str = ""
    wide: str = ""
    start: int = 0

    @property
    def size(self) -> int | None:
        """Bytes of the text; None: that is known only at its end."""
        if self.packed or self.wide:
            return None
        size = self.path.stat().st_size if self.content is None else len(self.content)
        return size - self.start

    @contextmanager
    def open(self, offset: int = 0) -> Iterator[IO[bytes]]:
        """The text from a byte on.

        Raises:
            DataError: The file cannot be read, or is damaged.
        """
        with self._errors(), ExitStack() as stack:
            file: Any = stack.enter_context(self._unpacked())
            if self.wide:
                wide, start = file, self.start
                wide.seek(start)
                file = stack.enter_context(_Recoded(wide, self.wide))
                skip(file, offset)
            else:
                file.seek(self.start + offset)
            yield file

    def head(self) -> bytes:
        """The beginning of the text, up to `HEAD` bytes."""
        with self.open() as file:
            return read_up_to(file, HEAD)

    @contextmanager
    def _unpacked(self) -> Iterator[IO[bytes]]:
        with ExitStack() as stack:
            file: IO[bytes] = io.BytesIO(self.content or b"")
            if self.content is None:
                file = stack.enter_context(open(self.path, "rb"))
            if self.packed:
                opened = _UNPACK[self.packed](file)
                file = cast(IO[bytes], stack.enter_context(opened))
            yield file

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            with reading(self.path):
                yield
        except _DAMAGED as error:
            raise DataError(
                f"cannot be read as a table: {error}",
                file=self.path,
                remedy="the archive is damaged or of another kind: copy or unpack it again",
            ) from error


def open_bytes(path: Path) -> TextBytes:
    """A file by its first bytes.

    Raises:
        DataError: It cannot be read, or is no text.
    """
    with reading(path):
        text = TextBytes(path, None if path.is_file() else path.read_bytes())
    head = text.head()
    packed = next((name for magic, name in MAGIC.items() if head.startswith(magic)), "")
    if head.startswith(_OLD_EXCEL) or (head.startswith(_ZIP) and is_workbook(path)):
        with text._errors():
            return TextBytes(path, *read_sheet(path))
    if head.startswith(_ZIP):
        packed = "zip"
    if packed:
        text = replace(text, packed=packed)
        head = text.head()
    mark, encoding = next(((m, e) for m, e in MARKS.items() if head.startswith(m)), (b"", ""))
    wide = encoding if encoding != "utf-8" else ""
    return replace(text, wide=wide or _unmarked(head), start=len(mark))


def read_up_to(file: IO[bytes], size: int) -> bytes:
    """So many bytes, or what is left: a compressed file may give fewer at a time."""
    found = []
    while size and (piece := file.read(size)):
        found.append(piece)
        size -= len(piece)
    return b"".join(found)


def _unmarked(head: bytes) -> str:
    """UTF-16 without a mark, where every second byte of the beginning is 0."""
    first = head[:200]
    if len(first) >= 4 and len(first) % 2 == 0:
        even, odd = first[::2].count(0), first[1::2].count(0)
        if odd >= len(first) // 2 * 0.9 and not even:
            return "utf-16-le"
        if even >= len(first) // 2 * 0.9 and not odd:
            return "utf-16-be"
    return ""


def skip(file: IO[bytes], size: int) -> None:
    """Go forward in a file that cannot be entered elsewhere."""
    while size and (piece := file.read(min(size, HEAD))):
        size -= len(piece)


class _Recoded(io.RawIOBase):
    """The text of a file of another encoding, in UTF-8."""

    def __init__(self, file: IO[bytes], encoding: str) -> None:
        self._file, self._left = file, b""
        self._decoder = codecs.getincrementaldecoder(encoding)()

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        """See `io.RawIOBase`."""
        while not self._left and (piece := self._file.read(HEAD)):
            self._left = self._decoder.decode(piece).encode()
        if not self._left:
            self._decoder.decode(b"", final=True)
        found, self._left = self._left[: len(buffer)], self._left[len(buffer) :]
        buffer[: len(found)] = found
        return len(found)


def _unzip(file: IO[bytes]) -> IO[bytes]:
    """The one file in an archive.

    Raises:
        BadZipFile: There are several, or it is not an archive of tables.
    """
    archive = zipfile.ZipFile(file)
    names = [
        name
        for name in archive.namelist()
        if not name.endswith("/") and not name.startswith("__MACOSX")
    ]
    if len(names) != 1:
        raise zipfile.BadZipFile(f"the archive has {len(names)} files, and not one table")
    return archive.open(names[0])


class _Stream(io.RawIOBase):
    """What pyarrow unpacks, which can only be read forward."""

    def __init__(self, file: IO[bytes], packed: str) -> None:
        self._file, self._packed = file, packed
        self._rewind()

    def _rewind(self) -> None:
        self._file.seek(0)
        self._stream = arrow.CompressedInputStream(arrow.PythonFile(self._file, "r"), self._packed)
        self._at = 0

    def readable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        """To a byte from the beginning on."""
        if offset < self._at:
            self._rewind()
        skip(cast(IO[bytes], self), offset - self._at)
        return self._at

    def readinto(self, buffer: Any) -> int:
        """See `io.RawIOBase`."""
        found = self._stream.read(len(buffer))
        buffer[: len(found)] = found
        self._at += len(found)
        return len(found)


_UNPACK: dict[str, Callable[[IO[bytes]], Any]] = {
    "gzip": gzip.open,
    "bzip2": bz2.open,
    "xz": lzma.open,
    "zip": _unzip,
    "zstd": lambda file: _Stream(file, "zstd"),
}
