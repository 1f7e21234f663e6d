"""Imports and concatenates NetCDF files, applying CF scale, offset and fill attributes."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import cache, lru_cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from msgspec import structs
from numpy.typing import NDArray

from mpidl.base.extras import load_extra
from mpidl.base.files import COPY, read_error, reading
from mpidl.base.log import to_printable
from mpidl.data.schema.description import FieldSlice, SampleBlocks
from mpidl.data.schema.field import Arrays, FieldMetadata
from mpidl.data.schema.grid import MAX_COORDINATE, FieldGrid
from mpidl.data.schema.grid_comparison import BY_POSITION, INDEXED_AXES, JoinedGrid, describe_sides
from mpidl.data.schema.packing import UNWRITTEN, StoredPacking
from mpidl.data.schema.plan import ReadingPlan
from mpidl.data.sources.axes import NAMES
from mpidl.data.sources.grids.reading import read_xarray_grid
from mpidl.data.sources.hdf5_attributes import read_attribute
from mpidl.data.sources.layout.cf_times import calendar_of
from mpidl.data.sources.layout.places import MovingCoordinate, SourcePlaces, is_id_name
from mpidl.data.sources.questions import or_opener
from mpidl.data.sources.source import Importer, ReadRequest, Roles, Source, concatenated, unusable
from mpidl.data.storage.arrays.chunk_sizes import ChunkSizeCheck
from mpidl.data.storage.arrays.hdf5_values import GzipRows, open_gzip_rows
from mpidl.data.storage.arrays.unwritten import find_unwritten, note_unwritten
from mpidl.data.storage.hdf5 import (
    LOCKING,
    fill_value_of,
    h5py,
    open_file,
    stored_dtype,
    trusted_dataset,
)
from mpidl.errors import DataError, UnreadableError
from mpidl.importers.common.joining import as_first_file, describe_joined, find_common_dtypes
from mpidl.importers.common.variables import (
    CONVERTED,
    ChosenVariables,
    VariableOptions,
    beside,
    check_variables,
    choose_variables,
    holds_words,
    reference_of,
    series_of,
)
from mpidl.importers.formats.netcdf_groups import choose_in_groups, merge_groups
from mpidl.importers.hdf5.chunk_cache import ChunkedArray, read_by_chunks

_CLASSIC, _CDF5 = (b"CDF\x01", b"CDF\x02"), b"CDF\x05"  # signatures of the formats before NetCDF-4


if TYPE_CHECKING:
    from xarray import DataArray, Dataset, Variable


class NetcdfImporter(Importer):
    """Imports the variables that have the sample dimension; missing values become NaN."""

    INPUT = "NetCDF-3 and NetCDF-4 files, joined by sample and by variable (needs the netcdf extra)"
    SUFFIXES = (".nc", ".nc4", ".nc3", ".cdf")
    DECRYPTS = False

    Options = VariableOptions

    @classmethod
    def accepts(cls, path: Path) -> bool:
        """Accept NetCDF-3 files without a suffix too, as WRF writes them."""
        return super().accepts(path) or (not path.suffix and is_classic(path))

    @classmethod
    def claims(cls, request: ReadRequest) -> bool:
        """Claim the files in place that `Hdf5Importer` has left, because of options like --dim."""
        return request.roles.in_place

    @classmethod
    def open(cls, paths: Sequence[Path], roles: Roles, options: VariableOptions) -> Source:
        root = _open(paths[0])
        choice = choose_in_groups(_list_groups(paths[0]), root, roles, options, paths[0])
        opened = [
            merge_groups(root if index == 0 else _open(path), choice.names, partial(_open, path))
            for index, path in enumerate(paths)
        ]
        source = join_datasets(paths, opened, choice.roles, choice.options)
        return replace(source, notes=(*choice.notes, *source.notes))


def join_datasets(
    paths: Sequence[Path], opened: Sequence[Any], roles: Roles, options: VariableOptions
) -> Source:
    """Concatenate the undecoded xarray datasets `opened` along their sample dimension.

    Raises:
        DataError: A variable is missing, or differs in units, grid or dtype between the files.
    """
    first = opened[0]
    chosen = choose_variables(first, paths[0], roles, options)
    for path, dataset in zip(paths, opened, strict=True):
        check_variables((paths[0], first), (path, dataset), chosen)
    files = zip(paths, opened, strict=True)
    unwritten = note_unwritten(text for file in files for text in _list_unwritten(*file, chosen))
    joined = _join_grids(paths, opened, chosen, roles)
    parts = [_part(path, each, chosen) for path, each in zip(paths, opened, strict=True)]
    dtypes = find_common_dtypes(
        [{n: chosen.packing(each, n) for n in chosen.names} for each in opened]
    )
    parts = [as_first_file(part, n, joined, dtypes) for n, part in enumerate(parts)]
    blocks = SampleBlocks.of(paths, [part.samples for part in parts])
    return replace(
        concatenated(parts),
        metadata={
            name: _describe(opened, name, chosen, blocks, joined[name]) for name in chosen.names
        },
        places=_describe_places(opened, chosen, blocks),
        plan=ReadingPlan(arrays=chosen.plans, series=series_of(first, chosen)),
        notes=(*chosen.notes, *unwritten),
        requires_one_grid=True,
    )


def _join_grids(
    paths: Sequence[Path], opened: Sequence[Any], chosen: ChosenVariables, roles: Roles
) -> dict[str, JoinedGrid]:
    """Return the grids of each variable, whose dimensions must have the same values."""
    joined = {}
    for number, (path, dataset) in enumerate(zip(paths, opened, strict=True)):
        read = cache(partial(_read_coordinate, path, dataset))
        for name in chosen.names:
            grid = _mark_masked_integers(read_xarray_grid(dataset[name], read), dataset[name])
            axis = grid.names.index(chosen.dim) if chosen.dim in grid.names else None
            if not number:
                joined[name] = JoinedGrid(
                    grid, axis, str(path), roles.by_position, roles.fixed_axes
                )
                continue
            result = joined[name].add(grid, number, "", str(path))
            if roles.by_position:
                is_refused = grid.names != joined[name].first.names
                remedy = f"omit {BY_POSITION}"
            else:
                differs = any(repr(dim) in result.different for dim in grid.names)
                is_refused = differs and not roles.known  # a model may have learned from tiles
                remedy = or_opener(
                    f"for tiles, add {BY_POSITION}", "sort or interpolate the files to one grid"
                )
            if is_refused:
                sides = describe_sides(result.different, str(path), str(paths[0]))
                what = f"variable {name!r} has another grid: it differs in {sides}"
                raise DataError(what, file=path, column=name, remedy=remedy)
    return joined


def _mark_masked_integers(grid: FieldGrid, variable: DataArray) -> FieldGrid:
    """Record that a variable stores integers, if only their fill value turns them into floats."""
    stored = {"dtype": variable.dtype, **variable.attrs, **variable.encoding}
    is_masked = "_FillValue" in stored or "missing_value" in stored
    if not is_masked or "scale_factor" in stored or np.dtype(stored["dtype"]).kind not in "iu":
        return grid
    for number, axis in enumerate(grid.axes):
        if axis.meaning in INDEXED_AXES:
            grid = grid.with_axis(number, structs.replace(axis, may_be_indexed=True))
    return grid


def _read_coordinate(path: Path, dataset: Any, name: str) -> NDArray[Any]:
    try:
        return np.asarray(dataset[name].values)
    except (OSError, RuntimeError, KeyError, ValueError, TypeError) as error:  # also of codecs
        if isinstance(failure := read_error(error, path), UnreadableError):
            raise failure from error
        return np.empty(0)  # the grid omits it


def _describe_places(
    opened: Sequence[Any], chosen: ChosenVariables, blocks: SampleBlocks
) -> SourcePlaces:
    dim = chosen.dim
    if CONVERTED in opened[0].encoding:
        dim = dim or "file"
        opened = [_with_scalars_repeated(each, dim) for each in opened]
    first = opened[0]

    def column(name: str) -> NDArray[Any]:
        if any(name not in each.variables or each[name].dims != (dim,) for each in opened):
            raise KeyError(name)
        for path, each in zip(blocks.paths, opened, strict=True):
            with reading(path):
                _open_size_check(Path(path), each[name], dim)(0, each.sizes[dim])
        return np.concatenate([each[name].values for each in opened])

    def times(name: str) -> tuple[NDArray[Any], str]:
        values = np.concatenate([beside(each, name, dim, chosen.specified) for each in opened])
        return values, calendar_of(first[name].attrs)

    calendar = calendar_of(first[dim].attrs) if dim in first.coords else ""
    kinds = {str(name): chosen.specified.array(name).kind for name in first.variables}
    ids = [name for name, kind in kinds.items() if kind == "id" or (not kind and is_id_name(name))]
    ids += [dim] if dim and dim in first.coords and not calendar else []
    return SourcePlaces(
        blocks,
        chosen.dim is not None,
        column,
        tuple(ids),
        calendar,
        times=lru_cache(1)(times),
        coordinates=_list_sample_coordinates(first, dim),
        moving=tuple(_list_moving_coordinates(opened, chosen, blocks)),
    )


def _with_scalars_repeated(dataset: Dataset, dim: str) -> Dataset:
    """Give each sample the scalar coordinates of its result, such as the time of a snapshot."""
    size = {dim: dataset.sizes.get(dim, 1)}
    scalars = {name: item for name, item in dataset.coords.variables.items() if not item.dims}
    return dataset.assign_coords({name: item.set_dims(size) for name, item in scalars.items()})


def _list_sample_coordinates(dataset: Dataset, dim: str | None) -> dict[str, dict[str, str]]:
    """Return the auxiliary coordinates of the samples, and times in strings as WRF has them."""
    coordinates = {}
    for name, item in dataset.variables.items():
        is_time = holds_words(item) and NAMES.get(str(name).lower()) == "time"
        if item.dims == (dim,) and name != dim and (name in dataset.coords or is_time):
            coordinates[str(name)] = _describe_coordinate(item)
    return coordinates


def _describe_coordinate(item: Variable) -> dict[str, str]:
    keys = (key for key in ("units", "standard_name", "long_name") if key in item.attrs)
    return {key: to_printable(str(item.attrs[key])) for key in keys}


def _list_moving_coordinates(
    opened: Sequence[Dataset], chosen: ChosenVariables, blocks: SampleBlocks
) -> Iterator[MovingCoordinate]:
    """Yield the positions that all files have along the samples and along further dimensions."""
    first = opened[0]

    @cache
    def open_coordinate(name: str) -> Source:
        files = zip(map(Path, blocks.paths), opened, strict=True)
        return concatenated([_part(*file, replace(chosen, names=(name,))) for file in files])

    def read(name: str, start: int, stop: int) -> NDArray[Any]:
        return open_coordinate(name).read_field(name, start, stop)

    for name, item in first.coords.variables.items():
        sizes = {str(dim): size for dim, size in item.sizes.items() if dim != chosen.dim}
        # Files may be reordered along a dimension that has its own coordinate.
        if not 0 < len(sizes) < item.ndim or any(dim in first.coords for dim in sizes):
            continue
        is_in_all = all(name in each.coords and each[name].dims == item.dims for each in opened)
        is_position = item.dtype.kind in "iuf" and not calendar_of(item.attrs)
        if is_in_all and is_position and item.size <= MAX_COORDINATE:
            attributes = _describe_coordinate(item)
            yield MovingCoordinate(str(name), sizes, attributes, partial(read, str(name)))


def _describe_slice(opened: Sequence[Any], name: str, chosen: ChosenVariables) -> FieldSlice | None:
    """Return the slice of a NetCDF-4 variable that gives the values of `_part`."""
    variable = opened[0][name]
    # A result of --open is never read in place, but a slice without a path tracks its time axis.
    if not all("hdf5" in each[name].encoding or CONVERTED in each.encoding for each in opened):
        return None
    path = variable.encoding.get("hdf5", "")
    axis = variable.dims.index(chosen.dim) if chosen.dim in variable.dims else None
    if holds_words(variable):
        return FieldSlice(path, "text", axis)
    packings = [chosen.packing(each, name) for each in opened]
    dtype = stored_dtype(np.empty(0, packings[0].meant))
    if packings[0].stays_whole(label=name in chosen.whole):
        return FieldSlice(path, dtype, axis)
    return FieldSlice(path, dtype, axis, packing=tuple(map(StoredPacking.of, packings)))


def _describe(
    opened: Sequence[Any],
    name: str,
    chosen: ChosenVariables,
    blocks: SampleBlocks,
    joined: JoinedGrid,
) -> FieldMetadata:
    dataset = opened[0]
    packing = chosen.packing(dataset, name)
    units = dataset[name].attrs.get("units")
    return {
        **describe_joined(joined, _describe_slice(opened, name, chosen), blocks),
        "units": None if units is None else str(units),
        "reference": reference_of(dataset, name, packed=name in chosen.packed),
        "fill": packing.fill if packing.stays_whole(label=name in chosen.whole) else None,
        "marks": packing.marks,
        "fits_float32": any(chosen.packing(other, name).unpacked is not None for other in opened)
        and all(chosen.packing(other, name).fits_float32 for other in opened),
    }


def is_classic(path: Path) -> bool:
    """Return whether a path is a NetCDF-3 file."""
    return path.is_file() and _signature(path) in _CLASSIC


def _signature(path: Path) -> bytes:
    with reading(path), open(path, "rb") as file:
        return file.read(len(_CDF5))


def _list_groups(path: Path) -> list[str]:
    """Return the paths of the data variables that are in groups, such as "PRODUCT/u"."""
    names: list[str] = []

    def add(name: str, item: Any) -> None:
        if "/" in name and isinstance(item, h5py.Dataset) and not item.is_scale:
            names.append(name)

    if not is_classic(path):
        with reading(path, COPY), open_file(path) as file:
            file.visititems(add)
    return names


def _open_classic(path: Path) -> Any:
    """Open a NetCDF-3 file with SciPy, which maps it into memory."""
    xarray = load_extra("xarray", "reading NetCDF")
    load_extra("scipy.io", "reading NetCDF-3")
    # SciPy warns if a file is collected before its variables; xarray returns copies of them.
    warnings.filterwarnings("ignore", "Cannot close a netcdf_file opened with mmap=True")
    try:
        opened = xarray.open_dataset(
            path, engine="scipy", mask_and_scale=False, decode_times=False, cache=False
        )
    except Exception as error:  # SciPy does not validate the header
        raise unusable(error, path, f"the file may be truncated: {COPY}") from error
    for variable in opened.variables.values():  # the NetCDF library prefills these files
        variable.encoding["unwritten"] = UNWRITTEN.get(variable.dtype.str[1:])
    return opened


def _open(path: Path, group: str = "") -> Any:
    """Open one group of a file as an undecoded xarray dataset; by default the root group."""
    signature = _signature(path)
    if signature in _CLASSIC and not group:
        return _open_classic(path)
    if signature == _CDF5:
        what = "is in the 64-bit data format (CDF-5), which cannot be read"
        raise DataError(
            what,
            file=path,
            remedy=or_opener("convert it: nccopy -k nc4 OLD NEW", "read it with netCDF4"),
        )
    xarray = load_extra("xarray", "reading NetCDF")
    load_extra("h5netcdf", "reading NetCDF")
    unwritten = {}
    with reading(path, COPY), open_file(path) as file:
        if group and not isinstance(file.get(group, getlink=True), h5py.HardLink):
            what = f"has no group {group!r}, which the first file has"
            raise DataError(what, file=path, remedy="shard only files with the same variables")
        members = file[group or "/"]
        listed = str(read_attribute(members, "coordinates")).split()
        for name in members:
            is_link = not isinstance(members.get(name, getlink=True), h5py.HardLink)
            if is_link or hasattr(members[name], "dtype"):
                # no data in other files, and no links to them
                place = f"{group}/{name}".lstrip("/")
                dataset = trusted_dataset(file, place, path, is_read=False)
                if dataset.is_scale:  # xarray reads it when it opens the file
                    ChunkSizeCheck(dataset).check(trusted_dataset(file, place, path))
                if dataset.dtype.kind in "iu":
                    unwritten[name] = fill_value_of(dataset)
                listed += str(read_attribute(dataset, "coordinates")).split()
        for item in map(members.get, set(listed) & set(members)):  # the grids read them
            if isinstance(item, h5py.Dataset) and (item.size or 0) <= MAX_COORDINATE:
                ChunkSizeCheck(item).check(item)
    try:
        # HDF5 refuses to open a file twice with different locking: as in `open_file`
        opened = xarray.open_dataset(
            path,
            engine="h5netcdf",
            group=group or None,
            mask_and_scale=False,
            decode_times=False,
            cache=False,
            driver_kwds={"locking": False} if LOCKING else None,
        )
    except (OSError, RuntimeError, KeyError, ValueError, TypeError, AttributeError) as error:
        raise read_error(error, path) from error
    for name, variable in opened.data_vars.items():
        variable.encoding["hdf5"] = f"{group}/{name}".lstrip("/")
    for name, number in unwritten.items():
        if name in opened.variables:
            opened[name].encoding["unwritten"] = number
    return opened


def _list_unwritten(path: Path, dataset: Any, chosen: ChosenVariables) -> Iterator[str]:
    variables = [dataset[name] for name in chosen.names if "hdf5" in dataset[name].encoding]
    if not variables:
        return
    with reading(path), open_file(path) as file:
        arrays = []
        for variable in variables:
            stored = trusted_dataset(file, variable.encoding["hdf5"], path)
            axis = variable.dims.index(chosen.dim) if chosen.dim in variable.dims else None
            arrays.append((stored, axis))
        for stored, axis in arrays:
            yield find_unwritten(stored, path, axis, arrays).describe()


def _open_decoder(path: Path, variable: Any) -> GzipRows | None:
    """Return a decoder of an xarray variable, if it has exactly the values of its HDF5 dataset."""
    if "hdf5" not in variable.encoding or not variable.encoding.get("zlib"):
        return None
    with open_file(path) as file:
        stored = trusted_dataset(file, variable.encoding["hdf5"], path)
        is_same = (stored.shape, stored.dtype.name) == (variable.shape, variable.dtype.name)
        return open_gzip_rows(stored, path) if is_same else None


def _open_size_check(path: Path, variable: Any, dim: str | None) -> Callable[[int, int], None]:
    """Return a function that checks the chunks of a range of samples, before xarray reads them."""
    if "hdf5" not in variable.encoding or not variable.encoding.get("chunksizes"):
        return lambda start, stop: None
    name = variable.encoding["hdf5"]
    has_samples = dim in variable.dims
    with open_file(path) as file:
        sizes = ChunkSizeCheck(file[name], variable.dims.index(dim) if has_samples else 0)

    def check(start: int, stop: int) -> None:
        with open_file(path) as file:
            sizes.check(file[name], [(start, stop)] if has_samples else None)

    return check


def _part(path: Path, dataset: Any, chosen: ChosenVariables) -> Source:
    dim = chosen.dim
    decoder = cache(lambda name: _open_decoder(path, dataset[name]))
    size_check = cache(lambda name: _open_size_check(path, dataset[name], dim))
    packings = {name: chosen.packing(dataset, name) for name in chosen.names}
    samples = 1 if dim is None else int(dataset.sizes[dim])

    def stored(name: str, start: int, stop: int) -> NDArray[Any]:
        variable = dataset[name]
        try:
            rows = decoder(name) if dim is None or variable.dims[:1] == (dim,) else None
            if rows is None:
                size_check(name)(start, stop)
            if dim is None:
                cut = np.asarray((rows or variable)[()])[None][start:stop]
            elif name in chosen.static:
                cut = np.broadcast_to(variable.values, (stop - start, *variable.shape))
            elif rows is not None:
                cut = rows[start:stop]
            else:  # transposing before loading would make xarray index each element
                cut = variable.variable.isel({dim: slice(start, stop)}).load()
                cut = cut.transpose(dim, ...).values
        except (OSError, RuntimeError, KeyError, ValueError, TypeError) as error:  # also of codecs
            raise read_error(error, path) from error
        return cut

    readers = {}
    for name in chosen.names:
        chunk_rows = dataset[name].encoding.get("preferred_chunks", {}).get(dim, 0)
        array = ChunkedArray(name, partial(stored, name), samples, dataset[name].nbytes, chunk_rows)
        readers[name] = read_by_chunks(array)

    def column(name: str, start: int, stop: int) -> NDArray[Any]:
        cut = readers[name](start, stop)
        if holds_words(dataset[name]):
            return np.ascontiguousarray(cut, object)
        cut = np.ascontiguousarray(cut, cut.dtype.newbyteorder("="))
        return packings[name].decode(cut, whole=name in chosen.whole)

    def read(start: int, stop: int) -> Arrays:
        return {name: column(name, start, stop) for name in chosen.names}

    return Source(
        samples,
        read,
        column=column,
        values=lambda name: beside(dataset, name, dim, chosen.specified),
    )
