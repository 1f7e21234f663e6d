"""Adapters for backend operations whose signatures have changed since an earlier release."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from mpidl.backend.array import Array
from mpidl.backend.contract.optim import Slots


def _slots(ops: Any, starts: Array, stops: Array) -> Slots:
    edges = zip(ops.to_host(starts).tolist(), ops.to_host(stops).tolist(), strict=True)
    slots: Slots = ops.slots(list(edges))
    return slots


def slot_squares(
    new: Callable[..., None], ops: Any, x: Array, starts: Array, stops: Array, out: Array
) -> None:
    """Call `slot_squares` with its old arguments: arrays `starts` and `stops`, not `Slots`."""
    new(ops, x, _slots(ops, starts, stops), out)


def slot_scale(
    new: Callable[..., None], ops: Any, x: Array, starts: Array, stops: Array, factors: Array
) -> None:
    """Call `slot_scale` with its old arguments: arrays `starts` and `stops`, not `Slots`."""
    new(ops, x, _slots(ops, starts, stops), factors)


def adam_direction(new: Callable[..., None], ops: Any, *arrays: Array, **numbers: Any) -> None:
    """Call `adam_direction` the old way, without `lr`. The update is then never skipped."""
    new(ops, *arrays, lr=1.0, **numbers)
