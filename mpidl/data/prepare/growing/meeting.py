"""Synchronizes the ranks of a writer, of which some may have failed or left the block."""

from __future__ import annotations

import math
import time
from contextlib import suppress
from pathlib import Path

from mpidl.comm import mpi
from mpidl.comm.context import Context
from mpidl.comm.protected import start_barrier
from mpidl.environment import WATCHDOG
from mpidl.errors import DataError
from mpidl.files import sharedfs
from mpidl.log import logger

FAILED = "failed"  # a file beside the journals, by which one rank stops the others
POLL_SECONDS = 5.0  # between a rank's checks for that file
FAILURE_SECONDS = 60.0  # for which a rank with an error waits for the others
LEAVING = "the end of the block"


class WriterRanks:
    """Begins every collective call of a writer in the same way, so that no two are mismatched."""

    def __init__(self, context: Context, folder: Path) -> None:
        self._context = context
        self._folder = folder
        self._polled = time.monotonic()
        self._is_stopped = False  # by another rank's error
        self.is_alone = False  # after it has given up waiting

    def poll(self, work: Path) -> None:
        """Raise DataError if another rank has failed. Not collective."""
        if self._context.size > 1 and time.monotonic() - self._polled > POLL_SECONDS:
            self._polled = time.monotonic()
            with suppress(OSError):
                self._is_stopped = sharedfs.exists(work / FAILED)
        if self._is_stopped:
            raise DataError("another rank has failed", file=self._folder, remedy="see its error")

    def synchronize(self, call: str, failure: Exception | None, work: Path) -> None:
        """Wait for all ranks, and raise an error if one has a `failure` or is in another call.

        They never arrive if they wait for a failed rank in the simulation's own communication.
        That rank therefore raises its error alone after a while, which ends the job.
        """
        if self._is_stopped:
            failure = None
        if failure is not None:
            with suppress(OSError):
                (work / FAILED).touch()
        self._wait(call, failure)
        self._context.raise_on_all(failure, f"writing {self._folder}")
        calls = self._context.allgather_object(call, str)
        for rank in (rank for rank, other in enumerate(calls) if other != calls[0]):
            raise DataError(
                f"rank 0 has reached {calls[0]}, but rank {rank} has reached {calls[rank]}",
                file=self._folder,
                remedy="call all methods but append on all ranks, equally often",
                agreed=True,
            )

    def _wait(self, call: str, failure: Exception | None) -> None:
        limit = mpi.set_limit(None) or math.inf
        if failure is not None and not WATCHDOG.value:
            limit = FAILURE_SECONDS
        elif failure is None and call == LEAVING:
            limit = math.inf
        barrier = start_barrier(self._context.comm)
        start = time.monotonic()
        while not barrier.Test():
            waited = time.monotonic() - start
            if waited > limit and failure is not None:
                logger.error(
                    f"writing {self._folder} has failed ({failure!r}), and other ranks have not "
                    f"left the ShardWriter within {limit:g} s ({WATCHDOG.name})",
                    rank=self._context.rank,
                )
                self.is_alone = True
                raise failure
            if waited > limit:
                logger.warning(
                    f"rank {self._context.rank} has waited for {limit:g} s ({WATCHDOG.name}) in "
                    f"{call} of {self._folder}, which all ranks must call"
                )
                limit = math.inf
            time.sleep(min(waited / 10, 0.001))
