"""Lets ranks request collectives from each other, whatever path their code takes.

In each round every rank announces one request, or that it waits. All ranks then perform the
distinct requests in the same order. The rounds depend only on each rank's sequence of requests, so
they are the same in every run.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from enum import IntEnum
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.errors import ConfigError

STAGE_2 = "set sync.stage = 2, which keeps all parameters on each rank"


class ShardRequest(IntEnum):
    """What a rank announces in a round."""

    DONE = 0
    FAILED = 1
    MEETING = 2  # it is about to call another collective
    PAGE = 3  # gather a tensor of a module that is constructed or tried
    VALUES = 4  # gather a bucket
    GRADIENTS = 5  # reduce-scatter a bucket


class ShardingRanks(NamedTuple):
    """The ranks that shard a module, and their collectives on host arrays.

    Attributes:
        block: Returns this rank's range [start, stop) of an array of a given length.
        all_gather: Fills an array with the block of each rank.
        raise_on_all: See `Context.raise_on_all`.
    """

    size: int
    block: Callable[[int], tuple[int, int]]
    all_gather: Callable[[NDArray[Any]], None]
    raise_on_all: Callable[[Exception | None, str], None]


class ShardingProtocol:
    """The rounds of the ranks that shard a module.

    Args:
        bucket_bytes: Size of a bucket.

    Attributes:
        servers: Performs each kind of request. Takes its index, its size, and whether this rank
            has made it.
        is_strict: All ranks must make the same requests, because they write the same tensors.
        pager: The `ConstructionPager`, once a module is constructed.
    """

    def __init__(self, ranks: ShardingRanks, bucket_bytes: int) -> None:
        self.ranks = ranks
        self.bucket_bytes = bucket_bytes
        self.servers: dict[int, Callable[[int, int, bool], None]] = {}
        self.is_strict = False
        self.pager: Any = None
        self._is_open = False
        self._has_diverged = False
        self._has_failed_peer = False

    @contextmanager
    def serving(self, activity: str) -> Iterator[None]:
        """Return a collective block in which ranks may `ask`; a nested block has no effect.

        Raises:
            MpidlError: The block has failed on any rank; on all ranks.
        """
        if self._is_open:
            yield
            return
        self._is_open, self._has_diverged, self._has_failed_peer = True, False, False
        try:
            yield
            self._check_agreement()
        except Exception as error:
            # After the failure of another rank, this one is a mere consequence.
            self._leave(ShardRequest.FAILED, None if self._has_failed_peer else error, activity)
        except BaseException as signal:
            if not isinstance(signal, KeyboardInterrupt | SystemExit):  # a pass is abandoned
                self._leave(ShardRequest.DONE, None, activity)
            raise
        else:
            self._leave(ShardRequest.DONE, None, activity)

    def _leave(self, kind: ShardRequest, error: Exception | None, activity: str) -> None:
        self._is_open = False
        while max(self._round(kind)) > ShardRequest.FAILED:
            pass
        if self._has_failed_peer:
            self.ranks.raise_on_all(error, activity)

    def ask(self, kind: ShardRequest, index: int, size: int = 0) -> None:
        """Perform a collective with all ranks, and those that they ask for in the same round."""
        assert self._is_open, "the other ranks serve requests only inside a block"
        self._round(kind, index, size)

    def meet(self) -> None:
        """Serve the other ranks until all are ready for another collective.

        Raises:
            ConfigError: Some rank has finished its block without it.
        """
        if not self._is_open:
            return
        while max(kinds := self._round(ShardRequest.MEETING)) > ShardRequest.MEETING:
            pass
        if kinds != {ShardRequest.MEETING}:
            raise ConfigError(
                "all ranks must call the same batch norms and gathers, but some have finished the "
                "pass without this call",
                setting="model.name",
                remedy="make these calls regardless of the samples, or set model.synchronized = "
                "false for batch norms",
            )

    def report_divergence(self) -> None:
        """Fail the block at its end, because the ranks hold different tensors."""
        self._has_diverged = True

    def _check_agreement(self) -> None:
        if self._has_diverged:
            raise ConfigError(
                "with ZeRO stage 3, the module must be constructed by the same operations on all "
                "ranks, but they differ",
                setting="sync.stage",
                remedy=f"let __init__ not depend on the rank or on unseeded choices, or {STAGE_2}",
            )

    def _round(self, *request: int) -> set[int]:
        """Exchange and perform the requests of all ranks; return their kinds."""
        local = (*request, 0, 0)[:3]
        table = np.full((self.ranks.size, 3), local, np.int64)
        self.ranks.all_gather(table.reshape(-1))
        rows = sorted(set(map(tuple, table.tolist())))
        self._has_diverged |= self.is_strict and len(rows) > 1
        for kind, index, size in rows:
            self._has_failed_peer |= kind == ShardRequest.FAILED
            if kind > ShardRequest.MEETING:
                self.servers[kind](index, size, (kind, index, size) == local)
        return {row[0] for row in rows}


# Set while a run with ZeRO stage 3 builds its model on several ranks.
SHARDING: ContextVar[ShardingProtocol | None] = ContextVar("sharding", default=None)


@contextmanager
def sharding_modules(requests: ShardingProtocol | None) -> Iterator[None]:
    """Shard the PyTorch modules of the models that are built in this block; None: do not."""
    token = SHARDING.set(requests)
    try:
        yield
    finally:
        SHARDING.reset(token)
