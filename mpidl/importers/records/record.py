"""One record of a file, and the kinds of files that hold records."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from mpidl.errors import DataError
from mpidl.importers.common.image_decoding import IMAGE_SUFFIXES, walk_files
from mpidl.importers.tables.folders import (
    ARROW_SUFFIXES,
    inner_suffix,
    order_table_files,
)
from mpidl.importers.tables.text.content import is_workbook
from mpidl.storage import read_bytes

ID_BYTES = 1024  # longest id

CORRECT = "correct this record"
UNDECODABLE_RECORD = "is not UTF-8 text; if the file has another encoding, name it with --encoding"
_KINDS = {".jsonl": "json", ".ndjson": "json", ".json": "json", ".csv": "csv", ".tsv": "csv"}
_KINDS |= dict.fromkeys(ARROW_SUFFIXES, "arrow") | dict.fromkeys(IMAGE_SUFFIXES, "image")
_KINDS |= {".txt": "lines"}
_AUXILIARY = re.compile(r"(?i)[._].*|readme.*|licen[sc]e.*|.*\.(md|sig)|dataset_infos?\.json")


def record_kind(path: Path) -> str:
    """Return "json", "csv", "arrow", "image" or "lines" by a file's suffix; "" for another."""
    return _KINDS.get(inner_suffix(path)) or ("csv" if is_workbook(path) else "")


def expand_folders(paths: Sequence[Path]) -> list[Path]:
    """Replace each folder that holds only JSON or CSV files by these files, in natural order."""
    return [file for path in paths for file in _list_folder(path) or [path]]


def _list_folder(folder: Path) -> list[Path]:
    files = []
    for file in walk_files(folder) if folder.is_dir() else ():
        if _AUXILIARY.fullmatch(file.name):
            continue
        if record_kind(file) not in ("json", "csv") or file.name in ("zarr.json", "manifest.json"):
            return []
        files.append(file)
    return order_table_files(folder, files) if files else []


@dataclass(slots=True)
class FileRecord:
    """One record of a file.

    Attributes:
        line: The line on which it starts, or its row in a Parquet file, from 1; 0 for an image.
        fields: Its values as they were parsed. The cells of a CSV file are strings.
        problem: Why it cannot be parsed, or "".
        id: The value of the id field, if there is one.
    """

    file: Path
    line: int
    fields: dict[str, Any]
    problem: str = ""
    id: int | str | None = None

    @property
    def where(self) -> str:
        """Return the file, line and id, for messages."""
        unit = "row" if record_kind(self.file) == "arrow" else "line"
        name = "" if self.id is None else f", id {str(self.id)[:80]!r}"
        return f"{self.file}, {unit} {self.line}{name}" if self.line else str(self.file)

    def error(self, what: str, remedy: str = CORRECT, column: str = "") -> DataError:
        """Return an error that names this record."""
        return DataError(what, where=self.where, file=self.file, column=column, remedy=remedy)

    def checked(self) -> dict[str, Any]:
        """Return the fields, or raise `DataError` if the record is malformed."""
        if self.problem:
            raise self.error(self.problem)
        return self.fields

    def get(self, name: str) -> Any:
        """Return a field, or raise `DataError` if it is missing or the record is malformed."""
        if (value := self.checked().get(name)) is None:
            raise self.error(f"has no value for the field {name!r}", column=name)
        return value

    def text(self, name: str) -> str:
        """Return a field that must be a string."""
        if not isinstance(value := self.get(name), str):
            what = f"the field {name!r} must be a string, got {type(value).__name__}"
            raise self.error(what, column=name)
        return value

    def image(self, name: str) -> bytes | Path:
        """Return an encoded image or its path, which is relative to the folder of this file."""
        value = self.get(name)
        if isinstance(value, dict):  # as the `datasets` library stores it
            value = value.get("bytes") or value.get("path")
        if not isinstance(value, bytes | str):
            raise self.error(f"the field {name!r} must hold an image or its path", column=name)
        return value if isinstance(value, bytes) else self.file.parent / value

    def image_bytes(self, name: str) -> bytes:
        """Return an encoded image, which is read from its file if the field holds a path."""
        if isinstance(image := self.image(name), bytes):
            return image
        try:
            if not image.is_file():
                raise self.error(f"there is no image file {image}", column=name)
            return read_bytes(image)
        except (OSError, ValueError) as error:
            raise self.error(f"cannot read the image {image}: {error}", column=name) from error


def is_unicode(text: str) -> bool:
    """Return whether a string has no undecodable bytes and no unpaired surrogates."""
    try:
        return text.isascii() or bool(text.encode())
    except UnicodeEncodeError:
        return False


def count_bytes(value: Any) -> int:
    """Return the size of the strings in a nested value; any other item counts as one byte."""
    if isinstance(value, str):
        return len(value if value.isascii() else value.encode(errors="replace"))
    if isinstance(value, dict | list):
        return sum(map(count_bytes, value.values() if isinstance(value, dict) else value))
    return len(value) if isinstance(value, bytes) else 1


def encode_id(value: int | str | None) -> bytes:
    """Return an id as UTF-8; a missing id is empty."""
    return b"" if value is None else str(value).encode("utf-8", "backslashreplace")
