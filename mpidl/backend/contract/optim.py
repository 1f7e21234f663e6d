"""Optimizer steps over flat buffers, and norms of their tensors."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from mpidl.backend.array import Array
from mpidl.backend.contract.basic import Launcher
from mpidl.backend.kernels import codes
from mpidl.former import with_former_names

# A learning rate; on a GPU also the control of a step (CONTROL_SIZE,) float64 in its memory, which
# has the rate, the updates so far, and whether there is one now (see kernels/codes.h)
StepRate = float | Array


def rate_of(lr: StepRate) -> float | Array:
    """The learning rate itself: a number, or (1,) in device memory."""
    at = codes("CONTROL")["rate"]
    return lr if isinstance(lr, float | int) else lr[at : at + 1]


def scale_rate(lr: StepRate, factor: float) -> StepRate:
    """Return a learning rate, or a copy of the control of a step, multiplied by a factor."""
    if isinstance(lr, float | int):
        return lr * factor
    scaled = lr.copy()
    rate = rate_of(scaled)
    rate *= factor
    return scaled


@dataclass(frozen=True)
class Slots:
    """Ranges of a flat buffer: its tensors.

    Attributes:
        count: Number of ranges.
        starts: (count,) int64.
        stops: (count,) int64.
    """

    count: int
    starts: Array
    stops: Array


@with_former_names
class OptimOps(Launcher):
    """Fused passes over (n,) buffers."""

    def slots(self, edges: Sequence[tuple[int, int]]) -> Slots:
        """Ranges [start, stop) for `slot_squares` and `slot_scale`."""
        starts, stops = np.array(edges, np.int64).reshape(-1, 2).T
        return Slots(len(edges), *map(self.xp.asarray, map(np.ascontiguousarray, (starts, stops))))

    def round_copy(self, x: Array, out: Array) -> None:
        """out (n, 16 bits) = x (n, float32), rounded to nearest even; on a GPU."""
        self.launch("round_copy", x, out, x.size)

    def sgd_step(
        self,
        p: Array,
        g: Array,
        v: Array,
        *,
        lr: StepRate,
        momentum: float,
        weight_decay: float,
        nesterov: bool,
    ) -> None:
        """SGD in place: g' = g + weight_decay p; v = momentum v + g'; p -= lr v.

        With nesterov p -= lr (g' + momentum v).
        """
        numbers = (lr, momentum, weight_decay)
        self.launch("sgd_step", p, g, v, p.size, *numbers, int(nesterov))

    def adam_step(
        self,
        p: Array,
        g: Array,
        m: Array,
        v: Array,
        *,
        lr: StepRate,
        beta1: float,
        beta2: float,
        eps: float,
        weight_decay: float,
        step: int,
        decoupled: bool,
    ) -> None:
        """Adam (Kingma and Ba, 2015) in place.

        Args:
            p: Parameters.
            g: Gradients.
            m: First moments.
            v: Second moments.
            beta1: Decay rate of m.
            beta2: Decay rate of v.
            eps: Added to the root of v.
            weight_decay: Coefficient.
            step: Counts from 1.
            decoupled: AdamW (Loshchilov and Hutter, 2019).
        """
        numbers = (lr, beta1, beta2, eps, weight_decay, 1 - beta1**step, 1 - beta2**step)
        self.launch("adam_step", p, g, m, v, p.size, *numbers, int(decoupled))

    def adam_direction(
        self,
        p: Array,
        g: Array,
        m: Array,
        v: Array,
        out: Array,
        *,
        lr: StepRate,
        beta1: float,
        beta2: float,
        eps: float,
        weight_decay: float,
        step: int,
    ) -> None:
        """out = the update of AdamW before the learning rate; m and v advance as in `adam_step`.

        lr says on a GPU whether there is an update now.
        """
        numbers = (beta1, beta2, eps, weight_decay, 1 - beta1**step, 1 - beta2**step)
        self.launch("adam_direction", p, g, m, v, out, p.size, *numbers)

    def sparse_sgd(self, p: Array, g: Array, lr: float) -> None:
        """p -= lr * g where g is not 0.

        Elements (on a CPU: lines of 16) without a gradient are not written.
        """
        self.launch("sparse_sgd", p, g, p.size, lr)

    def descend(self, p: Array, step: Array, lr: StepRate) -> None:
        """p -= step; lr says on a GPU whether there is an update now."""
        self.xp.subtract(p, step, out=p)

    def slot_squares(self, x: Array, slots: Slots, out: Array) -> None:
        """out (slots, float64) = sums of squares of the ranges of x."""
        self.launch("slot_squares", x, slots.starts, slots.stops, out, slots.count)

    def slot_scale(self, x: Array, slots: Slots, factors: Array) -> None:
        """Multiply the ranges of x by factors (slots, float64)."""
        self.launch("slot_scale", x, slots.starts, slots.stops, factors, slots.count)
