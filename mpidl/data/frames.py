"""Reads only the time steps of each trajectory that a training step uses."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

import numpy as np

from mpidl.data.admission import readers_of
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.ranges import Indices
from mpidl.data.storage.mixture import Mixture
from mpidl.data.storage.reader import Reader

MIN_BYTES = 4096  # smaller trajectories share their pages, so they are read whole


@dataclass(frozen=True)
class FrameChoice:
    """A window of consecutive time steps in each sample.

    Attributes:
        axes: The time axis of each field that has one. Other fields are read whole.
        starts: Returns the first step of some samples, given (epoch, step) and the seed.
    """

    axes: Mapping[str, int]
    length: int
    starts: Callable[[Indices, tuple[int, int], int], Indices]

    def saves_reading(self, source: Reader | Mixture, samples: Indices) -> bool:
        """Return whether reading the windows of `samples` is cheaper than reading them whole."""
        fields = source.fields
        size = sum(fields[name].sample_bytes for name in self.axes)
        is_dense = not any(field.ragged for field in fields.values())
        if size < MIN_BYTES or source.uses_mpi or not (is_dense and len(samples)):
            return False
        for reader, _, local in _by_reader(source, samples):
            if not reader.manifest.shards or (table := reader.table) is None:
                return False
            for name, axis in self.axes.items():
                if (windows := reader.manifest.windows) is not None:
                    is_cheaper = axis == 0 and name in windows.features
                else:
                    number = int(table.numbers.take(local[:1])[0])
                    is_cheaper = reader.open_slices(name).saves_reading(number, axis, self.length)
                if not is_cheaper:
                    return False
        return True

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
            axis = self.axes.get(name)
            shape = [self.length if n == axis else size for n, size in enumerate(field.shape)]
            out = arrays[name] = np.empty((len(samples), *shape), field.dtype)
            if windows is not None:
                rows = windows.starts.take(samples)[:, None] + np.array(windows.offsets(name))
                rows = rows if axis is None else rows[:, : self.length] + starts[:, None]
                steps = out.reshape(rows.size, *shape[name in windows.features :])
                origin = reader.manifest.copies.get(name, name)
                reader.take_rows(origin, rows.ravel(), steps, threads=threads)
            elif axis is None:
                reader.take_rows(name, samples, out, threads=threads)
            else:
                numbers = reader.table.numbers.take(samples)
                reader.open_slices(name, threads).read_frames(numbers, axis, starts, out)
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
