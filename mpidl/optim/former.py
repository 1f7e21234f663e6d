"""Adapters for optimizer constructor signatures of earlier releases."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from mpidl.backend import Ops
from mpidl.optim.optimizer import Parameters


def make_optimizer(
    new: Callable[..., None], optimizer: Any, parameters: Parameters, ops: Ops, *names: str
) -> None:
    """Support passing the names of the state buffers as positional arguments."""
    optimizer.buffers = names
    new(optimizer, parameters, ops)


def make_adam(
    new: Callable[..., None],
    optimizer: Any,
    parameters: Parameters,
    ops: Ops,
    *,
    decoupled: bool = False,
    **options: Any,
) -> None:
    """Support `Adam(decoupled=True)`, which is now `AdamW`."""
    new(optimizer, parameters, ops, **options)
    optimizer.decoupled = decoupled
