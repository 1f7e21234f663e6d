"""Lets the losses and metrics that take logits score a model that returns probabilities."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, cast

import numpy as np
from numpy.typing import DTypeLike

from mpidl.backend import Array, accumulator
from mpidl.nn import Loss, LossResult
from mpidl.nn.module_interface import LEAST_PROBABILITY
from mpidl.nn.specs import Shape

LEAST_DIVISOR = 1e-30  # the quotient stays finite in float32, also with a loss scale


def to_logits(probabilities: Array, *, are_exclusive: bool) -> Array:
    """Invert a softmax, or else a sigmoid. NumPy passes a device array on to its own library."""
    values = cast(np.ndarray, probabilities.astype(accumulator(probabilities.dtype), copy=False))
    logits = np.log(np.maximum(values, LEAST_PROBABILITY))
    if not are_exclusive:
        logits -= np.log(np.maximum(1 - values, LEAST_PROBABILITY))
    return cast(Array, logits)


def pull_gradient(gradient: Array, probabilities: Array, *, are_exclusive: bool) -> Array:
    """Return the gradient for the probabilities, given that for the result of `to_logits`."""
    values = cast(np.ndarray, probabilities.astype(gradient.dtype, copy=False))
    divisor = values if are_exclusive else values * (1 - values)
    return cast(Array, cast(np.ndarray, gradient) / np.maximum(divisor, LEAST_DIVISOR))


class ProbabilityLoss(Loss):
    """A loss on logits, applied to probabilities."""

    capturable = False

    def __init__(self, of_logits: Loss) -> None:
        super().__init__(of_logits.ops)
        self.of_logits = of_logits
        self.are_exclusive = of_logits.targets == "classes"
        self.has_weights = of_logits.has_weights

    def __call__(self, outputs: Array, targets: Array, global_count: int) -> LossResult:
        self.of_logits.gradient_scale = self.gradient_scale
        logits = to_logits(outputs, are_exclusive=self.are_exclusive)
        result = self.of_logits(logits, targets, global_count)
        gradient = pull_gradient(result.gradient, outputs, are_exclusive=self.are_exclusive)
        return replace(result, gradient=gradient.astype(outputs.dtype, copy=False))

    def check(self, output_shape: Shape, target_shape: Shape) -> None:
        self.of_logits.check(output_shape, target_shape)

    def check_outputs(self, output_shape: Shape) -> None:
        self.of_logits.check_outputs(output_shape)

    def target_dtype(self, dtype: DTypeLike) -> np.dtype[Any]:
        return self.of_logits.target_dtype(dtype)

    def compute(self, outputs: Array, targets: Array, scale: float) -> LossResult:
        raise NotImplementedError  # `__call__` delegates
