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
from mpidl.data.storage.hdf5 import h5py, open_file, trusted_dataset
from mpidl.data.tables.stored import Share, StoredTable
from mpidl.errors import DataError, nearest
from mpidl.files import reading

DEEPEST = 4  # maximum group depth that is searched for tables
MOST_OPEN = 8  # files at a time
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
        share: This rank and the number of ranks that split the rows.

    Raises:
        DataError: A file is unreadable, has several tables, or has different columns.
    """

    def __init__(self, paths: Sequence[Path], wanted: str | None, share: Share = (0, 1)) -> None:
        self.share = share
        self._paths = paths
        tables = [_choose(path, wanted) for path in paths]
        self._columns = tables[0]
        self.names = tuple(self._columns)
        for path, columns in zip(paths, tables, strict=True):
            if set(columns) != set(self.names):
                other = sorted(set(columns) ^ set(self.names))[0]
                raise DataError(
                    f"the column {other!r} is not in all files",
                    file=path,
                    column=other,
                    remedy="give tables of the same columns",
                )
        self._open = lru_cache(MOST_OPEN)(open_file)
        lengths = [len(self._dataset(path, next(iter(self._columns.values())))) for path in paths]
        self._edges = [0, *accumulate(lengths)]
        self.total, self.lengths = self._edges[-1], lengths
        first = self._batch(paths[0], self.names, 0, 0)
        self.schema = first.schema

    def _dataset(self, path: Path, column: StoredColumn) -> Any:
        return trusted_dataset(self._open(path), column.dataset, path, records=bool(column.record))

    def read(self, names: Sequence[str], start: int, stop: int) -> Sequence[Any]:
        spans = list(overlaps(self._edges, start, stop)) or [(0, 0, 0)]
        return [self._batch(self._paths[file], names, low, high) for file, low, high in spans]

    def _batch(self, path: Path, names: Sequence[str], start: int, stop: int) -> Any:
        cache: dict[str, NDArray[Any]] = {}  # columns of one block share a single read
        arrays = []
        with reading(path):
            for name in names:
                column = self._columns[name]
                key = f"{column.dataset}\0{column.record}"
                if key not in cache:
                    dataset = self._dataset(path, column)
                    rows = dataset.fields(column.record) if column.record else dataset
                    cache[key] = np.asarray(rows[start:stop])
                values = cache[key]
                arrays.append(_to_arrow(values, column))
        return arrow.RecordBatch.from_arrays(arrays, names=list(names))

    def place(self, row: int) -> str:
        row += self.own[0]
        index = next(
            i for i, edge in enumerate(self._edges[1:]) if row < edge or edge == self.total
        )
        return f"row {row - self._edges[index]} of {self._paths[index].name}"


def find_tables(path: Path) -> dict[str, dict[str, StoredColumn]]:
    """Return the columns of each table in a file by its HDF5 path. Links are not followed."""
    with reading(path), open_file(path) as file:
        return dict(_walk(file, ""))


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
            if name != "index" or not name_blocks(dataset):  # skip pandas' row index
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


def has_plain_records(kind: Any) -> bool:
    """Return whether all members are numbers or strings: h5py may crash on other types."""
    plain = (h5py.h5t.INTEGER, h5py.h5t.FLOAT, h5py.h5t.STRING)
    for index in range(kind.get_nmembers()):
        member = kind.get_member_type(index)
        if member.get_class() == h5py.h5t.ARRAY:
            member = member.get_super()
        small = member.get_class() == h5py.h5t.ENUM and member.get_size() <= 8
        if member.get_class() not in plain and not small:
            return False
    return True


def name_blocks(dataset: Any) -> bool:
    """Return whether pandas wrote the table, which groups columns into blocks by dtype."""
    return "index_kind" in dataset.attrs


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
        for place, name in enumerate(items[:]):
            word = name.decode(errors="replace") if isinstance(name, bytes) else str(name)
            columns[word] = StoredColumn(f"{prefix}block{block}_values", "", place, is_date)
    order = [
        label.decode(errors="replace") if isinstance(label, bytes) else str(label)
        for label in group["axis0"][:]
    ]
    return {name: columns[name] for name in order if name in columns}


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
        strings = [
            cell.decode(errors="replace") if isinstance(cell, bytes) else cell for cell in values
        ]
        return arrow.array(strings, arrow.string())
    if column.is_date:
        return arrow.array(values.view("datetime64[ns]"))
    return arrow.array(values)
