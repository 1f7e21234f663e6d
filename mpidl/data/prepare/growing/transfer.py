"""Sends typed values between single ranks of a writer, so that no rank receives those of all."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

import numpy as np

from mpidl.comm import codec
from mpidl.comm.context import Context

T = TypeVar("T")
TAG = 80


def _frame(value: object) -> list[np.ndarray]:
    packed = np.frombuffer(codec.pack(value), np.uint8)
    return [np.array([packed.size], np.int64), packed]


def send_typed(context: Context, value: object, rank: int) -> None:
    """Send a value to a rank that calls `receive_typed`."""
    for message in _frame(value):
        context.comm.Send(message, rank, TAG)


def receive_typed(context: Context, kind: type[T], rank: int) -> T:
    """Return the next value from a rank."""
    length = np.empty(1, np.int64)
    context.comm.Recv(length, rank, TAG)
    packed = np.empty(length[0], np.uint8)
    context.comm.Recv(packed, rank, TAG)
    value: T = codec.unpack(packed, kind)
    return value


def reduce_typed(context: Context, value: T, kind: type[T], join: Callable[[T, T], T]) -> T:
    """Join the values in rank order, along a binomial tree. Collective; rank 0 gets the result."""
    distance = 1
    while distance < context.size:
        if context.rank & distance:
            send_typed(context, value, context.rank - distance)
            break
        if context.rank + distance < context.size:
            value = join(value, receive_typed(context, kind, context.rank + distance))
        distance *= 2
    return value
