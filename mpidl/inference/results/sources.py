"""Adds the source of each sample to a prediction file, and coordinates to its grids."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.comm import phases
from mpidl.data.schema.description import GREGORIAN, GridCoordinate, SampleOrigins
from mpidl.data.schema.field import plain_name
from mpidl.data.schema.ranges import Indices
from mpidl.data.schema.sequences import PackedArray, to_utf8
from mpidl.data.sources.layout.dates import EPOCH
from mpidl.data.storage.hdf5 import h5py
from mpidl.extras import load_extra
from mpidl.inference.inputs.ids import SAMPLE, Columns

PREFIX = "source_"
TIME = PREFIX + "time"
BOOKKEEPING = ("done", "sums")  # of `PredictionFile`
MONTH = 28 * 86400  # seconds; longer steps vary with the calendar
BLOCK_ROWS = 1 << 16
# Marks a dimension without values (NetCDF-4 Format Specification, "Dimensions with HDF5 Scales")
_NO_VARIABLE = "This is a netCDF dimension but not a netCDF variable."


@dataclass(frozen=True)
class SourceColumns:
    """The origins of a prediction's samples, as arrays of its file.

    Attributes:
        history: For a rollout, the number of frames that are inputs; otherwise 0.
        time_axes: For a rollout, the time axis of each field.
        is_netcdf: Give all arrays dimensions, even if none is a grid.
        steps: The number of forecast steps in the arrays value_NAME; 0 if they have no such axis.
        lead_seconds: The time between these steps; 0 if it is unknown.
    """

    origins: SampleOrigins
    history: int = 0
    time_axes: Mapping[str, int] | None = None
    is_netcdf: bool = False
    steps: int = 0
    lead_seconds: float = 0.0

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
            frames = origins.times.length // origins.numbers.length
            steps = np.arange(self.history, frames) if 0 < self.history < frames else frames - 1
            positions = np.add.outer(samples * frames, steps)
            columns["time"] = origins.times.take(positions.ravel()).reshape(positions.shape)
        for path, column in origins.ids.items():
            name = path.rpartition("/")[2].replace("\0", "")
            while name in columns:
                name += "_"
            columns[name] = column.take(samples)
        return {PREFIX + name: values for name, values in columns.items()}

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
                    _create_column(file, name, len(kept), values)
                file[name][low : low + len(values)] = values.astype(file[name].dtype)
        if TIME in names and self.origins.times and self.origins.calendar:
            file[TIME].attrs.update(units=EPOCH, calendar=self.origins.calendar)
        grids = {
            name: self._name_axes(name, file[name].shape[1:]) for name in outputs if name in file
        }
        if self.is_netcdf or any(map(any, grids.values())):
            self._attach_dimensions(file, grids, names)

    def _name_axes(self, output: str, shape: tuple[int, ...]) -> list[str]:
        """Return the dimensions of a label or feature whose sizes an output has; "" for others."""
        if self.steps and output.startswith("value_"):
            return ["step", *replace(self, steps=0)._name_axes(output, shape[1:])]
        fields = self.origins.dimensions
        masked = re.sub("^valid_", "value_", output)
        ordered = sorted(fields, key=lambda name: masked != f"value_{name.removesuffix('_past')}")
        for name in ordered if output.partition("_")[0] not in ("embedding", "top") else ():
            axes = list(fields[name])
            if self.time_axes is not None:
                if name not in self.time_axes:
                    continue
                time, steps = axes.pop(self.time_axes[name])
                axes.insert(0, (time or "step", steps - self.history))
            named = [axis for axis in axes if axis[0]]
            for candidate in (axes, named, named[-2:], named[:2]):
                sizes = tuple(size for _, size in candidate)
                if sizes == shape or (len(sizes) > 1 and sizes == shape[: len(sizes)]):
                    return [axis for axis, _ in candidate] + [""] * (len(shape) - len(sizes))
                if len(sizes) > 1 and sizes == shape[-len(sizes) :]:
                    return [""] * (len(shape) - len(sizes)) + [axis for axis, _ in candidate]
        return [""] * len(shape)

    def _attach_dimensions(
        self, file: Any, grids: Mapping[str, list[str]], sources: Sequence[str]
    ) -> None:
        """Give every array dimension scales, as NetCDF-4 requires."""
        arrays = [name for name in file if name != SAMPLE]
        for name in BOOKKEEPING if self.is_netcdf else ():
            if name in file:  # NetCDF readers skip it, and h5py finds it as in other files
                file[name].make_scale(f"{_NO_VARIABLE}{len(file[name]):10}")
                arrays.remove(name)
        coordinates = {**self.origins.coordinates, **self._describe_steps()}
        file[SAMPLE].make_scale(SAMPLE)
        for name in arrays:
            dataset = file[name]
            axes = [SAMPLE, *grids.get(name, ["step"])] if name in (*grids, *sources) else []
            for axis, size in enumerate(dataset.shape):
                dimension = "".join(axes[axis : axis + 1])
                is_free = plain_name(dimension) and dimension not in (*arrays, *axes[:axis])
                if not is_free or (dimension in file and len(file[dimension]) != size):
                    dimension = f"{name}_axis_{axis}"
                if dimension not in file:
                    _create_scale(file, dimension, size, coordinates.get(dimension))
                dataset.dims[axis].attach_scale(file[dimension])
            if name in grids:
                dataset.attrs["coordinates"] = " ".join(n for n in sources if " " not in n)

    def _describe_steps(self) -> dict[str, GridCoordinate]:
        """Return the coordinate of a forecast's steps: hours, if they are of fixed length."""
        if not self.steps:
            return {}
        steps: NDArray[Any] = np.arange(1, self.steps + 1)
        attributes = {"long_name": "forecast step"}
        if 0 < self.lead_seconds < MONTH:
            steps = steps * self.lead_seconds / 3600
            attributes = {"standard_name": "forecast_period", "units": "hours"}
        return {"step": GridCoordinate(PackedArray.of(steps), attributes)}

    def with_dates(self, columns: Columns, *, as_text: bool) -> Columns:
        """Return the columns with the times as datetime64, or as ISO 8601 strings."""
        calendar = self.origins.calendar
        if TIME not in columns or not (calendar and self.origins.times):
            return columns
        seconds = columns[TIME]
        if calendar in GREGORIAN:
            dates = (
                seconds.astype("M8[s]")
                if seconds.dtype.kind == "i"
                else np.rint(seconds * 1e6).astype("M8[us]")
            )
            return columns | {TIME: dates.astype("S") if as_text else dates}
        try:
            moments = load_extra("cftime", "writing dates").num2date(seconds, EPOCH, calendar)
        except ValueError:  # an unknown calendar
            return columns
        return columns | {TIME: to_utf8(m.isoformat() for m in moments.flat).reshape(seconds.shape)}


def _create_column(file: Any, name: str, rows: int, block: NDArray[Any]) -> None:
    dtype = block.dtype
    options: dict[str, Any] = {}
    if dtype.kind == "S":  # paths repeat
        dtype = h5py.string_dtype("utf-8", dtype.itemsize)
        options = {"chunks": (min(rows, 1024),), "compression": 1}
    file.create_dataset(name, (rows, *block.shape[1:]), dtype, track_times=False, **options)


def _create_scale(file: Any, name: str, size: int, coordinate: GridCoordinate | None) -> None:
    if coordinate is None or coordinate.values.length < size:
        scale = file.create_dataset(name, (size,), "f4", track_times=False)
        scale.make_scale(f"{_NO_VARIABLE}{size:10}")
        return
    # A rollout predicts the last steps of a time coordinate.
    scale = file.create_dataset(name, data=coordinate.values.values[-size:], track_times=False)
    scale.make_scale(name)
    scale.attrs.update(coordinate.attributes)
