"""Converts a program's arrays between the data's units and those of a network."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from itertools import islice

import numpy as np
from numpy.typing import ArrayLike

from mpidl.assembly.by_name import count_field_samples
from mpidl.assembly.inputs import Inputs, Scale
from mpidl.assembly.lock import CopyableLock
from mpidl.backend import Array
from mpidl.base.log import logger
from mpidl.comm.transport import array_module, is_device
from mpidl.data.schema.axes import channel_shape
from mpidl.data.schema.field import Arrays
from mpidl.errors import DataError
from mpidl.nn import Model
from mpidl.task import FieldSpec, Task
from mpidl.task.classification import softmax
from mpidl.task.custom_loss import CustomLossTask
from mpidl.task.regression import Regression

RawBatch = ArrayLike | Array | Mapping[str, ArrayLike | Array]
MIN_STEPS = 1000  # float32 values within one standard deviation of a label


def find_unresolved_labels(task: Task, model: Model, min_steps: int) -> Iterator[tuple[str, str]]:
    """Yield each label whose deviation spans fewer than `min_steps` float32 values, with a text."""
    if model.parameters.dtype == np.float64:
        return
    limits = np.finfo(np.float32)
    for field in task.spec.features if task.spec.task == "rollout" else task.spec.target.fields:
        linear = field.without_log()
        for mean, std in zip(linear.mean, linear.std, strict=False):
            step = max(abs(mean) * float(limits.eps) / 2, float(limits.smallest_subnormal))
            is_constant = std == 1 or std < 1e-14 * abs(mean)  # a std of 0 is stored as 1
            is_coarse = std < min_steps * step and not is_constant
            if is_coarse or abs(mean) + 4 * std > float(limits.max):
                text = f"float32 predictions cannot resolve {field.name!r}, which has the mean"
                yield field.name, f"{text} {mean:.9g} and the standard deviation {std:.3g}"


def warn_of_unresolved_labels(task: Task, model: Model, remedy: str) -> None:
    """Warn if rounding to float32 may limit the accuracy of a model's predictions."""
    for _, text in islice(find_unresolved_labels(task, model, MIN_STEPS), 1):
        logger.shared_warning(f"{text}\n  what to do: {remedy}; or shift and scale the values")


def host_array(value: object) -> np.ndarray:
    """Return a CuPy array or any array-like as a NumPy array."""
    return np.asarray(array_module(value).asnumpy(value) if is_device(value) else value)


def _is_transposed(field: FieldSpec) -> bool:
    return field.order != tuple(range(len(field.shape)))


class UnitConverter:
    """The preprocessing and postprocessing of a task, for calls on arrays.

    Fields that only need scaling stay on their device. All others pass through the host.
    """

    def __init__(self, task: Task, model: Model, lock: CopyableLock | None = None) -> None:
        self.lock = lock or CopyableLock()  # for the result of `to_inputs`
        self.task = task
        self.spec = spec = task.spec
        self.model = model
        self.ops = model.ops
        self._inputs = Inputs(task, model)
        self._scale = self._join_scales()
        self._shapes = [  # of each field: as given, and as channels of the input
            (field.name, field.shape, (-1, *channel_shape(field.model_shape, spec.layout)))
            for field in spec.features
        ]
        self._target_scales: list[Array] = []
        self._target_shape = spec.target.shape
        if isinstance(task, Regression) and not (task._target_log or task._target_limits):
            label, *others = spec.target.fields
            if others or not _is_transposed(label):
                self._target_scales = [self.ops.to_device(row[None]) for row in task.scales]
                self._target_shape = task.shape if others else label.shape

    def _join_scales(self) -> Scale | None:
        """Return the normalization of all input channels; None if the fields need more."""
        spec = self.spec
        if (
            spec.transforms
            or spec.has_constants
            or self.model.takes_ids
            or not self.task.needs_label
        ):
            return None
        if any(
            field.missing or field.is_integer or _is_transposed(field) for field in spec.features
        ):
            return None
        if spec.apart and any(len(field.model_shape) > 1 for field in spec.features):
            return None
        if len(spec.features) == 1:
            return self._inputs._scales[0]
        means, stds = [], []
        for field in spec.features:
            channels = channel_shape(field.model_shape, spec.layout)[-1]
            means.append(np.resize(field.mean[: len(field.std)], channels))  # see `Scale`
            stds.append(np.resize(field.std, channels))
        return Scale(np.concatenate(means), np.concatenate(stds), self.ops)

    def scale_directly(self, batch: object) -> Array | None:
        """Return the network's input if `batch` is on its device and only needs scaling."""
        if self._scale is None:
            return None
        self.ops._use_device()
        xp = self.ops.xp
        arrays: Arrays = batch if type(batch) is dict else {self._shapes[0][0]: batch}
        parts = []
        for name, shape, as_channels in self._shapes:
            array = arrays.get(name)
            if array is None or type(array) is not xp.ndarray or array.dtype.kind not in "fiu":
                return None
            if array.shape[1:] != shape:
                return None
            parts.append(array.reshape(as_channels))
        try:
            raw = parts[0] if len(parts) == 1 else xp.concatenate(parts, axis=-1)
        except ValueError:  # different numbers of samples
            return None
        x: Array = xp.empty(raw.shape, self._inputs.dtype)
        self._scale.apply(raw, x)
        return x if self.spec.shape else x.reshape(-1)

    def impute(self, arrays: Arrays) -> Arrays:
        """Return the input fields on the host, with NaN replaced as in training."""
        complete = {}
        for field in self.spec.features:
            array = field.impute(host_array(arrays[field.name]))
            if self.model.takes_ids and array.size and array.dtype.kind == "f":
                what = f"the model takes integer ids, but got {array.dtype}"
                raise DataError(what, column=field.name, remedy="convert them to int64")
            complete[field.name] = array
        return complete

    def to_inputs(self, arrays: Arrays) -> Array:
        """Return the network's input for `read_arrays`. The next call may overwrite it."""
        self.ops._use_device()
        count_field_samples(arrays, self.spec.features)
        if self._scale is not None:
            ops = self.ops
            moved = {
                name: array if type(array) is ops.xp.ndarray else ops.to_device(host_array(array))
                for name, array in arrays.items()
            }
            if (x := self.scale_directly(moved)) is not None:
                return x
        return self._inputs.features(self.impute(arrays))

    def to_targets(self, arrays: Arrays) -> Array:
        """Return the targets of the loss for the result of `read_arrays`."""
        count = count_field_samples(arrays, self.spec.target.fields)
        targets = self.task.targets({name: host_array(array) for name, array in arrays.items()})
        if math.prod(targets.shape[1:]) == math.prod(self.model.output_shape):
            targets = targets.reshape(count, *self.model.output_shape)
        return self.ops.to_device(targets)

    def from_outputs(self, outputs: Array) -> Array:
        """Return a new array of values in the data's units, or of class probabilities."""
        self.ops._use_device()
        task = self.task
        if self._target_scales:
            mean, std = self._target_scales
            outputs = task._select_prediction(outputs)
            values: Array = outputs.reshape(-1, std.size).astype(np.float64)
            values *= std
            values += mean
            return values.astype(task.dtype, copy=False).reshape(len(outputs), *self._target_shape)
        if isinstance(task, CustomLossTask):
            return outputs.reshape(len(outputs), *task.joined_shape).copy()
        host = self.ops.to_host(outputs)
        if task.gives_tokens or self.spec.task == "classification":
            return self.ops.to_device(
                softmax(task._select_prediction(host), task.probability_dtype)
            )
        predictions = task.predictions(host)
        if "probability" in predictions:
            return self.ops.to_device(predictions["probability"])
        if "value" in predictions:
            return self.ops.to_device(predictions["value"])
        # The variables of a rollout stay joined along the channels, like several targets.
        return self.ops.to_device(task._to_data_units(host).astype(task.dtype))
