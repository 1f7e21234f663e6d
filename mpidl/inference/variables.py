"""The outputs that give each predicted variable its own array, for one step or for several."""

from __future__ import annotations

import re
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.base.log import logger
from mpidl.data.schema.axes import MAP_AXES, channel_shape
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.missing import mask_name
from mpidl.data.schema.plan import OPEN
from mpidl.data.sources.axes import sample_axis
from mpidl.inference.inputs.ids import Columns
from mpidl.inference.outputs import Output, Passed
from mpidl.task import FieldSpec, Task
from mpidl.task.classification import Segmentation
from mpidl.task.regression import Regression
from mpidl.task.rollout import Rollout
from mpidl.task.variables import find_past

MAX_STEPS = 10_000


def is_on_grid(label: FieldSpec) -> bool:
    """Return whether a target is a field with a named spatial axis."""
    return not set(MAP_AXES).isdisjoint(label.axis_names or ())


def has_variables(task: Task) -> bool:
    """Return whether the output "variables" adds anything to a task's predictions."""
    labels = task.spec.target.fields
    if isinstance(task, Rollout):
        return any(variable.field.missing for variable in task.locate_variables())
    if isinstance(task, Segmentation):
        return any(field.missing for field in task.spec.features)
    has_several = len(labels) > 1 and any(label.shape for label in labels)
    return isinstance(task, Regression) and (has_several or any(map(is_on_grid, labels)))


class Variables(Output):
    """Each target as value_NAME, with its stored axes, and NaN where its inputs have no data.

    For a segmentation it is the mask `valid` of the points with data, and for a rollout one such
    mask valid_NAME for each variable.
    """

    needs_masks = True

    def check(self) -> None:
        super().check()
        if not isinstance(self.predictor.task, Regression | Segmentation | Rollout):
            raise self.error("needs a regression, a segmentation or a rollout")

    def columns(self, passed: Passed) -> Columns:
        task = self.predictor.task
        if isinstance(task, Regression):
            values = _predict_variables(task, passed)
            return {f"value_{name}": array for name, array in values.items()}
        if isinstance(task, Rollout):
            return _mask_rollout(task, passed.arrays)
        assert isinstance(task, Segmentation)
        is_valid = np.ones((*task._select_prediction(passed.outputs).shape[:-1], 1), np.bool_)
        if (is_empty := _find_empty_points(task, passed.arrays)) is not None:
            is_valid &= ~is_empty
        order = task.stored_order or range(is_valid.ndim - 1)
        return {"valid": is_valid.transpose(0, *(n + 1 for n in order))[..., 0].astype(np.uint8)}


class Forecast(Output):
    """Each target as value_NAME for several steps; each step is an input of the next."""

    needs_masks = True

    def check(self) -> None:
        task = self.predictor.task
        self.steps = int(self.argument) if re.fullmatch("[1-9][0-9]{0,8}", self.argument) else 0
        if not 1 <= self.steps <= MAX_STEPS:
            what = f"takes a number of steps from 1 to {MAX_STEPS:,}, not {self.argument!r}"
            raise self.error(what, "write forecast:8")
        pasts = [find_past(task.spec, label) for label in task.spec.target.fields]
        if not isinstance(task, Regression) or None in pasts:
            raise self.error(
                "needs a regression whose inputs hold the past of each target",
                "name each variable with --feature and --label, and add --frames and --ahead; a "
                "rollout predicts all steps of its samples without this output",
            )
        for field in task.spec.features:
            parts = [past[1] for past in pasts if past and past[0].name == field.name]
            self._check_feature(field, parts)

    def _check_feature(self, field: FieldSpec, predicted: list[slice | list[int]]) -> None:
        """Reject an input whose next window the predictions do not determine."""
        if not predicted and field.repeated_over:
            logger.info(f"{field.name!r} keeps its given values in all steps of the forecast")
            return
        if not predicted and _is_static(self.predictor.task, field):
            return
        known = {column for part in predicted if isinstance(part, list) for column in part}
        unknown = [name for place, name in enumerate(field.columns) if place not in known]
        if not predicted or (known and unknown):
            raise self.error(
                f"needs the future of the input {(unknown or [field.name])[0]!r}, which the model "
                "does not predict",
                "make it a label too, or train a rollout with task.forcings; if its column is "
                "constant, shard with --read COLUMN=drop and train again",
            )
        reference = field.reference or {}
        if reference["ahead"] != 1 and reference["frames"] != 1:
            what = "needs the steps between a window and its label, which the model skips"
            raise self.error(what, "train with --ahead 1, or with --frames 1")

    def columns(self, passed: Passed) -> Columns:
        task = self.predictor.task
        assert isinstance(task, Regression)
        steps = [_predict_variables(task, passed)]
        while len(steps) < self.steps:
            passed = passed.with_arrays(_advance(task, passed.arrays, steps[-1]))
            steps.append(_predict_variables(task, passed))
        return {f"value_{name}": np.stack([step[name] for step in steps], 1) for name in steps[0]}


def _mask_rollout(task: Rollout, arrays: Arrays) -> Columns:
    """Return where each variable has a value in any input frame, in the shape of its forecast."""
    masks = {}
    for name in (variable.field.name for variable in task.locate_variables()):
        is_missing = arrays.get(mask_name(name), np.broadcast_to(False, arrays[name].shape))
        inputs = np.moveaxis(is_missing, 1 + task.time_axes[name], 1)[:, : task.options.history]
        is_valid = ~inputs.all(axis=1, keepdims=True)
        masks[f"valid_{name}"] = np.repeat(is_valid.astype(np.uint8), task.ahead, axis=1)
    return masks


def _is_static(task: Task, field: FieldSpec) -> bool:
    """Return whether a feature had no time axis in files whose targets had one."""
    plan = task.spec.plan or OPEN
    axes = plan.array(field.name).axes
    timed = plan.array(task.spec.target.fields[0].name).axes
    return bool(axes) and "time" in timed and sample_axis(timed) is not None and "time" not in axes


def _advance(task: Regression, arrays: Arrays, values: dict[str, NDArray[Any]]) -> Arrays:
    """Return the inputs with their windows moved forward, onto the predicted `values`."""
    advanced = dict(arrays)
    for label in task.spec.target.fields:
        past = find_past(task.spec, label)
        assert past is not None
        field, columns = past
        if advanced[field.name] is arrays[field.name]:
            advanced[field.name] = np.roll(arrays[field.name], -1, axis=1).astype(task.dtype)
        last = advanced[field.name][:, -1]
        last[..., columns] = values[label.name].reshape(last[..., columns].shape)
        if field.missing:  # the model knows masked points only as these values
            fill = np.broadcast_to(np.array(field.fill_values, last.dtype), field.shape)[-1]
            np.copyto(last, fill, where=np.isnan(last))
    return advanced


def _predict_variables(task: Regression, passed: Passed) -> dict[str, NDArray[Any]]:
    values = task._predict_values(passed.outputs)
    variables = {}
    for variable in task.locate_variables():
        label, part = variable.field, variable.select(values)
        past = find_past(task.spec, label)
        is_empty = None if past else _find_empty_points(task, passed.arrays)
        if is_empty is not None and part.shape[: is_empty.ndim - 1] == is_empty.shape[:-1]:
            part = part.copy()
            part[is_empty[..., 0]] = np.nan
        part = np.ascontiguousarray(part.transpose(0, *(np.argsort(variable.axes) + 1)))
        mask = passed.arrays.get(mask_name(past[0].name)) if past else None
        if mask is not None and is_on_grid(label):
            part = np.where(mask.all(axis=1), np.nan, part)
        variables[label.name] = part
    return variables


def _find_empty_points(task: Task, arrays: Arrays) -> NDArray[np.bool_] | None:
    """Return where the inputs that may have gaps have no value, as (n, *space, 1); or None."""
    masks = []
    for field in task.spec.gridded_features:
        shape = channel_shape(field.model_shape, task.spec.layout)
        if (mask := arrays.get(mask_name(field.name))) is not None and len(shape) > 2:
            masks.append(field.to_model(mask).reshape(-1, *shape).all(axis=-1, keepdims=True))
    if len({mask.shape for mask in masks}) != 1:
        return None
    return np.asarray(np.all(masks, axis=0))
