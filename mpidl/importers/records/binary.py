"""Reads records from Parquet and Arrow files, from image files, and from memory."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from mpidl.base.files.decoding import decode_tree
from mpidl.comm import phases
from mpidl.importers.records.reader import END, Entry, FileReader
from mpidl.importers.records.record import FileRecord
from mpidl.importers.tables.arrow_file import ArrowTable

_BATCH_BYTES = 1 << 18  # that are decoded at a time
_ROWS = 64  # that are converted to Python objects at a time


class ColumnFeature(msgspec.Struct):
    """The description of a column in the metadata of the `datasets` library."""

    kind: str = msgspec.field(name="_type", default="")
    names: tuple[str, ...] = ()


def read_column_features(schema: Any) -> dict[str, ColumnFeature]:
    """Return the descriptions of the columns, if an Arrow schema has any."""
    features = {}
    with suppress(ValueError, KeyError, TypeError, AttributeError, RecursionError):
        listed = msgspec.json.decode((schema.metadata or {})[b"huggingface"])["info"]["features"]
        for name, entry in listed.items():
            with suppress(msgspec.ValidationError):  # nested columns have other descriptions
                features[name] = decode_tree(entry, ColumnFeature)
    return features


class ColumnarFormat(msgspec.Struct, tag=True):
    """The metadata of a Parquet or Arrow file.

    Attributes:
        groups: The first row of each row group.
        classes: The class names of the columns that have them.
    """

    size: int
    groups: list[int]
    classes: dict[str, tuple[str, ...]]

    def open(self, path: Path) -> FileReader:
        """Return the reader of the file."""
        return ColumnarReader(path, self)


def detect_columnar(path: Path) -> ColumnarFormat:
    """Read the metadata of a file."""
    table = ArrowTable([path])
    classes = {
        name: item.names for name, item in read_column_features(table.schema).items() if item.names
    }
    return ColumnarFormat(path.stat().st_size, table.edges[:-1] or [0], classes)


class ColumnarReader(FileReader):
    """Reads rows. Within a row group, it continues from the previous read.

    Attributes:
        columns: The columns to read; None for all.
    """

    def __init__(self, path: Path, detected: ColumnarFormat) -> None:
        super().__init__(path)
        self.format = detected
        self.size = detected.size
        self.can_seek = False
        self.columns: Collection[str] | None = None
        self._table: ArrowTable | None = None

    def split(self, size: int) -> list[int]:
        groups = self.format.groups
        return groups[:: max(1, len(groups) * size // self.size)]

    def entries(self, offset: int, line: int, stop: int = END) -> Iterator[Entry]:
        if self._table is None:
            self._table = ArrowTable([self.path], batch_bytes=_BATCH_BYTES)
        table = self._table
        names = [name for name in table.names if self.columns is None or name in self.columns]
        stop = min(stop, table.total)
        for low in range(offset, stop, _ROWS):
            high = min(low + _ROWS, stop)
            rows: list[dict[str, Any]] = [{} for _ in range(low, high)]
            if names:
                rows = [row for batch in table.read(names, low, high) for row in batch.to_pylist()]
            phases.note_progress()
            for number, row in enumerate(rows, low):
                yield number, 0, FileRecord(self.path, number + 1, row)
        self.position = stop, 0

    def close(self) -> None:
        self._table = None


class ImageList(msgspec.Struct, tag=True):
    """The paths of the images in a folder, relative to it; or the path of a single image."""

    names: list[bytes]
    is_folder: bool

    def open(self, path: Path) -> FileReader:
        """Return the reader of the images."""
        return _ImageListReader(path, self)


class _ImageListReader(FileReader):
    def __init__(self, path: Path, images: ImageList) -> None:
        super().__init__(path)
        self._names = images.names
        self._is_folder = images.is_folder
        self._folder = path if images.is_folder else Path()

    def entries(self, offset: int, line: int, stop: int = END) -> Iterator[Entry]:
        for number, encoded in enumerate(self._names[offset:stop], offset):
            name = Path(os.fsdecode(encoded))
            # As in `mpidl shard`, nested folders belong to the outermost one.
            label = "".join(name.parent.parts[:1]) if self._is_folder else name.parent.name
            fields = {"key": str(name), "image": name.name, "label": label or None}
            yield number, 0, FileRecord(self._folder / name, 0, fields)
        self.position = min(stop, len(self._names)), 0


class HeldRecords(FileReader):
    """Records that are already in memory."""

    def __init__(self, records: Sequence[FileRecord]) -> None:
        super().__init__(records[0].file)
        self._records = records

    @classmethod
    def of_prompts(cls, prompts: Sequence[str]) -> HeldRecords:
        """Return records with the field "prompt", which messages name by their numbers."""
        names = [f"prompt {n + 1}" if prompts[1:] else "prompt" for n in range(len(prompts))]
        pairs = zip(names, prompts, strict=True)
        return cls([FileRecord(Path(name), 0, {"prompt": prompt}) for name, prompt in pairs])

    def entries(self, offset: int, line: int, stop: int = END) -> Iterator[Entry]:
        for number, record in enumerate(self._records[offset:stop], offset):
            yield number, 0, record
        self.position = min(stop, len(self._records)), 0
