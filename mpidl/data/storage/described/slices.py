"""Reads the fields that a `SampleTable` describes from their source files."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from typing import Any
from unicodedata import normalize

import numpy as np
from numpy.typing import NDArray

from mpidl.base.files.outages import retrying
from mpidl.data.schema.categories import ANY_CASE, match_spelling
from mpidl.data.schema.description import FieldSlice, SampleBlocks, SampleTable
from mpidl.data.schema.field import WHOLE, Field, Part
from mpidl.data.schema.manifest import Manifest
from mpidl.data.schema.plan_options import write_option
from mpidl.data.schema.ragged import Ragged
from mpidl.data.schema.ranges import Indices
from mpidl.data.schema.sequences import IntSequence
from mpidl.data.storage.arrays.latency import LatencyGauge, RangeTask
from mpidl.data.storage.arrays.slabs import SlabArray, to_ranges
from mpidl.data.storage.arrays.tasks import run_tasks
from mpidl.data.storage.shard_file import ShardFile
from mpidl.errors import DataError

UseFile = Callable[[str], AbstractContextManager[ShardFile]]
# Receives an open array, its block, and the positions, rows and steps of the requested samples
_Visit = Callable[[SlabArray, int, Indices, Indices, Indices], None]


@dataclass(frozen=True)
class SliceReader:
    """Reads one field by source numbers, which may repeat and have any order. Thread-safe.

    Attributes:
        field: The dtype and shape of the result; for windows, of one time step.
        use_file: Keeps one of `blocks.paths` open.
    """

    name: str
    field: Field
    stored: FieldSlice
    blocks: SampleBlocks
    use_file: UseFile
    threads: int = 1
    latency: LatencyGauge = dataclasses.field(default_factory=LatencyGauge)

    def read_into(
        self, numbers: Indices, out: NDArray[Any], place: Indices | None = None, part: Part = WHOLE
    ) -> None:
        """Read a dense field. `place` has the row in `out` of each sample."""
        stored = self.stored
        is_direct = stored.keeps_layout and stored.sample_axis == 0 and not stored.packing

        def visit(array: SlabArray, block: int, at: Indices, rows: Indices, steps: Indices) -> None:
            targets = at if place is None else place[at]
            is_same = (array.dtype, array.shape[1:]) == (out.dtype, self.field.shape)
            if is_direct and is_same and array.read_rows and out.dtype == stored.dtype:
                array.read_rows(to_ranges(rows), out, targets, part=part)
                return
            for chosen, values in self._read_block(array, block, rows, steps, {}):
                values = self._fit(values)
                if part != WHOLE:
                    values = np.split(values, part.total, axis=1)[part.number]
                out[targets[chosen]] = values

        self._visit_blocks(numbers, visit)

    def read_ragged(self, numbers: Indices) -> Ragged:
        """Read a field whose shape differs between blocks."""
        field = self.field
        samples: list[Any] = [None] * len(numbers)

        def visit(array: SlabArray, block: int, at: Indices, rows: Indices, steps: Indices) -> None:
            for chosen, values in self._read_block(array, block, rows, steps, {}):
                if not field.admits(values.shape[1:]):
                    raise ValueError(f"its samples have the shape {values.shape[1:]}")
                for position, sample in zip(at[chosen], values.astype(field.dtype), strict=True):
                    samples[position] = sample

        self._visit_blocks(numbers, visit)
        if samples:
            return Ragged.from_samples(samples, field.axes)
        sizes = np.empty((0, len(field.axes)), np.int64)
        return Ragged(np.empty((0, *field.row_shape), field.dtype), sizes, field.axes)

    def read_boxes(
        self, numbers: Indices, axes: Sequence[int], starts: Indices, out: NDArray[Any]
    ) -> None:
        """Read as many positions along some axes of each sample as `out` has.

        Args:
            starts: (samples, axes), the first position of each.
        """
        lengths = {self.stored.stored_axis(axis): out.shape[1 + axis] for axis in axes}

        def visit(array: SlabArray, block: int, at: Indices, rows: Indices, steps: Indices) -> None:
            for n, position in enumerate(at):
                spans = zip(lengths.items(), starts[position].tolist(), strict=True)
                limits = {axis: range(start, start + length) for (axis, length), start in spans}
                ((_, values),) = self._read_block(array, block, rows[[n]], steps[[n]], limits)
                out[position] = values.reshape(out.shape[1:])

        self._visit_blocks(numbers, visit)

    @retrying
    def measure(self, number: int) -> tuple[int, ...]:
        """Return the shape of one sample of a ragged field, without reading it."""
        shape = list(self.field.shape)
        block = int(self.blocks.locate(np.array([number])).blocks[0])
        with self.use_file(self.blocks.file(block)) as file, self._open(file, block) as array:
            for axis in self.field.axes:
                shape[axis] = array.shape[self.stored.stored_axis(axis)]
        return tuple(shape)

    @retrying
    def saves_reading(
        self, number: int, lengths: Mapping[int, int], *, is_repeated: bool = False
    ) -> bool:
        """Return whether the chunks make boxes with these lengths cheaper than whole samples."""
        stored = self.stored
        if stored.pad is not None or stored.coding:
            return False
        block = int(self.blocks.locate(np.array([number])).blocks[0])
        with self.use_file(self.blocks.file(block)) as file, self._open(file, block) as array:
            along = {stored.stored_axis(axis): length for axis, length in lengths.items()}
            if max(along) >= len(array.shape) or not array.chunks:
                return max(along) < len(array.shape)
            rows = 1 if stored.sample_axis is None else array.chunks[stored.sample_axis]
            touched = (min(1, (n + array.chunks[a] - 1) / array.shape[a]) for a, n in along.items())
            return (rows == 1 and not is_repeated) or rows * math.prod(touched) < 1

    def _visit_blocks(self, numbers: Indices, visit: _Visit) -> None:
        places = self.blocks.locate(numbers)

        def read(file: ShardFile, block: int, at: Indices, threads: int) -> None:
            with self._open(file, block, threads) as array:
                visit(array, block, at, places.rows[at], places.steps[at])

        def read_file(path: str, entries: list[tuple[int, Indices]], threads: int) -> None:
            with self.use_file(path) as file:
                calls = (partial(read, file, *entry, threads) for entry in entries)
                run_tasks(
                    calls,
                    threads if file.costly_reads else 1,
                    is_waiting=lambda: self.latency.is_slow,
                )

        tasks: list[RangeTask] = []
        by_file = sorted(_group(places.blocks), key=lambda entry: self.blocks.file(entry[0]))
        for path, group in groupby(by_file, lambda entry: self.blocks.file(entry[0])):
            entries = list(group)
            tasks.append((partial(read_file, path, entries), len(entries)))
        self.latency.run(tasks, self.threads, is_cpu_bound=False)

    @contextmanager
    def _open(self, file: ShardFile, block: int, threads: int = 1) -> Iterator[SlabArray]:
        path = f"{self.blocks.group(block)}/{self.stored.path}".strip("/")
        has_many = self.blocks.groups is not None
        try:
            with file.open_array(path, self.stored, threads, has_many=has_many) as array:
                picks = self.stored.picks
                if alignment := self.stored.alignments.get(self.blocks.key(block)):
                    array = array.transposed(alignment.order)
                    picks = alignment.picks + picks
                for axis, positions in picks:
                    array = array.picked(axis, positions.values)
                yield array
        except (ValueError, IndexError, TypeError) as error:
            raise DataError(
                f"{path!r} does not hold the field {self.name!r} ({self.field.type_name}): {error}",
                file=file.path,
                column=self.name,
                remedy="the manifest belongs to other files: index the data again",
            ) from error

    def _read_block(
        self,
        array: SlabArray,
        block: int,
        rows: Indices,
        steps: Indices,
        limits: Mapping[int, range],
    ) -> Iterator[tuple[Indices | slice, NDArray[Any]]]:
        """Yield positions in `rows` together with the converted samples at these positions."""
        sample_axis = self.stored.sample_axis
        time_axis = self.stored.time_axis

        def take(axis: int, positions: Indices, row: Mapping[int, range]) -> NDArray[Any]:
            distinct, inverse = np.unique(positions, return_inverse=True)
            values = array.take(axis, distinct, {**limits, **row})
            values = np.moveaxis(values, [*row, axis], range(len(row) + 1))
            values = values[0] if row else values
            return values if np.array_equal(distinct, positions) else values[inverse]

        if time_axis is not None:
            for row, chosen in _group(rows):
                fixed = {} if sample_axis is None else {sample_axis: range(row, row + 1)}
                values = take(time_axis, steps[chosen], fixed)
                yield chosen, self._convert(values, block, rows[chosen])
        elif sample_axis is not None:
            yield slice(None), self._convert(take(sample_axis, rows, {}), block, rows)
        else:
            values = self._convert(array.read(limits)[None], block, rows)
            yield slice(None), np.broadcast_to(values, (len(rows), *values.shape[1:]))

    def _convert(self, values: NDArray[Any], block: int, rows: Indices) -> NDArray[Any]:
        stored = self.stored
        if len(stored.members) == 1:
            values = values[stored.members[0]]
        elif stored.members:
            values = np.stack([values[name].astype(stored.dtype) for name in stored.members], -1)
        if stored.is_complex:
            values = np.stack([values.real, values.imag], axis=-1)
        if stored.packing:
            packing = stored.packing[self.blocks.files.values[block]]
            values = packing.load().decode(values.astype(packing.dtype, copy=False))
        elif stored.dtype != "text":
            values = values.astype(stored.dtype, copy=False)  # wraps around for `_Unsigned`
        is_valid = None
        if stored.coding == "one-hot":
            is_valid = are_one_hot(values)
            values = values.argmax(axis=-1)
        elif stored.coding == "names":
            values = _look_up(values, self.field.class_names or ())
            is_valid = values >= 0
        elif values.dtype.kind == "f" and np.dtype(self.field.dtype).kind in "iu":
            is_valid = values == np.rint(values)
        if is_valid is not None and not is_valid.all():
            row = rows[is_valid.reshape(len(values), -1).all(axis=1).argmin()]
            path = f"{self.blocks.group(block)}/{stored.path}".strip("/")
            raise DataError(
                f"row {row} of {path!r} does not have exactly one class",
                file=self.blocks.file(block),
                column=self.name,
                remedy=f"correct it, or add {write_option('--read', self.name, 'number')}",
            )
        return values.transpose(0, *(axis + 1 for axis in stored.order)) if stored.order else values

    def _fit(self, values: NDArray[Any]) -> NDArray[Any]:
        """Return samples in the field's shape: padded, or without a last axis of length 1."""
        shape = self.field.shape
        if self.stored.pad is not None:
            padded = np.full((len(values), *shape), float(self.stored.pad), self.field.dtype)
            padded[tuple(map(slice, values.shape))] = values
            return padded
        if values.shape[1 : 1 + len(shape)] != shape:
            raise ValueError(f"its samples have the shape {values.shape[1:]}")
        return values.reshape(len(values), *shape)


def _group(keys: Indices) -> list[tuple[int, Indices]]:
    """Return each distinct key with its ascending positions."""
    order = np.argsort(keys, kind="stable")
    pieces = np.split(order, np.flatnonzero(np.diff(keys[order])) + 1)
    return [(int(keys[piece[0]]), piece) for piece in pieces if len(piece)]


def _look_up(values: NDArray[Any], names: tuple[str, ...]) -> Indices:
    """Return the class index of strings or integers; -1 for a value that is no class name."""
    classes = {name: number for number, name in enumerate(names)}
    distinct, inverse = np.unique(values, return_inverse=True)
    strings = (str(value) if isinstance(value, int) else value for value in distinct.tolist())
    match = match_spelling(names, ANY_CASE)  # indexing has decided which spellings are classes
    numbers = np.array([classes.get(match(to_class_name(string)), -1) for string in strings])
    return numbers[inverse].reshape(values.shape)


def to_class_name(text: object) -> str:
    """Return a stripped, NFC-normalized class name, or "" if the value is not a string."""
    if isinstance(text, bytes):
        try:
            text = text.decode()
        except UnicodeDecodeError:
            return ""
    return normalize("NFC", text.strip()) if isinstance(text, str) else ""


def are_one_hot(labels: NDArray[Any]) -> NDArray[np.bool_]:
    """Return a mask of the vectors along the last axis that are one-hot."""
    ones = labels == 1
    return np.asarray((ones.sum(axis=-1) == 1) & ((labels == 0) | ones).all(axis=-1))


def table_of_shards(manifest: Manifest) -> SampleTable | None:
    """Describe a dataset that lists only its files. None if its HDF5 paths differ between them."""
    shards = manifest.shards
    if any(shard.datasets != shards[0].datasets for shard in shards):
        return None
    paths = [shard.file for shard in shards]
    rows = [shard.samples for shard in shards]
    groups = [group for shard in shards for group in shard.groups or ()]
    if groups:
        files = np.repeat(np.arange(len(shards)), rows)
        blocks = SampleBlocks.of(paths, np.ones_like(files), files=files, groups=groups)
    else:
        blocks = SampleBlocks.of(paths, rows, first=[shard.first for shard in shards])
    slices = {}
    for name, field in manifest.fields.items():
        packing = tuple(s.packing[name] for s in shards if s.packing and name in s.packing)
        path = (shards[0].datasets or {}).get(name, name)
        dtype = packing[0].dtype if packing else field.dtype
        slices[name] = FieldSlice(path, dtype, None if groups else 0, packing=packing)
    return SampleTable(IntSequence.of(range(manifest.rows)), (blocks,), slices)
