"""What a `Source` knows about the place of its samples in the files."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.description import SampleBlocks
from mpidl.data.schema.ranges import Indices
from mpidl.errors import DataError

TRAJECTORY = "trajectory"
PLACE_NAMES = ("file", "group", "row", TRAJECTORY)  # usable like columns, as in --group
_ID = re.compile(r"(?i)(.*[_.])?(u?u?ids?|keys?|names?)")
_RUN = re.compile(
    r"(?i)i?(run|case|sim|simulation|member|traj|trajectory|realization|experiment|episode)"
    r"[ _]?(id|no|number|index)?"
)


@dataclass(frozen=True)
class WindowPlaces:
    """The ordered time steps from which windows are cut.

    Attributes:
        numbers: The source number of each step.
        stops: The end of each run of steps without a gap.
        selected: The steps that --rows selects.
        ahead: The forecast horizon; None if the windows have no labels.
        interval: The usual time between steps.
        has_omissions: Whether options leave out further steps.
        skips: The steps that follow missing ones within a run.
    """

    numbers: Indices
    stops: Indices
    selected: range
    frames: int
    ahead: int | None
    times: NDArray[Any] | None = None
    interval: float = 0.0
    has_omissions: bool = False
    skips: Indices | None = None

    def positions(self, numbers: Indices) -> Indices:
        """Return the position among the ordered steps of some source numbers."""
        inverse = np.empty(self.numbers.max() + 1, np.int64)
        inverse[self.numbers] = np.arange(len(self.numbers))
        return inverse[numbers]


@dataclass(frozen=True)
class MovingCoordinate:
    """A coordinate of the grid that each row has for itself, such as XLAT in a moving WRF nest.

    Attributes:
        sizes: The dimensions of one row.
        read: Returns the values of the rows [start, stop).
    """

    name: str
    sizes: Mapping[str, int]
    attributes: Mapping[str, str]
    read: Callable[[int, int], NDArray[Any]]


@dataclass(frozen=True)
class SourcePlaces:
    """The files and ids of a source. Selecting samples does not change it.

    Attributes:
        has_rows: False if each sample is a whole file or group.
        column: Returns a column as it is written, with one value for each row of the files. It
            raises `KeyError` for an unknown name.
        columns: The names of all columns, if the files are tables.
        ids: The columns that identify samples.
        calendar: The CF calendar, if the time coordinate holds dates.
        has_table: Whether a table lists the samples of HDF5 files.
        times: Like `column`, but returns dates as seconds since 1970, and their calendar or "".
        grouped_by: The column or place whose groups the split keeps together.
        groups: The group of each source number, if `grouped_by` is set.
        find_bad_cell: Returns the error for a field's first unusable cell in some rows of a table.
        coordinates: The attributes of each coordinate with one value per row, by name.
        moving: The coordinates with several values per row. Datasets do not store them.
        field_blocks: The blocks of the fields that come from other files than `blocks`.
    """

    blocks: SampleBlocks
    has_rows: bool = True
    column: Callable[[str], NDArray[Any]] | None = None
    ids: tuple[str, ...] = ()
    calendar: str = ""
    windows: WindowPlaces | None = None
    has_table: bool = False
    times: Callable[[str], tuple[NDArray[Any], str]] | None = None
    grouped_by: str = ""
    groups: Indices | None = None
    find_bad_cell: Callable[[str, list[int]], DataError | None] | None = None
    coordinates: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    moving: tuple[MovingCoordinate, ...] = ()
    field_blocks: Mapping[str, SampleBlocks] = field(default_factory=dict)
    columns: tuple[str, ...] = ()

    def codes(self, name: str, numbers: Indices) -> Indices:
        """Return an integer for the file, group, row or trajectory of some source numbers."""
        blocks = self.blocks
        places = blocks.locate(numbers)
        if name == "file":
            return blocks.files.values[places.blocks]
        if name == "row":
            return places.rows
        if name == TRAJECTORY and blocks.steps:
            return self.rows_of(numbers)
        return places.blocks

    def rows_of(self, numbers: Indices) -> Indices:
        """Return the index in a `column` of some source numbers."""
        blocks = self.blocks
        if blocks.steps is None:
            return numbers
        block = blocks.locate(numbers).blocks
        earlier = np.cumsum(blocks.rows.values) - blocks.rows.values
        return earlier[block] + (numbers - blocks.starts[block]) // blocks.steps.values[block]


def is_run_name(name: str) -> bool:
    """Return whether a column has a name such as "run" or "sim_id"."""
    return _RUN.fullmatch(name) is not None


def is_id_name(name: str) -> bool:
    """Return whether a column or array has a name such as "id" or "trace_name"."""
    return _ID.fullmatch(name) is not None
