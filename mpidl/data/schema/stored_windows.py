"""Sliding windows over a time series that is stored once; samples are cut out when read."""

from __future__ import annotations

from bisect import bisect_right
from typing import Annotated, Any

import msgspec
import numpy as np
from msgspec import Meta
from numpy.lib.stride_tricks import sliding_window_view
from numpy.typing import NDArray

from mpidl.data.schema.field import Count
from mpidl.data.schema.ranges import Indices, Ranges

Some = Annotated[int, Meta(ge=1, le=1 << 40)]


class StoredWindows(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The positions of the samples within the stored time steps.

    Attributes:
        frames: Number of steps in a feature window.
        ahead: Forecast horizon: labels come from this many steps after the window's last step.
        runs: (first step, number of samples, stride) of each run of evenly spaced samples.
        features: Fields that get a time axis. Other fields contribute one step per sample.
        labels: Fields that are taken `ahead` steps later.
    """

    frames: Some
    ahead: Count
    runs: tuple[tuple[Count, Some, Some], ...]
    features: tuple[str, ...]
    labels: tuple[str, ...] = ()

    @property
    def span(self) -> int:
        """Return the number of steps that one sample covers."""
        return self.frames + self.ahead

    @property
    def samples(self) -> int:
        return sum(samples for _, samples, _ in self.runs)

    @property
    def steps(self) -> int:
        """Return the minimum number of stored steps that the windows need."""
        last = (first + (samples - 1) * stride for first, samples, stride in self.runs)
        return max(last, default=0) + self.span

    def first_steps(self) -> Indices:
        """Return the first step of each sample."""
        return np.concatenate(
            [
                np.arange(first, first + samples * stride, stride)
                for first, samples, stride in self.runs
            ]
        )


def runs_of(firsts: Indices) -> tuple[tuple[int, int, int], ...]:
    """Run-length encode ascending first steps as `StoredWindows.runs`."""
    steps = np.diff(firsts)
    changes = [*(np.flatnonzero(np.diff(steps)) + 1).tolist(), len(steps)]
    runs, start = [], 0
    while start < len(steps):
        last = changes[bisect_right(changes, start)]  # with the same stride
        runs.append((int(firsts[start]), last - start + 1, int(steps[start])))
        start = last + 1
    if start == len(steps):
        runs.append((int(firsts[start]), 1, 1))
    return tuple(runs)


def cut_windows(
    array: NDArray[Any], firsts: Indices, frames: int, ahead: int | None = None
) -> NDArray[Any]:
    """Return the feature windows (n, frames, ...) or the labels (n, ...) of samples.

    Args:
        array: Time steps, of shape (steps, ...).
        firsts: First step of each sample.
        frames: Number of steps in a window.
        ahead: None for feature windows; otherwise, the label's offset from the window's last step.
    """
    if ahead is not None:
        return np.asarray(array[firsts + frames - 1 + ahead])
    if not len(firsts):
        return np.empty((0, frames, *array.shape[1:]), array.dtype)
    views = np.moveaxis(sliding_window_view(array, frames, axis=0), -1, 1)
    return np.ascontiguousarray(views[firsts])


class WindowCutter:
    """Maps samples to the stored steps that they need, and cuts their windows."""

    def __init__(self, windows: StoredWindows) -> None:
        self.windows = windows
        self.firsts = windows.first_steps()

    def cover(self, pieces: Ranges) -> tuple[list[tuple[int, int]], Indices]:
        """Return the step ranges to read for (start, stop) ranges of samples.

        Returns:
            Ascending, disjoint (start, stop) step ranges, and each sample's first step within the
            concatenation of these ranges.
        """
        none = [np.empty(0, np.int64)]
        firsts = np.concatenate(none + [self.firsts[start:stop] for start, stop in pieces])
        if not len(firsts):
            return [], firsts
        unique = np.unique(firsts)
        breaks = np.flatnonzero(np.diff(unique) > self.windows.span) + 1
        begins = unique[np.concatenate([[0], breaks])]
        ends = unique[np.concatenate([breaks, [len(unique)]]) - 1] + self.windows.span
        offsets = np.concatenate([[0], np.cumsum(ends - begins)[:-1]])
        ranges = np.searchsorted(begins, firsts, "right") - 1
        steps = list(zip(begins.tolist(), ends.tolist(), strict=True))
        return steps, firsts - begins[ranges] + offsets[ranges]

    def cut(
        self,
        name: str,
        steps: NDArray[Any],
        places: Indices,
        part: tuple[tuple[int, ...], tuple[int, ...]] | None = None,
    ) -> NDArray[Any]:
        """Return the samples of a field.

        Args:
            steps: The concatenated step ranges from `cover`, of shape (steps, ...).
            places: First step of each sample, from `cover`.
            part: Origin and shape of the slice of each sample to return, see `Part.slab`.
        """
        windows = self.windows
        if name not in windows.features:
            ahead = windows.ahead if name in windows.labels else 0
            return cut_windows(steps, places, windows.frames, ahead)
        start, frames = (0, windows.frames) if part is None else (part[0][0], part[1][0])
        return cut_windows(steps, places + start, frames)
