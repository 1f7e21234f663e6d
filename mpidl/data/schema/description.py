"""Describes samples by their place in the source files, and fields as slices of arrays.

A block is a range of rows in one file or HDF5 group. If each row is a trajectory, its time steps
are the samples. The samples of all blocks are numbered from 0, and a split is a sequence of these
source numbers. `SampleBlocks` maps a source number back to its block, row and time step.

For example, a.h5 has an array of 2 trajectories with 10 steps each, and b.h5 has 3 more. These two
blocks have the source numbers 0 to 19 and 20 to 49, so number 34 is step 4 of row 1 of b.h5. If
the array has the shape (row, step, channel, x), the `FieldSlice` with `sample_axis=0`,
`time_axis=1` and `order=(1, 0)` reads that sample as `array[1, 4].T`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import Annotated, Literal, NamedTuple

import msgspec
import numpy as np
from msgspec import Meta
from numpy.typing import ArrayLike

from mpidl.data.schema.grid import (
    AxisNumber,
    GridAlignment,
    Picks,
)
from mpidl.data.schema.packing import StoredPacking
from mpidl.data.schema.ranges import Indices
from mpidl.data.schema.sequences import IntSequence, PackedArray, PackedColumn, to_utf8

MAX_BLOCKS = 1 << 26
FEW_BLOCKS = 1 << 20  # up to here, their number is not compared with the size of the dataset
MAX_PICKED = 1 << 26  # positions along one axis


def block_key(file: int, group: str) -> str:
    """Return the key of an array, from its index in `SampleBlocks.paths` and its HDF5 group."""
    return f"{file}:{group}"


class SamplePlaces(NamedTuple):
    """The block of some samples, and their row and time step in its array."""

    blocks: Indices
    rows: Indices
    steps: Indices


class SampleBlocks(
    msgspec.Struct, frozen=True, dict=True, forbid_unknown_fields=True, omit_defaults=True
):
    """Blocks of consecutive samples, each within one file or group.

    Attributes:
        paths: The files.
        files: Index in `paths` of each block.
        rows: Number of rows of each block.
        groups: HDF5 path of each block; None for whole files.
        first: First row of each block in its array; None for 0.
        steps: Time steps in each row of a block, if the source numbers count these steps.
    """

    paths: tuple[str, ...]
    files: IntSequence
    rows: IntSequence
    groups: PackedArray | None = None
    first: IntSequence | None = None
    steps: IntSequence | None = None

    def __post_init__(self) -> None:
        columns = (self.rows, self.groups, self.first, self.steps)
        if any(column and column.length != self.files.length for column in columns):
            raise ValueError("the columns of the blocks must have equal lengths")
        if not 0 < self.files.length <= MAX_BLOCKS:
            raise ValueError(f"there must be 1 to {MAX_BLOCKS:,} files or groups")
        numbers = (self.files, self.rows, self.first, self.steps)
        is_negative = any(column and column.extent[0] < 0 for column in numbers)
        if is_negative or self.files.extent[1] >= len(self.paths):
            raise ValueError("a file or row of the blocks is out of range")
        if self.groups and not self.groups.dtype.startswith("|S"):
            raise ValueError("the groups must be strings")

    @staticmethod
    def of(
        paths: Sequence[object],
        rows: ArrayLike,
        *,
        files: ArrayLike | None = None,
        groups: Sequence[str] = (),
        first: Sequence[int] = (),
    ) -> SampleBlocks:
        """Return the blocks with these columns; by default there is one block per file."""
        return SampleBlocks(
            tuple(map(str, paths)),
            IntSequence.of(range(len(paths)) if files is None else files),
            IntSequence.of(rows),
            PackedArray.of(to_utf8(groups)) if any(groups) else None,
            IntSequence.of(first) if any(first) else None,
        )

    @cached_property
    def starts(self) -> Indices:
        """Return the first source number of each block, followed by the total."""
        return np.append(0, np.cumsum(self.rows.values * (self.steps.values if self.steps else 1)))

    def locate(self, numbers: Indices) -> SamplePlaces:
        blocks = self.starts.searchsorted(numbers, "right") - 1
        length = self.steps.values[blocks] if self.steps else 1
        rows, steps = np.divmod(numbers - self.starts[blocks], length)
        return SamplePlaces(blocks, rows + self.first.values[blocks] if self.first else rows, steps)

    def per_sample(self, values: ArrayLike) -> Indices:
        """Repeat one value per block for each of its samples."""
        return np.repeat(values, np.diff(self.starts))

    def file(self, block: int) -> str:
        return self.paths[int(self.files.values[block])]

    def group(self, block: int) -> str:
        return str(self.groups.values[block].decode(errors="replace")) if self.groups else ""

    def key(self, block: int) -> str:
        return block_key(int(self.files.values[block]), self.group(block))

    def reordered(self, numbers: Indices) -> SampleBlocks:
        """Return the blocks whose sample i has the source number numbers[i]."""
        places = self.locate(numbers)
        is_start = (np.diff(places.blocks) != 0) | (np.diff(places.rows) != 1)
        starts = np.append(0, np.flatnonzero(is_start) + 1)
        return SampleBlocks.of(
            self.paths,
            np.diff(starts, append=len(numbers)),
            files=self.files.values[places.blocks[starts]],
            groups=[self.group(block) for block in places.blocks[starts]],
            first=places.rows[starts].tolist(),
        )

    def name(self, number: int) -> str:
        """Return the group and file of a sample, for messages."""
        block = int(self.locate(np.array([number])).blocks[0])
        return (f"{self.group(block)!r} in " if self.groups else "") + self.file(block)


class FieldSlice(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The slice of an HDF5 dataset that is one field of a sample, and its conversions in order.

    Attributes:
        path: Path of the HDF5 dataset, relative to the group of a block.
        dtype: The dtype of the stored numbers, or "text".
        sample_axis: The axis that the row indexes; None if all rows share the whole array.
        time_axis: The axis that the time step indexes; None if all steps share the row.
        members: Members of a compound dtype. Several become a new last axis.
        is_complex: Whether real and imaginary parts become a new last axis.
        packing: Scale and offset in each of `SampleBlocks.paths`.
        coding: How classes are stored: one-hot, with a last axis of length 1, or as names.
        order: Permutation of the axes that remain.
        pad: The value that fills a smaller array up to the field's shape.
        blocks: Index in `SampleTable.blocks`.
        picks: Some axes of the HDF5 dataset, each with the only positions that are read.
        alignments: By `block_key`, what first turns an HDF5 dataset into the layout of the others.
    """

    path: str
    dtype: Annotated[str, Meta(pattern=r"^(u?int(8|16|32|64)|float(16|32|64)|text)\Z")]
    sample_axis: AxisNumber | None = 0
    time_axis: AxisNumber | None = None
    members: tuple[str, ...] = ()
    is_complex: bool = False
    packing: tuple[StoredPacking, ...] = ()
    coding: Literal["", "one-hot", "column", "names"] = ""
    order: tuple[AxisNumber, ...] = ()
    pad: float | Literal["nan", "inf", "-inf"] | None = None
    blocks: Annotated[int, Meta(ge=0)] = 0
    picks: Picks = ()
    alignments: dict[str, GridAlignment] = {}

    @property
    def is_numeric(self) -> bool:
        """Return whether the HDF5 dataset holds plain numbers."""
        return not (self.members or self.is_complex or self.dtype == "text")

    @property
    def keeps_layout(self) -> bool:
        """Return whether a sample is an unchanged row or array, apart from unpacking."""
        is_changed = self.coding or self.order or self.picks or self.pad is not None
        is_changed = is_changed or bool(self.alignments)
        return self.is_numeric and not (is_changed or self.sample_axis) and self.time_axis is None

    @property
    def differs_by_file(self) -> bool:
        """Return whether the files have several layouts or dtypes."""
        return bool(self.alignments) or len({each.dtype for each in self.packing}) > 1

    def picked(self, axis: int, positions: Indices) -> FieldSlice:
        """Return the slice that reads only some positions along an axis of a sample."""
        along = self.stored_axis(axis)
        picks = dict(self.picks)
        if along in picks:
            positions = picks[along].take(positions)
        picks[along] = IntSequence.of(positions)
        return msgspec.structs.replace(self, picks=tuple(picks.items()))

    def stored_axis(self, axis: int) -> int:
        """Return the axis of the HDF5 dataset that becomes this axis of a sample."""
        place = self.order[axis] if self.order else axis
        indexed = (self.sample_axis, self.time_axis)  # a sample lacks these axes
        return [n for n in range(place + len(indexed) + 1) if n not in indexed][place]


class SampleTable(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The rows of a dataset that is read in place: its samples, or their time steps.

    Attributes:
        numbers: The source number of each row.
        columns: The fields that come from a table instead of HDF5, with a value for each row.
    """

    numbers: IntSequence
    blocks: tuple[SampleBlocks, ...]
    slices: Annotated[dict[str, FieldSlice], Meta(min_length=1)]
    columns: dict[str, PackedColumn] = {}

    def find_problems(self) -> Iterator[str]:
        """Yield the inconsistencies. The caller must stop at the first."""
        low, high = self.numbers.extent
        if low < 0 or any(high >= blocks.starts[-1] for blocks in self.blocks):
            yield "its samples are outside their files"
        for name, field in self.slices.items():
            if field.blocks >= len(self.blocks):
                yield f"field {name!r} has no files"
            if any(not 0 < p.length <= MAX_PICKED or p.extent[0] < 0 for _, p in field.picks):
                yield f"field {name!r} selects invalid positions"
            if len(field.packing) not in (0, len(self.blocks[field.blocks].paths)):
                yield f"field {name!r} must have one scale and offset for each file"
        for name, column in self.columns.items():
            is_text = isinstance(column, PackedArray) and "S" in column.dtype
            if is_text or column.length != self.numbers.length:
                yield f"field {name!r} must have one number for each sample"
