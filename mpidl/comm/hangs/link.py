"""The messages between the watchdogs of different ranks."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import numpy as np

from mpidl.comm import mpi, objects
from mpidl.comm.activity import RankActivity
from mpidl.comm.hangs.waits import RankWaits

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

TAGS = ASK, ANSWER, END, REQUEST, GRANT, PROGRESS, GONE, INQUIRY, WAITS = range(11, 20)
# The tag and the type of the reply to each kind of question
REPLIES: dict[int, tuple[int, object]] = {
    ASK: (ANSWER, tuple[int, RankActivity]),
    REQUEST: (GRANT, tuple[int, bool]),
    INQUIRY: (WAITS, tuple[int, RankWaits]),
}
DRAIN_SECONDS = 1.0  # after which a message's receiver is assumed to have stopped


def list_coordinators(size: int) -> list[int]:
    """Return the ranks that may coordinate a report: 0, size/2, size/4, 3 size/4, ...

    The ranks are far apart, so that one failed node rarely has two of them.
    """
    fractions = (int(f"{index:08b}"[::-1], 2) for index in range(size.bit_length()))
    return list(dict.fromkeys(size * fraction >> 8 for fraction in fractions))


class WatchdogLink:
    """Sends and receives small values on a private communicator, without waiting for a peer."""

    def __init__(self, comm: MPITypes.Intracomm) -> None:
        self.comm = comm
        self.rank = comm.Get_rank()
        self._sends: list[tuple[MPITypes.Request, np.ndarray]] = []

    def _send(self, value: object, rank: int, tag: int) -> None:
        message = np.frombuffer(objects.pack(value), np.uint8)
        self._sends.append((self.comm.Isend(message, rank, tag), message))

    def _test_sends(self) -> None:
        self._sends = [send for send in self._sends if not send[0].Test()]

    def _receive(self, tag: int, kind: object) -> Iterator[tuple[int, Any]]:
        """Yield the sender and the decoded value of each message with `tag` that has arrived."""
        for source, message in self._receive_bytes(tag):
            yield source, objects.unpack(message, kind)

    def _receive_bytes(self, tag: int) -> Iterator[tuple[int, np.ndarray]]:
        MPI = mpi.load()
        status = MPI.Status()
        while self.comm.Iprobe(MPI.ANY_SOURCE, tag, status):
            message = np.empty(status.Get_count(MPI.BYTE), np.uint8)
            self.comm.Recv(message, status.Get_source(), tag)
            yield status.Get_source(), message

    def _drain(self) -> None:
        """Discard the received messages and complete the sent ones, as MPI_Finalize requires."""
        deadline = time.monotonic() + DRAIN_SECONDS
        while True:
            for tag in TAGS:
                list(self._receive_bytes(tag))
            self._test_sends()
            if not self._sends or time.monotonic() > deadline:
                return
            time.sleep(0.001)
