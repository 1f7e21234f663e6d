"""Collects records into a table, for `mpidl shard`."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import pyarrow as arrow

from mpidl.errors import DataError, as_unicode
from mpidl.importers.records.record import FileRecord, is_unicode, record_kind
from mpidl.importers.records.template import RecordTemplate, look_up
from mpidl.importers.tables.stored import HeldTable

MESSAGES = "messages"
_BLOCK = 4096  # texts that are held as Python strings
MAX_COLUMNS = 1000  # the keys of a nested object may be data, and differ in every record


class RecordTable(HeldTable):
    """Records as columns. Nested keys become columns such as "meta.site".

    Args:
        texts: The columns that must have a string in every record. Messages become JSON text.
        ids: The columns that become numbers only if that preserves their text, unlike for "007".
        template: Adds its inputs as columns.
        paths: Further files of the records. If any file lacks types, numbers are parsed from text.

    Raises:
        DataError: A record is malformed, or lacks a required value.
    """

    def __init__(
        self,
        records: Iterable[FileRecord],
        texts: Collection[str] = (),
        ids: Collection[str] = (),
        template: RecordTemplate | None = None,
        *,
        paths: Collection[Path] = (),
    ) -> None:
        blocks: dict[str, list[Any]] = {name: [[]] for name in texts}
        columns: dict[str, list[Any]] = {}
        files = set(paths)
        self.total = 0
        for record in records:
            fields = record.checked() | template.render(record) if template else record.checked()
            files.add(record.file)
            for name, parts in blocks.items():
                parts[-1].append(read_text_field(record, name, look_up(fields, name)))
                if len(parts[-1]) == _BLOCK:
                    parts[-1:] = [arrow.array(parts[-1], arrow.large_string()), []]
            for name, value in flatten_fields(fields):
                has_room = not self.total or len(columns) < MAX_COLUMNS
                if name not in blocks and (name in columns or has_room):
                    cells = columns.setdefault(name, [])
                    cells[self.total :] = [*[None] * (self.total - len(cells)), value]
                elif name not in blocks and not self.notes:
                    self.notes = (
                        f"keys after the first {len(columns):,} are ignored: {name!r}, ...",
                    )
            self.total += 1
        arrays = {
            n: arrow.chunked_array(parts, arrow.large_string()) for n, parts in blocks.items()
        }
        is_typed = all(record_kind(file) in ("json", "arrow") for file in files)
        for name, cells in columns.items():
            cells += [None] * (self.total - len(cells))
            arrays[as_unicode(name)] = _to_column(cells, is_typed=is_typed, is_id=name in ids)
        self._table = arrow.table(arrays)
        self.names = tuple(arrays)
        self.schema = self._table.schema


def flatten_fields(fields: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the columns of a record, with names such as "meta.site" for nested keys."""
    for name, value in fields.items():
        if isinstance(value, dict) and not isinstance(value.get("bytes"), bytes):  # not an image
            yield from flatten_fields(value, f"{prefix}{name}.")
        else:
            yield prefix + name, value


def _spell(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=str)


def read_text_field(record: FileRecord, name: str, value: Any) -> str:
    """Return the value of a text column as it is stored, or raise `DataError`."""
    if value is None:
        raise record.error(f"has no value for the field {name!r}", column=name)
    if name == MESSAGES:
        from mpidl.models.pretrained.processor import read_messages  # imports all layers

        try:
            read_messages(value)
        except DataError as error:
            raise record.error(error.what, error.remedy, name) from None
    elif not isinstance(value, str):
        what = f"the field {name!r} must be a string, got {type(value).__name__}"
        remedy = f"correct this record; for a chat, use --template 'messages={{{name}}}'"
        raise record.error(what, remedy, name)
    if not is_unicode(text := _spell(value)):  # JSON can hold unpaired surrogates
        raise record.error(f"the field {name!r} is not valid Unicode", column=name)
    return text


def _to_column(cells: list[Any], *, is_typed: bool, is_id: bool) -> Any:
    """Convert values to an Arrow array. Values of mixed types are treated like cells of text."""
    if is_typed:
        with suppress(arrow.ArrowException, OverflowError, UnicodeError):
            return arrow.array(cells)
    texts = [None if cell is None else as_unicode(_spell(cell)).strip() for cell in cells]
    strings = arrow.array(texts, arrow.large_string())
    for kind in arrow.int64(), arrow.float64():
        with suppress(arrow.ArrowInvalid):
            numbers = strings.cast(kind)
            return strings if is_id and numbers.cast(strings.type) != strings else numbers
    return strings
