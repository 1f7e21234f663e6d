"""Sends typed values between single ranks of a writer, so that no rank receives those of all."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import TypeVar

import numpy as np

from mpidl.comm import codec
from mpidl.comm.context import Context
from mpidl.comm.objects import STEP

T = TypeVar("T")
TAG = 80


def _frame(value: object) -> list[np.ndarray]:
    packed = np.frombuffer(codec.pack(value), np.uint8)
    return [np.array([packed.size], np.int64), *_cut(packed)]


def _cut(packed: np.ndarray) -> list[np.ndarray]:
    return [packed[start : start + STEP] for start in range(0, packed.size, STEP)]


def send_typed(context: Context, value: object, rank: int) -> None:
    """Send a value to a rank that calls `receive_typed`."""
    for message in _frame(value):
        context.comm.Send(message, rank, TAG)


def receive_typed(context: Context, kind: type[T], rank: int) -> T:
    """Return the next value from a rank."""
    length = np.empty(1, np.int64)
    context.comm.Recv(length, rank, TAG)
    packed = np.empty(length[0], np.uint8)
    for part in _cut(packed):
        context.comm.Recv(part, rank, TAG)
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


def exchange_typed(context: Context, outgoing: Mapping[int, T], kind: type[T]) -> dict[int, T]:
    """Send values to some ranks, and return the values for this rank by sender. Collective."""
    rank = context.rank
    is_receiver = np.zeros(context.size, bool)
    is_receiver[list(outgoing)] = True
    bits = np.packbits(is_receiver, bitorder="little")
    everywhere = np.empty((context.size, len(bits)), np.uint8)
    context.comm.Allgather(bits, everywhere.reshape(-1))
    sends = []
    for other in outgoing.keys() - {rank}:
        for message in _frame(outgoing[other]):
            sends.append((context.comm.Isend(message, other, TAG), message))
    incoming = {}
    for other in np.flatnonzero(everywhere[:, rank // 8] >> rank % 8 & 1).tolist():
        incoming[other] = outgoing[rank] if other == rank else receive_typed(context, kind, other)
    for request, _ in sends:
        request.Wait()
    return incoming


@contextmanager
def exhausting(messages: Iterator[T]) -> Iterator[Iterator[T]]:
    """Finish a collective iterator also after an error, since the other ranks keep sending."""
    try:
        yield messages
    finally:
        for _ in messages:
            pass
