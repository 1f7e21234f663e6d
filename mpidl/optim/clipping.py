"""Gradient clipping by the norm of all gradients together."""

from __future__ import annotations

import math

import numpy as np

from mpidl.backend import Array, Ops
from mpidl.backend.contract.optim import Slots
from mpidl.optim.optimizer import Parameters, sum_over_tensors


def squared_norm(parameters: Parameters, flat: Array) -> float:
    """Sum of squares of a buffer.

    Args:
        parameters: What the buffer belongs to; where it is a shard, the sum goes over all shards.
        flat: (n,) values or gradients, or a slice of them.
    """
    ops, ranges = parameters.ops, _ranges(parameters, flat.size)
    squares = ops.xp.zeros(ranges.count, np.float64)
    ops.slot_squares(flat, ranges, squares)
    return sum_over_tensors(parameters, np.array(ops.to_host(squares)))


def _ranges(parameters: Parameters, length: int) -> Slots:
    """What is summed apart: each tensor where ranks have parts of some, else all elements."""
    whole = parameters.reduce_parts is None
    key = length if whole else -1
    found = parameters.ranges.get(key)
    if found is None:
        tensors = [(slot.start, slot.stop) for slot in parameters.slots.values()]
        found = parameters.ops.slots([(0, length)] if whole else tensors)
        parameters.ranges[key] = found
    return found


def clip_by_global_norm(
    parameters: Parameters, ops: Ops, limit: float, extra: Array | None = None
) -> float:
    """Scale all gradients so that their norm is at most `limit` (Pascanu et al., 2013).

    Args:
        parameters: Whose gradients are scaled, in place.
        limit: The largest norm.
        extra: Further gradients, identical on all ranks, that are measured and scaled with them.

    Returns:
        The norm before.
    """
    gradients = parameters.gradients
    squares = squared_norm(parameters, gradients)
    if extra is not None:
        squares += float(ops.xp.square(extra).sum(dtype=np.float64))
    norm = math.sqrt(squares)
    if norm > limit:
        ops.xp.multiply(gradients, limit / norm, out=gradients)
        if extra is not None:
            ops.xp.multiply(extra, limit / norm, out=extra)
    return norm
