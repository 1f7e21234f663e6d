"""A barrier before a collective close that the watchdog could neither see nor interrupt."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mpidl.comm import mpi
from mpidl.comm.activity import meeting_of

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes


class ClosingBarrier:
    """Waits until all ranks are about to close one resource. Construction is collective.

    It has its own communicator, because a rank that stops may close the resource while the others
    are in another collective.

    Args:
        call: The name of the closing call in the watchdog's reports.
    """

    def __init__(self, comm: MPITypes.Comm, call: str) -> None:
        self._call = call
        self._meeting = meeting_of(comm, call)
        self._comm = comm.Dup()

    def wait(self) -> None:
        """Wait for all ranks, and free the communicator. Call it once."""
        with self._meeting.during(self._call):
            mpi.wait_in_hook([self._comm.Ibarrier()])
        self._comm.Free()
