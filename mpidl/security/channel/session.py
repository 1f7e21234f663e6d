"""Per-rank state of the encrypted channel: keys for every peer, buffers, and abort handling."""

from __future__ import annotations

import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Any, NoReturn, TypeVar

import numpy as np
from numpy.typing import NDArray

from mpidl.base.log import logger
from mpidl.comm import mpi
from mpidl.errors import MpidlError, SecurityError
from mpidl.security.channel.handshake import Secrets
from mpidl.security.channel.records import KeyLimits, Receiver, Sender

T = TypeVar("T")
UNDER_WAY = 16  # maximum number of pending small sends
POOLED = 128 << 20  # maximum size of the buffer pool in bytes


class MemoryPool:
    """Reusable buffers for ciphertext. Fresh memory is slow because the kernel must zero it."""

    def __init__(self) -> None:
        self._free: dict[int, list[NDArray[np.uint8]]] = {}
        self._pooled_bytes = 0
        self._lock = threading.Lock()

    def take(self, length: int) -> NDArray[np.uint8]:
        """Return an uninitialized buffer of `length` bytes."""
        size = max(64, 1 << (length - 1).bit_length())
        with self._lock:
            free = self._free.get(size)
            if free:
                self._pooled_bytes -= size
                return free.pop()[:length]
        return np.empty(size, np.uint8)[:length]

    def give(self, memory: NDArray[np.uint8]) -> None:
        """Return a buffer that is no longer in use to the pool."""
        whole = memory if memory.base is None else memory.base
        if not isinstance(whole, np.ndarray):
            return
        with self._lock:
            if self._pooled_bytes + whole.size <= POOLED:
                self._pooled_bytes += whole.size
                self._free.setdefault(whole.size, []).append(whole)


class Outbox:
    """Keeps the buffers of small nonblocking sends alive while MPI may still read them."""

    def __init__(self, pool: MemoryPool) -> None:
        self._pool = pool
        self._sent: deque[tuple[Any, NDArray[np.uint8]]] = deque()
        self._lock = threading.Lock()

    def add(self, request: Any, memory: NDArray[np.uint8]) -> None:
        """Track a send; if too many are pending, wait for the oldest."""
        with self._lock:
            self._sent.append((request, memory))
            full = len(self._sent) > UNDER_WAY
            oldest, used = self._sent.popleft() if full else (request, memory)
        if full:
            oldest.Wait()
            self._pool.give(used)

    def flush(self) -> None:
        """Wait up to one second for the pending sends to complete."""
        end = time.monotonic() + 1.0
        with self._lock:
            while self._sent and time.monotonic() < end:
                if self._sent[0][0].Test():
                    self._sent.popleft()


class Session:
    """The keys of one rank, shared by all its communicators and threads.

    Locks protect all shared state, so concurrent threads never use the same nonce.

    Args:
        rank: This rank in the job.
        scope: Which messages are encrypted: "nodes" (between nodes) or "all".
    """

    def __init__(self, secrets: Secrets, rank: int, scope: str, limits: KeyLimits) -> None:
        self.rank = rank
        self.scope = scope
        self.pool = MemoryPool()
        self.outbox = Outbox(self.pool)
        self._secrets = secrets
        self._limits = limits
        self._ciphers: dict[int, tuple[Sender, Receiver]] = {}
        self._lock = threading.Lock()

    @property
    def suite(self) -> str:
        return self._secrets.suite

    def protects(self, member: int) -> bool:
        """Return whether messages to the job-wide rank `member` are encrypted."""
        nodes = self._secrets.nodes
        near = self.scope == "nodes" and nodes[member] == nodes[self.rank]
        return member != self.rank and not near

    def sender(self, member: int) -> Sender:
        return (self._ciphers.get(member) or self._derive_keys(member))[0]

    def receiver(self, member: int) -> Receiver:
        return (self._ciphers.get(member) or self._derive_keys(member))[1]

    def _derive_keys(self, member: int) -> tuple[Sender, Receiver]:
        with self._lock:
            if member not in self._ciphers:
                to, back = self._secrets.pair(member)
                self._ciphers[member] = (
                    Sender(self.suite, to, self._limits),
                    Receiver(self.suite, back, member),
                )
            return self._ciphers[member]

    def guarded(self, function: Callable[..., T], *args: Any) -> T:
        """Call `function`, and abort the job if it raises SecurityError."""
        try:
            return function(*args)
        except SecurityError as error:
            self.fail(error)

    def fail(self, error: MpidlError) -> NoReturn:
        """Log an error and abort the job; otherwise the other ranks would wait forever."""
        logger.error(str(error), rank=self.rank)
        sys.stdout.flush()
        mpi.load().COMM_WORLD.Abort(1)
        os._exit(1)
