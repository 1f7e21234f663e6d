"""Optimizer steps on flat buffers, and per-tensor norms."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from mpidl.backend.array import Array
from mpidl.backend.contract.basic import Launcher
from mpidl.backend.kernels import codes

# A learning rate, or on a GPU a control array: (CONTROL_SIZE,) float64 in device memory with the
# learning rate, the bias corrections and a flag that skips the update (see kernels/codes.h).
StepRate = float | Array


def rate_of(lr: StepRate) -> float | Array:
    """Return the learning rate from `lr`, as a float or a one-element device array.

    `lr` is either a number or a control array, which holds the scalars of one optimizer step in GPU
    memory.
    """
    at = codes("CONTROL")["rate"]
    return lr if isinstance(lr, float | int) else lr[at : at + 1]


def scale_rate(lr: StepRate, factor: float) -> StepRate:
    """Return `lr` with its learning rate multiplied by `factor`.

    If `lr` is a control array (the scalars of an optimizer step in GPU memory), a modified copy is
    returned.
    """
    if isinstance(lr, float | int):
        return lr * factor
    scaled = lr.copy()
    rate = rate_of(scaled)
    rate *= factor
    return scaled


@dataclass(frozen=True)
class Slots:
    """The index ranges of the tensors in a flat buffer.

    Attributes:
        count: Number of ranges.
        starts: (count,) int64.
        stops: (count,) int64.
    """

    count: int
    starts: Array
    stops: Array


@dataclass(frozen=True)
class FusedGroup:
    """The parts of the flat buffers that one call of a multi-tensor optimizer updates.

    Attributes:
        ranges: Ascending ranges [start, stop).
        count: Their step count, from 1. A control array overrides it.
        options: The `Options` of the optimizer for these ranges.
    """

    ranges: Sequence[tuple[int, int]]
    count: int
    lr_factor: float
    options: Any


class OptimOps(Launcher):
    """Fused optimizer kernels on flat (n,) buffers."""

    def slots(self, edges: Sequence[tuple[int, int]]) -> Slots:
        """Convert (start, stop) index ranges to the `Slots` object that the kernels take."""
        starts, stops = np.array(edges, np.int64).reshape(-1, 2).T
        return Slots(len(edges), *map(self.xp.asarray, map(np.ascontiguousarray, (starts, stops))))

    def can_fuse(self, rule: str, values: Array) -> bool:
        """Return whether `fused_step` can update `values` with "sgd", "adam" or "adamw"."""
        return False

    def fused_step(
        self, rule: str, buffers: Sequence[Array], groups: Sequence[FusedGroup], lr: StepRate
    ) -> None:
        """Update many ranges at once. The gradients are scaled in place if `lr` has a factor.

        Args:
            buffers: The array arguments of `sgd_step` or `adam_step`.
        """
        raise NotImplementedError

    def each_range(
        self, buffers: Sequence[Array], ranges: Sequence[tuple[int, int]]
    ) -> Iterator[Sequence[Array]]:
        """Yield the ascending ranges of some buffers, for an elementwise update in place.

        A backend may yield joined copies of several ranges, and write them back when it is resumed.
        """
        for start, stop in ranges:
            yield [buffer[start:stop] for buffer in buffers]

    def round_copy(self, x: Array, out: Array) -> None:
        """Round float32 x to 16-bit `out`, to nearest even. GPU only."""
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
        """Apply SGD in place: g' = g + weight_decay p; v = momentum v + g'; p -= lr v.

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
        """Apply an Adam step (Kingma and Ba, 2015) in place.

        Args:
            p: Parameters.
            g: Gradients.
            m: First moments.
            v: Second moments.
            step: Number of this update, starting at 1.
            decoupled: Use decoupled weight decay, as in AdamW (Loshchilov and Hutter, 2019).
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
        """Update the moments m and v, and write the AdamW update direction to `out`.

        The direction is not multiplied by the learning rate. `lr` is used only on a GPU, where it
        may be an array of step scalars with a flag that skips the update.
        """
        numbers = (beta1, beta2, eps, weight_decay, 1 - beta1**step, 1 - beta2**step)
        self.launch("adam_direction", p, g, m, v, out, p.size, *numbers)

    def sparse_sgd(self, p: Array, g: Array, lr: float) -> None:
        """Compute p -= lr * g, without writing to elements whose gradient is zero.

        A CPU skips elements only in blocks of 16.
        """
        self.launch("sparse_sgd", p, g, p.size, lr)

    def descend(self, p: Array, step: Array, lr: StepRate) -> None:
        """Compute p -= step.

        On a GPU, `lr` may be an array that holds the scalars of the optimizer step. If that array
        marks the step as skipped, p is not changed.
        """
        self.xp.subtract(p, step, out=p)

    def slot_squares(self, x: Array, slots: Slots, out: Array) -> None:
        """Compute the sum of squares of x over each index range in `slots`, into out (float64)."""
        self.launch("slot_squares", x, slots.starts, slots.stops, out, slots.count)

    def slot_scale(self, x: Array, slots: Slots, factors: Array) -> None:
        """Multiply the elements of x in the i-th index range of `slots` by factors[i] (float64)."""
        self.launch("slot_scale", x, slots.starts, slots.stops, factors, slots.count)
