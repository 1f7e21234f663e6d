"""Detects rank failures and restarts the work on the surviving ranks.

The survivors agree on the outcome of the work (MPIX_Comm_agree), build a new communicator
(MPIX_Comm_shrink; Bland et al., 2013) and restart within the same processes.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Protocol, Self, TypeVar

import numpy as np

from mpidl.base.log import logger
from mpidl.comm import losses, mpi
from mpidl.comm.context import Context
from mpidl.comm.fault import FaultConfig
from mpidl.comm.fault.pool import LostRanks, Pool
from mpidl.errors import PlatformError

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

HERE = 2  # tag of the messages
GRACE = 2.0  # seconds that a message may take


class PresenceCheck:
    """After a rank failure, pings the other ranks on this node and kills those that hang.

    A stopped or hung rank would otherwise block the recovery (MPIX_Comm_agree) forever.

    Args:
        comm: Unrevoked communicator of all ranks from before the failure.
        neighbors: The other ranks of `comm` on this node.
        end: Function that kills the given ranks.
    """

    def __init__(
        self,
        comm: MPITypes.Intracomm,
        neighbors: Sequence[int],
        end: Callable[[list[int]], None],
    ) -> None:
        self._comm = comm
        self._missing = set(neighbors)
        self._end = end
        self._deadline = time.monotonic() + GRACE
        self._sends: list[Any] = []  # kept until the end: MPI completes them meanwhile
        for rank in neighbors:
            self._unless_lost(rank, lambda to: self._sends.append(comm.Isend(b"", to, HERE)))

    def _unless_lost(self, rank: int, ask: Callable[[int], Any]) -> Any:
        """Return `ask(rank)`, or True if MPI reports that the rank has failed."""
        try:
            return ask(rank)
        except mpi.load().Exception:
            return True

    def look(self) -> None:
        """Poll for responses, and kill the unresponsive ranks after the deadline."""
        if not self._missing:
            return
        for rank in list(self._missing):
            if self._unless_lost(rank, lambda source: self._comm.Iprobe(source, HERE)):
                self._missing.remove(rank)
        if self._missing and time.monotonic() > self._deadline:
            missing, self._missing = sorted(self._missing), set()
            logger.warning(
                f"ranks were lost, and {len(missing)} more of this node did not notice: they are "
                "stopped, or hang; ending them too"
            )
            self._end(missing)


TICK = 0.02  # polling interval in seconds; one poll takes about 10 us
TAG = 1  # of messages that nobody sends


class Monitor(threading.Thread):
    """Thread that polls for rank failures for the duration of a `with` block.

    MPI reports a failure only inside an MPI call, and ranks that wait in shared memory make none.
    The thread owns a cloned communicator. It signals other threads only through its events,
    `losses.STOP`, and by revoking their communicators.

    Attributes:
        noticed: Set when a failure is detected.
        arrived: Set by the caller when this rank has stopped training and starts the recovery.
    """

    def __init__(self, ranks: Pool) -> None:
        super().__init__(name="mpidl-monitor", daemon=True)
        self._ranks = ranks
        self._over = threading.Event()
        self._since = 0.0
        self._roll: PresenceCheck | None = None
        self.noticed = threading.Event()
        self.arrived = threading.Event()
        self._comm: MPITypes.Intracomm | None = None  # of this thread only, and never revoked
        try:
            self._comm = ranks.comm.Clone()
        except mpi.load().Exception:  # a rank failed during the clone
            self._notice()

    def run(self) -> None:
        """Poll until stopped. After a failure, keep revoking any newly created communicators."""
        while not self._over.wait(TICK):
            if not self.noticed.is_set() and self._is_lost():
                self._notice()
            if self.noticed.is_set():
                losses.end_waits()
                self._look_for_missing()

    def _notice(self) -> None:
        self._since = time.monotonic()
        self.noticed.set()

    def _is_lost(self) -> bool:
        assert self._comm is not None
        MPI = mpi.load()
        try:
            self._comm.Iprobe(MPI.ANY_SOURCE, TAG)  # lets MPI process failure notifications
            return bool(self._comm.Get_failed().Get_size())
        except MPI.Exception:
            return True

    def _look_for_missing(self) -> None:
        """Kill ranks that have not reacted to a rank failure within the timeout.

        An unresponsive rank is killed by the other ranks on its node. If it is alone on its node,
        it kills itself. If it cannot do so because its process is stopped, the job is aborted.
        """
        late = time.monotonic() - self._since - self._ranks.patience()
        if late < 0:
            return
        if not self.arrived.is_set():
            if late > 2 * GRACE:
                logger.notice("ranks were lost, and this one does not stop: ending it")
                os.kill(os.getpid(), signal.SIGKILL)
        elif late > 5 * GRACE:
            logger.error(
                "ranks were lost, and a rank that does not answer is alone on its node, where no "
                "other rank can end it\n  what to do: check the nodes, then resume with --resume"
            )
            losses.exit_if_ranks_lost(1)
            mpi.load().COMM_WORLD.Abort(1)
        elif self._comm is not None:
            neighbors, end = self._ranks.neighbors(), self._ranks.end
            self._roll = self._roll or PresenceCheck(self._comm, neighbors, end)
            self._roll.look()

    def confirms(self, error: Exception, patience: float) -> bool:
        """Return whether `error` was caused by a rank failure.

        Args:
            patience: Seconds to wait for a failure notification.
        """
        return losses.is_loss(error) or self.noticed.wait(patience)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._over.set()
        self.join()


T_co = TypeVar("T_co", covariant=True)
T = TypeVar("T")
DONE, LOST, FAILED = 0b11, 0b10, 0b01  # the agreement is a bitwise AND over ranks
PATIENCE = 1.0  # seconds to wait for a failure notification after an unexplained error
NAP = 2e-3  # polling interval of the agreement in seconds


class SurvivableWork(Protocol[T_co]):
    """Collective work that can continue after some ranks fail."""

    def fits(self, ranks: int) -> int:
        """Return how many of the available `ranks` can be used, or 0. The rest become spares."""

    def patience(self) -> float:
        """Return the seconds that ranks may need to detect a failure."""

    def rescue(self, everyone: Context, training: list[int]) -> None:
        """Back up the training state of the ranks that are about to become spares. Collective.

        This method is called after a rank failure and before `train`.

        Args:
            everyone: All surviving ranks, including spares.
            training: The ranks of `everyone` that will train, in their new order.
        """

    def train(self, context: Context, loss: LostRanks | None) -> T_co:
        """Start the work, or resume it after a failure. Collective among training ranks."""

    def wait(self) -> None:
        """Prepare a spare rank so that it can replace a failed rank quickly. Called once."""


def check_reported(config: FaultConfig, context: Context) -> None:
    """Check that the MPI library supports fault tolerance in this job.

    Raises:
        PlatformError: ULFM is not enabled, or MPI lacks THREAD_MULTIPLE.
    """
    if not context.threads_allowed:
        raise PlatformError(
            f'fault.mode = "{config.mode}" needs MPI_THREAD_MULTIPLE',
            setting="fault.mode",
            remedy="unset MPIDL_THREAD_LEVEL and use an MPI with thread support, or set "
            'fault.mode = "off": the job can then be resumed',
            agreed=True,
        )
    if not losses.reported():
        raise PlatformError(
            f'fault.mode is "{config.mode}", but MPI ends this job when a rank is lost',
            setting="fault.mode",
            remedy="start it with mpirun --with-ft ulfm (Open MPI 5), or set fault.mode = "
            '"off": the job can then be resumed',
            agreed=True,
        )


def survive(context: Context, config: FaultConfig, work: SurvivableWork[T]) -> T | None:
    """Run `work`, resuming it on the surviving ranks after each failure. Collective.

    Args:
        context: All ranks of the job.
        config: The `[fault]` settings.

    Returns:
        The result of `work.train`, or None on a rank that finished as a spare.

    Raises:
        PlatformError: On all ranks, if too few are left.
        MpidlError: `work` raised it on all ranks.
    """
    pool = Pool(context, config, work.fits, work.patience)
    losses.end_ranks = pool.end_ranks
    ready = False  # this rank has trained, or has got ready to
    while True:
        result: T | None = None
        error: Exception | None = None
        outcome = DONE
        with Monitor(pool) as monitor:
            try:
                loss = pool.assign()
                if loss is not None:
                    work.rescue(pool.everyone, pool.training)
                training = pool.connect(loss)
                if training is not None:
                    ready = True
                    result = work.train(training, loss)
                elif not ready:
                    ready = True
                    work.wait()
            except Exception as raised:
                error, agreed = raised, getattr(raised, "agreed", False)
                outcome = FAILED if agreed else LOST
                if monitor.confirms(raised, 0.0 if agreed else PATIENCE):
                    outcome = LOST
                elif not agreed:
                    raise  # an error on this rank only, which aborts the job
            if outcome == LOST:
                pool.since = time.monotonic()
            monitor.arrived.set()
            verdict = agree(pool.comm, outcome)
        if verdict == DONE:
            return result
        if not verdict & LOST:
            if error is None:
                return None  # a spare, whose job has failed
            raise error
        pool.shrink()


def agree(comm: Any, outcome: int) -> int:
    """Return the bitwise AND of the surviving ranks' outcomes. Collective.

    Args:
        comm: Communicator of all ranks, including failed ranks.
        outcome: This rank's outcome: `DONE`, `LOST` or `FAILED`.
    """
    flag = np.array([outcome], np.int32)
    MPI = mpi.load()
    comm.Ack_failed()
    request = comm.Iagree(flag)
    with suppress(MPI.Exception):  # more ranks were lost meanwhile; the result is still valid
        while not request.Test():
            time.sleep(NAP)
    return int(flag[0])
