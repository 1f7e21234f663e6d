"""LAMB: AdamW for large batches."""

from __future__ import annotations

from mpidl.backend import StepRate, rate_of
from mpidl.optim.adam import MomentOptions
from mpidl.optim.tensors import PerTensorOptimizer
from mpidl.options import Rate


class LAMB(PerTensorOptimizer):
    """AdamW in which each tensor's step is scaled to the tensor's norm (You et al., 2020)."""

    class Options(MomentOptions, frozen=True):
        """Options of lamb.

        Attributes:
            beta1: Decay of the first moment.
            beta2: Decay of the second moment.
            eps: Added to the root of the second moment.
            weight_decay: Decay of matrices; biases and scales of norms do not decay.
        """

        eps: Rate = 1e-6

    options: Options
    buffers = ("first", "second")
    momentum_option = "beta1"
    uses_spans = True

    @property
    def decay_rates(self) -> tuple[float, float]:
        """Of both moments."""
        return self.options.beta1, self.options.beta2

    def _update(self, lr: StepRate) -> None:
        options, values, direction = self.options, self.parameters.values, self._direction
        moments = self.state["first"], self.state["second"]
        for count, views in self.spans(values, self.parameters.gradients, *moments, direction):
            self.ops.adam_direction(
                *views,
                lr=lr,
                weight_decay=0.0,
                step=count,
                beta1=options.beta1,
                beta2=options.beta2,
                eps=options.eps,
            )
        self._add_decay(direction)
        weights, steps = self.tensors.norms(values), self.tensors.norms(direction)
        self.tensors.scale(direction, self.tensors.ratios(weights, steps) * rate_of(lr))
        for _, (part, step) in self.spans(values, direction):
            self.ops.descend(part, step, lr)
