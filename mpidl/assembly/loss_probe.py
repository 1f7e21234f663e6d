"""Finds numerically in which units a custom loss needs the targets of a regression."""

from __future__ import annotations

import math
import warnings
from collections.abc import Iterator, Mapping, Sequence
from itertools import combinations
from typing import TYPE_CHECKING, cast

import numpy as np

from mpidl.assembly.build import build_chosen_loss, try_loss
from mpidl.assembly.prediction import list_predictions
from mpidl.config import LossConfig
from mpidl.data.schema.field import Arrays, Field
from mpidl.errors import ConfigError
from mpidl.nn import Model
from mpidl.task.conventions import TargetScaling
from mpidl.task.regression import Regression

if TYPE_CHECKING:
    from mpidl.adapter.loss import TorchLoss

MADE_UP_SAMPLES = 8
TOLERANCE = 1e-4  # relative change of the loss that may be due to rounding
FAR = 16  # standard deviations; such a shift crosses the thresholds that few samples reach
NEAR = 0.25  # standard deviations
MAX_COMBINED = 5  # further outputs whose subsets are shifted with the prediction


def find_target_scaling(
    config: LossConfig,
    task: Regression,
    model: Model,
    fields: Mapping[str, Field],
    samples: Arrays | None,
) -> TargetScaling:
    """Return the first scaling that keeps the meaning of a custom loss.

    Args:
        task: The task with standardized targets.
        samples: Training samples; if None, targets are made up from their statistics.
    """
    probe = _make_probe(config, task, model, fields, samples)
    # The run's own trial reports a loss that fails with standardized targets too.
    if probe is None or any(map(probe.ignores_shifts, _list_shifted_parts(task))):
        return "standardized"
    return "network" if probe.is_least_at_targets(probe.places) else "none"


def confirms_prediction(
    config: LossConfig,
    task: Regression,
    model: Model,
    fields: Mapping[str, Field],
    samples: Arrays | None,
) -> bool:
    """Return whether the loss draws the predicted output to the targets, and no other output."""
    probe = _make_probe(config, task, model, fields, samples)
    if probe is None or not probe.is_least_at_targets(probe.places):
        return False
    return not any(map(probe.is_least_at_targets, _locate_others(task)))


def _make_probe(
    config: LossConfig,
    task: Regression,
    model: Model,
    fields: Mapping[str, Field],
    samples: Arrays | None,
) -> _LossProbe | None:
    """Return None if the loss fails on the stored targets."""
    raw = Regression(Regression.Options(normalize=False), task.spec)
    raw.dtype = model.parameters.dtype
    loss = cast("TorchLoss", build_chosen_loss(config, raw, model.ops))
    loss.prefers_stored_form = True
    shape = task.through_samples(model).output_shape
    example = getattr(model.layers[0], "example_outputs", None)
    try:
        try_loss(loss, raw, shape, fields, samples, example)
    except ConfigError:
        return None
    mean, std = task.scales
    random = np.random.default_rng(0)
    if samples is None:
        targets = mean + std * random.normal(size=(MADE_UP_SAMPLES, *task.shape))
    else:
        targets = raw.targets(samples)
    outputs = random.random((len(targets), math.prod(shape)))
    if example is not None and np.isfinite(example).all():
        outputs = np.resize(example, outputs.shape)
    return _LossProbe(loss, task, targets.astype(raw.dtype), outputs.reshape(-1, *shape))


def _locate_others(task: Regression) -> list[np.ndarray]:
    """Return the places of each further part of the outputs that fits the label."""
    if (packed := task.spec.packed) is None:
        return []
    choices = list_predictions(packed.structure, task).values()
    return [choice.locate() for choice in choices if choice != packed]


def _list_shifted_parts(task: Regression) -> Iterator[list[np.ndarray]]:
    """Yield the sets of further outputs that may have the units of the label, such as quantiles."""
    yield []
    others = _locate_others(task)
    if others:
        yield others
    for count in range(1, len(others)) if len(others) <= MAX_COMBINED else ():
        yield from map(list, combinations(others, count))


class _LossProbe:
    """Calls a loss with predictions near its targets.

    Args:
        targets: (n, ...) in the data's units.
        outputs: (n, ...) valid outputs, of which the predictions are replaced.
    """

    def __init__(
        self, loss: TorchLoss, task: Regression, targets: np.ndarray, outputs: np.ndarray
    ) -> None:
        self._loss = loss
        self._target_shape = targets.shape
        self._targets = targets.reshape(len(targets), -1)
        self._outputs = outputs.astype(targets.dtype)
        width = self._targets.shape[1]
        self._mean, self._std = (np.resize(scale, width) for scale in task.scales)
        self.places = task.spec.packed.locate() if task.spec.packed else np.arange(width)
        self._exact = np.where(np.isnan(self._targets), self._mean, self._targets)
        self._noise = self._std * np.random.default_rng(1).normal(size=self._exact.shape)

    def _call(
        self, parts: Sequence[tuple[np.ndarray, np.ndarray]], shift: np.ndarray | float = 0.0
    ) -> tuple[float, np.ndarray]:
        """Return the loss and the gradient of the flattened outputs; NaN if the loss fails.

        Args:
            parts: Pairs of places in a sample's outputs, and their values.
            shift: Added to these values and to the targets.
        """
        loss, ops = self._loss, self._loss.ops
        outputs = self._outputs.copy()
        rows = outputs.reshape(len(outputs), -1)
        for places, values in parts:
            rows[:, places] = values + shift
        targets = (self._targets + shift).astype(outputs.dtype).reshape(self._target_shape)
        restore = loss.begin_trial()
        try:
            with warnings.catch_warnings(action="ignore"):
                result = loss(ops.to_device(outputs), ops.to_device(targets), len(targets))
            return result.total, ops.to_host(result.gradient).reshape(rows.shape)
        except ConfigError:
            return math.nan, np.zeros(rows.shape)
        finally:
            restore()

    def ignores_shifts(self, others: list[np.ndarray]) -> bool:
        """Return whether the loss is unchanged if targets and predictions shift together.

        Args:
            others: The places of further outputs that shift too.
        """
        parts = [
            (places, self._exact + self._noise + number * NEAR * self._std)
            for number, places in enumerate([self.places, *others])
        ]
        shifts = (-self._mean, 0.0, FAR * self._std, -FAR * self._std)
        centered, *shifted = (self._call(parts, shift)[0] for shift in shifts)
        rounding = np.finfo(self._outputs.dtype).eps * (np.abs(self._mean) / self._std).max()
        tolerance = (TOLERANCE + min(4 * rounding, 0.05)) * abs(centered)
        return all(abs(value - centered) <= tolerance for value in shifted)

    def is_least_at_targets(self, places: np.ndarray) -> bool:
        """Return whether these outputs have their smallest loss where they equal the targets."""
        least, gradient = self._call([(places, self._exact)])
        slope = np.sign(np.nan_to_num(gradient[:, places])) * self._std
        steps = (-slope, self._std, -self._std, self._noise, -self._noise)
        nearby = np.array([self._call([(places, self._exact + NEAR * s)])[0] for s in steps])
        is_smaller = nearby < least - TOLERANCE * abs(least)
        return math.isfinite(least) and not is_smaller.any() and bool((nearby > least).any())
