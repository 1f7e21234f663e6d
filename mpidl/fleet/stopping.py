"""Stop a custom loop gracefully on a signal from the batch system or after a time limit."""

from __future__ import annotations

import math
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from typing import TYPE_CHECKING, cast

from mpidl.base.log import logger
from mpidl.base.patches.workers import shield_workers
from mpidl.comm import launcher, mpi, objects
from mpidl.comm.activity import Activity, meeting_of
from mpidl.comm.context import Context, current, get_communicator
from mpidl.comm.hangs import watchdog
from mpidl.comm.rendezvous import Purpose
from mpidl.comm.signals import StopRequest, stop_checks
from mpidl.errors import ConfigError

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

UNANSWERED_SECONDS = 10.0  # in which a loop that has taken steps should take the next one
_begun = time.monotonic()


class Stops:
    """Tracks the stop requests known to this process.

    Attributes:
        agreed: Whether all ranks have learned of a stop request.
        is_announced: Whether the program on this rank has seen that request, in the result of
            `should_stop` or in a step's `StopScalars`.
        has_exited: Whether `iterate_epochs` has raised SystemExit for that request.
        apart: Whether the ranks train asynchronously, in which case each rank stops on its own
            signal.
        carried: Whether stop requests are being all-reduced together with the gradients.
        has_optimizer: Whether the program has created a distributed optimizer.
        is_postponed: Whether a PyTorch loop is in an epoch's last step, after which a restart
            would find an empty epoch.
        poll: A collective that returns whether any rank passed True to it. PyTorch loops use it to
            share stop requests while `carried` is False.
    """

    def __init__(self) -> None:
        self.agreed = False
        self.is_announced = False
        self.has_exited = False
        self.apart = False
        self.carried = False
        self.has_optimizer = False
        self.is_postponed = False
        self.poll: Callable[[bool], bool] | None = None
        self._signals: StopRequest | None = None
        self._deferred: StopRequest | None = None
        self._until = math.inf
        self._pending_since: float | None = None
        self._has_warned = False

    @property
    def requested(self) -> bool:
        """Return whether this rank has received a signal or passed its time limit."""
        late = time.monotonic() > self._until
        if self._deferred is not None and self._deferred.stop_requested:
            return True
        return late or (self._signals is not None and self._signals.stop_requested)

    @property
    def is_listening(self) -> bool:
        """Return whether this rank's loop acts on signals."""
        return self._signals is not None

    def record(self, requests: float) -> None:
        """Record the number of ranks that requested a stop, as summed by a training step."""
        self.carried = True
        self.agreed |= bool(requests)

    def check_answered(self) -> None:
        """Act if no step has passed on a request that an earlier call has already seen.

        Raises:
            ConfigError: The program has several ranks and no optimizer, so that no step ever will.
        """
        if self.agreed or self.apart or not self.requested:
            return
        if self._pending_since is None:
            self._pending_since = time.monotonic()
            return
        expects_step = self.carried or self.has_optimizer or self.poll is not None
        context = current()
        if not expects_step and (context.size if context else launcher.size()) == 1:
            self.agreed = True
            return
        is_overdue = time.monotonic() - self._pending_since >= UNANSWERED_SECONDS
        if self.carried and not is_overdue:
            return
        what = (
            "a stop was requested, but should_stop() returns False until a step of a distributed "
            "optimizer has sent the request to all ranks"
        )
        remedy = "in a loop without such steps, call should_stop(comm=comm) on all ranks"
        if is_overdue and not expects_step:
            raise ConfigError(what, where="should_stop", remedy=remedy)
        if not self._has_warned and _is_first_rank():  # a step may follow a long evaluation
            logger.warning(f"{what}\n  what to do: {remedy}")
        self._has_warned = True

    def listen(self, seconds: float | None) -> None:
        """Set the time limit if one is given. In the main thread, install the signal handlers."""
        if seconds is not None:
            self._until = _begun + seconds
        self.catch_signals()

    def catch_signals(self) -> None:
        """Install the signal handlers, if this is the main thread."""
        if self._signals is None and _is_main_thread():
            self._signals = StopRequest()
            self._signals.install()
            if "torch" in sys.modules:
                shield_workers()

    def defer_signals(self) -> None:
        """Keep the stop signals from killing a rank that has not reached `should_stop`."""
        if self._signals is None and self._deferred is None and _is_main_thread():
            self._deferred = StopRequest()
            self._deferred.install_if_default()

    def release_signals(self) -> None:
        """Undo `defer_signals`, because no rank acts on signals. A SIGTERM now takes effect."""
        if (deferred := self._deferred) is not None and _is_main_thread():
            self._deferred = None
            deferred.withdraw()
            if deferred.has_sigterm:
                signal.raise_signal(signal.SIGTERM)


def _is_first_rank() -> bool:
    context = current()
    return not (context.rank if context else launcher.rank())


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


# Signal handlers are process-wide, so this object is too.
stops = Stops()
stop_checks.append(lambda: stops.is_announced or stops.has_exited)


def should_stop(*, after: float | None = None, comm: MPITypes.Comm | Context | None = None) -> bool:
    """Return whether the loop should save a checkpoint and exit. Call it after each step.

    After the first call, SIGUSR1 and SIGTERM no longer terminate the process. Batch systems send
    these signals before a job's time limit. The request is communicated in the next step, so all
    ranks return True at the same step. With an asynchronous strategy, each rank stops on its own
    signal. In an `mpidl.torch` loop, call this function on all ranks. It returns False in the
    last step of `State.iterate`, so that the epoch ends first.

    Args:
        after: Also stop this many seconds after the program started. None keeps the limit of an
            earlier call, and `math.inf` removes it.
        comm: The ranks of a loop without a distributed optimizer, such as a simulation. The call
            is then collective, and returns True on all of them once any has a request.

    Example:
        >>> from mpidl import fleet
        >>> fleet.should_stop(after=3600)
        False
    """
    stops.listen(after)
    if comm is not None:
        stops.is_announced = _stop_together(comm)
        return stops.is_announced
    if stops.poll is not None and not (stops.carried or stops.apart):
        stops.agreed |= stops.poll(stops.requested)
    stops.check_answered()
    must_stop = (stops.agreed and not stops.is_postponed) or (stops.apart and stops.requested)
    stops.is_announced |= must_stop
    return must_stop


def _stop_together(ranks: MPITypes.Comm | Context) -> bool:
    mpi.require_running()
    comm = get_communicator(ranks)
    if not (comm and hasattr(comm, "Allreduce")):
        what = f"must be an mpi4py communicator that contains this rank, got {comm!r}"
        raise ConfigError(what, option="comm", remedy="for PETSc, pass comm.tompi4py()")
    members = cast("MPITypes.Intracomm", comm)
    with _recording_wait(members):
        stops.agreed = bool(objects.largest(members, stops.requested or stops.agreed))
    return stops.agreed


def _recording_wait(comm: MPITypes.Intracomm) -> AbstractContextManager[None]:
    """Return a context in which the watchdog sees a wait on `comm`. Collective at first."""
    MPI = mpi.initialize()
    if getattr(comm, "activity", None) is not None or not isinstance(comm, MPI.Intracomm):
        return nullcontext()
    meeting: Activity | None = comm.Get_attr(_meeting_keyval())
    if meeting is None:
        meeting = meeting_of(comm, "should_stop")
        with meeting.during("should_stop"):
            watchdog.watch_group(comm, Purpose.STOP)
        comm.Set_attr(_meeting_keyval(), meeting)
    return meeting.during("should_stop")


@cache
def _meeting_keyval() -> int:
    return int(mpi.load().Comm.Create_keyval())
