"""L-BFGS: steps along the curvature that the last gradients have shown."""

from __future__ import annotations

import math

import numpy as np

from mpidl.backend import Array, StepRate
from mpidl.optim.optimizer import Optimizer, sum_over_tensors
from mpidl.options import Rate

PAIRS = 10  # past steps and changes of the gradient
SMALLEST = 1e-10  # curvature along a step, below which it says nothing


class LBFGS(Optimizer):
    """Limited-memory BFGS without line search (Liu and Nocedal, 1989).

    For losses with little noise: let `train.global_batch` be the number of samples, and begin with
    a rate of 1.
    """

    class Options(Optimizer.Options, frozen=True):
        """Options of lbfgs.

        Attributes:
            weight_decay: L2 penalty, added to the gradients.
            trust: Largest norm of a step, as a share of the norm of all parameters: where the
                curvature changes, a step that trusts it would leave what has been learned.
        """

        trust: Rate = 0.03

    options: Options
    reads_sums = True
    uses_spans = True  # as in torch.optim.LBFGS, a missing gradient counts as zero
    momentum_option = ""
    buffers = (
        "last_gradient",
        "last_step",
        *(f"step_{pair}" for pair in range(PAIRS)),
        *(f"change_{pair}" for pair in range(PAIRS)),
    )

    def _update(self, lr: StepRate) -> None:
        xp, values = self.ops.xp, self.parameters.values
        gradient = self.parameters.gradients + self.options.weight_decay * values
        for part in self._skipped_slices():
            gradient[part] = 0
        if self.count > 1:
            self._remember(gradient)
            step = lr * self._direction(gradient)
        else:
            size = self._sum(xp.abs(gradient), xp.sign(gradient) ** 2)
            step = lr * (gradient * -min(1.0, 1.0 / size if size else 1.0))
        size = math.sqrt(self._sum(step, step))
        limit = self.options.trust * math.sqrt(self._sum(values, values))
        if size > limit > 0:
            step *= limit / size
        self.state["last_gradient"][...] = gradient
        self.state["last_step"][...] = step
        values += self.state["last_step"]

    def _remember(self, gradient: Array) -> None:
        """Keep the last step and what it changed, in place of the oldest; zeros if no use."""
        pair = (self.count - 2) % PAIRS
        step, change = self.state[f"step_{pair}"], self.state[f"change_{pair}"]
        step[...] = self.state["last_step"]
        change[...] = gradient - self.state["last_gradient"]
        if self._sum(step, change) <= SMALLEST:
            step[...] = change[...] = 0

    def _direction(self, gradient: Array) -> Array:
        """Minus the gradient, times the inverse curvature: the loops of the two."""
        newest = range(self.count - 2, max(self.count - 2 - PAIRS, -1), -1)
        pairs = []
        for pair in (number % PAIRS for number in newest):
            step, change = self.state[f"step_{pair}"], self.state[f"change_{pair}"]
            if curvature := self._sum(step, change):
                pairs.append((step, change, curvature))
        direction: Array = gradient * -1.0
        shares: list[float] = []
        for step, change, curvature in pairs:
            shares.append(self._sum(step, direction) / curvature)
            direction -= shares[-1] * change
        if pairs:
            _, change, curvature = pairs[0]
            direction *= curvature / self._sum(change, change)
        for (step, change, curvature), share in zip(reversed(pairs), reversed(shares), strict=True):
            direction += (share - self._sum(change, direction) / curvature) * step
        return direction

    def _sum(self, a: Array, b: Array) -> float:
        """The inner product of two buffers, over all shards and parts of tensors."""
        parameters, products = self.parameters, a * b
        ranges = [(0, products.size)]
        if parameters.reduce_parts is not None:
            ranges = [(slot.start, slot.stop) for slot in parameters.slots.values()]
        each = np.array([float(products[i:j].sum(dtype=np.float64)) for i, j in ranges])
        return sum_over_tensors(parameters, each)
