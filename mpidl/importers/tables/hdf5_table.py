"""Reads tables in HDF5 files: compound datasets, PyTables tables and pandas data frames."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import accumulate
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as arrow
from numpy.typing import NDArray

from mpidl.base.files import reading
from mpidl.base.messages import list_names
from mpidl.data.schema.plan import OPEN, READ_UNDECODED, ReadingPlan
from mpidl.data.schema.ranges import overlaps
from mpidl.data.sources.hdf5_attributes import DAMAGED, read_attribute
from mpidl.data.sources.questions import or_opener
from mpidl.data.storage.arrays.chunk_sizes import ChunkSizeCheck
from mpidl.data.storage.hdf5 import h5py, has_plain_records, is_record, open_file, trusted_dataset
from mpidl.errors import DataError, UnreadableError, nearest
from mpidl.importers.hdf5.discovery import list_variables
from mpidl.importers.tables.pandas_names import (
    join_levels,
    read_pickled_names,
    read_pickled_strings,
)
from mpidl.importers.tables.source import check_same_columns
from mpidl.importers.tables.stored import StoredTable, unique_names

DEEPEST = 4  # maximum group depth that is searched for tables
MAX_OPEN = 8  # maximum number of files that stay open
MAX_NAMES = 1 << 20  # columns or categories
_TIMES = ("datetime64[s]", "datetime64[ms]", "datetime64[us]", "datetime64[ns]")


class StoredColumn(NamedTuple):
    """The location of a column in an HDF5 file.

    Attributes:
        dataset: Path of its HDF5 dataset.
        record: Its member name in a compound dtype; "" if the dtype is not compound.
        place: Its index in a block of columns with the same dtype; None if it is stored alone.
        date_type: The NumPy dtype of its values, if they are dates.
        categories: Path of the table with its categories, if its values are their codes.
        is_repeated: Whether another column of the table has the same name.
    """

    dataset: str
    record: str = ""
    place: int | None = None
    date_type: str = ""
    categories: str = ""
    is_repeated: bool = False


class Hdf5Table(StoredTable):
    """The concatenation of tables with the same columns, one per file.

    Args:
        wanted: HDF5 path of the table; None if each file has only one.
        plan: The user's or the stored plan, which may ask for the codes of a categorical column.

    Raises:
        DataError: A file is unreadable, has several tables, or has different columns.
    """

    def __init__(self, paths: Sequence[Path], wanted: str | None, plan: ReadingPlan = OPEN) -> None:
        self.paths = paths
        self._open = lru_cache(MAX_OPEN)(open_file)
        self._plan = plan
        self._places: dict[Path, Mapping[str, StoredColumn]] = {}  # the order may differ by file
        notes: list[str] = []
        for path in paths:
            table, columns = _choose(path, wanted, notes)
            if plan.undecoded and (plain := _undecode(path, table, columns, plan)) != columns:
                columns = plain
                notes.append(READ_UNDECODED)
            self._places[path] = columns
            check_same_columns((paths[0], [*self._places[paths[0]]]), (path, [*columns]))
        first = self._places[paths[0]]
        self.names = tuple(first)
        notes += _note_unread(paths[0], first) + _note_dates(paths[0], first)
        self.notes = tuple(dict.fromkeys(notes))
        self._size_checks: dict[tuple[Path, str], ChunkSizeCheck] = {}
        lengths = [len(self._dataset(path, self._places[path][self.names[0]])) for path in paths]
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
                column = self._places[path][name]
                key = f"{column.dataset}\0{column.record}"
                if key not in cache:
                    dataset = self._dataset(path, column)
                    if (path, column.dataset) not in self._size_checks:
                        self._size_checks[path, column.dataset] = ChunkSizeCheck(dataset)
                    self._size_checks[path, column.dataset].check(dataset, [(start, stop)])
                    cache[key] = _read_rows(dataset, column.record, start, stop)
                values = _to_arrow(cache[key], column)
                if column.categories:
                    values = self._decode_categories(path, name, values.to_numpy())
                arrays.append(values)
        return arrow.RecordBatch.from_arrays(arrays, names=list(names))

    def _decode_categories(self, path: Path, name: str, codes: NDArray[np.integer]) -> arrow.Array:
        """Return the values of a categorical column, in which pandas marks gaps with -1."""
        place = self._places[path][name].categories
        if place not in self._open(path):  # pandas stores no empty list of categories
            return arrow.array(codes)
        table = trusted_dataset(self._open(path), place, path, records=True)
        if is_record(table) and "values" in table.dtype.names and codes.dtype.kind == "i":
            values = _to_arrow(_read_names(table)["values"], StoredColumn(place))
            is_number = self._plan.column(name).kind == "number"
            if is_number and not _has_numbers(values.to_pylist()):  # only the codes can be meant
                return arrow.array(codes)
            if codes.max(initial=-1) < len(values):
                return values.take(arrow.array(codes, mask=codes < 0))
        what = f"the categories of the column {name!r} cannot be read"
        raise DataError(
            what,
            file=path,
            column=name,
            remedy=or_opener("save the frame with to_parquet", "read it with pandas"),
        )


def _has_numbers(values: Iterable[object]) -> bool:
    """Return whether any value is a number, or a string that is written as one."""
    for value in values:
        with suppress(TypeError, ValueError):
            float(value)  # type: ignore[arg-type]
            return True
    return False


def _undecode(
    path: Path, table: str, columns: Mapping[str, StoredColumn], plan: ReadingPlan
) -> dict[str, StoredColumn]:
    """Return the columns with the names and category codes that an `undecoded` plan has seen."""
    plain = find_tables(path, undecoded=True).get(table, {})
    if any(name in plan.columns or name in plan.names for name in plain.keys() - columns.keys()):
        columns = plain
    result = dict(columns)
    for name, column in columns.items():
        words = plan.column(plan.names.get(name, name)).words
        if not words or _has_numbers(words):  # other words were never codes
            result[name] = column._replace(categories="")
    return result


def _read_rows(dataset: h5py.Dataset, record: str, start: int, stop: int) -> np.ndarray:
    """Return rows of an HDF5 dataset, or of its member `record`."""
    kind = dataset.id.get_type()
    if not record:
        if kind.get_class() == h5py.h5t.BITFIELD and kind.get_size() == 1:
            return _read_bits(dataset, kind, start, stop)[..., 0]
        return np.asarray(dataset[start:stop])
    member = kind.get_member_type(kind.get_member_index(record.encode()))
    is_block = member.get_class() == h5py.h5t.ARRAY
    if (member.get_super() if is_block else member).get_class() != h5py.h5t.BITFIELD:
        return np.asarray(dataset.fields(record)[start:stop])
    wanted = h5py.h5t.create(h5py.h5t.COMPOUND, member.get_size())
    wanted.insert(record.encode(), 0, member)
    bits = _read_bits(dataset, wanted, start, stop)
    return bits if is_block else bits[:, 0]


def _read_bits(dataset: h5py.Dataset, kind: h5py.h5t.TypeID, start: int, stop: int) -> np.ndarray:
    """Return the bytes of rows. PyTables stores booleans as bit fields, which h5py cannot read."""
    shape = (stop - start, *dataset.shape[1:])
    bits = np.zeros((*shape, kind.get_size()), np.uint8)
    if bits.size:
        space = dataset.id.get_space()
        space.select_hyperslab((start, *[0] * len(shape[1:])), shape)
        dataset.id.read(h5py.h5s.create_simple(shape), space, bits, kind)
    return bits


def find_tables(path: Path, *, undecoded: bool = False) -> dict[str, dict[str, StoredColumn]]:
    """Return the columns of each table in a file by its HDF5 path. Links are not followed.

    Args:
        undecoded: Omit the tables with booleans, and take any pickled string for a column name.
    """
    with reading(path), open_file(path) as file:
        return dict(_walk(file, "", path, undecoded))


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
            unread += [name for name in _read_index(group, "axis0", path) if name not in columns]
    note = (
        f"skipped, because they cannot be read as columns: {list_names(unread)}; to use them, "
        "read the file in a Python dataset: mpidl shard data.py:Name"
    )
    return (note,) if unread else ()


def _note_dates(path: Path, columns: Mapping[str, StoredColumn]) -> tuple[str, ...]:
    """Return a note on the dates in pandas' table format, which are read as their integers."""
    with reading(path), open_file(path) as file:
        dates = [
            name
            for name, column in columns.items()
            if column.record
            if "datetime" in str(read_attribute(file[column.dataset], f"{column.record}_dtype"))
        ]
    note = f"{list_names(dates)}: dates that are read as numbers; to_parquet keeps them as dates"
    return (note,) if dates else ()


def _walk(
    group: Any, prefix: str, file: Path, undecoded: bool
) -> Iterator[tuple[str, dict[str, StoredColumn]]]:
    pandas_type = str(read_attribute(group, "pandas_type") or "")
    if pandas_type == "frame":
        yield prefix.rstrip("/"), _frame(group, prefix, file)
        return
    for name in group:
        if not isinstance(name, str) or name.startswith("_i_"):  # indexes of PyTables
            continue
        if pandas_type == "frame_table" and name == "meta":  # the categories
            continue
        if not isinstance(group.get(name, getlink=True), h5py.HardLink):
            continue
        item = group[name]
        if isinstance(item, h5py.Group) and prefix.count("/") < DEEPEST:
            yield from _walk(item, f"{prefix}{name}/", file, undecoded)
        elif isinstance(item, h5py.Dataset) and len(item.shape or ()) == 1:
            columns = _records(item, prefix + name, undecoded)
            if columns:
                table = prefix.rstrip("/") if pandas_type == "frame_table" else prefix + name
                yield table, columns


def _records(dataset: Any, path: str, undecoded: bool) -> dict[str, StoredColumn]:
    """Return the columns of a compound HDF5 dataset, or {} for any other."""
    kind = dataset.id.get_type()
    is_compound = kind.get_class() == h5py.h5t.COMPOUND
    if not (is_compound and has_plain_records(kind, allow_bits=not undecoded)):
        return {}
    columns: list[tuple[str, StoredColumn]] = []
    for index in range(kind.get_nmembers()):
        name = kind.get_member_name(index).decode(errors="replace")
        member = kind.get_member_type(index)
        column = StoredColumn(path, name)
        if read_attribute(dataset, f"{name}_meta") == "category":
            column = column._replace(categories=f"{dataset.parent.name}/meta/{name}/meta/table")
        if member.get_class() != h5py.h5t.ARRAY:
            if name != "index" or "index_kind" not in dataset.attrs:  # skip pandas' row index
                columns.append((name, column))
            continue
        names = _block_names(dataset, name, undecoded)
        size = member.get_array_dims()
        if len(size) == 1 and len(names) == size[0]:
            columns += [(key, column._replace(place=place)) for place, key in enumerate(names)]
        elif size == (1,):
            columns.append((name, column._replace(place=0)))
    return _by_name(columns)


def _by_name(columns: Iterable[tuple[str, StoredColumn]]) -> dict[str, StoredColumn]:
    """Return a table's columns. A repeated name is an error only once that table is chosen."""
    named: dict[str, StoredColumn] = {}
    for name, column in columns:
        named[name] = column._replace(is_repeated=name in named)
    return named


def _block_names(dataset: Any, block: str, undecoded: bool) -> list[str]:
    """Return the column names of a pandas block from their pickled list, without unpickling it."""
    try:
        raw = dataset.attrs.get(f"{block}_kind", b"")
        pickled = raw.encode("latin-1") if isinstance(raw, str) else bytes(raw)
        return read_pickled_strings(pickled) if undecoded else read_pickled_names(pickled)
    except (*DAMAGED, IndexError):
        return []


def _frame(group: Any, prefix: str, file: Path) -> dict[str, StoredColumn]:
    """Return the columns of a data frame in pandas' fixed format."""
    columns: dict[str, StoredColumn] = {}
    for block in range(int(read_attribute(group, "nblocks") or 0)):
        values = group.get(f"block{block}_values")
        if values is None or len(values.shape or ()) != 2:
            continue  # string blocks are pickled
        kind = str(read_attribute(values, "value_type") or "")
        date_type = ""
        if kind.startswith("datetime64"):
            date_type = next((t for t in _TIMES if kind.startswith(t[:-1])), _TIMES[-1])
        for place, name in enumerate(_read_index(group, f"block{block}_items", file)):
            columns[name] = StoredColumn(f"{prefix}block{block}_values", "", place, date_type)
    names = _read_index(group, "axis0", file)
    return _by_name((name, columns[name]) for name in names if name in columns)


def _read_index(group: h5py.Group, key: str, file: Path) -> list[str]:
    """Return the names in an index of pandas' fixed format, which may have several levels."""

    def read(name: str) -> np.ndarray:
        return _read_names(trusted_dataset(group, name, file))

    try:
        if read_attribute(group, f"{key}_variety") != "multi":
            return [*map(_decode, read(key))]
        levels = [
            map(_decode, read(f"{key}_level{level}")[read(f"{key}_label{level}")])
            for level in range(int(read_attribute(group, f"{key}_nlevels") or 0))
        ]
        return [*map(join_levels, zip(*levels, strict=True))]
    except UnreadableError:
        raise
    except (DataError, IndexError, ValueError):
        return []  # pandas pickles names of mixed types


def _read_names(dataset: h5py.Dataset) -> np.ndarray:
    """Return the column names or categories in an HDF5 dataset."""
    ChunkSizeCheck(dataset).check(dataset, [(0, MAX_NAMES)])
    return np.asarray(dataset[:MAX_NAMES])


def _decode(value: Any) -> str:
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)


def _choose(
    path: Path, wanted: str | None, notes: list[str]
) -> tuple[str, Mapping[str, StoredColumn]]:
    """Return the name and the columns of the table `wanted`, or of the only table."""
    tables = find_tables(path)
    if wanted is None and len(tables) == 1:
        (wanted,) = tables
    elif wanted is None and len(plain := find_tables(path, undecoded=True)) == 1:
        (wanted,) = plain  # a stored plan may not name its table
        notes.append(f"only the table {wanted!r} is read; --table selects another")
    if not tables and not wanted:
        what = "has no table whose column names are strings, numbers or levels of these"
        remedy = "save a frame with to_parquet; for arrays, use --format hdf5"
        raise DataError(what, file=path, remedy=or_opener(remedy, "read it with pandas"))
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
    if not (columns := tables[wanted.strip("/")]):
        what = f"the table {wanted!r} has only pickled columns, which are never read"
        raise DataError(
            what,
            file=path,
            remedy=or_opener("save the frame with to_parquet", "read it with pandas"),
        )
    unique_names([*columns, *(name for name in columns if columns[name].is_repeated)], path)
    return wanted.strip("/"), columns


def _to_arrow(values: NDArray[Any], column: StoredColumn) -> Any:
    if column.place is not None:
        values = values[:, column.place]
    values = np.ascontiguousarray(values, values.dtype.newbyteorder("="))
    if values.dtype.kind in "SO":
        return arrow.array([*map(_decode, values)], arrow.string())
    if column.date_type:
        return arrow.array(values.view(column.date_type))
    return arrow.array(values)
