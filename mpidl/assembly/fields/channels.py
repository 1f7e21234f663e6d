"""Names the channels of a model's fields, as settings refer to them."""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import NamedTuple, TypeVar

import numpy as np

from mpidl.data.schema.axes import PAST, channel_shape
from mpidl.data.schema.field import MAX_CHANNELS, is_cut
from mpidl.errors import ConfigError, nearest
from mpidl.task import FieldSpec, Task
from mpidl.task.columns import list_columns
from mpidl.task.regression import Regression
from mpidl.task.rollout import Rollout

T = TypeVar("T")


class Channels(NamedTuple):
    """The channels of a field, as the model gets them.

    Attributes:
        names: The variable of each channel, or one for all channels. Channels with the same name
            share their scale, as the steps of a window and their forecast do.
        order: The stored axes in the model's order.
        scales: The mean and the standard deviation without `data.log`.
    """

    field: FieldSpec
    names: list[str]
    order: tuple[int, ...]
    scales: tuple[Sequence[float], Sequence[float]]
    is_grid: bool


def name_variable(field: FieldSpec) -> str:
    """Return the name of a field, or of the variable whose past it holds."""
    return str((field.reference or {}).get(PAST) or field.name)


def describe_channels(task: Task, field: FieldSpec) -> Channels:
    """Return the channels of an input or a target of `task`."""
    order = field.order
    scales: tuple[Sequence[float], Sequence[float]] = field.mean[: len(field.std)], field.std
    if isinstance(task, Rollout):
        frames = next(f for group in task.field_groups for f in group if f.spec.name == field.name)
        order = frames.order
        axes = order[len(order) - len(frames.components) :]
        scales = frames.scales[0].tolist(), frames.scales[1].tolist()
    elif field.repeated_over or field.axes:
        axes = order[len(field.arrangement.space) :]
    elif channel_shape(field.shape, task.spec.layout) == field.shape:
        axes = order[-1:]
    else:
        axes = ()
    is_window = is_cut(field) and len(field.shape) > 0
    sizes = [1 if is_window and axis == 0 else field.shape[axis] for axis in axes]
    count = math.prod(sizes)
    columns = list_columns(task.spec, [field])
    name = name_variable(field)
    if columns[0].name != field.name and len(columns) == 1:
        name = columns[0].name
    names = [name]
    has_levels = len(field.mean) > 1 or "channel" in (field.axes or ())
    if count > 1 and (len(columns) == count or (has_levels and count <= MAX_CHANNELS)):
        levels = [f"{name}[{level}]" for level in range(count)]
        if len(columns) == count:
            levels = [column.name for column in columns]
        numbers = np.broadcast_to(np.arange(count).reshape(sizes), [field.shape[n] for n in axes])
        names = [levels[number] for number in numbers.flat]
    is_grid = any(axis not in axes for axis in range(is_window, len(field.shape)))
    return Channels(field, names, order, scales, is_grid)


def name_target_channels(task: Regression) -> list[str]:
    """Return the name of each target channel. Those of a field without named levels share one."""
    names: list[str] = []
    for label, count in zip(task.spec.target.fields, task._count_channels(), strict=True):
        channels = describe_channels(task, label).names
        names += channels * (count // len(channels))
    return names


def expand_entry(entry: str, known: Collection[str]) -> dict[str, list[str]]:
    """Return the names that match each of the names and patterns that + joins in an entry."""
    matches = {}
    for part in [entry] if entry in known else re.split(r"\s+\+\s+", entry):
        # Only * is special, since names such as "q[2]" have brackets.
        pattern = re.sub(r"[\[?]", r"[\g<0>]", part)
        matches[part] = [part] if part in known else [n for n in known if fnmatchcase(n, pattern)]
    return matches


def select_named(entry: str, known: Mapping[str, Sequence[T]], setting: str, kind: str) -> list[T]:
    """Return the distinct items of a name, of a pattern with *, or of several that + joins.

    Raises:
        ConfigError: A name or pattern matches no `kind`.
    """
    selected: list[T] = []
    for part, names in expand_entry(entry, known).items():
        if not names:
            what = f"{setting} names {part!r}, which is no {kind}"
            raise ConfigError(what, setting=setting, remedy=nearest(part, known))
        selected += [item for name in names for item in known[name]]
    return list(dict.fromkeys(selected))
