"""Describes samples that are sliding windows over time steps, each of which is stored once."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from typing import Annotated, Any

import msgspec
import numpy as np
from msgspec import UNSET, Meta, UnsetType
from numpy.lib.stride_tricks import sliding_window_view
from numpy.typing import NDArray

from mpidl.data.schema.field import Count
from mpidl.data.schema.ranges import Indices, Ranges, list_indices, merge_ranges
from mpidl.data.schema.sequences import IntSequence

Some = Annotated[int, Meta(ge=1, le=1 << 40)]


class StoredWindows(msgspec.Struct, frozen=True, dict=True, forbid_unknown_fields=True):
    """The sliding windows over a stored time series that make up a dataset's samples.

    Attributes:
        frames: Number of steps in a feature window.
        ahead: Forecast horizon: labels come from this many steps after the window's last step.
        runs: (first step, number of samples, stride) of each run of evenly spaced samples.
        features: Fields of which a sample gets the whole window. Of every other field it gets a
            single time step.
        labels: Fields whose value is taken `ahead` steps after the end of the window.
        copies: Features that are not stored, each with the field whose steps it is cut from.
        firsts: The first step of each sample, instead of `runs` if these would be many.
    """

    frames: Some
    ahead: Count
    runs: tuple[tuple[Count, Some, Some], ...]
    features: tuple[str, ...]
    labels: tuple[str, ...] = ()
    copies: dict[str, str] | UnsetType = UNSET
    firsts: IntSequence | UnsetType = UNSET

    def starting_at(self, firsts: Indices) -> StoredWindows:
        """Return the windows that begin at these ascending time steps."""
        packed = IntSequence.of(firsts)
        if len(packed.runs) == 1 and packed.runs[0][3] == 1:
            return msgspec.structs.replace(self, runs=(packed.runs[0][:3],), firsts=UNSET)
        return msgspec.structs.replace(self, runs=(), firsts=packed)

    @cached_property
    def starts(self) -> IntSequence:
        """Return the time step at which each sample's sliding window begins."""
        return self.firsts or IntSequence(tuple((*run, 1, 0) for run in self.runs))

    @property
    def span(self) -> int:
        """Return the number of time steps that one sample covers, including its label."""
        return self.frames + self.ahead

    @property
    def samples(self) -> int:
        return self.starts.length

    @property
    def steps(self) -> int:
        """Return how many time steps the files must hold for all sliding windows to fit."""
        return self.starts.extent[1] + self.span

    def offsets(self, name: str) -> range:
        """Return the steps that a sample takes from a field, counted from its first step."""
        if name in self.features:
            return range(self.frames)
        stop = self.span if name in self.labels else self.frames
        return range(stop - 1, stop)


def cut_windows(
    array: NDArray[Any], firsts: Indices, frames: int, ahead: int | None = None
) -> NDArray[Any]:
    """Cut samples from a time series: feature windows (n, frames, ...) or labels (n, ...).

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
    """Finds the stored time steps that sliding-window samples need."""

    def __init__(self, windows: StoredWindows) -> None:
        self.windows = windows

    def firsts(self, pieces: Ranges) -> Indices:
        """Return the first time step of each sample in the ranges `pieces`."""
        return self.windows.starts.take(list_indices(pieces))

    def cover(self, pieces: Ranges) -> tuple[list[tuple[int, int]], Indices]:
        """Return the ranges of time steps to read for the (start, stop) sample ranges `pieces`.

        Returns:
            A pair. The first item lists the (start, stop) ranges of time steps, ascending and
            disjoint. The second gives the position at which each sample begins after these ranges
            are concatenated.
        """
        ranges, positions = self._cover(pieces, [range(self.windows.span)])
        return ranges, positions[0]

    def cover_fields(
        self, pieces: Ranges, names: Sequence[str]
    ) -> tuple[list[tuple[int, int]], Indices]:
        """Like `cover`, but only for the steps of some fields; positions are (fields, samples)."""
        return self._cover(pieces, [self.windows.offsets(name) for name in names])

    def _cover(
        self, pieces: Ranges, offsets: Sequence[range]
    ) -> tuple[list[tuple[int, int]], Indices]:
        firsts = self.firsts(pieces)
        starts = np.stack([firsts + steps.start for steps in offsets])
        lengths = np.repeat([len(steps) for steps in offsets], len(firsts))
        begins, ends = merge_ranges(starts.reshape(-1), lengths)
        shifts = (ends - begins).cumsum() - ends
        ranges = list(zip(begins.tolist(), ends.tolist(), strict=True))
        return ranges, starts + shifts[begins.searchsorted(starts, "right") - 1]


def past_name(label: str) -> str:
    """Return the name of the feature that holds the past of a label."""
    return f"{label}_past"
