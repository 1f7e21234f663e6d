"""Presents files and folders of any supported format as one sequence of records."""

from __future__ import annotations

import gzip
import io
import json
import os
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import Any, Self

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.base.files import reading
from mpidl.base.files.decoding import analyzed
from mpidl.base.log import WarningText, logger
from mpidl.comm.context import Context, together
from mpidl.data.schema.plan import OPEN, LinePlan, ReadingPlan
from mpidl.data.sources.source import gather_ranks, name_files
from mpidl.errors import ConfigError, DataError
from mpidl.importers.common.image_decoding import SkippedFiles, find_images
from mpidl.importers.records.binary import (
    ColumnarFormat,
    ColumnarReader,
    ImageList,
    detect_columnar,
)
from mpidl.importers.records.delimited import CsvFormat, detect_csv
from mpidl.importers.records.index import (
    FILE,
    NUMBER,
    OFFSET,
    WEIGHT,
    RecordScanner,
    Summarize,
    Weigh,
)
from mpidl.importers.records.json_text import LineFormat, detect_lines
from mpidl.importers.records.reader import END, FileReader
from mpidl.importers.records.record import (
    ID_BYTES,
    FileRecord,
    count_bytes,
    encode_id,
    expand_folders,
    is_unicode,
    record_kind,
)
from mpidl.importers.records.template import RecordTemplate, missing_field, split_path
from mpidl.importers.tables.columns.kinds import is_id
from mpidl.importers.tables.folders import is_table_folder, list_table_files
from mpidl.importers.tables.text.content import open_bytes
from mpidl.importers.tables.text.dialect import parse_separator
from mpidl.importers.tables.text.opening import TextHints
from mpidl.storage import current_operation

HEAD_RECORDS = 256  # the first records, which determine the fields and stay in memory
HEAD_BYTES = 4 << 20
# The options that all commands have for files of records
RECORD_OPTIONS = (
    "text",
    "template",
    "header",
    "separator",
    "encoding",
    *LinePlan.__struct_fields__,
)
_USUAL_FIELDS = ("text", "prompt", "messages", "instruction")
Format = LineFormat | CsvFormat | ColumnarFormat | ImageList


def split_names(text: str | None) -> list[str]:
    """Return the fields that a value of --text names."""
    return [name.strip() for name in (text or "").split(",") if name.strip()]


def _read_hints(options: Mapping[str, Any], expected: Collection[str]) -> TextHints:
    template = RecordTemplate.parse(options.get("template") or ())
    named = [*split_names(options.get("text")), *template.paths, *options.get("features", ())]
    return TextHints(
        options.get("header"),
        options.get("encoding"),
        parse_separator(options.get("separator") or ""),
        (*(named or (*expected, *_USUAL_FIELDS)), *options.get("label", ())),
        LinePlan(*map(options.get, LinePlan.__struct_fields__)),
        is_corpus=options.get("is_corpus", False),
    )


def _list_inputs(paths: Sequence[Path]) -> list[bytes]:
    """Return the files of records, and the folders of images."""
    current_operation().authorize_data(*filter(Path.exists, paths))
    inputs = []
    for path in expand_folders(paths):
        with reading(path):
            path.stat()
            inputs += list_table_files([path]) if is_table_folder(path) else [path]
    return list(map(bytes, inputs))


def _detect(path: Path, hints: TextHints) -> Format:
    if path.is_dir():
        with reading(path):
            images = find_images(path, skipped := SkippedFiles())
        for note in skipped.notes():
            logger.notice(note)
        return ImageList([bytes(image.relative_to(path)) for image in images], True)
    kind = record_kind(path)
    if kind == "image":
        return ImageList([bytes(path)], False)
    if kind == "arrow":
        return detect_columnar(path)
    text = open_bytes(path, hints.encoding, hints.lines.sheet, hints.expected)
    has_options = hints.separator or hints.header is not None or hints.lines != LinePlan()
    if kind == "csv" or (has_options and kind != "json"):
        return detect_csv(text, hints)
    if has_options:
        what = "is a JSON file, to which the options for the rows of tables do not apply"
        raise ConfigError(what, file=path, remedy="omit --separator, --skip-rows and the like")
    return detect_lines(text)


class RecordFiles:
    """Reads ranges of records, and keeps only an index and the first records in memory.

    The constructor reads the first records, and `scan` then indexes all. Both are collective if
    `context` is given. A file of an unknown type has one record per line, with the field "text". An
    image has the fields "image", "key" (its path in the folder) and "label" (its subfolder).

    Args:
        paths: Files and folders, or a reader of records in memory.
        options: The `RECORD_OPTIONS`, and "plan", "label" and "features" as for `open_source`.
        expected: Fields that the files probably have, which helps to find a header.
        head_records: The maximum length of `head`.

    Attributes:
        head: The first records.
        names: The fields of the first records.
        text_names: The fields among `names` that hold strings.
        has_images: Whether the files themselves are images.
        keys: The id fields: those of the plan, or else all with a name like "id" or "review_id".
        id_dtypes: After `scan`, the NumPy dtype that holds every value of each id field.

    Raises:
        DataError: A file cannot be read, or has no well-formed record.
    """

    def __init__(
        self,
        paths: Sequence[Path] | FileReader,
        context: Context | None = None,
        options: Mapping[str, Any] | None = None,
        expected: Collection[str] = (),
        head_records: int = HEAD_RECORDS,
    ) -> None:
        options = options or {}
        self.where = name_files([paths.path] if isinstance(paths, FileReader) else paths)
        self.keys: list[str] = []
        self.id_dtypes: dict[str, str] = {}
        self._context = context
        self._activity = f"reading {self.where}"
        self._marks = np.zeros((5, 1), np.int64)
        self._recent: tuple[int, list[FileRecord]] = (0, [])  # from the last read, and its start
        self._summaries = b""
        self._head_records = head_records
        self._current: FileReader | None = None
        if isinstance(paths, FileReader):
            self._readers = [paths]
        else:
            self._readers = self._open_readers(paths, options, expected)
        self.paths = [reader.path for reader in self._readers]
        self.head = self._share_head()
        with together(context, self._activity):
            self._find_fields(options.get("plan", OPEN))
        self.has_images = record_kind(self.head[0].file) == "image"

    def _on_root(self, function: Any, kind: Any) -> Any:
        context = self._context
        return function() if context is None else context.on_root(function, self._activity, kind)

    def _open_readers(
        self, paths: Sequence[Path], options: Mapping[str, Any], expected: Collection[str]
    ) -> list[FileReader]:
        context = self._context
        rank, ranks = (0, 1) if context is None else (context.rank, context.size)
        names = self._on_root(lambda: _list_inputs(paths), list[bytes])
        inputs = [Path(os.fsdecode(name)) for name in names]
        with together(context, self._activity):
            hints = _read_hints(options, expected)
            local = msgspec.msgpack.encode([_detect(path, hints) for path in inputs[rank::ranks]])
        decoder = msgspec.msgpack.Decoder(analyzed(list[Format]))
        parts = [decoder.decode(part) for part in gather_ranks(context, local, bytes)]
        return [parts[n % ranks][n // ranks].open(path) for n, path in enumerate(inputs)]

    def _read_head(self) -> list[FileRecord]:
        head = []
        size = 0
        for reader in self._readers:
            for _, _, record in self._switch(reader).entries(*reader.start):
                head.append(record)
                size += count_bytes(record.fields)
                if len(head) == self._head_records or (size > HEAD_BYTES and len(head) >= 8):
                    return head
        return head

    def _share_head(self) -> list[FileRecord]:
        """Return the first records. Only rank 0 reads those of text files."""
        if self._context is None or any(isinstance(r, ColumnarReader) for r in self._readers):
            with together(self._context, self._activity):
                return self._read_head()

        def encode() -> str:
            return json.dumps(
                [(str(r.file), r.line, r.fields, r.problem) for r in self._read_head()]
            )

        rows = json.loads(self._on_root(encode, str))
        return [FileRecord(Path(file), *rest) for file, *rest in rows]

    def _find_fields(self, plan: ReadingPlan) -> None:
        if not self.head:
            raise DataError(
                "has no records",
                file=self.where,
                remedy="check the path; write one record per line",
            )
        pairs = (pair for record in self.head for pair in record.fields.items())
        values = {name: value for name, value in pairs if value is not None and is_unicode(name)}
        if not values:
            self.head[0].checked()
        is_by_column = all(isinstance(v, dict) and "".join(v).isdecimal() for v in values.values())
        if values and is_by_column and len(self.head) == 1 < self._head_records:
            what = "holds one object per column, but must hold one object per record"
            remedy = "in pandas, write it with to_json(FILE, orient='records')"
            raise DataError(what, file=self.where, remedy=remedy)
        self.names = [name for name in values if plan.column(name).kind != "drop"]
        self.text_names = [name for name in self.names if isinstance(values[name], str)]
        named = [
            name for name, column in plan.columns.items() if column.kind == "id" and not column.why
        ]
        if absent := [name for name in named if name not in values]:
            raise self.lacks(absent[0], "--read")
        scalars = [name for name in self.names if isinstance(values[name], int | float | str)]
        usual = [name for name in scalars if is_id(name, plan.column(name)) and "/" not in name]
        self.keys = named or sorted(usual, key=lambda name: len(name) > 4)
        self._named_keys = named
        cells = ((key, record.fields.get(key)) for record in self.head for key in self.keys)
        self._drop_keys({key for key, value in cells if len(encode_id(value)) > ID_BYTES})

    def _drop_keys(self, overlong: Collection[str]) -> None:
        """Treat further fields that only have the name of an id, such as "text_id", as data."""
        if not self._named_keys:
            self.keys[1:] = [key for key in self.keys[1:] if key not in overlong]

    def lacks(self, name: str, option: str) -> DataError:
        """Return the error for a field that the files do not have."""
        return missing_field(name, self.names, self.where, option)

    def check_template(self, template: RecordTemplate, inputs: Collection[str]) -> RecordTemplate:
        """Return the part of a template that builds `inputs`, whose fields the files must have."""
        selected = template.select(inputs, self.head)
        if missing := selected.find_missing(self.head):
            raise self.lacks(missing[0], "--template")
        if template and not selected:
            what = f"builds none of the model's inputs ({', '.join(inputs)}) from these records"
            remedy = f"check its fields and inputs: {' '.join(template.entries)}"
            raise ConfigError(what, option="--template", remedy=remedy)
        return selected

    def class_names(self, field: str) -> dict[Path, tuple[str, ...]]:
        """Return the names of a field's class indices, for each file that stores them."""
        readers = (reader for reader in self._readers if isinstance(reader, ColumnarReader))
        return {r.path: r.format.classes[field] for r in readers if field in r.format.classes}

    @property
    def can_seek(self) -> bool:
        """Whether any record can be read without reading many others."""
        return all(reader.can_seek for reader in self._readers)

    def select(self, paths: Collection[str] | None) -> None:
        """Read only the ids and these fields from Parquet files; None selects all."""
        roots = [split_path(path)[0] for path in paths or ()]
        for reader in self._readers:
            if isinstance(reader, ColumnarReader):
                reader.columns = None if paths is None else {*paths, *roots, *self.keys}

    def scan(self, weigh: Weigh = lambda record: 1, summarize: Summarize | None = None) -> Self:
        """Index the records; see `RecordScanner` for the arguments. Collective."""
        while True:
            index = RecordScanner(self._readers, self.keys, weigh, summarize).scan(self._context)
            for reader, seen in zip(self._readers, index.seen, strict=True):
                reader.seen = Counter(seen)
            revised = [reader.revise() for reader in self._readers]
            if not any(revised):
                break
            self.head = self._share_head()
        self._marks = index.marks
        self._summaries = index.summaries
        self._drop_keys([key for key, summary in index.ids.items() if summary.has_overlong])
        self.id_dtypes = {key: index.ids[key].dtype for key in self.keys}
        return self

    def summaries(self) -> Iterator[str]:
        """Yield the line that the `summarize` function of `scan` has returned for each record."""
        with gzip.open(io.BytesIO(self._summaries), "rt", encoding="utf-8") as file:
            yield from file

    def notes(self) -> list[str]:
        """Return notes on how the files are read. Call it on all ranks, after `scan`.

        Raises:
            DataError: Lines of JSON would be read as plain text.
        """
        notes = {note: reader.path for reader in self._readers[::-1] for note in reader.notes()}
        first = self.head[0]
        if not record_kind(first.file) and str(first.fields.get("text")).startswith('{"'):
            raise DataError(
                "looks like JSON lines, but its name does not say so",
                file=first.file,
                remedy="end its name in .jsonl, or in .txt to read each line as plain text",
                agreed=True,
            )
        texts = []
        for note, path in notes.items():
            text = f"{path}: {note}"
            if current_operation().encrypted_inputs:
                text = text.partition(", starting with")[0]
            texts.append(WarningText(text) if isinstance(note, WarningText) else text)
        return list(dict.fromkeys(texts))

    @property
    def weights(self) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        """Some record numbers from 0 to the length, and the cost of the records before each."""
        return self._marks[NUMBER], self._marks[WEIGHT]

    def __len__(self) -> int:
        return int(self._marks[NUMBER, -1])

    def __iter__(self) -> Iterator[FileRecord]:
        for reader in self._readers:
            for _, _, record in self._switch(reader).entries(*reader.start):
                yield self._identify(record)

    def _switch(self, reader: FileReader) -> FileReader:
        """Keep at most one file open."""
        if self._current is not None and self._current is not reader:
            self._current.close()
        self._current = reader
        return reader

    def _identify(self, record: FileRecord) -> FileRecord:
        for key in self.keys:
            value = record.fields.get(key)
            if len(encode_id(value)) > ID_BYTES:
                record.problem = f"the id is longer than {ID_BYTES} bytes"
            elif key == self.keys[0] and value is not None:
                record.id = value if type(value) is int else str(value)
        return record

    def read(self, low: int, high: int) -> list[FileRecord]:
        """Return the records [low, high). Ascending ranges read no part of a file twice."""
        records = self.head[low:high]
        while (number := low + len(records)) < high:
            if not 0 <= number - self._recent[0] < len(self._recent[1]):
                self._recent = self._read_marked(number, high)
            first, recent = self._recent
            records += recent[number - first : high - first]
        return list(map(self._identify, records))

    def _read_marked(self, low: int, high: int) -> tuple[int, list[FileRecord]]:
        """Read from the last mark before `low` to the first after `high`, within one file."""
        marks = self._marks
        number, file, offset, line, _ = marks[
            :, marks[NUMBER].searchsorted(low, "right") - 1
        ].tolist()
        end = min(marks[NUMBER].searchsorted(high), marks[FILE].searchsorted(file, "right"))
        stop = int(marks[OFFSET, end]) if marks[FILE, end] == file else END
        count = int(marks[NUMBER, end]) - number
        reader = self._switch(self._readers[file])
        entries = islice(reader.entries(offset, line, stop), count + (stop != END))
        records = [record for _, _, record in entries]
        if len(records) != count or stop not in (END, reader.position[0]):
            raise DataError("has changed while it was read", file=reader.path, remedy="try again")
        return number, records

    def close(self) -> None:
        """Close the open files. A later `read` opens them again."""
        for reader in self._readers:
            reader.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
