"""Synchronizes the ranks of a writer, of which some may have failed or left the block."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from pathlib import Path

from mpidl.base.environment import WATCHDOG
from mpidl.base.files import sharedfs
from mpidl.base.log import logger
from mpidl.comm import mpi
from mpidl.comm.activity import meeting_of
from mpidl.comm.context import Context
from mpidl.comm.protected import start_barrier
from mpidl.data.storage.stalls import StallReporter
from mpidl.data.writing.states import RankStatus
from mpidl.errors import STOPPED, DataError

FAILED = "failed"  # a file beside the journals, by which one rank stops the others
POLL_SECONDS = 5.0  # between a rank's checks for that file
FAILURE_SECONDS = 60.0  # for which a rank with an error waits for the others
LEAVING = "the end of the block"
STOPPING = "a stop"  # the end of the block, by an exit with the status `STOPPED`
STOP_SECONDS = 10.0  # in which the others may save their own work, before `poll` stops them too
FILE_CALLS = "file calls"  # a rank that is slow in these reports itself
SPIN_SECONDS = 0.0002  # a shorter wait does not repay a sleep


class SharedStop(SystemExit):
    """Ends the program on all ranks of a writer, because one of them has stopped."""

    agreed = True  # as for an `MpidlError`


class WriterRanks:
    """Begins every collective call of a writer in the same way, so that no two are mismatched."""

    def __init__(self, context: Context, folder: Path) -> None:
        self.context = context
        self._folder = folder
        self._polled = time.monotonic()
        self.status = RankStatus.TOGETHER
        remedy = "check the file system and the nodes; the commits outlast a canceled job"
        self.stalls = StallReporter(context.rank, remedy)
        self._meeting = meeting_of(context.comm, "ShardWriter")

    @contextmanager
    def working(self) -> Iterator[None]:
        """Run the file calls of all ranks: share their errors, and name a rank that is slow."""
        activity = f"writing {self._folder}"
        failure = None
        try:
            with self.stalls.watch(activity):
                yield
        except Exception as error:
            failure = error
        self._wait(FILE_CALLS, None)  # it sleeps, whereas MPI would poll throughout an fsync
        self.context.raise_on_all(failure, activity)

    def on_root(self, function: Callable[[], object]) -> None:
        """Run file calls on rank 0, as `working` does."""
        with self.working():
            if self.context.is_root:
                function()

    def watch_call(self, call: str) -> AbstractContextManager[None]:
        """Let rank 0 report a call that is slow as a whole; a frozen rank cannot report itself."""
        if not self.context.is_root:
            return nullcontext()
        return self.stalls.watch(f"with the other ranks in {call} of {self._folder}", timeouts=2)

    def poll(self, work: Path) -> None:
        """Raise DataError if another rank has failed, or exit if it has stopped. Not collective."""
        if self.context.size > 1 and time.monotonic() - self._polled > POLL_SECONDS:
            self._polled = time.monotonic()
            with suppress(OSError):
                if sharedfs.exists(work / FAILED):
                    if (work / FAILED).read_bytes() == STOPPING.encode():
                        raise SystemExit(STOPPED)
                    self.status = RankStatus.STOPPED
        if self.status is RankStatus.STOPPED:
            raise DataError("another rank has failed", file=self._folder, remedy="see its error")

    def synchronize(self, call: str, failure: Exception | None, work: Path) -> None:
        """Wait for all ranks, and raise an error if one has a `failure` or is in another call.

        They never arrive if they wait for a failed rank in the simulation's own communication.
        That rank therefore raises its error alone after a while, which ends the job.

        Raises:
            SharedStop: A rank passes the call `STOPPING`, and none has failed.
        """
        if self.status is RankStatus.STOPPED:
            failure = None
        if failure is not None:
            with suppress(OSError):
                (work / FAILED).touch()
        if call == STOPPING and failure is None:
            self._wait_to_stop(work)
        else:
            self._wait(call, failure)
        self.context.raise_on_all(failure, f"writing {self._folder}")
        calls = self.context.allgather_object(call, str)
        if STOPPING in calls:
            raise SharedStop(STOPPED)
        for rank in (rank for rank, other in enumerate(calls) if other != calls[0]):
            raise DataError(
                f"rank 0 has reached {calls[0]}, but rank {rank} has reached {calls[rank]}",
                file=self._folder,
                remedy="call all methods but append on all ranks, equally often",
                agreed=True,
            )

    def _wait(self, call: str, failure: Exception | None) -> None:
        with self._meeting.during(f"ShardWriter ({call})"):
            if failure is None:
                self._await_barrier(call, None)
        # This wait ends by itself and then shows the failure, so it is counted but is no deadlock.
        if failure is not None:
            self._await_barrier(call, failure)

    def _wait_to_stop(self, work: Path) -> None:
        """Wait for the other ranks. The watchdog ends the job if they wait for this rank."""
        limit = (mpi.set_limit(None) or math.inf) if WATCHDOG.value else FAILURE_SECONDS
        with self._meeting.during(f"ShardWriter ({LEAVING})"):
            barrier = start_barrier(self.context.comm)
            start = time.monotonic()
            is_announced = False
            while not barrier.Test():
                waited = time.monotonic() - start
                if waited > STOP_SECONDS and not is_announced:
                    is_announced = True
                    with suppress(OSError):
                        (work / FAILED).write_text(STOPPING)
                if waited > limit:
                    self.status = RankStatus.ALONE
                    raise SystemExit(STOPPED)
                time.sleep(0.001)

    def _await_barrier(self, call: str, failure: Exception | None) -> None:
        limit = mpi.set_limit(None) or math.inf
        if failure is not None and not WATCHDOG.value:
            limit = FAILURE_SECONDS
        elif failure is None and call in (LEAVING, FILE_CALLS):
            limit = math.inf
        barrier = start_barrier(self.context.comm)
        start = time.monotonic()
        while not barrier.Test():
            waited = time.monotonic() - start
            if waited > limit and failure is not None:
                logger.error(
                    f"writing {self._folder} has failed ({failure!r}), and other ranks have not "
                    f"left the ShardWriter within {limit:g} s ({WATCHDOG.name})",
                    rank=self.context.rank,
                )
                self.status = RankStatus.ALONE
                raise failure
            if waited > limit:
                logger.warning(
                    f"rank {self.context.rank} has waited for {limit:g} s ({WATCHDOG.name}) in "
                    f"{call} of {self._folder}, which all ranks must call"
                )
                limit = math.inf
            if waited > SPIN_SECONDS:
                time.sleep(min(waited / 10, 0.001))
