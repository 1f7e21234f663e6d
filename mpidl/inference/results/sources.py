"""Adds the source of each sample to a prediction file, and coordinates to its grids."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import chain, count
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.base.extras import load_extra
from mpidl.comm import phases
from mpidl.data.schema.field import Reference, plain_name
from mpidl.data.schema.grid import NO_GRIDS, FieldGrid, GridAxis, GridCoordinate
from mpidl.data.schema.grid_comparison import is_same_step
from mpidl.data.schema.origins import GREGORIAN, SampleCoordinate, SampleOrigins
from mpidl.data.schema.plan import OPEN
from mpidl.data.schema.projection import GridMapping, read_grid_mapping
from mpidl.data.schema.ranges import Indices
from mpidl.data.schema.sequences import PackedArray, to_utf8
from mpidl.data.sources.hdf5_attributes import dimension_names
from mpidl.data.sources.layout.dates import EPOCH, advance_times
from mpidl.data.sources.layout.places import MovingCoordinate
from mpidl.data.storage.hdf5 import h5py
from mpidl.data.storage.scales import NO_VARIABLE
from mpidl.inference.inputs.ids import KEY, SAMPLE, Columns
from mpidl.inference.results.grids import STEP, OutputGrids
from mpidl.task import Task
from mpidl.task.rollout import Rollout

PREFIX = "source_"
TIME = PREFIX + "time"
BOOKKEEPING = ("done", "sums")  # of `PredictionFile`
MONTH = 28 * 86400  # seconds; longer steps vary with the calendar
_TIME_UNITS = re.compile(r"(day|hour|minute|\w*second)s? since \d", re.IGNORECASE)
BLOCK_ROWS = 1 << 16


@dataclass(frozen=True)
class SourceColumns:
    """The origins of a prediction's samples, as arrays of its file.

    Attributes:
        history: For a rollout, the number of frames that are inputs; otherwise 0.
        is_netcdf: Give all arrays dimensions, even if none is a grid.
        steps: The number of forecast steps in the arrays value_NAME; 0 if they have no such axis.
        ahead: The time steps between a model's last input and its target.
        interval: The length of such a step in training; 0 if it is unknown.
        mappings: The dimensions and the grid mapping of each field of the data that has one.
        reserved: The names of other arrays, which the coordinates of the samples must avoid.
        moving: The coordinates of the grid that may differ between the samples.
    """

    origins: SampleOrigins
    grids: OutputGrids
    history: int = 0
    is_netcdf: bool = False
    steps: int = 0
    ahead: int = 0
    interval: float = 0.0
    mappings: tuple[tuple[frozenset[str], GridMapping], ...] = ()
    reserved: frozenset[str] = frozenset()
    moving: tuple[MovingCoordinate, ...] = ()

    @staticmethod
    def of(
        origins: SampleOrigins,
        task: Task,
        given: Mapping[str, FieldGrid],
        steps: int,
        *,
        is_netcdf: bool,
        references: Mapping[str, Reference],
    ) -> SourceColumns:
        """Return the columns of a task's predictions for data with the grids `given`."""
        spec = task.spec
        sources = SourceColumns(origins, OutputGrids(task, given, steps), 0, is_netcdf, steps)
        mappings = tuple(
            (frozenset(axis.title for axis in grid.axes if axis.title), mapping)
            for name, grid in given.items()
            if (mapping := read_grid_mapping(references.get(name, {})))
        )
        reserved = {SAMPLE, KEY, *BOOKKEEPING, "crs", "value", "label", "class"}
        if steps or origins.initial_times or isinstance(task, Rollout):
            reserved |= {STEP, "initial_time", "valid_time"}
        for grid in (*given.values(), *(spec.grids or NO_GRIDS).fields.values()):
            reserved.update(axis.title for axis in grid.axes)
            reserved.update(name for name, item in grid.coordinates.items() if item.axes)
        sources = replace(sources, mappings=mappings, reserved=frozenset(reserved))
        if isinstance(task, Rollout):
            return replace(sources, history=task.options.history)
        series = (spec.plan or OPEN).series
        interval = (spec.grids and spec.grids.step) or (series and series.step) or 0.0
        horizons = (int((field.reference or {}).get("ahead", 0)) for field in spec.features)
        return replace(sources, ahead=max(horizons, default=0), interval=interval)

    @cached_property
    def _paths(self) -> NDArray[np.bytes_]:
        return to_utf8(self.origins.blocks.paths)

    def take(self, samples: Indices) -> Columns:
        """Return the columns of some samples."""
        origins = self.origins
        blocks = origins.blocks
        places = blocks.locate(origins.numbers.take(samples))
        columns: Columns = {}
        if any(blocks.paths):
            columns["file"] = self._paths[blocks.files.values[places.blocks]]
        if blocks.groups:
            columns["group"] = blocks.groups.take(places.blocks)
        if origins.has_rows:
            columns["row"] = places.rows
        if blocks.steps:
            columns["step"] = places.steps
        if origins.times:
            columns["time"] = self._take_times(samples)
        for path, column in origins.ids.items():
            name = path.rpartition("/")[2].replace("\0", "")
            while name in columns:
                name += "_"
            columns[name] = column.take(samples)
        columns = {PREFIX + name: values for name, values in columns.items()}
        for name, coordinate in self._coordinates.items():
            columns.setdefault(name, coordinate.values.take(samples))
        return columns

    @cached_property
    def _coordinates(self) -> dict[str, SampleCoordinate]:
        """The coordinates of the samples, by their names in the file."""
        coordinates = {}
        for name, coordinate in self.origins.sample_coordinates.items():
            key = f"{name}_of_sample" if name in self.reserved or name.startswith(PREFIX) else name
            if plain_name(key):
                coordinates[key] = coordinate
        return coordinates

    def _take_times(self, samples: Indices) -> NDArray[Any]:
        times = self.origins.times
        assert times is not None
        frames = times.length // self.origins.numbers.length
        steps = np.arange(self.history, frames) if 0 < self.history < frames else frames - 1
        positions = np.add.outer(samples * frames, steps)
        return times.take(positions.ravel()).reshape(positions.shape)

    def list_names(self, outputs: Sequence[str]) -> list[str]:
        """Return the names of the columns, except those that the model's outputs have."""
        return [name for name in self.take(np.zeros(1, np.int64)) if name not in outputs]

    def write(self, file: Any, outputs: Sequence[str], is_kept: NDArray[np.bool_] | None) -> None:
        """Write the columns and coordinates into an h5py file whose `outputs` have been created.

        Args:
            is_kept: The samples that the file has; None for all.
        """
        kept = range(self.origins.numbers.length) if is_kept is None else np.flatnonzero(is_kept)
        names = self.list_names(outputs)
        for low in range(0, len(kept), BLOCK_ROWS):
            phases.note_progress()
            block = kept[low : low + BLOCK_ROWS]
            is_range = isinstance(block, range)
            columns = self.take(
                np.arange(block[0], block[-1] + 1) if is_range else np.asarray(block)
            )
            for name in names:
                values = columns[name]
                if not low:
                    _create_column(file, name, len(kept), values, is_netcdf=self.is_netcdf)
                file[name][low : low + len(values)] = values.astype(file[name].dtype)
        if TIME in names and self.origins.times and self.origins.calendar:
            file[TIME].attrs.update(units=EPOCH, calendar=self.origins.calendar)
        coordinates = [name for name in names if name in self._coordinates and name in file]
        for name in coordinates:
            file[name].attrs.update(self._coordinates[name].attributes)
            _hide_invalid_time_units(file[name])
        present = [name for name in outputs if name in file]
        grids = {name: self.grids.describe(name, file[name].shape[1:]) for name in present}
        # xarray needs dimensions also for an unnamed output that has the sizes of a field.
        is_gridded = (
            any(g.names) or self.grids.guessed.has_sizes_of_field(g.shape) for g in grids.values()
        )
        if self.is_netcdf or coordinates or any(is_gridded):
            taken = {*file, *(name for grid in grids.values() for name in grid.names)}
            names += self._write_times(file, np.asarray(kept, np.int64), taken)
            self._attach_dimensions(file, grids, names)
            for coordinate in self.moving:
                _write_moving(file, coordinate, present, np.asarray(kept))

    def _write_times(self, file: Any, samples: Indices, taken: Collection[str]) -> list[str]:
        """Write the initial and the valid time of each forecast, and return their names."""
        origins = self.origins
        if origins.times is None or not len(samples):
            return []
        valid = self._take_times(samples)
        frames = origins.times.length // origins.numbers.length
        if 0 < self.history < frames:
            initial = origins.times.take(samples * frames + self.history - 1)
        elif origins.initial_times:
            initial = origins.initial_times.take(samples)
        elif self.ahead and self.interval:  # the origins lack `initial_times`
            initial = self._advance(valid, -self.ahead)
        else:
            return []
        if self.ahead and self.interval:
            if origins.forecast_times:
                valid = origins.forecast_times.take(samples)
            valid = self._find_valid_times(initial, valid)
        times = {
            "initial_time": (initial, "forecast_reference_time"),
            "valid_time": (valid, "time"),
        }
        names = [name for name in times if name not in taken]
        for name in names:
            values, meaning = times[name]
            dataset = file.create_dataset(name, data=values, track_times=False)
            if origins.calendar:
                dataset.attrs.update(units=EPOCH, calendar=origins.calendar, standard_name=meaning)
        return names

    def _find_valid_times(self, initial: NDArray[Any], of_source: NDArray[Any]) -> NDArray[Any]:
        """Advance the initial times, but keep the data's own, such as Monday after Friday."""
        if self.steps:
            leads = range(self.ahead, self.ahead * self.steps + 1, self.ahead)
            return np.stack([self._advance(initial, lead) for lead in leads], axis=1)
        if self.grids.has_labels:
            return of_source
        advanced = self._advance(initial, self.ahead)
        gaps = np.diff(np.unique(initial))
        if len(gaps) and is_same_step(float(np.median(gaps)), self.interval):
            return np.where(np.isin(of_source, initial), of_source, advanced)
        return advanced

    def _advance(self, times: NDArray[Any], steps: int) -> NDArray[Any]:
        return advance_times(times, steps, self.interval, self.origins.calendar)

    def _attach_dimensions(
        self, file: Any, grids: Mapping[str, FieldGrid], sources: Sequence[str]
    ) -> None:
        """Give every array dimension scales, as NetCDF-4 requires."""
        arrays = [name for name in file if name != SAMPLE]
        for name in BOOKKEEPING if self.is_netcdf else ():
            if name in file:  # NetCDF readers skip it, and h5py finds it as in other files
                file[name].make_scale(f"{NO_VARIABLE}{len(file[name]):10}")
                arrays.remove(name)
        file[SAMPLE].make_scale(SAMPLE)
        dimensions = {axis.title for grid in grids.values() for axis in grid.axes}
        writer = _CoordinateWriter(file, self._describe_steps(), dimensions, self.is_netcdf)
        for name in sorted(arrays, key=lambda name: name not in grids):
            shape = file[name].shape
            if name in grids:
                listed = [*sources, *writer.attach(name, grids[name])]
                file[name].attrs["coordinates"] = " ".join(n for n in listed if " " not in n)
                if self.is_netcdf and (mapping := self._find_mapping(grids[name])):
                    file[name].attrs["grid_mapping"] = writer.write_mapping(mapping)
            elif name in sources:
                writer.attach(name, FieldGrid(tuple(GridAxis(STEP, size) for size in shape[1:])))
            else:
                writer.attach(name, FieldGrid(tuple(GridAxis("", size) for size in shape)))

    def _find_mapping(self, grid: FieldGrid) -> GridMapping:
        """Return the grid mapping of the fields on an output's map, if they agree."""
        names = {axis.title for axis in grid.axes if axis.meaning not in ("time", "channel")}
        mappings = [mapping for axes, mapping in self.mappings if names & axes]
        return mappings[0] if mappings and mappings.count(mappings[0]) == len(mappings) else {}

    def _describe_steps(self) -> dict[str, GridCoordinate]:
        """Return the coordinate of a forecast's steps: hours, if they are of fixed length."""
        if not self.steps:
            return {}
        steps: NDArray[Any] = np.arange(1, self.steps + 1)
        attributes = {"long_name": "forecast step"}
        if self.origins.calendar and 0 < self.ahead * self.interval < MONTH:
            steps = steps * self.ahead * self.interval / 3600
            attributes = {"standard_name": "forecast_period", "units": "hours"}
        return {STEP: GridCoordinate(PackedArray.of(steps), attributes)}

    def with_dates(self, columns: Columns, *, as_text: bool) -> Columns:
        """Return the columns with the times as datetime64, or as ISO 8601 strings."""
        calendars = {n: item.attributes.get("calendar") for n, item in self._coordinates.items()}
        calendars[TIME] = self.origins.calendar if self.origins.times else ""
        return columns | {
            name: _to_dates(columns[name], calendar, as_text=as_text)
            for name, calendar in calendars.items()
            if calendar and name in columns
        }


def _write_moving(
    file: Any, coordinate: MovingCoordinate, outputs: Sequence[str], samples: Indices
) -> None:
    """Write a coordinate for each sample, if an output has its dimensions and the grid lacks it."""
    name = coordinate.name
    sizes = {SAMPLE: len(samples), **coordinate.sizes}
    owners = [
        file[output]
        for output in outputs
        if sizes.items() <= set(zip(dimension_names(file[output]), file[output].shape, strict=True))
    ]
    if not (owners and name.isidentifier()) or name in file:
        return
    dtype = np.result_type(coordinate.read(0, 1), np.float32)
    dataset = file.create_dataset(name, tuple(sizes.values()), dtype, track_times=False)
    step = 1 + BLOCK_ROWS * len(samples) // dataset.size
    for low in range(0, len(samples), step):
        phases.note_progress()
        rows = samples[low : low + step]
        dataset[low : low + step] = coordinate.read(rows[0], rows[-1] + 1)[rows - rows[0]]
    dataset.attrs.update(coordinate.attributes)
    _hide_invalid_time_units(dataset)
    for axis, dimension in enumerate(sizes):
        dataset.dims[axis].attach_scale(file[dimension])
    for owner in owners:
        owner.attrs["coordinates"] += f" {name}"


def _to_dates(seconds: NDArray[Any], calendar: str, *, as_text: bool) -> NDArray[Any]:
    if calendar in GREGORIAN:
        if seconds.dtype.kind == "i":
            dates = seconds.astype("M8[s]")
        else:
            dates = np.rint(seconds * 1e6).astype("M8[us]")
        return dates.astype("S") if as_text else dates
    try:
        moments = load_extra("cftime", "writing dates").num2date(seconds, EPOCH, calendar)
    except ValueError:  # an unknown calendar
        return seconds
    return to_utf8(moment.isoformat() for moment in moments.flat).reshape(seconds.shape)


def _hide_invalid_time_units(dataset: Any) -> None:
    """Rename units such as "minutes since start", with which xarray cannot open the file."""
    units = dataset.attrs.get("units", "")
    if "since" in units and not _TIME_UNITS.match(units):
        dataset.attrs["original_units"] = dataset.attrs.pop("units")


def _create_column(
    file: Any, name: str, rows: int, block: NDArray[Any], *, is_netcdf: bool
) -> None:
    dtype = block.dtype
    options: dict[str, Any] = {}
    if dtype.kind == "S" and is_netcdf:  # NetCDF 4.9.0 crashes on strings of a fixed length
        dtype = h5py.string_dtype()
    elif dtype.kind == "S":  # paths repeat
        dtype = h5py.string_dtype("utf-8", dtype.itemsize)
        options = {"chunks": (min(rows, 1024),), "compression": 1}
    file.create_dataset(name, (rows, *block.shape[1:]), dtype, track_times=False, **options)


class _CoordinateWriter:
    """Writes each dimension and coordinate of an h5py file once.

    Args:
        defaults: The coordinates of dimensions for which a grid has none.
        reserved: The dimensions of all arrays. No auxiliary coordinate takes one of these names.
    """

    def __init__(
        self,
        file: Any,
        defaults: Mapping[str, GridCoordinate],
        reserved: Collection[str],
        is_netcdf: bool,
    ) -> None:
        self._is_netcdf = is_netcdf
        self._file = file
        self._reserved = reserved
        self._defaults = defaults
        self._contents: dict[str, object] = {}  # what has been written under each name

    def attach(self, name: str, grid: FieldGrid) -> list[str]:
        """Give an array its dimensions, and return the names of its auxiliary coordinates.

        Args:
            grid: Its axes, except that of the samples.
        """
        dataset = self._file[name]
        leading = dataset.ndim - len(grid.axes)
        dimensions = [SAMPLE] if leading else []
        variable = name.removeprefix("value_").removeprefix("valid_")
        for number, axis in enumerate(grid.axes):
            names = []
            if axis.title and axis.title not in dimensions:
                names = [axis.title, f"{axis.title}_{variable}"]
            names = [each for each in names if each not in dimensions]
            names.append(f"{name}_axis_{len(dimensions)}")
            coordinate = grid.along(number) or self._defaults.get(axis.title)
            dimensions.append(self._write_dimension(names, axis, coordinate))
        self._attach_scales(dataset, dimensions)
        auxiliary = []
        for key, coordinate in grid.coordinates.items():
            if key not in grid.names and plain_name(key):
                along = [dimensions[leading + axis] for axis in coordinate.axes]
                names = [f"{key}_{variable}"]
                if key not in self._reserved:
                    names.insert(0, key)
                chosen = self._choose(names, (along, coordinate.values))
                if chosen not in self._file:
                    shape = [grid.shape[axis] for axis in coordinate.axes]
                    written = self._write(chosen, coordinate, shape)
                    self._attach_scales(written, along)
                    _hide_invalid_time_units(written)
                auxiliary.append(chosen)
        return auxiliary

    def write_mapping(self, mapping: GridMapping) -> str:
        """Write a grid mapping variable (CF 5.6), and return its name."""
        name = self._choose(["crs"], mapping)
        if name not in self._file:
            variable = self._file.create_dataset(name, data=np.int32(0), track_times=False)
            variable.attrs.update({k: v for k, v in mapping.items() if k[:1] not in ("", "_")})
        return name

    def _choose(self, names: Sequence[str], content: object) -> str:
        """Return the first of these names that has this content, or is free."""
        numbered = (f"{names[-1].replace('/', '.')}_{number}" for number in count(2))
        name = next(
            name
            for name in filter(plain_name, chain(names, numbered))
            if name not in self._file or self._contents.get(name) == content
        )
        self._contents[name] = content
        return name

    def _write_dimension(
        self, names: Sequence[str], axis: GridAxis, coordinate: GridCoordinate | None
    ) -> str:
        if coordinate is not None and coordinate.values.length == axis.size:
            name = self._choose(names, coordinate.values)
            if name not in self._file:
                # xarray reads the strings of a selected axis as bytes.
                self._write(
                    name, coordinate, [axis.size], as_bytes=bool(axis.picked_as)
                ).make_scale(name)
            return name
        if axis.name == STEP and STEP in self._contents and self._file[STEP].size == axis.size:
            return STEP  # the times of a rollout share the dimension of its frames
        name = self._choose(names, axis.size)
        if name not in self._file:
            scale = self._file.create_dataset(name, (axis.size,), "f4", track_times=False)
            scale.make_scale(f"{NO_VARIABLE}{axis.size:10}")
        return name

    def _write(
        self, name: str, coordinate: GridCoordinate, shape: Sequence[int], *, as_bytes: bool = False
    ) -> Any:
        values = coordinate.values.values.reshape(shape)
        if values.dtype.kind == "S" and self._is_netcdf:
            values = values.astype(h5py.string_dtype())
        dataset = self._file.create_dataset(name, data=values, track_times=False)
        dataset.attrs.update(coordinate.attributes)
        if values.dtype.kind == "S" and not as_bytes:
            dataset.attrs["_Encoding"] = "utf-8"
        return dataset

    def _attach_scales(self, dataset: Any, dimensions: Sequence[str]) -> None:
        for axis, dimension in enumerate(dimensions):
            dataset.dims[axis].attach_scale(self._file[dimension])
