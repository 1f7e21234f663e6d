"""Keeps MPI progressing while a rank waits for something other than a message.

MPI moves data only within its calls. The awaited rank may be blocked in a send to this rank, or in
an access to its window, so a wait without MPI calls can be a deadlock.
"""

from __future__ import annotations

import time

from mpidl.comm import mpi

INTERVAL = 0.002  # seconds between the polls of a long sleep; a large message needs many polls


def drive_mpi() -> None:
    """Let MPI advance all pending messages, collectives and accesses to windows.

    This tests a request that is not complete. A probe would do less: under MPICH nothing on a
    communicator of one rank, and under Open MPI with UCX only messages, in 99 of 100 calls.
    """
    request = mpi.load().Grequest.Start(None, None, None)
    request.Test()
    request.Complete()
    request.Wait()


def sleep_with_progress(seconds: float) -> None:
    """Sleep, and drive MPI meanwhile if this thread has initialized it."""
    # At the level "serialized", a thread of the program may be within an MPI call.
    if not mpi.is_main_thread() or mpi.load().Query_thread() == mpi.load().THREAD_SERIALIZED:
        time.sleep(seconds)
        return
    deadline = time.monotonic() + seconds
    while seconds > 0:
        drive_mpi()
        time.sleep(min(seconds, INTERVAL))
        seconds = deadline - time.monotonic()
