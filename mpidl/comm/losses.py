"""Detects failed ("lost") ranks and interrupts operations that wait for them.

With User-Level Failure Mitigation (ULFM: Bland et al., 2013; `mpirun --with-ft ulfm`), MPI reports
failed processes instead of aborting the job. `mpidl.comm.fault` rebuilds the job from the
survivors.
"""

from __future__ import annotations

import ctypes
import os
import threading
from collections.abc import Callable
from contextlib import suppress

from mpidl.base.log import logger
from mpidl.comm import mpi
from mpidl.comm.activity import activities
from mpidl.errors import RankLostError

ENABLED = "OMPI_MCA_mpi_ft_enable"  # set by `mpirun --with-ft ulfm`
ERRORS = ("ERR_PROC_FAILED", "ERR_PROC_FAILED_PENDING", "ERR_REVOKED")  # of MPI 4.1's ULFM
REVOKE_SECONDS = 60.0  # after which a rank that cannot abort its GPU collectives ends itself
# Shared-memory kernels poll this flag while they wait for another rank, and return if it is set.
STOP = ctypes.c_int64(0)
# Kills unresponsive ranks on this node, given their ranks in COMM_WORLD. None if fault tolerance
# is disabled.
end_ranks: Callable[[list[int]], None] | None = None
_count = 0  # how many times ranks were lost


def reported() -> bool:
    """Return whether MPI reports rank failures (ULFM) instead of aborting the job."""
    return os.environ.get(ENABLED, "0").lower() in ("1", "true", "yes")


def survivable() -> bool:
    """Return whether fault tolerance is on. MPI-IO and MPI windows must not be used if it is."""
    return end_ranks is not None


def count() -> int:
    """Return the number of failure events so far."""
    return _count


def happened(since: int) -> bool:
    """Return whether any rank has failed since `count()` returned `since`.

    Args:
        since: Earlier result of `count`.
    """
    return bool(STOP.value) or _count != since


def error() -> RankLostError:
    """Return the error to raise instead of waiting for a failed rank."""
    return RankLostError(
        "other ranks of this job were lost",
        remedy="check their last messages and the state of their nodes; to continue "
        "without them, see docs/reference/checkpoints.md",
    )


def is_loss(raised: BaseException | None) -> bool:
    """Return whether an exception or one of its causes reports a rank failure."""
    MPI = mpi.load()
    classes = {getattr(MPI, name) for name in ERRORS if hasattr(MPI, name)}
    while raised is not None:
        if isinstance(raised, RankLostError):
            return True
        if isinstance(raised, MPI.Exception) and raised.Get_error_class() in classes:
            return True
        raised = raised.__cause__ or raised.__context__
    return False


def end_waits() -> None:
    """Revoke all communicators, so that pending operations raise on this rank and its peers."""
    global _count
    _count += not STOP.value
    STOP.value = 1
    # NCCL promises that an abort returns only for nonblocking communicators.
    timer = threading.Timer(REVOKE_SECONDS, _exit_blocked)
    timer.daemon = True
    timer.start()
    try:
        for activity in activities():
            for comm in list(activity.comms):
                with suppress(mpi.load().Exception):  # it was freed meanwhile
                    comm.Revoke()
    finally:
        timer.cancel()


def _exit_blocked() -> None:
    """End this process, whose GPU may never be free again. The others treat it as a lost rank."""
    logger.error(f"cannot abort the pending collectives in {REVOKE_SECONDS:.0f} s: this rank ends")
    os._exit(1)


def allow_waits() -> None:
    """Reset the failure state after ranks were lost, so that new communicators can be used."""
    for activity in activities():
        activity.forget()
    STOP.value = 0


def exit_if_ranks_lost(status: int) -> None:
    """End this process, and so the job, if ranks have failed. Call it before `Abort`.

    With ULFM, mpirun 5.0 exits with 0 if the last surviving rank calls `Abort`.
    """
    if reported() and (_count or mpi.load().COMM_WORLD.Get_failed().Get_size()):
        os._exit(status)
