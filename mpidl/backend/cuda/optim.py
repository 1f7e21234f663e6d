"""GPU optimizer steps. Step scalars are read from device memory, so no host sync is needed."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.backend.array import Array, as_number
from mpidl.backend.contract.optim import OptimOps, Slots, StepRate
from mpidl.backend.kernels import codes

PIECE = 1 << 16  # elements that one block sums or scales
_CONTROL = codes("CONTROL")


@dataclass(frozen=True)
class Pieces(Slots):
    """The ranges of tensors in a flat buffer, split into chunks for separate thread blocks.

    Attributes:
        pieces: The chunks of all ranges.
        owner: (pieces,) int64: the range that each chunk belongs to.
        first: (count + 1,) int64: the first chunk of each range.
        squares: (pieces,) float64 buffer for the sum of squares of each chunk.
    """

    pieces: Slots
    owner: Array
    first: Array
    squares: Array


class DeviceOptimOps(OptimOps):
    """Optimizer operations on a GPU.

    The argument `lr` may be a number or a control array. A control array holds the scalars of one
    step in device memory: the learning rate, the gradient scale, the bias corrections, and a flag
    that skips the update.
    """

    _gate: Array | None = None  # see `skipping_as`

    @contextmanager
    def skipping_as(self, control: Array) -> Iterator[None]:
        """Return a context in which updates whose `lr` is a number obey this array's skip flag."""
        self._gate = control
        try:
            yield
        finally:
            self._gate = None

    @abstractmethod
    def stage(self, host: NDArray[Any], slot: str) -> Array: ...

    @abstractmethod
    def write(self, numbers: NDArray[Any], array: Array) -> None:
        """Enqueue a copy of a small host array to `array`, without blocking."""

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
        if isinstance(lr, float) and self._gate is None:
            super().descend(p, step, lr)
        else:
            self.launch("controlled_descent", p, step, self._control(lr), p.size)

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
        """Compute the step's gradient clipping, loss scale and skip flag, entirely on the GPU.

        Args:
            sums: The step's scalars summed over all ranks, laid out as in `mpidl.sync.StepScalars`.
            squares: (1,) float64 squared norm of the still loss-scaled gradients, or 0 if not
                needed.
            given: (2,) float64: the learning rate and the maximum gradient norm (0 disables
                clipping).
            held: (HELD_SIZE,) float64 state that persists across steps.
            control: (CONTROL_SIZE,) float64 output: the control array that optimizers receive as
                `lr`.
            beta1: Decay rate for the first bias correction, or 0 if there is none.
            beta2: Decay rate for the second bias correction, or 0 if there is none.
            interval: Steps without overflow after which the loss scale doubles. 0 keeps it fixed.
        """
        arrays = (sums, squares, given, held, control)
        self.launch("step_control", *arrays, beta1, beta2, interval)

    def _control(self, lr: StepRate, fix1: float = 1.0, fix2: float = 1.0) -> Array:
        """Return a device array of step scalars: `lr` itself, or a new one if `lr` is a number."""
        lr = as_number(lr)
        if not isinstance(lr, float | int):
            return lr
        control = np.zeros(_CONTROL["size"])
        values = {"apply": 1, "factor": 1, "rate": lr, "fix1": fix1, "fix2": fix2}
        for name, value in values.items():
            control[_CONTROL[name]] = value
        staged, flag = self.stage(control, "control"), _CONTROL["apply"]
        if self._gate is not None:
            staged[flag : flag + 1] = self._gate[flag : flag + 1]
        return staged
