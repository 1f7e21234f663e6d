"""Builds samples from stored rows while reading: unpacks values, and cuts sliding windows."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from itertools import accumulate
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.field import WHOLE, Arrays, Part
from mpidl.data.schema.manifest import Manifest, stored_fields
from mpidl.data.schema.packing import Packing
from mpidl.data.schema.ranges import Indices, Ranges, merge_ranges, overlaps
from mpidl.data.schema.windows import WindowCutter

BLOCK = 1 << 16  # elements converted at a time, so that temporaries stay in the CPU cache
LARGE_STEP = 64 << 10  # bytes from which a time step is read straight into its sample
ReadRows = Callable[[Ranges, Arrays, Indices | None], None]  # (ranges, destinations, place)


class SampleView:
    """Maps the samples of a dataset to the rows of its files. Immutable, so thread-safe.

    Attributes:
        stored: The fields as the files hold them.
        cutter: Locates the time steps of samples; None unless the samples are sliding windows.
    """

    def __init__(self, manifest: Manifest) -> None:
        windows = manifest.windows
        self.stored = stored_fields(manifest)
        self.cutter = None if windows is None else WindowCutter(windows)
        self._manifest = manifest
        self._starts = [0, *accumulate(shard.samples for shard in manifest.shards)]
        self._packed = set(manifest.shards[0].packing or ())

    def stored_names(self, names: Iterable[str]) -> list[str]:
        """Return the distinct stored fields from which the fields `names` are built."""
        return list(dict.fromkeys(self._manifest.copies.get(name, name) for name in names))

    def read_into(
        self,
        read: ReadRows,
        pieces: Ranges,
        arrays: Arrays,
        place: Indices | None,
        parts: Mapping[str, Part],
    ) -> None:
        """Fill `arrays` with the sample ranges `pieces`; see `Reader.read`.

        Args:
            read: Reads stored rows. The number of calls depends only on the fields, as collective
                reads require.
            parts: The slice of each sliding-window sample to return.
        """
        if self.cutter is None:
            self._read_unpacked(read, pieces, arrays, place)
            return
        windows = self.cutter.windows
        copies = self._manifest.copies
        for origin in self.stored_names(arrays):
            names = [name for name in arrays if copies.get(name, name) == origin]
            if self.stored[origin].sample_bytes >= LARGE_STEP and parts.keys().isdisjoint(names):
                targets = {name: arrays[name] for name in names}
                self._read_large_steps(read, pieces, origin, targets, place)
                continue
            ranges, positions = self.cutter.cover_fields(pieces, names)
            count = sum(stop - start for start, stop in ranges)
            steps = np.empty((count, *self.stored[origin].shape), arrays[names[0]].dtype)
            self._read_unpacked(read, ranges, {origin: steps}, None)
            for name, firsts in zip(names, positions, strict=True):
                part = parts.get(name, WHOLE)
                if name in windows.features:
                    frames = np.split(np.arange(windows.frames), part.total)[part.number]
                    _gather(steps, firsts, frames, arrays[name], place)
                else:
                    sliced = steps if part == WHOLE else np.split(steps, part.total, 1)[part.number]
                    _gather(sliced, firsts, 0, arrays[name], place)

    def _read_large_steps(
        self, read: ReadRows, pieces: Ranges, origin: str, arrays: Arrays, place: Indices | None
    ) -> None:
        """Read each step of `origin` into the first frame that needs it; copy it to the others."""
        assert self.cutter is not None
        firsts = self.cutter.firsts(pieces)
        samples = np.arange(len(firsts)) if place is None else place
        loaded: dict[int, NDArray[Any]] = {}
        for name, array in arrays.items():
            offsets = np.array(self.cutter.windows.offsets(name))
            frames = array.reshape(-1, *self.stored[origin].shape)
            steps = np.add.outer(firsts, offsets).ravel()
            rows = np.add.outer(samples * len(offsets), np.arange(len(offsets))).ravel()
            new = np.unique(steps, return_index=True)[1]
            new = new[~np.isin(steps[new], list(loaded))]
            starts, stops = merge_ranges(steps[new], np.ones_like(new))
            ranges = list(zip(starts.tolist(), stops.tolist(), strict=True))
            self._read_unpacked(read, ranges, {origin: frames}, rows[new])
            loaded |= {int(steps[index]): frames[rows[index]] for index in new}
            for index in np.delete(np.arange(len(steps)), new):
                frames[rows[index]] = loaded[steps[index]]

    def _read_unpacked(
        self, read: ReadRows, ranges: Ranges, arrays: Arrays, place: Indices | None
    ) -> None:
        """Read stored rows, applying the scale and offset of each row's file."""
        packed = [name for name in arrays if name in self._packed]
        if not packed:
            read(ranges, arrays, place)
            return
        if plain := {name: array for name, array in arrays.items() if name not in packed}:
            read(ranges, plain, place)
        count = sum(stop - start for start, stop in ranges)
        raw = {
            name: np.empty((count, *arrays[name].shape[1:]), self.stored[name].dtype)
            for name in packed
        }
        read(ranges, raw, None)
        targets = np.arange(count) if place is None else place
        first = 0
        for index, length in self._count_by_shard(ranges).items():
            rows = slice(first, first + length)
            packings = self._manifest.shards[index].packing or {}
            for name in packed:
                _unpack(packings[name].load(), raw[name][rows], arrays[name], targets[rows])
            first += length

    def _count_by_shard(self, ranges: Ranges) -> dict[int, int]:
        counts: dict[int, int] = {}
        for start, stop in ranges:
            for index, low, high in overlaps(self._starts, start, stop):
                counts[index] = counts.get(index, 0) + high - low
        return counts


def _unpack(packing: Packing, raw: NDArray[Any], out: NDArray[Any], targets: Indices) -> None:
    """Decode row i of `raw` into row targets[i] of the contiguous array `out`."""
    raw = raw.reshape(len(raw), -1)
    out = out.reshape(len(out), -1)
    step = max(1, BLOCK // raw.shape[1])
    for row in range(0, len(raw), step):
        rows = slice(row, row + step)
        for column in range(0, raw.shape[1], BLOCK):
            columns = slice(column, column + BLOCK)
            out[targets[rows], columns] = packing.decode(raw[rows, columns])


def _gather(
    steps: NDArray[Any],
    firsts: Indices,
    frames: Indices | int,
    out: NDArray[Any],
    place: Indices | None,
) -> None:
    """Copy steps[firsts[i] + frames] to the row of sample i in `out`."""
    targets = np.arange(len(firsts)) if place is None else place
    step = max(1, BLOCK // max(1, out[:1].size))
    for row in range(0, len(firsts), step):
        rows = slice(row, row + step)
        out[targets[rows]] = steps[np.add.outer(firsts[rows], frames)]
