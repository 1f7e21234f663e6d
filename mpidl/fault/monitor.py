"""Notices lost ranks while this one computes or waits, and ends all waiting for them."""

from __future__ import annotations

import os
import signal
import threading
import time
from typing import TYPE_CHECKING, Protocol, Self

from mpidl.comm import mpi
from mpidl.comm.monitoring import losses
from mpidl.errors import notice
from mpidl.fault.presence import GRACE, PresenceCheck

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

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
                notice("ranks were lost, and this one does not stop: ending it")
                os.kill(os.getpid(), signal.SIGKILL)
        elif late > 5 * GRACE:
            notice(
                "ranks were lost, and a rank that does not answer is alone on its node, where no "
                "other can end it\n  what to do: check the nodes, then resume with --resume",
                "error",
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
