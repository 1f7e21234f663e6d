"""Regression of scalars, vectors or whole fields."""

from __future__ import annotations

import math
from collections.abc import Sequence
from copy import copy
from functools import cached_property
from itertools import accumulate
from typing import Any

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from mpidl.base.messages import MessageText, Option, Phrase
from mpidl.comm.transport import array_module
from mpidl.data.schema.axes import channel_shape
from mpidl.data.schema.decades import NEGLIGIBLE
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.manifest import Manifest
from mpidl.errors import ConfigError, DataError
from mpidl.nn import Loss
from mpidl.nn.losses.base import RegressionLoss, squeeze
from mpidl.nn.specs import to_torch_order
from mpidl.options import Section
from mpidl.task.base import Task, TaskData
from mpidl.task.blocks import map_blocks
from mpidl.task.classification import is_real
from mpidl.task.distill import SoftValues
from mpidl.task.limit_counts import LabelsBeyondLimits
from mpidl.task.log_scale import LogScale, join_logs
from mpidl.task.metrics import LISTED, Metric, RegressionErrors
from mpidl.task.spec import (
    OTHER_DATA,
    FieldSpec,
    Shape,
    TargetSpec,
    join_shapes,
    normalization,
)
from mpidl.task.variables import TargetVariable, VariableErrors, list_quantities

ONE_LOGIT = '; for a module with one logit, set only loss.name = "torch.nn:BCEWithLogitsLoss"'
MAX_SCALE_RATIO = 10  # of the spreads of targets whose errors can be pooled


class Regression(Task):
    """Regression of continuous targets. Several label fields are concatenated along channels.

    Targets are normalized by their statistics for training, so the loss is in normalized units;
    predictions and metrics are in the units of the data.
    """

    class Options(Section, frozen=True):
        """Options of regression.

        Attributes:
            normalize: Train on (target - mean) / std, using the dataset's statistics (per channel
                if available). It also applies if `task.name` is "auto". By default true, unless a
                custom model or loss needs the data's units (docs/reference/pytorch.md#scaling).
        """

        normalize: bool | None = None

    losses = ("mse", "mae", "huber", "relative_l2", "h1", "bce")
    has_rows = True
    leaves_out = True
    soft = SoftValues

    @classmethod
    def describe_targets(cls, options: Any, data: TaskData) -> TargetSpec:
        where = data.where
        for name, field in data.labels.items():
            if not is_real(field):
                raise ConfigError(
                    f"regression needs floating-point targets, but the label {name!r} holds "
                    f"integers ({field.dtype})",
                    file=where,
                    column=name,
                    remedy=MessageText(
                        'for classes set task.name = "classification" (loss '
                        "cross_entropy); for a regression ",
                        Phrase("shard_again", "shard it again"),
                        " with ",
                        Option("--real-labels"),
                        ONE_LOGIT if field.classes == 2 else "",
                    ),
                )
        specs = []
        for name, field in data.labels.items():
            mean, std = normalization(field, data.layout)
            if options.normalize is not False:
                specs.append(FieldSpec.of(name, field, mean, std))
            else:
                specs.append(replace(FieldSpec.of(name, field), center=mean))
        shape = join_shapes(
            [field.shape for field in specs], data.layout if len(specs) > 1 else "series"
        )
        return TargetSpec(tuple(specs), shape=shape)

    def check_targets(self, manifest: Manifest, where: str) -> None:
        for expected in self.spec.target.fields:
            label = manifest.fields.get(expected.name)
            if label is None or not is_real(label) or label.shape != expected.shape:
                actual = "no such field" if label is None else f"{label.dtype} of {label.shape}"
                raise DataError(
                    f"the model expects the label {expected.name!r} to hold real values of shape "
                    f"{expected.shape}, but the dataset has {actual}",
                    file=where,
                    column=expected.name,
                    remedy=OTHER_DATA,
                )

    @property
    def is_normalized(self) -> bool:
        """Whether the network's outputs are standardized."""
        return self.options.normalize is not False and self.spec.meaning.target_scaling != "none"

    @property
    def shape(self) -> Shape:
        """Shape of the targets of one sample."""
        return self.spec.target.shape

    @property
    def channels(self) -> int:
        """The number of target channels: the last axis, or 1 for grayscale images (h, w)."""
        gray = len(self.shape) == 2 and self.spec.layout == "image"
        return 1 if gray or not self.shape else self.shape[-1]

    @property
    def output_sizes(self) -> Sequence[int]:
        # `outputs` is either the channel count of a field or the length of a flat vector.
        return list(dict.fromkeys((self.channels, 1, math.prod(self.shape))))

    def fits(self, output_shape: Shape) -> bool:
        first = self.spec.target.fields[0]
        if first.permutation and len(output_shape) == len(first.arrangement.space) > 2:
            return False  # a volume without a channel axis, whose axes have been rotated
        same = squeeze(output_shape) == squeeze(self.shape)
        return same or output_shape == (math.prod(self.shape),)

    def _expected_outputs(self) -> tuple[str, str]:
        if self.spec.target.fields[0].permutation:
            what = f"the label {self.spec.target.names!r} has the shape {self.shape}, channels last"
            return what, f"let a module return {('n', *to_torch_order(self.shape))}".replace(
                "'", ""
            )
        return f"the label {self.spec.target.names!r} has the shape {self.shape}", (
            "choose a model whose outputs have that shape (unet or fno for fields, mlp for "
            "vectors), other options, or another label (data.label)"
        )

    def loss_of_sample(self, loss: Loss) -> Loss:
        fields = self.spec.target.fields
        sizes = [math.prod(field.shape) for field in fields]
        present = float(np.average([field.present for field in fields], weights=sizes))
        if present < 1 and not loss.is_own:  # `try_loss` checks what that does with NaN
            if not isinstance(loss, RegressionLoss) or not loss.leaves_out:
                raise ConfigError(
                    f"{self.spec.target.names!r} has missing values, which this loss cannot mask "
                    "out",
                    setting="loss.name",
                    remedy="choose mse, mae or huber",
                )
            loss.present = present
        return self._weigh_loss(loss, self.shape)

    def loss_of_evaluation(self, loss: Loss) -> Loss:
        if isinstance(loss, RegressionLoss) and loss.leaves_out:
            loss = copy(loss)
            loss.present = 1.0
        return super().loss_of_evaluation(loss)

    @cached_property  # read for every batch
    def scales(self) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
        """Mean and standard deviation of each channel."""
        fields = self.spec.target.fields
        return (
            self._by_channel([field.mean for field in fields]),
            self._by_channel([field.std for field in fields]) * self.spec.fitted.target_spread,
        )

    @cached_property
    def _target_log(self) -> LogScale | None:
        return join_logs([field.log for field in self.spec.target.fields], self._count_channels())

    def _list_linear_targets(self) -> set[str]:
        assert self._target_log is not None
        channels = np.flatnonzero(~self._target_log.is_log)
        return super()._list_linear_targets() | set(map(str, channels))

    def _count_channels(self) -> list[int]:
        """Return how many of the target channels belong to each label field."""
        fields = self.spec.target.fields
        if len(fields) == 1:
            return [self.channels]
        return [channel_shape(field.model_shape, self.spec.layout)[-1] for field in fields]

    def _by_channel(self, numbers: Sequence[Sequence[float]]) -> NDArray[np.float64]:
        """Expand a statistic of each label field to one value per target channel."""
        return np.concatenate(list(map(np.resize, numbers, self._count_channels())))

    def locate_variables(self) -> list[TargetVariable]:
        fields, widths = self.spec.target.fields, self._count_channels()
        if len(fields) == 1:
            return [TargetVariable.of_label(fields[0])]
        parts = zip(fields, widths, accumulate(widths), strict=True)
        return [
            TargetVariable.of_label(field, slice(end - width, end)) for field, width, end in parts
        ]

    @cached_property
    def _label_spreads(self) -> NDArray[np.float64]:
        """The standard deviation of each channel, in the data's units."""
        return self._by_channel([field.without_log().std for field in self.spec.target.fields])

    def _stored_targets(self, arrays: Arrays) -> NDArray[Any]:
        labels = self._join_labels(arrays, on_log_scale=True)
        if len(self._absent_channels):  # scaled to unit variance, round-off would be pure noise
            is_round_off = self._absent_channels & (abs(labels) <= NEGLIGIBLE)
            labels = np.where(is_round_off, labels.dtype.type(0), labels)
        return labels

    @cached_property
    def _absent_channels(self) -> NDArray[np.bool_]:
        """Which channels `task.limits` fixes at 0; empty if there are none."""
        limits = self.spec.target.limits
        is_absent = np.all(np.equal(limits.bounds, 0), axis=0) if limits else np.zeros(0, bool)
        return np.asarray(is_absent if is_absent.any() else is_absent[:0])

    def _join_labels(self, arrays: Arrays, *, on_log_scale: bool) -> NDArray[Any]:
        """Return the labels of a batch as (n, *shape), if possible as a view."""
        fields = self.spec.target.fields
        parts = [field.arrangement.view_for_model(arrays[field.name]) for field in fields]
        if on_log_scale:
            parts = [field.to_log(part) for field, part in zip(fields, parts, strict=True)]
        if len(parts) == 1:
            return np.reshape(parts[0], (-1, *self.shape))
        axes = self.shape[:-1]
        pairs = zip(parts, self._count_channels(), strict=True)
        return np.concatenate([part.reshape(len(part), *axes, n) for part, n in pairs], axis=-1)

    def targets(self, arrays: Arrays) -> NDArray[Any]:
        stored = self._stored_targets(arrays)
        if not self.is_normalized or self.spec.meaning.target_scaling == "network":
            return stored.astype(self.dtype, order="C")
        mean, std = self.scales
        return map_blocks(lambda block: (block - mean) / std, stored, self.dtype)

    def _denormalize(self, outputs: Any) -> Any:
        mean, std = map(array_module(outputs).asarray, self.scales)
        restored = outputs.astype(np.float64) * std + mean
        return self._target_log.keep_signs(restored) if self._target_log else restored

    def _to_data_units(self, outputs: np.ndarray) -> np.ndarray:
        values: np.ndarray = self._denormalize(outputs)
        if self._target_log:
            values = self._target_log.invert(values)
        return self._target_limits.apply(values) if self._target_limits else values

    def _restore_block(self, outputs: Any) -> Any:
        if not self._target_limits:
            return self._denormalize(outputs)
        values = self._to_data_units(outputs)
        return self._target_log.apply(values) if self._target_log else values

    def _restore_outputs(self, outputs: Any) -> Any:
        """Return the outputs without their normalization, (n, *shape) float64."""
        return self._restore_block(outputs.reshape(len(outputs), *self.shape))

    def _predict_values(self, outputs: NDArray[Any]) -> NDArray[Any]:
        """Return the outputs in the data's units and in `dtype`."""
        outputs = self._select_prediction(outputs)
        return map_blocks(self._to_data_units, outputs.reshape(-1, *self.shape), self.dtype)

    def make_metrics(self) -> list[Metric]:
        center = self._by_channel([field.center or field.mean for field in self.spec.target.fields])
        names = [str(index) for index in range(self.channels)]
        fields = self.spec.target.fields
        if len(fields) == self.channels:
            names = [field.name for field in fields]
        # A metric in decades must not include the targets that are linear.
        log = None if self.spec.fitted.pools_linear_targets else self._target_log
        pooled = log.is_log if log else None
        errors = RegressionErrors(
            self.channels, center, names, pooled=pooled, are_comparable=self._are_comparable()
        )
        metrics: list[Metric] = [errors]
        by_name = VariableErrors(self.locate_variables(), names if self.channels <= LISTED else ())
        if by_name.size:
            metrics.append(by_name)
        if limits := self.spec.target.limits:
            metrics.append(LabelsBeyondLimits(limits, self._label_spreads))
        return metrics

    def _are_comparable(self) -> bool:
        """Return whether one error can describe all targets, as their units and scales agree."""
        if self._target_log:
            return bool(self._target_log.is_log.all())
        quantities = list_quantities(self.locate_variables(), self.spec.plan)
        units = {quantity.units for quantity in quantities}
        if len(units - {""}) > 1:
            return False
        if "" not in units or (len(quantities) == 1 and self.channels > LISTED):
            return True  # the values of a profile or a spectrum may have any spread
        spreads = self._label_spreads[self._label_spreads != 1]  # 1 stands for a constant
        return not len(spreads) or spreads.max() <= MAX_SCALE_RATIO * spreads.min()

    def _metric_targets(self, arrays: Arrays) -> NDArray[Any]:
        return self._stored_targets(arrays).astype(np.float64, order="C")

    def predictions(self, outputs: NDArray[Any]) -> dict[str, NDArray[Any]]:
        values = self._predict_values(outputs)
        fields = self.spec.target.fields
        if len(fields) == 1:
            values = fields[0].from_model(values)
        return {"value": values, **self._list_other_outputs(outputs)}
