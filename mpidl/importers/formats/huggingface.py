"""Imports image and text columns of Parquet, Arrow and JSONL files, as Hugging Face stores them.

The `datasets` library stores an image as a struct of its encoded bytes and its path. It describes
the columns, including class names, as JSON in the schema metadata.
"""

from __future__ import annotations

import io
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import lru_cache
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pyarrow as arrow
from numpy.typing import NDArray

from mpidl.base.messages import list_names
from mpidl.comm.context import Context, together
from mpidl.data.schema.field import Arrays, FieldMetadata
from mpidl.data.schema.plan import OPEN, ColumnPlan, ReadingPlan
from mpidl.data.schema.ragged import Ragged, join_samples
from mpidl.data.sources.source import (
    LABEL_NAMES,
    ReadRequest,
    Roles,
    Source,
    gather_ranks,
    name_files,
)
from mpidl.errors import DataError
from mpidl.importers.common.image_decoding import ImageOptions, ImageReader, Masks
from mpidl.importers.common.labels import number_words, without_missing
from mpidl.importers.records.binary import ColumnFeature, read_column_features
from mpidl.importers.records.files import RecordFiles, split_names
from mpidl.importers.records.record import record_kind
from mpidl.importers.records.streamed import StreamedTable
from mpidl.importers.records.table import MESSAGES, RecordTable, flatten_fields
from mpidl.importers.records.template import (
    INPUTS,
    RecordTemplate,
    detect_preset,
    find_record_preset,
    has_field,
    show_content,
    split_path,
)
from mpidl.importers.tables.arrays import to_numpy
from mpidl.importers.tables.arrow_file import ArrowTable
from mpidl.importers.tables.columns.kinds import is_id
from mpidl.importers.tables.stored import StoredTable, is_array, is_number_type, lists_to_array

ID = "id"  # the field of integer ids
PAIR = ["prompt", "completion"]
TEXT_COLUMN = "text"  # the usual name in Hugging Face datasets
_WHY = "it is read by the format huggingface"  # marks the reading plans of this format
_IMAGE = re.compile(rb"\x89PNG|\xff\xd8\xff|GIF8|BM|II[*+]\0|MM\0[*+]|RIFF....WEBP", re.DOTALL)


def _is_string(kind: Any) -> bool:
    kind = kind.value_type if arrow.types.is_dictionary(kind) else kind
    return kind in (arrow.string(), arrow.large_string(), arrow.string_view())


def _holds_bytes(kind: Any) -> bool:
    if arrow.types.is_struct(kind) and kind.get_field_index("bytes") >= 0:
        kind = kind.field("bytes").type
    return kind in (arrow.binary(), arrow.large_binary())


def _encoded(cell: Any) -> bytes:
    return (cell["bytes"] if isinstance(cell, dict) else cell) or b""


def _image_columns(table: StoredTable, roles: Roles) -> list[str]:
    """Return the columns that are declared as images, or whose first cell is an image file."""
    described, images = read_column_features(table.schema), []
    for column in table.schema:
        name = column.name
        if table.total and _holds_bytes(column.type) and roles.plan.column(name).kind != "drop":
            first = _encoded(table.read([name], 0, 1)[0].column(0)[0].as_py())
            if described.get(name, ColumnFeature()).kind == "Image" or _IMAGE.match(first):
                images.append(name)
    return images


def is_record_plan(plan: ReadingPlan) -> bool:
    """Return whether the training data of a reading plan was read by this format."""
    return any(column.why == _WHY for column in plan.columns.values())


def _has_messages(table: StoredTable, name: str = MESSAGES) -> bool:
    """Return whether a table has a column of this name that holds lists of objects."""
    kind = table.schema.field(name).type if name in table.names else None
    return bool(arrow.types.is_struct(getattr(kind, "value_type", arrow.null())))


def _find_example_columns(table: StoredTable, roles: Roles) -> list[str]:
    """Return the usual columns of a dataset for instruction tuning, if the table has them."""
    names = [MESSAGES]
    if not _has_messages(table):
        types = [table.schema.field(name).type for name in PAIR if name in table.names]
        is_pair = len(types) == 2 and (all(map(_is_string, types)) or _has_messages(table, PAIR[0]))
        names = PAIR if is_pair and not roles.labels else []
    return [] if any(roles.plan.column(name).kind for name in names) else names


def _peek(paths: Sequence[Path], options: Mapping[str, Any] | None = None) -> StoredTable:
    """Return a table that has the columns of the files, without reading all their rows."""
    if paths[0].is_dir() or record_kind(paths[0]) in ("arrow", ""):
        return ArrowTable(paths, peek=True)
    with RecordFiles(paths[:1], None, options, head_records=1) as files:
        return RecordTable(files.head)


def _find_preset(
    path: Path, table: StoredTable, roles: Roles, options: Mapping[str, Any]
) -> tuple[str, ...]:
    """Return the template of a well-known layout, unless the user has chosen the columns."""
    preset = detect_preset({split_path(name)[0] for name in table.names})
    if not preset or roles.features or roles.labels:
        return ()
    with RecordFiles([path], None, options) as files:
        preset = find_record_preset(files.head, files.names)
    template = RecordTemplate.parse(preset)
    paths = [name for name in template.paths if name in table.names]
    kinds = [table.schema.field(name).type for name in paths]
    is_table = any(map(is_number_type, kinds)) or any(roles.plan.column(p).kind for p in paths)
    return () if is_table or template.find_missing(files.head) else preset


def find_csv_preset(path: Path, roles: Roles, options: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the template of a CSV file that has a well-known layout; () for a table."""
    with suppress(DataError):  # the table reader reports it
        return _find_preset(path, _peek([path], options), roles, options)
    return ()


@lru_cache(1)  # both importers ask
def choose_format(request: ReadRequest) -> str | None:
    """Return "huggingface" or "text" for a columnar file with images or text; None for a table."""
    path = request.paths[0]
    roles = request.roles
    if "tokenizer" in roles.known.get("tokens", {}):
        return "text"
    if request.options.keys() - {"encoding"}:  # the options choose the format
        return None
    columns = roles.plan.columns
    if [(plan.kind, plan.role) for plan in columns.values()] == [("text", "feature")]:
        return "text"
    if any(plan.why for plan in columns.values()):  # read the file like the training data
        return "huggingface" if is_record_plan(roles.plan) else None
    table = _peek([path], {"encoding": request.options.get("encoding")})
    if _find_preset(path, table, roles, {}):
        return "huggingface"
    records = [*_image_columns(table, roles), *_find_example_columns(table, roles)]
    if any(name in roles.features or not roles.features for name in records):
        return "huggingface"
    names = [n for n in table.names if not is_id(n, roles.plan.column(n))]
    names = [n for n in names if roles.plan.column(n).kind != "drop"]
    labels = _label_columns(table, roles)
    features = list(roles.features) or [name for name in names if name not in labels]
    if features != [TEXT_COLUMN] or TEXT_COLUMN not in table.names:
        return None
    if not _is_string(table.schema.field(TEXT_COLUMN).type) or roles.plan.column(TEXT_COLUMN).kind:
        return None
    return "huggingface" if labels else "text"


def _label_columns(table: StoredTable, roles: Roles) -> list[str]:
    """Return the columns that the user names as labels, else those that look like a label."""
    plan, described = roles.plan, read_column_features(table.schema)
    free = [name for name in table.names if name not in roles.features]
    labels = (
        list(roles.labels)
        or [name for name in free if plan.column(name).role == "label"]
        or [name for name in free if name.lower() in LABEL_NAMES]
        or [name for name in free if described.get(name, ColumnFeature()).kind == "ClassLabel"]
    )
    return [name for name in labels if plan.column(name).kind != "drop"]


def open_records(
    paths: Sequence[Path],
    roles: Roles,
    options: ImageOptions,
    reading: Mapping[str, Any],
    context: Context | None,
) -> Source:
    """Return the rows of files as samples of images and text. Collective.

    Args:
        reading: The `RECORD_OPTIONS`.
    """
    where = name_files(paths)
    named = {*roles.plan.columns, *roles.labels, *roles.features}
    reading = {**reading, "label": roles.labels, "features": roles.features}
    table: StoredTable
    with together(context, f"opening {where}"):
        texts, template, is_columnar = _choose_texts(paths, roles, reading)
        if is_columnar:
            table = ArrowTable(paths, named=named)
    if not is_columnar:
        with RecordFiles(paths, context, reading, named) as files:
            with together(context, f"opening {where}"):
                template = files.check_template(template, INPUTS)
                texts += [name for name in template.texts if name != "label"]
                for name in texts:
                    if name not in template.texts and not has_field(files.head, name):
                        raise files.lacks(name, "--text")
            table = _collect(files, roles, texts, template, context)
    with together(context, f"opening {where}"):
        table.share = (0, 1) if context is None else (context.rank, context.size)
        records = _Records(table, roles, options, texts, where)
    sizes = {
        field: _measure_texts(table, name, where, context)[0][:, None]
        for field, name in records.columns.items()
        if name in records.text_columns
    }
    with together(context, f"opening {where}"):
        source = records.source(sizes, template)
        return replace(source, notes=(*table.notes, *source.notes))


def _choose_texts(
    paths: Sequence[Path], roles: Roles, reading: Mapping[str, Any]
) -> tuple[list[str], RecordTemplate, bool]:
    """Return the text columns, the template, and whether the stored columns can be copied."""
    texts = split_names(reading["text"])
    entries = reading["template"] or (() if texts else roles.plan.template)
    if entries or "separator" in reading:
        return texts, RecordTemplate.parse(entries), False
    head = _peek(paths, reading)
    if not (texts or roles.features or _image_columns(head, roles)):
        texts = _find_example_columns(head, roles)
        if not (texts or is_record_plan(roles.plan)):
            entries = _find_preset(paths[0], head, roles, reading)
    if chats := [name for name in texts if name != MESSAGES and _has_messages(head, name)]:
        what = f"the column {min(chats)!r} must hold strings, but holds lists of messages"
        remedy = "name the column with all messages of a record: --template 'messages={NAME}'"
        raise DataError(what, file=paths[0], column=min(chats), remedy=remedy)
    is_chat = _has_messages(head) and MESSAGES in {*texts, *roles.features}
    is_plain = set(texts) <= set(head.names) and not (entries or is_chat)
    is_columnar = isinstance(head, ArrowTable) and "json" not in map(record_kind, paths)
    return texts, RecordTemplate.parse(entries), is_plain and is_columnar


def _collect(
    files: RecordFiles,
    roles: Roles,
    texts: list[str],
    template: RecordTemplate,
    context: Context | None,
) -> StoredTable:
    """Return the records as a table, which is in memory unless its inputs are texts. Collective."""
    plans = {name: roles.plan.column(name) for name in files.names}
    trained = [name for name, plan in plans.items() if plan.why == _WHY and plan.role == "feature"]
    required = [*texts, *(name for name in trained if name in (*files.text_names, MESSAGES))]
    required += [MESSAGES] if MESSAGES in roles.features else []
    ids = [name for name, plan in plans.items() if is_id(name, plan)]
    inputs = {*roles.features, *(n for n, p in roles.plan.columns.items() if p.role == "feature")}
    if not (required or inputs) and TEXT_COLUMN in files.text_names:
        required = [TEXT_COLUMN]

    def is_held(name: str) -> bool:
        plan = roles.plan.column(name)
        is_label = name in roles.labels or plan.role == "label" or name.lower() in LABEL_NAMES
        return is_label or is_id(name, plan) or bool(files.class_names(name))

    cells = (cell for record in files.head for cell in flatten_fields(record.fields))
    needs_arrow = any(  # for images, or for labels of a type that JSON lacks
        isinstance(value, bytes | dict)
        or (not isinstance(value, str | int | float | list | None) and is_held(name))
        for name, value in cells
    )
    table: StoredTable
    if required and inputs <= set(required) and not needs_arrow:
        table = StreamedTable(files, context, required, ids, template, is_held)
    else:
        is_detected = record_kind(files.paths[0]) in ("json", "arrow")
        notes = [] if is_detected else files.scan().notes()
        with together(context, f"reading {files.where}"):
            table = RecordTable(files, required, ids, template)
        table.notes += tuple(notes)
    features = {
        name: ColumnFeature("ClassLabel", classes)
        for name in table.names
        for classes in files.class_names(template.source_of(name)).values()
    }
    metadata = {"huggingface": msgspec.json.encode({"info": {"features": features}})}
    table.schema = table.schema.with_metadata(metadata)
    return table


class _Records:
    """Reads the rows of a table as samples of images, strings and numbers.

    Attributes:
        columns: Name of each feature field -> its column. A single image column is "image".
        label: The label column; "" if there is none.
    """

    def __init__(
        self, table: StoredTable, roles: Roles, options: ImageOptions, texts: list[str], where: str
    ) -> None:
        self._table, self._roles, self._where = table, roles, where
        if not table.total:
            raise DataError("has no rows", file=where, remedy="check the file")
        self._images = _image_columns(table, roles)
        self.label = self._choose_label()
        features = self._choose_features(texts)
        self.text_columns = [name for name in features if _is_string(table.schema.field(name).type)]
        images = [name for name in features if name in self._images]
        self.columns = {"image" if [name] == images else name: name for name in features}
        self._readers = {
            name: ImageReader.for_roles(options, roles, field)
            for field, name in self.columns.items()
            if name in images
        }
        self._names = [*features, *([self.label] if self.label in self._images else [])]
        self._masks: Masks | None = None
        self._labels: NDArray[Any] | None = None
        self._ids: NDArray[Any] | None = None

    def _error(self, what: str, remedy: str, column: str = "", option: str = "") -> DataError:
        return DataError(what, file=self._where, column=column, option=option, remedy=remedy)

    def _require(self, names: Sequence[str], option: str) -> None:
        for name in names:
            if name not in self._table.names:
                what = f"has no column {name!r}; its columns are {list_names(self._table.names)}"
                raise self._error(what, f"name one of these with {option}", name, option)

    def _choose_label(self) -> str:
        labels = _label_columns(self._table, self._roles)
        self._require(labels, "--label")
        if len(labels) > 1:
            what = f"expected one label column, got {', '.join(map(repr, labels))}"
            raise self._error(what, "choose one with --label", option="--label")
        return next(iter(labels), "")

    def _choose_features(self, strings: list[str]) -> list[str]:
        table, roles = self._table, self._roles
        self._require(strings, "--text")
        self._require(roles.features, "--feature")
        self._require([] if roles.known else list(roles.plan.columns), "--read")
        trained = [n for n, plan in roles.plan.columns.items() if plan.role == "feature"]
        named = list(roles.features) or [name for name in trained if name in table.names]
        images = [name for name in self._images if name != self.label]
        if not named and len(images) > 1:
            what = f"has several columns of images: {', '.join(map(repr, images))}"
            remedy = "name the inputs with --feature, and a segmentation mask with --label"
            raise self._error(what, remedy, option="--feature")
        features = list(dict.fromkeys([*(named or images), *strings]))
        if not features and TEXT_COLUMN in table.names:
            return [TEXT_COLUMN]
        if not features:
            what = f"has no column of images or text, only {list_names(table.names)}"
            raise self._error(what, "name a column of strings with --text", option="--text")
        return features

    def _cells(self, name: str, start: int, stop: int) -> list[Any]:
        """Return the rows [start, stop) of a column as a list of Arrow arrays.

        All used columns are read together, so that the next read can continue at the same file
        position.
        """
        return [batch.column(name) for batch in self._table.read(self._names, start, stop)]

    def _files(self, name: str, start: int, stop: int) -> list[tuple[Path, io.BytesIO]]:
        """Return the encoded images of a column, each with a name for messages."""
        cells = [cell for batch in self._cells(name, start, stop) for cell in batch.to_pylist()]
        for row, cell in enumerate(cells, start):
            if not _encoded(cell):
                remedy = "embed the images with save_to_disk of the datasets library"
                raise self._error(f"row {row} has no image data in column {name!r}", remedy, name)
        return [
            (Path(f"{self._where}, row {row} of {name!r}"), io.BytesIO(_encoded(cell)))
            for row, cell in enumerate(cells, start)
        ]

    def _feature(self, name: str, start: int, stop: int) -> Any:
        if start >= stop:
            return self._feature(name, 0, 1)[:0]
        if name in self._readers:
            read = self._readers[name].read
            return np.stack([read(*file) for file in self._files(name, start, stop)])
        batches = self._cells(name, start, stop)
        if name in self.text_columns:
            return join_samples([_text_bytes(cells) for cells in batches])
        return join_samples([self._numbers(cells, name) for cells in batches])

    def _numbers(self, cells: Any, name: str) -> NDArray[Any]:
        if is_array(cells.type):
            return lists_to_array(cells, name, self._where)
        if cells.null_count:
            raise self._error(f"a row has no value in column {name!r}", "remove that row", name)
        lists = arrow.FixedSizeListArray.from_arrays(cells, 1)
        return lists_to_array(lists, name, self._where)[:, 0]

    def _mask(self, row: int) -> tuple[Path, NDArray[Any]]:
        name, reader = next(iter(self._readers.items()))
        ((path, file),) = self._files(self.label, row, row + 1)
        mask = reader.read_mask(path, file)
        reader.check_mask(mask, path, *self._files(name, row, row + 1)[0])
        return path, reader.fit_mask(mask, path)

    def _values(self, name: str) -> NDArray[Any]:
        """Return a whole column of numbers or strings; raise `KeyError` if there is none."""
        if name not in self._table.names:
            raise KeyError(name)
        batches = [piece.batch.column(0) for piece in self._table.whole().pieces([name])]
        if _is_string(batches[0].type):
            return np.array([cell for cells in batches for cell in cells.to_pylist()], object)
        if name == self.label and self._roles.unlabeled and not is_array(batches[0].type):
            gap = np.nan if arrow.types.is_floating(batches[0].type) else -1
            batches = [cells.fill_null(gap) if cells.null_count else cells for cells in batches]
        return np.concatenate([self._numbers(cells, name) for cells in batches])

    def _groups(self, name: str) -> NDArray[Any]:
        values = self._values(name)
        is_text = values.dtype.kind == "O"
        return np.unique(values.astype(str), return_inverse=True)[1] if is_text else values

    def _load_label(self) -> dict[str, FieldMetadata]:
        """Load the label column and return its metadata; for inference, skip an invalid column."""
        if self.label in self._images and self._readers:
            self._masks = Masks(self._table.total, self._mask)
            return {"mask": {"role": "label"}}
        names = read_column_features(self._table.schema).get(self.label, ColumnFeature()).names
        try:
            labels = self._values(self.label)
            is_class = bool(names) and labels.dtype.kind in "iu"
            lowest = -1 if self._roles.unlabeled else 0
            if is_class and (bad := (labels < lowest) | (labels >= len(names))).any():
                what = f"row {bad.argmax()} has no class in {self.label!r}, but {labels[bad][0]}"
                remedy = f"add --skip-unlabeled, or for unlabeled data --read {self.label}=drop"
                raise self._error(what, remedy, self.label)
        except DataError:
            if self._roles.labels or not self._roles.known:
                raise
            return {}
        self._labels = labels
        return {"label": {"role": "label", "class_names": names if is_class else None}}

    def _field(self, field: str, start: int, stop: int) -> Any:
        if field in self.columns:
            return self._feature(self.columns[field], start, stop)
        if field == ID and self._ids is not None:
            return self._ids[start:stop]
        if self._masks is not None:
            return self._masks.read(start, stop)
        assert self._labels is not None
        return self._labels[start:stop]

    def _keys(self) -> tuple[str, Sequence[str]]:
        """Return the name of the id column, and its values if the file is read for inference."""
        table, plan = self._table, self._roles.plan
        free = (n for n in table.names if n not in (*self._names, self.label))
        name = next((n for n in free if is_id(n, plan.column(n))), "")
        if not name or not self._roles.known:
            return name, ()
        cells = (piece.batch.column(0).to_pylist() for piece in table.whole().pieces([name]))
        return name, ["" if cell is None else str(cell) for part in cells for cell in part]

    def _describe(self, used: Sequence[str], template: RecordTemplate) -> tuple[str, ...]:
        """Return notes on the columns that are read and skipped, and on the first sample."""
        read = {*used, *(path.partition("[")[0] for path in (*used, *template.paths))}
        unused = [name for name in self._table.names if name not in read]
        unused = [name for name in unused if self._roles.plan.column(name).kind != "drop"]
        skipped = f"skipped columns: {list_names(unused)} (--feature, --text or --label reads one)"
        notes = [skipped] if unused else []
        if self.text_columns:
            fields = [*template.entries, *(name for name in used if name not in template.texts)]
            lines = [f"fields used: {', '.join(fields)}"]
            for name in self.text_columns:
                lines.append(f"first {name}: {show_content(self._cells(name, 0, 1)[0][0].as_py())}")
            notes.append("\n  ".join(lines))
        return tuple(notes)

    def source(self, sizes: dict[str, NDArray[np.int64]], template: RecordTemplate) -> Source:
        """Return the rows as a `Source`. `sizes` has each text field's length in bytes per row."""
        metadata = {field: FieldMetadata(role="feature") for field in self.columns}
        metadata |= {field: {"role": "feature", "encoded": "text"} for field in sizes}
        metadata |= self._load_label() if self.label else {}
        key, keys = self._keys()
        has_integer_ids = key and arrow.types.is_integer(self._table.schema.field(key).type)
        if has_integer_ids and ID not in metadata:
            with suppress(DataError, TypeError):  # a row has no id, or ids are uint64
                self._ids = self._values(key).astype(np.int64, casting="safe")
                metadata[ID] = {"role": "other"}
        plans = {name: ColumnPlan(role="feature", why=_WHY) for name in self.columns.values()}
        plans |= {self.label: ColumnPlan(role="label", why=_WHY)} if self.label else {}
        plans |= {key: ColumnPlan("id", "other", why=_WHY)} if key else {}

        def read(start: int, stop: int) -> Arrays:
            return {field: self._field(field, start, stop) for field in metadata}

        source = Source(
            self._table.total,
            read,
            metadata,
            notes=() if self._roles.known else self._describe(list(plans), template),
            keys=keys,
            column=self._field,
            plan=ReadingPlan(plans, missing=self._roles.plan.missing, template=template.entries),
            values=self._groups,
            sizes=sizes,
        )
        source.read(0, 1)
        for field, name in self.columns.items():
            if name in self._readers:
                source = self._readers[name].describe(source, field)
        source = without_missing(source, self._roles.plan)
        names = (self.label,) if self.label else ()
        return number_words(source, self._where, replace(self._roles, labels=names))


def _text_bytes(cells: Any) -> Ragged:
    """Return the UTF-8 bytes of an Arrow array of strings without nulls."""
    if arrow.types.is_dictionary(cells.type):
        cells = cells.dictionary_decode()
    cells = cells.cast(arrow.large_string())
    _, offsets, data = cells.buffers()
    edges = np.frombuffer(offsets, np.int64, len(cells) + 1, 8 * cells.offset)
    values = np.frombuffer(data or b"", np.uint8)[edges[0] : edges[-1]]
    return Ragged(values, np.diff(edges)[:, None])


def _measure_texts(
    table: StoredTable, name: str, where: str, context: Context | None
) -> tuple[NDArray[np.int64], NDArray[np.bool_]]:
    """Return each string's length in bytes, and whether it lacks a final newline. Collective.

    Raises:
        DataError: The column does not hold a string in every row.
    """
    if isinstance(table, StreamedTable):
        return table.measure(name)
    lengths, are_open = [np.empty(0, np.int64)], [np.empty(0, np.bool_)]
    with together(context, f"reading the lengths of {name!r}"):
        for start, batch in table.pieces([name]):
            cells = batch.column(0)
            if cells.null_count or not _is_string(cells.type):
                row = start + int(to_numpy(cells.is_null()).argmax())
                what = f"{table.place(row)} has no string in column {name!r}"
                remedy = "write a string in every row, or name another column with --text"
                raise DataError(what, file=where, column=name, remedy=remedy)
            strings = _text_bytes(cells)
            last = np.append(strings.values, np.uint8(0))[strings.offsets[1:] - 1]
            lengths.append(strings.lengths)
            are_open.append((last != ord("\n")) | (strings.lengths == 0))
    parts = [
        gather_ranks(context, np.concatenate(each), np.ndarray) for each in (lengths, are_open)
    ]
    return np.concatenate(parts[0]), np.concatenate(parts[1])


@dataclass(frozen=True)
class ColumnStream:
    """The rows of a text column as one stream of bytes, in which every row ends with a newline.

    Attributes:
        offsets: Position of each row in the stream, and the length of the stream.
        are_open: Whether a newline is added after each row.
        first_columns: The names of all columns in the first row.
    """

    table: StoredTable
    name: str
    offsets: NDArray[np.int64]
    are_open: NDArray[np.bool_]
    first_columns: tuple[str, ...]

    @classmethod
    def open(
        cls,
        paths: Sequence[Path],
        text: str | None,
        context: Context | None,
        plan: ReadingPlan = OPEN,
        encoding: str | None = None,
    ) -> ColumnStream:
        """Open the column `text`, else that of `plan`, the only one, or "text". Collective."""
        where = name_files(paths)
        reading = {"encoding": encoding, "is_corpus": True}
        with together(context, f"opening {where}"):
            table = _peek(paths[:1], reading)
            first_columns = tuple(table.names)
            strings = [column.name for column in table.schema if _is_string(column.type)]
            planned = [name for name in strings if plan.column(name).kind == "text"] or strings
            name = text or (planned[0] if len(planned) == 1 else TEXT_COLUMN)
            if name not in strings:
                what = f"has no column {name!r} of strings; it has {list_names(strings) or 'none'}"
                remedy = "name one column of strings with --text"
                raise DataError(what, file=where, column=name, option="--text", remedy=remedy)
            if isinstance(table, ArrowTable):
                table = ArrowTable(paths)
        if not isinstance(table, ArrowTable):
            with RecordFiles(paths, context, reading) as files:
                table = StreamedTable(files, context, [name])
        table.share = (0, 1) if context is None else (context.rank, context.size)
        lengths, are_open = _measure_texts(table, name, where, context)
        offsets = np.concatenate([[0], np.cumsum(lengths + are_open)])
        return cls(table, name, offsets, are_open, first_columns)

    def __len__(self) -> int:
        return int(self.offsets[-1])

    def read(self, low: int, high: int) -> NDArray[np.uint8]:
        """Return the bytes [low, high)."""
        start = int(np.searchsorted(self.offsets, low, "right")) - 1
        stop = int(np.searchsorted(self.offsets, high))
        batches = self.table.read([self.name], start, stop)
        strings = join_samples([_text_bytes(batch.column(0)) for batch in batches])
        data = np.insert(strings.values, strings.offsets[1:][self.are_open[start:stop]], ord("\n"))
        return data[low - self.offsets[start] : high - self.offsets[start]]
