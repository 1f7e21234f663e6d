"""Updates on a GPU: their numbers lie in its memory, so the host queues them without an answer."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.backend.array import Array
from mpidl.backend.contract.optim import OptimOps, Slots, StepRate
from mpidl.backend.kernels import codes

PIECE = 1 << 16  # elements that one block sums or scales
_CONTROL = codes("CONTROL")


@dataclass(frozen=True)
class Pieces(Slots):
    """Ranges that are cut into pieces, so that a large tensor has the whole device.

    Attributes:
        pieces: Pieces of all ranges.
        owner: (pieces,) int64, the range of each.
        first: (count + 1,) int64, the first piece of each range.
        squares: (pieces,) float64.
    """

    pieces: Slots
    owner: Array
    first: Array
    squares: Array


class DeviceOptimOps(OptimOps):
    """OptimOps whose learning rate may be the control of a step in device memory."""

    @abstractmethod
    def stage(self, host: NDArray[Any], slot: str) -> Array: ...

    @abstractmethod
    def write(self, numbers: NDArray[Any], array: Array) -> None:
        """array = numbers, a few, in the order of the stream; nothing waits."""

    def slots(self, edges: Sequence[tuple[int, int]]) -> Pieces:
        cuts = [[*range(start, stop, PIECE)] for start, stop in edges]
        pieces = [
            (low, min(low + PIECE, stop))
            for lows, (_, stop) in zip(cuts, edges, strict=True)
            for low in lows
        ]
        owner = np.repeat(np.arange(len(edges)), [len(lows) for lows in cuts])
        first = np.concatenate([[0], np.cumsum([len(lows) for lows in cuts])]).astype(np.int64)
        whole, asarray = super().slots(edges), self.xp.asarray
        return Pieces(
            whole.count,
            whole.starts,
            whole.stops,
            super().slots(pieces),
            asarray(owner),
            asarray(first),
            self.xp.empty(len(pieces), np.float64),
        )

    def slot_squares(self, x: Array, slots: Slots, out: Array) -> None:
        assert isinstance(slots, Pieces)
        super().slot_squares(x, slots.pieces, slots.squares)
        self.launch("slot_join", slots.squares, slots.first, out, slots.count)

    def slot_scale(self, x: Array, slots: Slots, factors: Array) -> None:
        assert isinstance(slots, Pieces)
        super().slot_scale(x, slots.pieces, factors[slots.owner])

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
        numbers = (p.size, momentum, weight_decay, int(nesterov))
        self.launch("controlled_sgd", p, g, v, self._control(lr), *numbers)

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
        control = self._control(lr, 1 - beta1**step, 1 - beta2**step)
        numbers = (p.size, beta1, beta2, eps, weight_decay, int(decoupled))
        self.launch("controlled_adam", p, g, m, v, control, *numbers)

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
        control = self._control(lr, 1 - beta1**step, 1 - beta2**step)
        numbers = (p.size, beta1, beta2, eps, weight_decay)
        self.launch("controlled_direction", p, g, m, v, out, control, *numbers)

    def descend(self, p: Array, step: Array, lr: StepRate) -> None:
        if isinstance(lr, float):
            super().descend(p, step, lr)
        else:
            self.launch("controlled_descent", p, step, lr, p.size)

    def control_step(
        self,
        sums: Array,
        squares: Array,
        given: Array,
        held: Array,
        control: Array,
        *,
        beta1: float,
        beta2: float,
        interval: int,
    ) -> None:
        """Decide on the device what the update of a step does.

        Args:
            sums: Scalars of the step over all ranks, as `mpidl.sync.StepScalars` has them.
            squares: (1,) float64, of the gradients as they are; 0 where nobody looks at them.
            given: (2,) float64: learning rate, and the largest norm of the gradients (0: any).
            held: (HELD_SIZE,) float64, kept from step to step.
            control: (CONTROL_SIZE,) float64, overwritten: what the optimizers take as `lr`.
            beta1: Factor beta1 of the optimizer's bias correction; 0: it has none.
            beta2: Likewise.
            interval: Steps without an overflow after which the loss scale doubles; 0: it is fixed.
        """
        arrays = (sums, squares, given, held, control)
        self.launch("step_control", *arrays, beta1, beta2, interval)

    def _control(self, lr: StepRate, fix1: float = 1.0, fix2: float = 1.0) -> Array:
        """The control of an update that the host has decided on."""
        if not isinstance(lr, float | int):
            return lr
        control = np.zeros(_CONTROL["size"])
        for name, value in {
            "apply": 1,
            "factor": 1,
            "rate": lr,
            "fix1": fix1,
            "fix2": fix2,
        }.items():
            control[_CONTROL[name]] = value
        return self.stage(control, "control")
