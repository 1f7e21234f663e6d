"""Reads samples that are too large to read whole, or that differ in size, one box at a time."""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from msgspec import UNSET
from msgspec.structs import replace

from mpidl.comm import phases
from mpidl.comm.context import Context
from mpidl.data.frames import FrameChoice
from mpidl.data.schema.field import Arrays, Field, Shape, Statistics
from mpidl.data.schema.manifest import Manifest
from mpidl.data.schema.ragged import Ragged
from mpidl.data.schema.ranges import Indices, list_indices
from mpidl.data.storage.mixture import Mixture
from mpidl.data.storage.reader import Reader
from mpidl.errors import DataError, Reason, with_reason

Shapes = dict[str, Shape]


class SampleBox(NamedTuple):
    """A box within one sample.

    Attributes:
        axes: The axes of each field along which the box is cut. Other fields stay whole.
        corner: Its first position along each of these axes.
    """

    axes: Mapping[str, tuple[int, ...]]
    corner: Shape
    size: Shape

    def slices(self, name: str, rank: int) -> tuple[slice, ...]:
        """Return the index of the box in an array of a field, whose first axis has the samples."""
        index = [slice(None)] * rank
        for axis, start, length in zip(
            self.axes.get(name, ()), self.corner, self.size, strict=False
        ):
            index[1 + axis] = slice(start, start + length)
        return tuple(index)

    def cut(self, arrays: Arrays) -> Arrays:
        """Return a copy of this box of each field."""
        return {name: array[self.slices(name, array.ndim)].copy() for name, array in arrays.items()}


def list_varying(fields: Mapping[str, Field]) -> list[str]:
    """Return the numeric features and labels whose samples differ in size."""
    return [n for n, f in fields.items() if f.ragged and f.role != "other" and f.encoded != "text"]


def with_shapes(fields: Mapping[str, Field], shapes: Mapping[str, Shape]) -> dict[str, Field]:
    """Return the fields, with those of `list_varying` as dense fields of these shapes."""
    names = [name for name in list_varying(fields) if name in shapes]
    return {**fields, **{n: replace(fields[n], shape=shapes[n], ragged=UNSET) for n in names}}


def read_dense(read: Callable[[int, int], Arrays], sample: int) -> Arrays:
    """Return one sample as arrays (1, *shape), also of ragged fields."""
    arrays = dict(read(sample, sample + 1))
    for name, array in arrays.items():
        if isinstance(array, Ragged):
            arrays[name] = np.ascontiguousarray(array[0][None])
    return arrays


class LatestSample:
    """Keeps the sample that was read last, for storage that cannot read a box alone."""

    def __init__(self, read: Callable[[int, int], Arrays]) -> None:
        self._read = read
        self._kept: dict[int, Arrays] = {}

    def get(self, sample: int) -> Arrays:
        """Return a sample, which the caller must not change. Any thread may call this."""
        if (arrays := self._kept.get(sample)) is None:
            self._kept = {}  # first, so that two samples are never held
            arrays = read_dense(self._read, sample)
            self._kept = {sample: arrays}
        return arrays


class VolumeReader(Reader):
    """A view of an open dataset for built-in tasks, which expect fields of one shape.

    At first its fields have the shapes of sample 0, and `read` takes one sample at a time, in its
    own size. After `describe_training` they have the smallest length of each axis, and `read` crops
    all samples to that. `read_box` always reaches the whole sample.

    """

    def __init__(self, whole: Reader) -> None:
        vars(self).update(vars(whole))
        self._whole = whole
        self._latest = LatestSample(self._read_whole)
        self._shapes: list[Shapes] = []  # of all samples, after `describe_training`
        self._varies = bool(list_varying(whole.fields))
        if self._varies and len(whole):
            self._show(with_shapes(whole.manifest.fields, self.measure(0)))

    def _show(self, fields: dict[str, Field]) -> None:
        self.manifest: Manifest = replace(self.manifest, fields=fields)
        self.fields = {name: fields[name] for name in self._whole.fields}

    def _read_whole(self, low: int, high: int) -> Arrays:
        return self._whole.read([(low, high)])

    def measure(self, sample: int) -> Shapes:
        """Return the shape of each field in a sample."""
        if self._shapes:
            return self._shapes[sample]
        whole, table = self._whole, self._whole.manifest.table
        shapes = {name: field.shape for name, field in whole.fields.items()}
        for name in list_varying(whole.fields):
            if table:
                number = int(table.numbers.take(np.array([sample]))[0])
                shapes[name] = whole.open_slices(name).measure(number)
            else:
                shapes[name] = self._latest.get(sample)[name].shape[1:]
        return shapes

    def read_box(self, sample: int, box: SampleBox, threads: int = 1) -> Arrays:
        """Read a box of a sample; only its own chunks, if the layout of the file allows that."""
        samples, corners = np.array([sample]), np.array([box.corner])
        choice = FrameChoice(box.axes, box.size, lambda *_: corners)
        if choice.saves_reading(self._whole, samples, is_repeated=True):
            return choice.read(self._whole, samples, corners, threads)
        return box.cut(self._latest.get(sample))

    def read(
        self,
        pieces: Sequence[tuple[int, int]],
        memory: Arrays | None = None,
        place: Indices | None = None,
        *,
        threads: int = 1,
    ) -> Arrays:
        if not self._varies:
            return self._whole.read(pieces, memory, place, threads=threads)
        samples = list_indices(pieces).tolist()
        if not self._shapes:
            (sample,) = samples
            return read_dense(self._read_whole, sample)
        arrays = self.allocate(len(samples), memory)
        rows = range(len(samples)) if place is None else place
        for row, sample in zip(rows, samples, strict=True):
            for name, array in read_dense(self._read_whole, sample).items():
                if name in arrays:
                    arrays[name][row] = array[0, *map(slice, self.fields[name].shape)]
        return arrays

    def describe_training(self, context: Context) -> None:
        """Read all samples for their sizes, statistics and classes. Collective.

        A manifest stores none of these for ragged fields. The result does not depend on the ranks.
        """
        from mpidl.data.prepare.fields import Tally, complete_fields, local_segments, scan_blocks
        from mpidl.data.schema.moments import Moments

        stored = self._whole.manifest.fields
        names = list_varying(stored)
        tallies = {name: Tally.of(self.fields[name]) for name in names}
        for name, tally in tallies.items():
            if tally.moments is not None and len(stored[name].shape) - 1 in stored[name].axes:
                tally.moments = Moments.empty(1)  # a last axis that varies has no channels
            if not set(tally.level_axes).isdisjoint(stored[name].axes):
                tally.levels = None
        rank, size = context.rank, context.size
        if not context.is_connected:  # on a login node, which stands for all ranks
            rank, size = 0, 1
        shapes = []
        activity = f"scanning {self.folder}"
        with context.fail_together(activity):
            segments = local_segments(len(self), 1, rank, size)
            for sample, _ in scan_blocks(segments, 1, tallies.values()):
                phases.note_progress()
                arrays = read_dense(self._read_whole, sample)
                shapes.append({name: array.shape[1:] for name, array in arrays.items()})
                for name, tally in tallies.items():
                    tally.add(arrays[name], stored[name].role)
        parts = context.allgather_object((shapes, tallies), tuple[list[Shapes], dict[str, Tally]])
        self._shapes = [each for part, _ in parts[:size] for each in part]
        smallest = {n: tuple(np.min([s[n] for s in self._shapes], axis=0).tolist()) for n in names}
        with context.fail_together(activity):
            fields = with_shapes({name: stored[name] for name in names}, smallest)
            fields = complete_fields(fields, [part for _, part in parts[:size]], len(self))
        self._show(stored | {name: _pool_statistics(field) for name, field in fields.items()})

    def measure_space(self, sample: int, axes: Mapping[str, tuple[int, ...]]) -> Shape:
        """Return the lengths of the spatial `axes` in a sample, which its fields must share."""
        shapes = self.measure(sample)
        spaces = {name: tuple(shapes[name][axis] for axis in axes[name]) for name in axes}
        if len(set(spaces.values())) > 1:
            file, row = self.locate(sample)
            what = f"the fields of sample {row} must have one spatial size, but have {spaces}"
            error = DataError(what, file=file, remedy="correct this sample, or leave it out")
            raise with_reason(Reason.BAD_SAMPLE, error)
        return next(iter(spaces.values()))

    def reopen(self, fields: Sequence[str]) -> Reader:
        reader = copy.copy(self)
        reader._whole = self._whole.reopen(fields)
        reader.select(fields)
        return reader

    def select(self, names: Sequence[str]) -> None:
        self._whole.select(names)
        self._latest = LatestSample(self._read_whole)
        self._show(self.manifest.fields)

    def close(self) -> None:
        self._whole.close()


def _pool_statistics(field: Field) -> Field:
    """Drop the statistics by channel if the last axis was pooled."""
    known = field.statistics
    if known is None or len(known.channel_means) == field.shape[-1]:
        return field
    return replace(field, statistics=Statistics.with_checksum(known.mean, known.std))


@dataclass(frozen=True)
class VaryingPatches(FrameChoice):
    """The patches of a `VolumeReader`, whose `read` would lose a part of the larger samples."""

    is_required = True

    def read(
        self, source: Reader | Mixture, samples: Indices, starts: Indices, threads: int
    ) -> Arrays:
        assert isinstance(source, VolumeReader)
        arrays = {
            name: np.empty((len(samples), *self._cut_shape(name, field)), field.dtype)
            for name, field in source.fields.items()
        }
        for row, (sample, corner) in enumerate(zip(samples.tolist(), starts.tolist(), strict=True)):
            box = SampleBox(self.axes, tuple(corner), self.lengths)
            for name, values in source.read_box(sample, box, threads).items():
                arrays[name][row] = values[0]
        return arrays
