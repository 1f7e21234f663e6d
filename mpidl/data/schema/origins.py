"""Records the file, row, id and time of each sample, so that predictions can be joined to it."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Literal

import msgspec

from mpidl.data.schema.description import FEW_BLOCKS, SampleBlocks
from mpidl.data.schema.grid import (
    MAX_COORDINATE,
    FieldGrid,
    GridAxis,
    GridCoordinate,
    StoredGrids,
)
from mpidl.data.schema.sequences import IntSequence, PackedColumn

MAX_BLOCKS_PER_SAMPLE = 1 << 16  # a split lists the blocks of the other splits too
GREGORIAN = ("standard", "gregorian", "proleptic_gregorian")  # CF calendars of ordinary dates


class SampleCoordinate(msgspec.Struct, frozen=True):
    """A coordinate along the samples, such as a level of a stacked index, with CF attributes."""

    values: PackedColumn
    attributes: dict[Literal["units", "calendar", "standard_name", "long_name"], str] = {}


class SampleOrigins(msgspec.Struct, frozen=True, omit_defaults=True):
    """Where each sample of a dataset comes from, so that predictions can be joined to it.

    Attributes:
        blocks: The files, as the user named them; the path "" stands for all files together.
        numbers: The source number of each sample; for a window, of its first step.
        has_rows: False if each sample is a whole file or group.
        ids: The id columns.
        times: The time of each sample, or of its label. A window without a label has one time per
            step.
        calendar: The CF calendar, if the times are seconds since 1970.
        dimensions: The name and length of each axis of a field; "" is an unnamed axis.
        coordinates: By dimension, if the manifest has no `grids`; see `with_grids`.
        initial_times: The time of the last step of each window, if the windows have labels.
        forecast_times: The time for which each forecast is valid, if some differ from `times`.
        grouped_by: The id or place whose groups the split has kept together, as in `--group`.
        groups: A number for the group of each sample, if `grouped_by` is set.
        sample_coordinates: By name. A window has the coordinates of its last input step.
    """

    blocks: SampleBlocks
    numbers: IntSequence
    has_rows: bool = True
    ids: dict[str, PackedColumn] = {}
    times: PackedColumn | None = None
    calendar: str = ""
    dimensions: dict[str, tuple[tuple[str, int], ...]] = {}
    coordinates: dict[str, GridCoordinate] = {}
    initial_times: PackedColumn | None = None
    forecast_times: PackedColumn | None = None
    grouped_by: str = ""
    groups: IntSequence | None = None
    sample_coordinates: dict[str, SampleCoordinate] = {}

    def __post_init__(self) -> None:
        count = self.numbers.length
        if self.blocks.files.length > max(FEW_BLOCKS, count * MAX_BLOCKS_PER_SAMPLE):
            raise ValueError(
                f"{self.blocks.files.length:,} blocks are too many for {count} samples"
            )
        low, high = self.numbers.extent
        if not count or low < 0 or high >= self.blocks.starts[-1]:
            raise ValueError("the samples are outside their files")
        has_times = self.times is None or self.times.length % count == 0
        columns = [*self.ids.values(), self.initial_times, self.forecast_times, self.groups]
        columns += [coordinate.values for coordinate in self.sample_coordinates.values()]
        if not has_times or any(column and column.length != count for column in columns):
            raise ValueError("ids and times must have a value for each sample")

    def with_grids(
        self, grids: StoredGrids, shapes: Mapping[str, tuple[int, ...]]
    ) -> SampleOrigins:
        """Return the origins with the axes of the fields `shapes`; earlier fields keep a name."""
        dimensions = dict(self.dimensions)
        coordinates: dict[str, GridCoordinate] = {}
        for field in filter(grids.fields.__contains__, shapes):
            grid = grids.fields[field]
            axes = [("", size) for size in shapes[field][: -len(grid.axes)]]
            for number, axis in enumerate(grid.axes):
                name = axis.title
                if coordinate := grid.along(number):
                    if coordinates.get(name, coordinate).values != coordinate.values:
                        name = f"{name}_{field}"
                    coordinates[name] = coordinate
                axes.append((name, axis.size))
            dimensions[field] = tuple(axes)
        coordinates = self.coordinates | coordinates
        return msgspec.structs.replace(self, dimensions=dimensions, coordinates=coordinates)

    def to_grids(self, windows: Collection[str]) -> dict[str, FieldGrid]:
        """Return `dimensions` as grids, for a dataset whose manifest has no `grids`.

        Args:
            windows: The fields whose first axis has the steps of a sliding window.
        """
        grids = {}
        for field, dimensions in self.dimensions.items():
            axes = tuple(GridAxis(name, size, picked_as=name) for name, size in dimensions)
            axes = axes[1:] if field in windows else axes
            coordinates = {}
            for number, axis in enumerate(axes):
                coordinate = self.coordinates.get(axis.name)
                if coordinate and coordinate.values.length == axis.size <= MAX_COORDINATE:
                    coordinates[axis.name] = msgspec.structs.replace(coordinate, axes=(number,))
            grids[field] = FieldGrid(axes, coordinates)
        return grids
