"""Keeps a few predictions and targets of an evaluation, so that pictures need no further pass."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, Literal

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.assembly.baselines.persistence import find_persistence
from mpidl.data.schema.field import Arrays, is_cut
from mpidl.data.schema.ranges import Ranges, spread_ranges
from mpidl.errors import wrap
from mpidl.task import Scored, Task
from mpidl.task.classification import ClassTask
from mpidl.task.metrics import to_host
from mpidl.task.rollout import Rollout
from mpidl.task.variables import Quantity, TargetVariable, list_quantities

MAX_QUANTITIES = 6
MAX_PIXELS = 200  # along an axis of a map; larger fields are subsampled
MAX_POINTS = 600  # of a scatter plot
MAX_STEPS = 240  # of a line
MAX_CHANNELS = 8  # a longer unnamed last axis is space


@dataclass(frozen=True)
class View:
    """The values that one kind of picture shows of one quantity.

    Attributes:
        index: Selects these values from one sample of the variable. A number drops an axis.
        samples: The samples that it shows.
    """

    kind: Literal["scatter", "series", "profile", "map"]
    quantity: Quantity
    variable: TargetVariable
    index: tuple[int | slice, ...]
    samples: Ranges


class KeptRows(msgspec.Struct, frozen=True):
    """The values of a view for consecutive samples, from the sample `first` on."""

    view: int
    first: int
    predicted: np.ndarray
    true: np.ndarray
    persistence: np.ndarray | None = None  # only for a series


class SampleKeeper:
    """Receives this rank's batches of an evaluation, and keeps the values that `views` select.

    Attributes:
        problem: The first failure. It never interrupts an evaluation.
    """

    def __init__(self, task: Task, samples: int) -> None:
        self.task = task
        if task.spec.tiles:  # only the first sample is known to have the task's size
            samples = 1
        self.views = list(_plan_views(task, samples))
        self.problem = ""
        self._rows: dict[tuple[int, int], KeptRows] = {}

    def add(self, start: int, scored: Scored) -> None:
        """Keep the wanted values of a batch that begins with the sample `start`."""
        fields = cache(partial(self._read_fields, scored))
        try:
            for number, view in enumerate(self.views):
                for low, high in view.samples:
                    low, high = max(low, start), min(high, start + scored.count)
                    if low < high:
                        values = self._cut(
                            view, fields(), scored.arrays, slice(low - start, high - start)
                        )
                        self._rows[number, low] = KeptRows(number, low, *values)
        except Exception as error:
            self.problem = self.problem or str(wrap(error, "keeping samples").what)

    def take(self) -> list[KeptRows]:
        """Return the values of the latest evaluation, and forget them."""
        rows = list(self._rows.values())
        self._rows = {}
        return rows

    def _read_fields(self, scored: Scored) -> Sequence[NDArray[Any]]:
        """Return the predictions and the truth of a batch."""
        if isinstance(self.task, ClassTask):
            classes = to_host(scored._logits()[0].argmax(axis=-1))
            return classes, np.where(scored.targets < 0, np.nan, scored.targets)
        with np.errstate(over="ignore"):
            return scored._rounded()

    def _cut(
        self, view: View, fields: Sequence[NDArray[Any]], arrays: Arrays, rows: slice
    ) -> list[NDArray[Any]]:
        """Return the view's part of the predictions, the truth, and for a series of persistence."""
        parts = [field[rows] for field in fields]
        is_series = view.kind == "series" and not isinstance(self.task, ClassTask)
        if is_series and (forecast := find_persistence(self.task)):
            parts.append(forecast(arrays)[rows])
        index = (slice(None), *view.index)
        with np.errstate(over="ignore"):
            return [view.variable.select(part)[index].astype(np.float32) for part in parts]


def _plan_views(task: Task, samples: int) -> Iterator[View]:
    variables = task.locate_variables()
    quantities = list_quantities(variables, task.spec.plan)
    shown = _spread(len(quantities), MAX_QUANTITIES)
    examples = _spread(samples, max(1, 3 // max(len(shown), 1)))
    singles = [(sample, sample + 1) for sample in examples]
    for quantity in (quantities[position] for position in shown):
        variable = variables[quantity.variable]
        axes = _choose_axes(variable, quantity)
        sizes = [variable.shape[axis] for axis in axes]
        is_rollout = isinstance(task, Rollout)
        if len(axes) == 2:
            index = _make_index(variable, quantity, axes, MAX_PIXELS, is_rollout=is_rollout)
            yield View("map", quantity, variable, index, singles)
            continue
        index = _make_index(variable, quantity, axes, MAX_STEPS, is_rollout=is_rollout)
        if math.prod(sizes) > MAX_CHANNELS or is_rollout:
            yield View("profile", quantity, variable, index, singles)
            continue
        if not axes and any(map(is_cut, task.spec.features)):
            yield View("series", quantity, variable, index, [(0, min(samples, MAX_STEPS))])
        points = spread_ranges(samples, MAX_POINTS // math.prod(sizes), 10)
        yield View("scatter", quantity, variable, index, points)


def _spread(count: int, most: int) -> list[int]:
    """Return at most `most` evenly spaced positions below `count`."""
    return sorted(set(np.linspace(0, count - 1, min(most, count)).round().astype(int).tolist()))


def _choose_axes(variable: TargetVariable, quantity: Quantity) -> Sequence[int]:
    """Return the axes that a picture spans: those named y and x, or else the last two."""
    stored = variable.field.axis_names or ("other",) * len(variable.shape)
    names = [stored[axis] for axis in variable.axes]
    free = [axis for axis, size in enumerate(variable.shape) if size > 1]
    if quantity.level is not None:
        free = [axis for axis in free if axis != variable.level_axis]
    spatial = [axis for axis in free if names[axis] in ("y", "x")]
    if len(spatial) == 2:
        return spatial
    sizes = [variable.shape[axis] for axis in free]
    if len(free) > 1 and sizes[-1] <= min(MAX_CHANNELS, sizes[-2] - 1):
        free.pop()
    return free[-2:]


def _make_index(
    variable: TargetVariable,
    quantity: Quantity,
    axes: Sequence[int],
    most: int,
    *,
    is_rollout: bool,
) -> tuple[int | slice, ...]:
    index: list[int | slice] = []
    for axis, size in enumerate(variable.shape):
        if axis in axes:
            index.append(slice(None, None, -(-size // most)))
        elif axis == variable.level_axis and quantity.level is not None:
            index.append(quantity.level)
        elif axis == 0 and is_rollout:
            index.append(size - 1)  # the longest lead time
        else:
            index.append(size // 2)
    return tuple(index)
