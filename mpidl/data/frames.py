"""Reads only the part of each sample that a training step uses: some time steps, or a patch."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass

import numpy as np

from mpidl.data.admission import readers_of
from mpidl.data.schema.field import Arrays, Field
from mpidl.data.schema.ranges import Indices
from mpidl.data.storage.mixture import Mixture
from mpidl.data.storage.reader import Reader

MIN_BYTES = 4096  # smaller samples share their pages, so they are read whole


@dataclass(frozen=True)
class FrameChoice:
    """A box within each sample, such as a window of consecutive time steps.

    Attributes:
        axes: The axes of each field along which the box is cut. Other fields are read whole.
        lengths: The size of the box along each of these axes.
        starts: Returns the corner (n, axes) of some samples' boxes, given (epoch, step) and seed.
    """

    axes: Mapping[str, tuple[int, ...]]
    lengths: tuple[int, ...]
    starts: Callable[[Indices, tuple[int, int], int], Indices]
    is_required = False  # whether whole samples are no substitute

    def saves_reading(
        self, source: Reader | Mixture, samples: Indices, *, is_repeated: bool = False
    ) -> bool:
        """Return whether reading the windows of `samples` is cheaper than reading them whole.

        Args:
            is_repeated: Whether further boxes of the same samples will be read.
        """
        fields = source.fields
        size = sum(fields[name].sample_bytes for name in self.axes)
        # Shards flatten a ragged sample, but the original files keep its axes.
        cut = self.axes if source.manifest.table else {}
        is_dense = all({*field.axes} <= {*cut.get(name, ())} for name, field in fields.items())
        if size < MIN_BYTES or source.uses_mpi or not (is_dense and len(samples)):
            return False
        for reader, _, local in _by_reader(source, samples):
            if not reader.manifest.shards or (table := reader.table) is None:
                return False
            windows = reader.manifest.windows
            for name, axes in self.axes.items():
                is_windowed = windows is not None and name in windows.features
                if is_windowed and axes == (0,):
                    continue
                if (is_windowed and 0 in axes) or name in table.columns:
                    return False
                row = local[:1] if windows is None else windows.starts.take(local[:1])
                lengths = dict(zip(np.subtract(axes, is_windowed), self.lengths, strict=True))
                slices = reader.open_slices(reader.manifest.copies.get(name, name))
                number = int(table.numbers.take(row)[0])
                if not slices.saves_reading(number, lengths, is_repeated=is_repeated):
                    return False
        return True

    def count_bytes(self, source: Reader | Mixture) -> int:
        """Return the size of what `read` returns for one sample."""
        return sum(
            math.prod(self._cut_shape(name, field)) * np.dtype(field.dtype).itemsize
            for name, field in source.fields.items()
        )

    def _cut_shape(self, name: str, field: Field) -> list[int]:
        lengths = dict(zip(self.axes.get(name, ()), self.lengths, strict=False))
        return [lengths.get(axis, size) for axis, size in enumerate(field.shape)]

    def read(
        self, source: Reader | Mixture, samples: Indices, starts: Indices, threads: int
    ) -> Arrays:
        """Read the windows of samples, which may repeat and have any order."""
        parts = _by_reader(source, samples)
        arrays = [self._read(reader, local, starts[at], threads) for reader, at, local in parts]
        if len(arrays) == 1:
            return arrays[0]
        order = np.argsort(np.concatenate([at for _, at, _ in parts]))
        return {name: np.concatenate([part[name] for part in arrays])[order] for name in arrays[0]}

    def _read(self, reader: Reader, samples: Indices, starts: Indices, threads: int) -> Arrays:
        windows = reader.manifest.windows
        assert reader.table is not None
        arrays = {}
        for name, field in reader.fields.items():
            axes, shape = self.axes.get(name, ()), self._cut_shape(name, field)
            out = arrays[name] = np.empty((len(samples), *shape), field.dtype)
            rows, corners = samples, starts
            if windows is not None:  # the files hold the time steps
                steps = windows.starts.take(samples)[:, None] + np.array(windows.offsets(name))
                is_windowed = name in windows.features
                if is_windowed and axes == (0,):
                    steps, axes = steps[:, : self.lengths[0]] + starts, ()
                rows, corners = steps.ravel(), np.repeat(starts, steps.shape[1], axis=0)
                axes = tuple(axis - is_windowed for axis in axes)
                out = out.reshape(len(rows), *shape[is_windowed:])
            origin = reader.manifest.copies.get(name, name)
            if axes:
                numbers = reader.table.numbers.take(rows)
                reader.open_slices(origin, threads).read_boxes(numbers, axes, corners, out)
            else:
                reader.take_rows(origin, rows, out, threads=threads)
        return arrays


def _by_reader(source: Reader | Mixture, samples: Indices) -> list[tuple[Reader, Indices, Indices]]:
    """Return each dataset that has some of the samples, with their positions and its indices."""
    parts = []
    start = 0
    for reader in readers_of(source):
        at = np.flatnonzero((samples >= start) & (samples < start + len(reader)))
        if len(at):
            parts.append((reader, at, samples[at] - start))
        start += len(reader)
    return parts
