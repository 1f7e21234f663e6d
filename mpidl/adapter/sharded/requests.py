"""Lets any rank request a collective from the others, even if their code takes different paths.

The ranks communicate in rounds. In each round, every rank announces either one request or that it
is waiting. All ranks then perform the distinct requests in the same order. The rounds depend only
on each rank's sequence of requests, so they are the same in every run.

On GPUs, the rounds of a pass that repeats an earlier one are replaced by a plan; see `plans`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from enum import IntEnum
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.adapter.sharded.plans import PassPlans, Request
from mpidl.errors import ConfigError, MissedCollectiveError, MpidlError, is_memory_error, wrap

STAGE_2 = "set sync.stage = 2, which keeps all parameters on each rank"


class ShardRequest(IntEnum):
    """The kinds of message that a rank can announce in a round of `ShardingProtocol`."""

    DONE = 0
    FAILED = 1
    BARRIER = 2  # it is about to call another collective
    PAGE = 3  # gather a tensor of a module that is constructed or tried
    VALUES = 4  # gather a bucket
    GRADIENTS = 5  # reduce-scatter a bucket
    EXTERNAL = 6  # gather a read-only tensor


class ShardingRanks(NamedTuple):
    """The ranks that shard a module, and their collectives on host arrays.

    Attributes:
        block: Returns this rank's range [start, stop) of an array of a given length.
        all_gather: Fills an array with the range that each rank holds.
        raise_on_all: See `Context.raise_on_all`.
        gather_requests: With hybrid sharding, `block` and `all_gather` cover only one replica, and
            this function gathers over all `size` ranks.
        saves: Whether this rank belongs to the replica that writes the shards to checkpoints.
    """

    size: int
    block: Callable[[int], tuple[int, int]]
    all_gather: Callable[[NDArray[Any]], None]
    raise_on_all: Callable[[Exception | None, str], None]
    gather_requests: Callable[[NDArray[Any]], None] | None = None
    saves: bool = True


class ShardingProtocol:
    """Coordinates the on-demand collectives of the ranks that shard a module, in rounds.

    Args:
        bucket_bytes: Size of a bucket.
        may_plan: Whether plans are allowed. If the ranks deviate from a plan, gradients are summed
            in another order than in a resumed run, which has no plan yet.

    Attributes:
        servers: For each kind of request, the function that performs it. The function takes the
            index and size of the request, and whether this rank made the request.
        is_strict: All ranks must make the same requests, because they write the same tensors.
        pager: The `ConstructionPager`, once a module is constructed.
        prefetch: Starts to gather a bucket, unless that has been started. None: use no plans.
    """

    def __init__(self, ranks: ShardingRanks, bucket_bytes: int, *, may_plan: bool = True) -> None:
        self.ranks = ranks
        self.may_plan = may_plan
        self.bucket_bytes = bucket_bytes
        self.servers: dict[int, Callable[[int, int, bool], None]] = {}
        self.is_strict = False
        self.pager: Any = None
        self.prefetch: Callable[[int], None] | None = None
        self._plans = PassPlans()
        self._is_open = False
        self._aligns = False
        self._has_diverged = False
        self._has_failed_peer = False
        self._missed: MissedCollectiveError | None = None

    @contextmanager
    def serving(self, activity: str) -> Iterator[None]:
        """Return a context in which this rank may `ask` for collectives. Collective; reentrant.

        Raises:
            MpidlError: On all ranks, if the code in the context failed on any rank.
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

    @contextmanager
    def failing_together(self, activity: str) -> Iterator[None]:
        """Return a context for several `serving` blocks, between which a rank may fail. Collective.

        That rank joins the next block of the others, or their final round, to report its error.
        """
        try:
            yield
        except Exception as error:
            if isinstance(error, MpidlError) and error.agreed:
                raise
            with self.serving(activity):
                raise
        with self.serving(activity):
            pass

    def keep_serving(self) -> None:
        """Allow requests from now on, and leave errors local. Call `barrier` before collectives."""
        self._is_open = True
        self._aligns = True

    def _leave(self, kind: ShardRequest, error: Exception | None, activity: str) -> None:
        self._is_open = False
        try:
            while max(self._round(kind)[0]) > ShardRequest.FAILED:
                pass
        except Exception as caught:
            self._check_memory(caught)
            raise
        if self._has_failed_peer:
            self.ranks.raise_on_all(error, activity)

    def ask(self, kind: ShardRequest, index: int, size: int = 0) -> None:
        """Request a collective and perform it together with all ranks.

        The collectives that other ranks request in the same round are performed too.
        """
        assert self._is_open, "the other ranks serve requests only inside a block"
        if not self._follow_plan((kind, index, size)):
            while (kind, index, size) not in self._round(kind, index, size)[1]:
                pass

    def barrier(self) -> None:
        """Wait until all ranks have called this method, serving their requests meanwhile.

        Raises:
            ConfigError: Some rank has reached the end of `serving` without calling this method.
        """
        if not self._is_open:
            return
        while max(kinds := self._round(ShardRequest.BARRIER)[0]) > ShardRequest.BARRIER:
            pass
        if kinds != {ShardRequest.BARRIER}:
            raise ConfigError(
                "all ranks must call the same batch norms and gathers, but some have finished the "
                "pass without this call",
                setting="model.name",
                remedy="make these calls regardless of the samples, or set model.synchronized = "
                "false for batch norms",
            )

    def report_divergence(self) -> None:
        """Record that the ranks hold different tensors, so that `serving` raises on exit."""
        self._has_diverged = True

    def _check_agreement(self) -> None:
        if self._has_diverged:
            raise ConfigError(
                "with ZeRO stage 3, the module must be constructed by the same operations on all "
                "ranks, but the ranks ran different operations",
                setting="sync.stage",
                remedy=f"let __init__ not depend on the rank or on unseeded choices, or {STAGE_2}",
            )

    def _follow_plan(self, wanted: Request | None) -> bool:
        """Perform the planned requests up to `wanted`; return False if the plan ends without it."""
        if self._missed is not None:  # the caller has caught it
            raise self._missed
        while (planned := self._plans.take(wanted)) is not None:
            self._serve(planned, is_local=planned == wanted)
            self._prefetch_next()
            if planned == wanted:
                return True
        return False

    def _serve(self, request: Request, *, is_local: bool) -> None:
        kind, index, size = request
        try:
            self.servers[kind](index, size, is_local)
        except Exception as error:
            self._check_memory(error)
            raise

    def _check_memory(self, error: Exception) -> None:
        """Give up if this rank lacks the memory for a collective that the others have entered."""
        if is_memory_error(error):
            remedy = "lower the batch size, or shard the module over more ranks"
            what = wrap(error, "gathering a sharded module").what
            self._missed = MissedCollectiveError(what, remedy=remedy)
            raise self._missed from error

    def _prefetch_next(self) -> None:
        buckets = (index for kind, index, _ in self._plans.ahead if kind == ShardRequest.VALUES)
        if self.prefetch is not None and (index := next(buckets, None)) is not None:
            self.prefetch(index)

    def _round(self, kind: int, index: int = 0, size: int = 0) -> tuple[set[int], list[Request]]:
        """Exchange the requests of all ranks; return their kinds, and those that were performed."""
        self._follow_plan(None)
        local = kind, index, size
        table = np.full((self.ranks.size, 4), (*local, self._plans.has_deviated), np.int64)
        (self.ranks.gather_requests or self.ranks.all_gather)(table.reshape(-1))
        rows = sorted(set(map(tuple, table[:, :3].tolist())))
        self._has_diverged |= self.is_strict and len(rows) > 1
        performed = [row for row in rows if row[0] > ShardRequest.BARRIER]
        if self._aligns:
            # Ranks that are out of step would gather each tensor once for each of them. If all but
            # one wait, it catches up within a pass.
            performed = performed[:1]
        self._has_failed_peer |= any(row[0] == ShardRequest.FAILED for row in rows)
        for row in performed:
            self._serve(row, is_local=row == local)
        if self.prefetch is not None:
            is_uniform = len(rows) == 1 and not table[:, 3].any()
            self._plans.note_round(performed, is_uniform=is_uniform)
            self._prefetch_next()
        return {row[0] for row in rows}, performed


# Set while a run with ZeRO stage 3 builds its model on several ranks.
SHARDING: ContextVar[ShardingProtocol | None] = ContextVar("sharding", default=None)


@contextmanager
def sharding_modules(requests: ShardingProtocol | None) -> Iterator[None]:
    """Shard the PyTorch modules built within a `with` block, unless `requests` is None."""
    token = SHARDING.set(requests)
    try:
        yield
    finally:
        SHARDING.reset(token)
