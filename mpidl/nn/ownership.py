"""Decides who owns the results of a model or a loss: the caller, or the workspace."""

from __future__ import annotations

import threading
from typing import TypeVar

from mpidl.backend import Ops

T = TypeVar("T")


class Borrowing(threading.local):
    """A context in which models and losses return their workspace, valid until their next call.

    mpidl's own loops use it to save the copies, and because a replayed pass needs fixed addresses.
    A backward pass follows the mode of its forward pass.
    """

    depth = 0

    def __enter__(self) -> None:
        self.depth += 1

    def __exit__(self, *error: object) -> None:
        self.depth -= 1


borrowing = Borrowing()


def copy_result(value: T, ops: Ops) -> T:
    """Return a copy of an array. Custom code may produce other objects, which are not copied."""
    if isinstance(value, ops.xp.ndarray):
        return value.copy()  # type: ignore[no-any-return]
    return value
