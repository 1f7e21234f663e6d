"""The messages between the watchdogs of different ranks."""

from __future__ import annotations

import os
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from mpidl.comm import losses, mpi, objects
from mpidl.comm.activity import Activity, RankActivity, hash_key, numbers_in_world
from mpidl.comm.hangs.waits import RankWaits
from mpidl.comm.hangs.warnings import SharedWarnings
from mpidl.comm.mpi import ABORT_LIMIT, ends_process
from mpidl.errors import LOST

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

TAGS = range(11, 22)
ASK, ANSWER, END, REQUEST, GRANT, PROGRESS, GONE, INQUIRY, WAITS, CLAIM, CLAIMED = TAGS
# The tag and the type of the reply to each kind of question
REPLIES: dict[int, tuple[int, object]] = {
    ASK: (ANSWER, tuple[int, RankActivity]),
    REQUEST: (GRANT, tuple[int, bool]),
    INQUIRY: (WAITS, tuple[int, RankWaits]),
    CLAIM: (CLAIMED, tuple[int, list[bytes]]),
}
PAUSE = 0.01  # seconds between two polls for a reply
LONGEST_GAP = 2.0  # seconds that count toward a timeout if this thread was not scheduled for longer
DRAIN_SECONDS = 1.0  # after which a message's receiver is assumed to have stopped


def list_coordinators(size: int) -> list[int]:
    """Return the ranks that may coordinate a report: 0, size/2, size/4, 3 size/4, ...

    The ranks are far apart, so that one failed node rarely has two of them.
    """
    fractions = (int(f"{index:08b}"[::-1], 2) for index in range(size.bit_length()))
    return list(dict.fromkeys(size * fraction >> 8 for fraction in fractions))


class WatchdogLink(ABC):
    """Sends small values on a private communicator, and collects replies within a deadline."""

    def __init__(self, comm: MPITypes.Intracomm) -> None:
        self.comm = comm
        self.rank = comm.Get_rank()
        self._sends: list[tuple[MPITypes.Request, np.ndarray]] = []
        self._ranks = {world: rank for rank, world in enumerate(numbers_in_world(comm))}
        self.world = set(self._ranks)
        self._stopped = threading.Event()
        self._query = 0  # number of the latest query or request; replies repeat it
        self._may_abort = mpi.load().Query_thread() >= mpi.load().THREAD_MULTIPLE
        self._elapsed, self._last_reading = 0.0, time.monotonic()
        self.warnings = SharedWarnings(self.rank, mpi.load().COMM_WORLD.Get_rank())

    @property
    @abstractmethod
    def _reply_seconds(self) -> float:
        """Idle time after which a rank that has not replied counts as unresponsive."""

    @abstractmethod
    def _answer(self) -> None:
        """Handle the messages of other watchdogs."""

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

    def _clock(self) -> float:
        """Return the seconds for which this thread has run, excluding long suspensions."""
        before, self._last_reading = self._last_reading, time.monotonic()
        self._elapsed += min(self._last_reading - before, LONGEST_GAP)
        return self._elapsed

    def _collect(self, value: tuple[Any, ...], ranks: Sequence[int], tag: int) -> dict[int, Any]:
        """Send a message to the watchdogs of `ranks`, and return their replies by rank.

        Only polls that find no reply count toward the deadline, and each reply restarts it. No
        reply is therefore missed because this thread is slow.
        """
        reply_tag, kind = REPLIES[tag]
        self._query += 1
        for rank in ranks:
            self._send((self._query, *value), rank, tag)
        replies: dict[int, Any] = {}
        idle = 0.0
        while len(replies) < len(ranks) and idle < self._reply_seconds:
            if self._stopped.wait(PAUSE):
                break
            idle += PAUSE
            self._clock()
            self._answer()
            for source, (query, reply) in self._receive(reply_tag, kind):
                if query == self._query:  # a late reply to an earlier query is out of date
                    replies[source], idle = reply, 0.0
        return replies

    def _peers(self, group: Activity) -> dict[int, int]:
        """Return {rank in the watchdog's communicator: rank in the group} of the other ranks."""
        ranks = ((self._ranks.get(world), rank) for rank, world in enumerate(group.world))
        return {peer: rank for peer, rank in ranks if peer is not None and peer != self.rank}

    def _ask(self, group: Activity, count: int) -> dict[int, RankActivity]:
        """Query the group's other ranks; return {group rank: state} for those that reply.

        Args:
            count: Number of the stalled collective, or -1 if no collective has timed out.
        """
        peers = self._peers(group)
        replies = self._collect((hash_key(group.key), count), list(peers), ASK)
        return {peers[peer]: state for peer, state in replies.items()}

    def _ask_all(self) -> dict[int, RankWaits]:
        """Ask what the other ranks wait for; return the replies by the rank in the job."""
        peers = {rank: world for world, rank in self._ranks.items() if rank != self.rank}
        replies = self._collect((), list(peers), INQUIRY)
        return {peers[rank]: reply for rank, reply in replies.items() if peers[rank] >= 0}

    def _abort(self, status: int = LOST) -> None:
        with ends_process(ABORT_LIMIT):
            losses.exit_if_ranks_lost(status)
            # Open MPI's mpirun ends the other ranks after an exit. srun, for one, needs the abort.
            if not self._may_abort and "OMPI_COMM_WORLD_SIZE" in os.environ:
                os._exit(status)
            self.comm.Abort(status)

    def _claim_warnings(self, keys: list[bytes]) -> list[bytes]:
        """Return the warnings that this rank must print: all of them if rank 0 does not reply."""
        return list(self._collect((keys,), [0], CLAIM).get(0, keys))

    def _grant_warnings(self) -> None:
        for source, (query, keys) in self._receive(CLAIM, tuple[int, list[bytes]]):
            granted = [key for key in keys if self.warnings.grant(key, source)]
            self._send((query, granted), source, CLAIMED)
