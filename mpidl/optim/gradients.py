"""Gradient clipping by global norm, and loss scaling for float16 training."""

from __future__ import annotations

import math

import numpy as np

from mpidl.backend import Array, Ops
from mpidl.backend.array import as_number
from mpidl.backend.contract.optim import Slots
from mpidl.nn import FlatParameters
from mpidl.optim.optimizer import (
    Parameters,
    RunState,
    mean_over_parts,
    sum_over_ranks,
    sum_over_tensors,
)


def squared_norm(parameters: Parameters, flat: Array) -> float:
    """Return the sum of squares of a buffer.

    Args:
        parameters: Parameters that the buffer belongs to. If they are sharded, the sum covers all
            shards.
        flat: (n,) values or gradients, or a slice of them.
    """
    flat = parameters.ops._accept(flat)
    ops, ranges = parameters.ops, _ranges(parameters, flat.size)
    squares = ops.xp.zeros(ranges.count, np.float64)
    ops.slot_squares(flat, ranges, squares)
    return sum_over_tensors(parameters, np.array(ops.to_host(squares)))


def _ranges(parameters: Parameters, length: int) -> Slots:
    """Return the ranges to sum separately: each tensor with tensor parallelism, else the whole."""
    whole = parameters.reduce_parts is None
    key = length if whole else -1
    ranges = parameters.ranges.get(key)
    if ranges is None:
        tensors = [(slot.start, slot.stop) for slot in parameters.slots.values()]
        ranges = parameters.ops.slots([(0, length)] if whole else tensors)
        parameters.ranges[key] = ranges
    return ranges


def clip_by_global_norm(
    parameters: Parameters, ops: Ops, limit: float, extra: Array | None = None
) -> float:
    """Scale all gradients so that their norm is at most `limit` (Pascanu et al., 2013).

    Args:
        parameters: Parameters whose gradients are clipped in place.
        limit: Maximum norm.
        extra: Further gradients, identical on all ranks, that are measured and scaled with them.

    Returns:
        The norm before clipping.
    """
    ops._use_device()
    limit = as_number(limit)
    parts = parameters.tables.gradient_parts(parameters.gradients)
    if parameters.tables:  # never sharded
        squares = sum(float(ops.xp.square(part, dtype=np.float64).sum()) for part in parts)
    else:
        squares = squared_norm(parameters, parameters.gradients)
    if extra is not None:
        squares += float((extra * extra).sum(dtype=np.float64))
    norm = math.sqrt(squares)
    if norm > limit:
        for part in parts if extra is None else [*parts, extra]:
            part *= limit / norm
    return norm


class LossScaler:
    """Dynamic loss scaling (Micikevicius et al., 2018).

    The loss gradient is multiplied by a power of two to avoid float16 underflow. If a step's
    gradients overflow, the step is skipped and the scale is halved.

    Args:
        parameters: The flat buffer of the model.
        dynamic: If False, the scale is fixed at 1.
        scale: Initial scale.
        interval: Steps without an overflow after which the scale is doubled.

    Attributes:
        good: Steps without an overflow since the scale changed.
        always_checks: Whether `accept` examines the gradients even if the scale is fixed.
        has_rejected: Set when an update is skipped; the reader resets it.
    """

    def __init__(
        self,
        parameters: FlatParameters,
        *,
        dynamic: bool,
        scale: float = 65536.0,
        interval: int = 2000,
    ) -> None:
        self.parameters = parameters
        self.dynamic = dynamic
        self.interval = interval
        self.scale = scale if dynamic else 1.0
        self.good = 0
        self.always_checks = False
        self.has_rejected = False

    def unscale(self, *gradients: Array) -> None:
        """Divide gradients by the scale, in place."""
        if self.scale != 1:
            self.parameters.ops._use_device()
            for array in gradients:
                array *= 1 / self.scale

    def accept(self, shard: Parameters | None = None, extra: Array | None = None) -> bool:
        """Return whether the gradients are finite on all ranks, and update the scale.

        Args:
            shard: Shard that this rank's optimizer updates, if the parameters are sharded.
            extra: Further gradients that must be finite.
        """
        if not (self.dynamic or self.always_checks):
            return True
        shard = shard or self.parameters
        shard.ops._use_device()
        finite = bool(shard.ops.xp.isfinite(shard.gradients).all())
        finite = finite and (
            extra is None or bool(shard.ops.xp.isfinite(shard.ops._accept(extra)).all())
        )
        broken = np.array([mean_over_parts(shard, float(not finite))])
        sum_over_ranks(shard, broken)
        if broken[0]:
            self.scale, self.good = max(self.scale / 2, 1.0), 0
            self.has_rejected = True
            return False
        self.good += 1
        if self.dynamic and self.good >= self.interval:
            self.scale, self.good = min(self.scale * 2, 2.0**24), 0
        return True

    def state(self) -> RunState:
        """Return the scale and the number of steps since it changed, as per-rank state."""
        state = RunState()
        if self.dynamic:
            state.set_numbers(own=True, scale=self.scale, good=self.good)
        return state

    def load_state(self, state: RunState) -> None:
        """Restore the state returned by `state`."""
        if not self.dynamic:  # ignore a scale saved by an earlier float16 run
            return
        self.scale = state.take_number("scale", self.scale)
        self.good = int(state.take_number("good", self.good))
