"""Ranks as threads of one process: what reading tables needs of a `Context`, without MPI."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Barrier, Lock
from typing import Any, TypeVar

import numpy as np

from mpidl.comm.objects import pack, unpack

T = TypeVar("T")
DECODING = Lock()  # msgspec crashes if two threads build the decoder of one type


class Rank:
    """One of `size` threads; values travel as they do between processes."""

    def __init__(self, rank: int, size: int, shared: list[Any], barrier: Barrier) -> None:
        self.rank, self.size = rank, size
        self.is_root = rank == 0
        self._shared, self._barrier = shared, barrier

    def _exchange(self, value: Any) -> list[Any]:
        self._shared[self.rank] = value
        self._barrier.wait(60)
        found = list(self._shared)
        self._barrier.wait(60)
        return found

    def allgather_object(self, value: Any, kind: Any) -> list[Any]:
        packed = self._exchange(pack(value))
        with DECODING:
            return [unpack(raw, kind) for raw in packed]

    def join_arrays(self, arrays: dict[str, Any]) -> None:
        for name, array in arrays.items():
            parts = self._exchange(array)
            arrays[name] = np.concatenate([part for part in parts if part.size] or parts[:1])

    @contextmanager
    def fail_together(self, activity: str) -> Iterator[None]:
        error = None
        try:
            yield
        except Exception as caught:
            error = caught
        errors = [one for one in self._exchange(error) if one is not None]
        if errors:
            raise errors[0]


def on_ranks(size: int, function: Callable[[Any], T]) -> list[T]:
    """What a function returns on each of `size` ranks, or the error that all raise."""
    shared: list[Any] = [None] * size
    barrier = Barrier(size)
    with ThreadPoolExecutor(size) as pool:
        ranks = [Rank(rank, size, shared, barrier) for rank in range(size)]
        futures = [pool.submit(function, rank) for rank in ranks]
        errors = [future.exception() for future in futures]
    if any(errors):
        assert all(str(error) == str(errors[0]) for error in errors), errors
        assert errors[0] is not None
        raise errors[0]
    return [future.result() for future in futures]
