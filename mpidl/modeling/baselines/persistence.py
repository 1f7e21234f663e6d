"""The forecast that the target keeps its last known value."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.field import Arrays
from mpidl.data.schema.plan import OPEN
from mpidl.data.sources.series_windows import PAST
from mpidl.task import FieldSpec, InputSpec, Task
from mpidl.task.classification import ClassTask
from mpidl.task.regression import Regression
from mpidl.task.rollout import Rollout

Forecast = Callable[[Arrays], NDArray[Any]]


def find_persistence(task: Task) -> Forecast | None:
    """Return the forecast as outputs in the units of the targets, or None if the inputs lack it."""
    if isinstance(task, Rollout):
        return task.repeat_last_frame
    if not isinstance(task, Regression | ClassTask):
        return None
    readers = {label.name: _find_past(task.spec, label) for label in task.spec.target.fields}
    pasts = {name: read for name, read in readers.items() if read is not None}
    if len(pasts) < len(readers):
        return None

    def forecast(arrays: Arrays) -> NDArray[Any]:
        values = task._metric_targets({name: read(arrays) for name, read in pasts.items()})
        if isinstance(task, ClassTask):
            return np.asarray(values[..., None] == np.arange(task.classes), np.float32)
        return values

    return forecast


def _find_past(spec: InputSpec, label: FieldSpec) -> Forecast | None:
    """Return a function that takes the last known value of a label from a batch's windows."""
    columns = label.columns or (spec.plan or OPEN).label_columns
    for feature in spec.features:
        reference = feature.reference or {}
        if not reference.get("ahead"):
            continue
        if reference.get(PAST) == label.name and feature.shape[1:] == label.shape:
            return partial(_last_known, feature, label, slice(None))
        if columns and set(columns) <= set(feature.columns):
            places = [feature.columns.index(column) for column in columns]
            return partial(_last_known, feature, label, places)
    return None


def _last_known(
    feature: FieldSpec, label: FieldSpec, columns: slice | list[int], arrays: Arrays
) -> NDArray[Any]:
    windows = arrays[feature.name]
    last = windows[:, -1]
    if feature.missing:  # the reader has replaced the gaps by these values
        fill = np.array(feature.missing, windows.dtype)
        for step in reversed(range(windows.shape[1] - 1)):
            last = np.where(last == fill, windows[:, step], last)
    return np.asarray(last[..., columns]).reshape(len(last), *label.shape)
