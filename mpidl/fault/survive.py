"""Runs work of all ranks again with those that are left, each time that some are lost.

The ranks that are left agree on how the work has ended (MPIX_Comm_agree), make a new communicator
(MPIX_Comm_shrink; Bland et al., 2013), and begin anew in the same processes.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Protocol, Self, TypeVar

import numpy as np

from mpidl.comm import mpi
from mpidl.comm.context import Context
from mpidl.comm.monitoring import losses
from mpidl.errors import PlatformError
from mpidl.fault.pool import LostRanks, Pool
from mpidl.fault.section import FaultConfig
from mpidl.log import logger

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

HERE = 2  # tag of the messages
GRACE = 2.0  # seconds that a message may take


class PresenceCheck:
    """Asks once who is there. Every rank that is there makes one.

    Args:
        comm: Communicator of all ranks from before the loss, which is not revoked.
        neighbors: The other ranks of this node in it.
        end: Function that ends the given neighbors.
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
        """Ask MPI about a rank; a lost one is not missing."""
        try:
            return ask(rank)
        except mpi.load().Exception:
            return True

    def look(self) -> None:
        """Take the messages that have come; at the end of the time, end the ranks without one."""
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


TICK = 0.02  # seconds; a look takes about 10 us
TAG = 1  # of messages that nobody sends


class Watched(Protocol):
    """Whom a monitor looks after."""

    @property
    def comm(self) -> MPITypes.Intracomm:
        """All ranks."""

    def neighbors(self) -> list[int]:
        """The other ranks of `comm` on this node."""

    def end(self, ranks: list[int]) -> None:
        """Kill some of them."""

    def patience(self) -> float:
        """Seconds that ranks may take to come together after a loss."""


class Monitor(threading.Thread):
    """Looks for lost ranks as long as its block lasts.

    MPI tells of a loss only who calls it, and ranks that wait in the memory of their node do not:
    a thread does it for them. The thread owns a cloned communicator. It signals other threads only
    through its events, `losses.STOP`, and by revoking their communicators.

    Attributes:
        noticed: Event that is set once ranks are lost.
        arrived: Event to set when this rank has ended its work and agrees with the others.
    """

    def __init__(self, ranks: Watched) -> None:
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
        except mpi.load().Exception:  # at this very moment
            self._notice()

    def run(self) -> None:
        """Look until the end; after a loss, again and again: new communicators may be made."""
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
            self._comm.Iprobe(MPI.ANY_SOURCE, TAG)  # lets MPI take the news
            return bool(self._comm.Get_failed().Get_size())
        except MPI.Exception:
            return True

    def _look_for_missing(self) -> None:
        """End ranks that know nothing of the loss after a long time.

        Ranks of this node end them; one that hangs alone on its node ends itself; and where such a
        one is stopped, the job ends.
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
                "other can end it\n  what to do: check the nodes, then resume with --resume"
            )
            mpi.load().COMM_WORLD.Abort(1)
        elif self._comm is not None:
            neighbors, end = self._ranks.neighbors(), self._ranks.end
            self._roll = self._roll or PresenceCheck(self._comm, neighbors, end)
            self._roll.look()

    def confirms(self, error: Exception, patience: float) -> bool:
        """Whether an error came from the loss of ranks.

        Args:
            error: Exception that this rank has raised.
            patience: Seconds that the news of a loss may take.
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
DONE, LOST, FAILED = 0b11, 0b10, 0b01  # the ranks agree on the bits that all of them have
PATIENCE = 1.0  # seconds that the news of a loss may take, after an error that it may have caused
NAP = 2e-3  # seconds between two looks at an agreement


class SurvivableWork(Protocol[T_co]):
    """What the ranks of a job do together, and go on with when some of them are lost."""

    def fits(self, ranks: int) -> int:
        """How many of so many ranks can do it, the others waiting as spares; 0: none."""

    def patience(self) -> float:
        """Seconds that ranks may need until they notice that others were lost."""

    def rescue(self, everyone: Context, training: list[int]) -> None:
        """After a loss, before `train`: save what those have that will not go on. Collective.

        Args:
            everyone: All ranks that are left, with the spares.
            training: Those of them that continue to train, in their new order.
        """

    def train(self, context: Context, loss: LostRanks | None) -> T_co:
        """Begin, or go on after a loss. Collective among those who train."""

    def wait(self) -> None:
        """Called once on a spare: to be ready soon when it is needed."""


def check_reported(config: FaultConfig, context: Context) -> None:
    """Refuse to promise what this job cannot do.

    Raises:
        PlatformError: MPI does not report lost ranks, or not to threads.
    """
    if not losses.reported() or not context.threads_allowed:
        raise PlatformError(
            f'fault.mode is "{config.mode}", but MPI ends this job when a rank is lost',
            setting="fault.mode",
            remedy="start it with mpirun --with-ft ulfm (Open MPI 5), or set fault.mode = "
            '"off": the job can then be resumed',
            agreed=True,
        )


def survive(context: Context, config: FaultConfig, work: SurvivableWork[T]) -> T | None:
    """Do `work`, and go on with it with the ranks that are left whenever some are lost.

    Args:
        context: All ranks of the job. Collective.
        config: Section `fault`: number of spares, and of ranks that must be left.

    Returns:
        What `work.train` returned; None on a rank that was a spare at the end.

    Raises:
        PlatformError: Too few ranks are left; on all of them.
        MpidlError: What `work` has raised on all ranks.
    """
    pool = Pool(context, config, work.fits, work.patience)
    losses.end_ranks = pool.end_ranks
    ready = False  # this rank has trained, or has got ready to
    while True:
        result: T | None = None
        error: Exception | None = None
        own = DONE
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
                own = FAILED if agreed else LOST
                if monitor.confirms(raised, 0.0 if agreed else PATIENCE):
                    own = LOST
                elif not agreed:
                    raise  # of this rank alone: it ends the job
            if own == LOST:
                pool.since = time.monotonic()
            monitor.arrived.set()
            verdict = agree(pool.comm, own)
        if verdict == DONE:
            return result
        if not verdict & LOST:
            if error is None:
                return None  # a spare, whose job has failed
            raise error
        pool.shrink()


def agree(comm: Any, own: int) -> int:
    """How the work has ended on all ranks that are left. Collective.

    Args:
        comm: Communicator of all ranks, with those that were lost.
        own: How the work has ended on this rank: `DONE`, `LOST` or `FAILED`.

    Returns:
        The bits that all of them have.
    """
    flag = np.array([own], np.int32)
    MPI = mpi.load()
    comm.Ack_failed()
    request = comm.Iagree(flag)
    while True:
        try:
            if request.Test():
                return int(flag[0])
        except MPI.Exception:  # more were lost meanwhile; the ranks agree nevertheless
            return int(flag[0])
        time.sleep(NAP)
