"""The forecast that the target keeps its last known value."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.field import Arrays
from mpidl.task import FieldSpec, Task
from mpidl.task.classification import ClassTask
from mpidl.task.regression import Regression
from mpidl.task.rollout import Rollout
from mpidl.task.transforms import fill_forward, find_imputed
from mpidl.task.variables import find_past

Forecast = Callable[[Arrays], NDArray[Any]]


def find_persistence(task: Task) -> Forecast | None:
    """Return the forecast as outputs in the units of the targets, or None if the inputs lack it."""
    if isinstance(task, Rollout):
        return task.repeat_last_frame
    if not isinstance(task, Regression | ClassTask):
        return None
    pasts = {}
    for label in task.spec.target.fields:
        past = find_past(task.spec, label)
        if past is None:
            return None
        pasts[label.name] = partial(_last_known, label, *past)

    def forecast(arrays: Arrays) -> NDArray[Any]:
        values = task._stored_targets({name: read(arrays) for name, read in pasts.items()})
        if isinstance(task, ClassTask):
            return np.asarray(values[..., None] == np.arange(task.classes), np.float32)
        return values

    return forecast


def _last_known(
    label: FieldSpec, feature: FieldSpec, columns: slice | list[int], arrays: Arrays
) -> NDArray[Any]:
    windows = arrays[feature.name]
    last = windows[:, -1]
    if feature.missing:
        last = fill_forward(windows, find_imputed(windows, feature.input_fill))[:, -1]
    return np.asarray(last[..., columns]).reshape(len(last), *label.shape)
