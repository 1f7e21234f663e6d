"""Carries messages between rank 0 and the workers, over MPI or to a thread of rank 0.

MPI offers no way to sleep until a message arrives, and polling takes CPU time from the workers. A
sender therefore also writes a wake-up byte to a Unix socket on which a receiver on the same node
sleeps; ranks on other nodes poll at intervals. Rank 0's event loop calls MPI directly, because a
helper thread would cost two more GIL handovers per message.
"""

from __future__ import annotations

import asyncio
import queue
import secrets
import select
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Protocol

from mpidl.comm import codec, mpi, objects
from mpidl.comm.context import Context
from mpidl.inference.model_group import ModelGroup
from mpidl.serving.protocol.messages import Buffer, Head, Kind, pack_message, unpack_message
from mpidl.serving.workers.worker import WorkerRank

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

TAG = 77
TICK = 1e-3  # seconds: the event loop has no finer timers
# Polling interval in seconds for a remote rank: a fraction of the time waited so far, within bounds
SHORTEST, LONGEST, PART = 100e-6, 2e-3, 0.01
IDLE = 0.1  # maximum polling interval in seconds for a rank on the same node
SENDING = 0.01  # the same interval during a send, which needs no progress unless the peer wakes us
SPIN = 2e-3  # seconds for which a rank waits for the rest of a transfer without sleeping
LIVENESS = 1.0  # seconds between the probes of idle workers
Received = Callable[[int, Buffer], None]
Lost = Callable[[int], None]


def _spin(is_done: Callable[[], bool]) -> bool:
    """Poll for at most `SPIN` seconds, and return whether the condition holds."""
    end = time.perf_counter() + SPIN
    while not is_done():
        if time.perf_counter() > end:
            return False
    return True


class RankConnection:
    """A two-way message connection to one other rank.

    Attributes:
        socket_name: Random name of this end's socket in Linux's abstract namespace, which leaves no
            file to remove; "" on other systems.
        wakes: Whether the peer is on the same node, so that the sockets are connected.
        unanswered: On rank 0, the number of messages that await a reply.
        timer: On rank 0, the timer for the next poll.
    """

    def __init__(self, comm: MPITypes.Comm, rank: int) -> None:
        self.rank = rank
        self.socket_name = ""
        self.wakes = False
        self.unanswered = 0
        self.timer: asyncio.TimerHandle | None = None
        self._comm = comm
        self._sending: list[tuple[Any, Buffer]] = []  # what MPI may still read
        self._receiving: tuple[Any, Buffer] | None = None  # what MPI is still writing
        self._since = time.perf_counter()  # the last message, or the last time it was woken
        self._is_woken = False  # whether the peer has woken this rank since its last message
        self._poll = select.poll()
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.setblocking(False)
        with suppress(OSError, ValueError):
            name = f"\0mpidl-{secrets.token_hex(16)}"
            self._socket.bind(name)
            self.socket_name = name

    def connect(self, name: str) -> None:
        """Connect to the peer's wake-up socket, which succeeds only on the same node."""
        if self.socket_name and name:
            with suppress(OSError):
                self._socket.connect(name)  # datagrams from other senders are now rejected
                self._poll.register(self._socket, select.POLLIN)
                self.wakes = True

    def fileno(self) -> int:
        """Return the wake-up socket's file descriptor, for an event loop."""
        return self._socket.fileno()

    def send(self, message: Buffer) -> None:
        """Start sending a message, and wake the peer."""
        request = self._comm.Isend([message, mpi.load().BYTE], self.rank, TAG)
        self._wake_peer()  # before `Test`, which may yield the core
        if not request.Test():
            self._sending.append((request, message))
        self._since = time.perf_counter()

    def _wake_peer(self) -> None:
        if self.wakes:
            with suppress(OSError):  # its socket buffer is full, or it is lost
                self._socket.send(b"!")

    def receive(self) -> Buffer | None:
        """Return the next message, or None if it has not arrived completely.

        A blocking receive would stall the event loop while the sender computes or hangs.
        """
        if self._receiving is None:
            MPI = mpi.load()
            status = MPI.Status()
            # Probe twice: Open MPI checks its matched queue before it makes network progress
            if not any(self._comm.Iprobe(self.rank, TAG, status) for _ in range(2)):
                return None
            message = codec.allocate_buffer(status.Get_count(MPI.BYTE))
            self._receiving = self._comm.Irecv([message, MPI.BYTE], self.rank, TAG), message
        request, message = self._receiving
        if not request.Test():
            self._wake_peer()  # without single-copy transfers, the sender must make progress too
            if not _spin(request.Test):
                return None
        self._receiving = None
        self._is_woken = False
        self._since = time.perf_counter()
        return message

    def woken(self) -> None:
        """Read one byte from the wake-up socket. The MPI message may not have arrived yet."""
        with suppress(OSError):
            self._socket.recv(1)
        self._is_woken = True
        self._since = time.perf_counter()

    def finish_sending(self) -> None:
        """Make progress on pending sends for a short time, if the peer has asked for that."""
        if self._is_woken and self._sending and time.perf_counter() < self._since + SPIN:
            _spin(lambda: not self.is_sending())

    def is_sending(self) -> bool:
        """Make progress on pending sends, and return whether any remain."""
        self._sending = [sent for sent in self._sending if not sent[0].Test()]
        return bool(self._sending)

    @property
    def patience(self) -> float:
        """Return how many seconds to sleep before polling MPI again."""
        waited = time.perf_counter() - self._since
        if self._receiving is not None:
            return SHORTEST
        if self.wakes and not self._is_woken:
            return SENDING if self._sending else IDLE
        if self.wakes and not self._sending:
            return min(IDLE, waited)
        return min(LONGEST, max(SHORTEST, PART * waited))

    def wait(self) -> None:
        """Sleep until there may be a message."""
        self.finish_sending()
        self.is_sending()
        if not self.wakes:
            time.sleep(self.patience)
        elif self._poll.poll(self.patience * 1e3):
            self.woken()


def connect_ranks(context: Context) -> list[RankConnection]:
    """Connect rank 0 with each other rank. Collective.

    Returns:
        On rank 0 the connections to all others, elsewhere the one to rank 0.
    """
    others = range(1, context.size) if context.is_root else (0,)
    connections = [RankConnection(context.comm, rank) for rank in others]
    local = {link.rank: link.socket_name for link in connections}
    names = objects.allgather(context.comm, local, dict[int, str])
    for link in connections:
        link.connect(names[link.rank][context.rank])
    return connections


class Transport(Protocol):
    """Carries messages to the worker ranks, listed in `ranks`, and their replies back."""

    ranks: list[int]

    @property
    def whole(self) -> bool:
        """Return whether all ranks are still alive."""

    def start(self, received: Received, lost: Lost) -> None:
        """Start the transport from the event loop. The callbacks may be called in any thread."""

    def send(self, rank: int, message: Buffer) -> None:
        """Send a message, which must not be modified afterward. Each message gets one reply."""

    def forget(self, rank: int) -> None:
        """Stop expecting replies from a lost rank."""

    def close(self) -> None:
        """Send the stop message to all workers and wait until it is delivered."""


class MpiTransport:
    """A `Transport` to other ranks. A rank is considered lost after an MPI error."""

    def __init__(self, connections: list[RankConnection]) -> None:
        self.ranks = [link.rank for link in connections]
        self._connections = {link.rank: link for link in connections}
        self._forgotten: list[RankConnection] = []
        self._closing = False

    def start(self, received: Received, lost: Lost) -> None:
        self._received, self._lost = received, lost
        self._loop = asyncio.get_running_loop()
        for link in self._connections.values():
            if link.wakes:
                self._loop.add_reader(link, self._on_wake, link)
        self._loop.call_later(LIVENESS, self._probe_idle)

    def _probe_idle(self) -> None:
        """Find idle ranks that have died. MPI reports that only in a call that names the rank."""
        if self._closing:
            return
        for link in [link for link in self._connections.values() if not link.unanswered]:
            try:
                link.receive()  # a worker sends only replies, so there is no message
            except mpi.load().Exception:
                self._lose(link.rank)
        self._loop.call_later(LIVENESS, self._probe_idle)

    def send(self, rank: int, message: Buffer) -> None:
        connection = self._connections.get(rank)
        if connection is None or self._closing:
            return
        try:
            connection.send(message)
        except mpi.load().Exception:
            self._lose(rank)
            return
        connection.unanswered += 1
        self._schedule_poll(connection)

    def _on_wake(self, connection: RankConnection) -> None:
        connection.woken()
        self._poll_now(connection)

    def _poll_now(self, connection: RankConnection) -> None:
        if self._receive(connection):
            self._schedule_poll(connection)

    def _schedule_poll(self, connection: RankConnection) -> None:
        """Schedule an MPI poll: replies from other nodes and rank failures do not wake us."""
        self._stop_timer(connection)
        delay = max(TICK, connection.patience)
        connection.timer = self._loop.call_later(delay, self._poll_now, connection)

    def _stop_timer(self, connection: RankConnection) -> None:
        if connection.timer is not None:
            connection.timer.cancel()

    def _receive(self, connection: RankConnection) -> bool:
        """Deliver the replies that have arrived; return whether more work is outstanding."""
        try:
            while connection.unanswered and (message := connection.receive()) is not None:
                connection.unanswered -= 1
                if not self._closing:
                    self._received(connection.rank, message)
            connection.finish_sending()
            return connection.is_sending() or connection.unanswered > 0
        except mpi.load().Exception:
            self._lose(connection.rank)
            return False

    def _lose(self, rank: int) -> None:
        self.forget(rank)
        self._lost(rank)

    def forget(self, rank: int) -> None:
        connection = self._connections.pop(rank, None)
        if connection is not None:
            self._forgotten.append(connection)  # MPI may still use its buffers
            self._stop_timer(connection)
            self._loop.remove_reader(connection)

    @property
    def whole(self) -> bool:
        return len(self._connections) == len(self.ranks)

    def close(self) -> None:
        """Stop the workers. Replies to outstanding batches are received and discarded."""
        self._closing = True
        waiting = list(self._connections.values())
        stop = pack_message(Head(Kind.STOP, 0, 0, rows=len(self.ranks) - len(waiting)))
        for link in waiting:
            self._stop_timer(link)
            self._loop.remove_reader(link)
            with suppress(mpi.load().Exception):  # `_receive` finds out
                link.send(stop)
        while waiting := [link for link in waiting if self._receive(link)]:
            time.sleep(TICK)


class ThreadTransport:
    """A `Transport` to a worker thread, for a server with a single rank.

    Messages reach the thread through a `SimpleQueue`, and return through `call_soon_threadsafe`. A
    buffer is never changed after it is sent, and the thread alone owns the models.
    """

    def __init__(self, context: Context) -> None:
        self.ranks = [0]
        self.whole = True
        self._worker = WorkerRank(context)
        self._messages: queue.SimpleQueue[Buffer] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="worker", daemon=True)

    def start(self, received: Received, lost: Lost) -> None:
        self._received = received
        self._thread.start()

    def send(self, rank: int, message: Buffer) -> None:
        self._messages.put(message)

    def forget(self, rank: int) -> None:
        """Mark the worker thread as hung, so that `close` does not wait for it."""
        self.whole = False

    def close(self) -> None:
        self._messages.put(pack_message(Head(Kind.STOP, 0, 0)))
        if self.whole:
            self._thread.join()

    def _run(self) -> None:
        while (answer := self._worker.answer(self._messages.get())) is not None:
            self._received(0, answer)


def answer_messages(
    context: Context, connection: RankConnection, group: ModelGroup | None = None
) -> bool:
    """Run a worker's loop until rank 0 sends STOP; return whether all ranks are still alive.

    Args:
        connection: The connection to rank 0.
        group: The model-parallel group that this rank leads, or None.
    """
    worker = WorkerRank(context, group)
    while True:
        message = connection.receive()
        if message is None:
            connection.wait()
            continue
        answer = worker.answer(message)
        if answer is None:
            while connection.is_sending():
                time.sleep(TICK)
            return unpack_message(message)[0].rows == 0
        connection.send(answer)
