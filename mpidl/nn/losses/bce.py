"""Binary cross-entropy."""

from __future__ import annotations

from typing import Any

import numpy as np

from mpidl.backend import Array, Ops
from mpidl.errors import ConfigError
from mpidl.nn.losses.base import LossResult, Shape, WeightedLoss, WeightedOptions
from mpidl.options import Rate


class BCEWithLogitsLoss(WeightedLoss):
    """Binary cross-entropy of logits and probabilities, mean over the elements.

    Computed as max(x, 0) - x * target + log(1 + exp(-|x|)), which does not overflow.
    """

    class Options(WeightedOptions, frozen=True):
        """Options of bce.

        Attributes:
            pos_weight: Factors of the loss of positives, one for each label, for labels that few
                samples have: negatives / positives in the training data make both count as much. As
                in PyTorch; none: all 1.
        """

        pos_weight: tuple[Rate, ...] = ()

    options: Options
    kind = "bce"
    leaves_out = False  # it is not 0 where outputs equal targets

    def __init__(self, ops: Ops, **options: Any) -> None:
        super().__init__(ops, **options)
        self._positive = ops.to_device(np.array(self.options.pos_weight))
        self._channels = ops.to_device(np.array(self.options.weights or (1.0,)))

    def check_outputs(self, output_shape: Shape) -> None:
        super().check_outputs(output_shape)
        channels, weights = (output_shape or (1,))[-1], self.options.pos_weight
        if weights and len(weights) != channels:
            raise ConfigError(
                f"loss.pos_weight has {len(weights)} number(s), but outputs of shape "
                f"{output_shape} have {channels} label(s)",
                setting="loss.pos_weight",
                remedy="give one for each label",
            )

    def compute(self, outputs: Array, targets: Array, scale: float) -> LossResult:
        if not self.options.pos_weight:
            return super().compute(outputs, targets, scale)
        self.check_outputs(outputs.shape[1:])
        # with a weight p of positives the loss of a target y is 1 + (p - 1) y times that of
        # p y / (1 + (p - 1) y): so it does not overflow either
        y: Any = targets.reshape(outputs.shape)
        positive: Any = self._positive.astype(y.dtype)
        factors: Any = 1 + (positive - 1) * y
        elements = max(outputs.size // max(len(outputs), 1), 1)
        each = (outputs.size, 1)
        losses, gradient = self._compare(
            outputs.reshape(each), (positive * y / factors).reshape(each), scale / elements
        )
        factors = factors * self._channels.astype(y.dtype)
        losses *= factors.reshape(-1).astype(losses.dtype)
        gradient *= factors.reshape(each).astype(gradient.dtype)
        return LossResult(gradient.reshape(outputs.shape), len(outputs), losses, elements)
