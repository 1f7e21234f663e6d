"""The fields of a trajectory as channels of one grid: variables, static fields and forcings."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from mpidl.errors import ConfigError, DataError
from mpidl.task.spec import FieldSpec, Shape

AUTO = -1
Kind = Literal["variable", "static", "forcing"]
Scales = tuple[NDArray[np.float64], NDArray[np.float64]]


@dataclass(frozen=True)
class GridField:
    """One field of a trajectory.

    Attributes:
        timed: Whether its first axis is time.
        space: The grid, or () if the field is uniform in space.
        components: Its axes after time and space, which become channels.
    """

    spec: FieldSpec
    kind: Kind
    timed: bool
    space: Shape
    components: Shape

    @property
    def channels(self) -> int:
        """Return the number of channels."""
        return math.prod(self.components)

    @property
    def scales(self) -> Scales:
        """Return the mean and the standard deviation of each channel."""
        mean, std = np.array(self.spec.mean), np.array(self.spec.std)
        if not self.components and max(len(mean), len(std)) > 1:
            # The statistics are by position on the last axis, with equally many values for each.
            mean, std = np.mean(mean)[None], np.sqrt(np.mean(std**2) + np.var(mean))[None]
        return np.resize(mean, self.channels), np.resize(std, self.channels)

    def frames(self, stored: NDArray[Any], grid: Shape) -> NDArray[Any]:
        """Return stored samples as (n, t, *grid, channels); t is 1 if the field has no time."""
        steps = stored.shape[1] if self.timed else 1
        frames = stored.reshape(len(stored), steps, *(self.space or [1] * len(grid)), self.channels)
        return np.broadcast_to(frames, (len(stored), steps, *grid, self.channels))


def arrange_fields(
    specs: Sequence[FieldSpec], kinds: Mapping[str, Kind], dimensions: int
) -> tuple[Shape, list[GridField]]:
    """Return the grid of a trajectory, and how each field is placed on it.

    Args:
        kinds: The fields that are not variables.
        dimensions: Number of spatial axes, or `AUTO`.

    Raises:
        DataError: The fields do not share their time axis or grid.
        ConfigError: The number of spatial axes is ambiguous or impossible.
    """
    variables = [spec for spec in specs if spec.name not in kinds]
    steps, grid = variables[0].shape[0], _find_grid(variables, dimensions)
    fields = []
    for spec in specs:
        kind = kinds.get(spec.name, "variable")
        timed = kind != "static" or "frames" in (spec.reference or {})  # of `shard --frames`
        frame = spec.shape[timed:]
        on_grid = frame[: len(grid)] == grid
        uniform = kind != "variable" and len(frame) <= 1
        timeless = kind == "static" and not timed and spec.shape[: 1 + len(grid)] == (steps, *grid)
        if (timed and spec.shape[:1] != (steps,)) or not (on_grid or uniform):
            shape = grid if kind == "static" else (steps, *grid)
            raise DataError(
                f"the shape of the {kind} field {spec.name!r} must begin with {shape}, but is "
                f"{spec.shape}",
                column=spec.name,
                setting="task.forcings" if timeless else "task.static",
                remedy="list fields without time in task.static and known inputs with time in "
                "task.forcings; name the variables to predict in data.feature",
            )
        space = grid if on_grid else ()
        fields.append(GridField(spec, kind, timed, space, frame[len(space) :]))
    return grid, fields


def _find_grid(variables: Sequence[FieldSpec], dimensions: int) -> Shape:
    smallest = min(variables, key=lambda spec: len(spec.shape))
    name, frame = smallest.name, smallest.shape[1:]
    frames = {spec.shape[1:] for spec in variables}
    if dimensions == AUTO and len(frames) > 1:  # the axes that they share
        shared = (n for n in range(len(frame) + 1) if all(f[:n] == frame[:n] for f in frames))
        return frame[: max(*shared, len(frame) - 1)]
    if dimensions == AUTO and (len(frame) == 2 or (len(frame) > 2 and len(variables) > 1)):
        raise ConfigError(
            f"the last axis of the frames {frame} of {name!r} may be channels or space",
            setting="task.dimensions",
            remedy=f"set task.dimensions to {len(frame) - 1} or {len(frame)}",
        )
    axes = dimensions if dimensions != AUTO else max(1, len(frame) - 1)
    if len(frame) - axes not in (0, 1):
        raise ConfigError(
            f"task.dimensions is {axes}, but frames of {name!r} have the shape {frame}",
            setting="task.dimensions",
            remedy=f"set it to {len(frame)} (one channel) or {len(frame) - 1} (channels on the "
            "last axis)",
        )
    return frame[:axes]
