"""Reads tables in HDF5 files: compound datasets, PyTables tables and pandas data frames."""

from __future__ import annotations

import pickletools
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import accumulate
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as arrow
from numpy.typing import NDArray

from mpidl.data.schema.ranges import overlaps
from mpidl.data.sources.hdf5_attributes import DAMAGED, read_attribute
from mpidl.data.sources.hdf5_discovery import list_variables
from mpidl.data.storage.arrays.chunk_sizes import ChunkSizeCheck
from mpidl.data.storage.hdf5 import h5py, has_plain_records, open_file, trusted_dataset
from mpidl.data.tables.source import check_same_columns
from mpidl.data.tables.stored import StoredTable
from mpidl.errors import DataError, nearest
from mpidl.files import reading
from mpidl.usercode.python_state import list_names

DEEPEST = 4  # maximum group depth that is searched for tables
MAX_OPEN = 8  # maximum number of files that stay open
_NAMES = {"UNICODE", "BINUNICODE", "SHORT_BINUNICODE", "BINUNICODE8", "STRING", "SHORT_BINSTRING"}


class StoredColumn(NamedTuple):
    """The location of a column in an HDF5 file.

    Attributes:
        dataset: Path of its HDF5 dataset.
        record: Its member name in a compound dtype; "" if the dtype is not compound.
        place: Its index in a block of columns with the same dtype; None if it is stored alone.
        is_date: Whether its values are nanoseconds since 1970.
    """

    dataset: str
    record: str = ""
    place: int | None = None
    is_date: bool = False


class Hdf5Table(StoredTable):
    """The concatenation of tables with the same columns, one per file.

    Args:
        wanted: HDF5 path of the table; None if each file has only one.

    Raises:
        DataError: A file is unreadable, has several tables, or has different columns.
    """

    def __init__(self, paths: Sequence[Path], wanted: str | None) -> None:
        self.paths = paths
        self._columns = _choose(paths[0], wanted)
        self.names = tuple(self._columns)
        self.notes = _note_unread(paths[0], self._columns)
        for path in paths[1:]:
            check_same_columns((paths[0], self.names), (path, [*_choose(path, wanted)]))
        self._open = lru_cache(MAX_OPEN)(open_file)
        self._size_checks: dict[tuple[Path, str], ChunkSizeCheck] = {}
        lengths = [len(self._dataset(path, next(iter(self._columns.values())))) for path in paths]
        self._edges = [0, *accumulate(lengths)]
        self.total, self.lengths = self._edges[-1], lengths
        self.schema = self._batch(paths[0], self.names, 0, 0).schema

    def _dataset(self, path: Path, column: StoredColumn) -> Any:
        return trusted_dataset(self._open(path), column.dataset, path, records=bool(column.record))

    def _read(self, names: Sequence[str], start: int, stop: int) -> Sequence[Any]:
        spans = list(overlaps(self._edges, start, stop)) or [(0, 0, 0)]
        return [self._batch(self.paths[file], names, low, high) for file, low, high in spans]

    def _batch(self, path: Path, names: Sequence[str], start: int, stop: int) -> Any:
        cache: dict[str, NDArray[Any]] = {}  # columns of one block share a single read
        arrays = []
        with reading(path):
            for name in names:
                column = self._columns[name]
                key = f"{column.dataset}\0{column.record}"
                if key not in cache:
                    dataset = self._dataset(path, column)
                    if (path, column.dataset) not in self._size_checks:
                        self._size_checks[path, column.dataset] = ChunkSizeCheck(dataset)
                    self._size_checks[path, column.dataset].check(dataset, [(start, stop)])
                    rows = dataset.fields(column.record) if column.record else dataset
                    cache[key] = np.asarray(rows[start:stop])
                arrays.append(_to_arrow(cache[key], column))
        return arrow.RecordBatch.from_arrays(arrays, names=list(names))


def find_tables(path: Path) -> dict[str, dict[str, StoredColumn]]:
    """Return the columns of each table in a file by its HDF5 path. Links are not followed."""
    with reading(path), open_file(path) as file:
        return dict(_walk(file, ""))


def _note_unread(path: Path, columns: Mapping[str, StoredColumn]) -> tuple[str, ...]:
    """Return a note on the HDF5 datasets outside all tables, and on members that are no columns."""
    tables = find_tables(path)
    try:
        usable, left_out = list_variables(path)
    except DataError as error:
        return (f"only the table is read; the file {error.what}",)
    unread = [
        name
        for name in (*usable, *left_out)
        if "/_i_" not in f"/{name}"
        and not any(f"{name}/".startswith(f"{table}/") or not table for table in tables)
    ]
    members = {column.record for column in columns.values()} | {"index"}
    with reading(path), open_file(path) as file:
        for name in {column.dataset for column in columns.values() if column.record}:
            unread += [f"{name}.{key}" for key in file[name].dtype.names if key not in members]
        for group in {file[c.dataset].parent for c in columns.values() if not c.record}:
            unread += [name for name in map(_decode, group["axis0"][:]) if name not in columns]
    note = (
        f"skipped, because they cannot be read as columns: {list_names(unread)}; to use them, "
        "read the file in a Python dataset: mpidl shard data.py:Name"
    )
    return (note,) if unread else ()


def _walk(group: Any, prefix: str) -> Iterator[tuple[str, dict[str, StoredColumn]]]:
    pandas_type = str(read_attribute(group, "pandas_type") or "")
    if pandas_type == "frame":
        yield prefix.rstrip("/"), _frame(group, prefix)
        return
    for name in group:
        if not isinstance(name, str) or name.startswith("_i_"):  # indexes of PyTables
            continue
        if not isinstance(group.get(name, getlink=True), h5py.HardLink):
            continue
        item = group[name]
        if isinstance(item, h5py.Group) and prefix.count("/") < DEEPEST:
            yield from _walk(item, f"{prefix}{name}/")
        elif isinstance(item, h5py.Dataset) and len(item.shape or ()) == 1:
            columns = _records(item, prefix + name)
            if columns:
                table = prefix.rstrip("/") if pandas_type == "frame_table" else prefix + name
                yield table, columns


def _records(dataset: Any, path: str) -> dict[str, StoredColumn]:
    """Return the columns of a compound HDF5 dataset, or {} for any other."""
    kind = dataset.id.get_type()
    if kind.get_class() != h5py.h5t.COMPOUND or not has_plain_records(kind):
        return {}
    columns = {}
    for index in range(kind.get_nmembers()):
        name = kind.get_member_name(index).decode(errors="replace")
        member = kind.get_member_type(index)
        if member.get_class() != h5py.h5t.ARRAY:
            if name != "index" or "index_kind" not in dataset.attrs:  # skip pandas' row index
                columns[name] = StoredColumn(path, name)
            continue
        names = _block_names(dataset, name)
        size = member.get_array_dims()
        if len(size) == 1 and len(names) == size[0]:
            columns |= {
                column: StoredColumn(path, name, place) for place, column in enumerate(names)
            }
        elif size == (1,):
            columns[name] = StoredColumn(path, name, 0)
    return columns


def _block_names(dataset: Any, block: str) -> list[str]:
    """Return the column names of a pandas block from their pickled list, without unpickling it."""
    try:
        raw = dataset.attrs.get(f"{block}_kind", b"")
        pickled = raw.encode("latin-1") if isinstance(raw, str) else bytes(raw)
        return [
            str(argument)
            for code, argument, _ in pickletools.genops(pickled)
            if code.name in _NAMES
        ]
    except (*DAMAGED, IndexError):
        return []


def _frame(group: Any, prefix: str) -> dict[str, StoredColumn]:
    """Return the columns of a data frame in pandas' fixed format."""
    columns: dict[str, StoredColumn] = {}
    for block in range(int(read_attribute(group, "nblocks") or 0)):
        items, values = (group.get(f"block{block}_{part}") for part in ("items", "values"))
        if items is None or values is None or len(values.shape or ()) != 2:
            continue  # string blocks are pickled
        is_date = str(read_attribute(values, "value_type") or "").startswith("datetime64")
        for place, name in enumerate(map(_decode, items[:])):
            columns[name] = StoredColumn(f"{prefix}block{block}_values", "", place, is_date)
    return {name: columns[name] for name in map(_decode, group["axis0"][:]) if name in columns}


def _decode(value: Any) -> str:
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)


def _choose(path: Path, wanted: str | None) -> Mapping[str, StoredColumn]:
    """Return the columns of the table `wanted`, or of the file's only table."""
    tables = find_tables(path)
    if wanted is None and len(tables) == 1:
        (columns,) = tables.values()
        return columns
    if wanted is None or wanted.strip("/") not in tables:
        what = f"has no table {wanted!r}" if wanted else "holds several tables"
        raise DataError(
            f"{what}: {', '.join(tables) or 'none at all'}",
            file=path,
            option="--table",
            remedy=nearest(wanted or "", tables)
            if wanted
            else f"choose one: --table {next(iter(tables), 'NAME')}",
        )
    return tables[wanted.strip("/")]


def _to_arrow(values: NDArray[Any], column: StoredColumn) -> Any:
    if column.place is not None:
        values = values[:, column.place]
    values = np.ascontiguousarray(values, values.dtype.newbyteorder("="))
    if values.dtype.kind in "SO":
        return arrow.array([*map(_decode, values)], arrow.string())
    if column.is_date:
        return arrow.array(values.view("datetime64[ns]"))
    return arrow.array(values)
