"""Arrays that other ranks read and add to, without waiting for the owner's computation.

Within a node, they are MPI windows. Between nodes, an MPI window may progress only during its
owner's MPI calls, so the owner's progress engine answers messages instead. It does so on one node
too if messages are encrypted, because a window would bypass the encryption.
"""

from __future__ import annotations

import threading
from enum import IntFlag
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import DTypeLike, NDArray

from mpidl.collectives.api import Window
from mpidl.collectives.schedule import segments
from mpidl.comm import mpi
from mpidl.comm.protected import clone
from mpidl.errors import PlatformError, SecurityError
from mpidl.sync.asynchronous.progress import ProgressEngine, Transfer

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes

BLOCK = 4 << 20  # bytes per request, which bounds the owner's buffers
REQUEST = 0  # tag of request headers; a request's data has an odd tag, and its reply the next tag


class MemoryAccess(IntFlag):
    """An operation on remote elements. `ADD | GET` adds, and then returns the sums."""

    ADD = 1
    GET = 2


ADD = MemoryAccess.ADD
GET = MemoryAccess.GET


class WindowMemory:
    """An array of `length` zeros on each rank, in an MPI window. Its transfers end at once."""

    def __init__(
        self, engine: ProgressEngine, comm: MPITypes.Intracomm, length: int, dtype: DTypeLike
    ) -> None:
        try:
            self._window = Window(comm, length, dtype)
        except mpi.load().Exception as error:
            raise PlatformError(
                f"this strategy needs an MPI window, which the library cannot create ({error})",
                setting="sync.strategy",
                remedy='choose "parameter_server" or "gossip"; between nodes, MPI_THREAD_MULTIPLE '
                "also avoids the window",
            ) from error
        engine.cleanups.append(self._window.free)

    def access(
        self, kind: MemoryAccess, rank: int, values: NDArray[Any], offset: int = 0
    ) -> Transfer[None]:
        """Add `values` (n,) to the elements of `rank` from `offset` on, read them, or both."""
        yield from ()
        if ADD in kind:
            self._window.accumulate(rank, values, offset)
        if GET in kind:
            self._window.get(rank, values, offset)

    def fetch_and_add(self, rank: int, offset: int, increment: int) -> Transfer[int]:
        """Atomically add to an integer on `rank`, and return its previous value."""
        yield from ()
        return self._window.fetch_and_add(rank, offset, increment)

    def fill(self, values: NDArray[Any]) -> None:
        """Overwrite this rank's array, which no other rank may access meanwhile."""
        np.frombuffer(self._window.win.tomemory(), values.dtype)[: values.size] = values
        self._window.win.Sync()


class MessageMemory:
    """Like `WindowMemory`, but other ranks' accesses are messages, answered while `engine` is open.

    A lock protects the array. Over TCP, data travels in pieces, and the owner replies
    to each piece on arrival, so that `ADD | GET` uses both directions of a link at once.
    """

    def __init__(self, engine: ProgressEngine, length: int, dtype: DTypeLike) -> None:
        self._engine = engine
        self._comm = clone(engine.group.comm)
        engine.cleanups.append(self._comm.Free)
        self._array = np.zeros(length, dtype)
        self._lock = threading.Lock()
        self._piece = (engine.group.piece or BLOCK) // self._array.itemsize
        self._tags: set[int] = set()  # of this rank's requests in flight
        if length:
            engine.services.append(self._serve)

    def access(
        self, kind: MemoryAccess, rank: int, values: NDArray[Any], offset: int = 0
    ) -> Transfer[None]:
        """Add `values` (n,) to the elements of `rank` from `offset` on, read them, or both."""
        if rank == self._engine.group.rank:
            self._apply(kind, values, offset)
            return
        tag = next(tag for tag in count(1, 2) if tag not in self._tags)
        self._tags.add(tag)
        for start, stop in segments((0, values.size), BLOCK // values.itemsize):
            if start < stop:
                yield from self._request(kind, rank, values[start:stop], offset + start, tag)
        self._tags.remove(tag)

    def fetch_and_add(self, rank: int, offset: int, increment: int) -> Transfer[int]:
        """Atomically add to an integer on `rank`, and return its previous value."""
        value = np.array([increment], self._array.dtype)
        yield from self.access(ADD | GET, rank, value, offset)
        return int(value[0]) - increment

    def fill(self, values: NDArray[Any]) -> None:
        """Overwrite this rank's array, which no other rank may access meanwhile."""
        self._array[...] = values

    def _apply(self, kind: MemoryAccess, values: NDArray[Any], offset: int) -> None:
        elements = self._array[offset : offset + values.size]
        with self._lock:
            if ADD in kind:
                elements += values
            if GET in kind:
                values[...] = elements

    def _split(self, values: NDArray[Any]) -> list[NDArray[Any]]:
        return [values[start:stop] for start, stop in segments((0, values.size), self._piece)]

    def _request(
        self, kind: MemoryAccess, rank: int, values: NDArray[Any], offset: int, tag: int
    ) -> Transfer[None]:
        comm = self._comm
        outgoing = values.copy() if kind == ADD | GET else values
        reply = values if GET in kind else np.empty(1, values.dtype)  # or an acknowledgment
        header = np.array([kind, offset, values.size, tag], np.int64)
        requests = [comm.Irecv(piece, rank, tag + 1) for piece in self._split(reply)]
        requests.append(comm.Isend(header, rank, REQUEST))
        if ADD in kind:
            requests += [comm.Isend(piece, rank, tag) for piece in self._split(outgoing)]
        yield requests

    def _serve(self) -> Transfer[None]:
        MPI = mpi.load()
        status = MPI.Status()
        header = np.empty(4, np.int64)
        while True:
            yield partial(self._comm.Iprobe, MPI.ANY_SOURCE, REQUEST, status)
            rank = status.Get_source()
            self._comm.Recv(header, rank, REQUEST)
            kind, offset, length, tag = header.tolist()
            self._engine.start(self._answer(MemoryAccess(kind), rank, offset, length, tag))

    def _answer(
        self, kind: MemoryAccess, rank: int, offset: int, length: int, tag: int
    ) -> Transfer[None]:
        comm = self._comm
        pieces = self._split(np.empty(length, self._array.dtype))
        arrivals = [[comm.Irecv(piece, rank, tag)] if ADD in kind else [] for piece in pieces]
        replies = []
        for piece, arrival in zip(pieces, arrivals, strict=True):
            yield arrival
            self._apply(kind, piece, offset)
            offset += piece.size
            if GET in kind:
                replies.append(comm.Isend(piece, rank, tag + 1))
        yield replies or [comm.Isend(pieces[0][:1], rank, tag + 1)]


def open_parameter_memory(
    engine: ProgressEngine, length: int, dtype: DTypeLike
) -> WindowMemory | MessageMemory:
    """Allocate `length` zeros on this rank, which all ranks can access. Collective.

    Raises:
        SecurityError: On all ranks, if messages are encrypted and the engine has no thread.
    """
    if engine.is_threaded:
        return MessageMemory(engine, length, dtype)
    if engine.group.protected:
        raise SecurityError(
            "this strategy needs a thread to answer encrypted messages, but MPI does not provide "
            "MPI_THREAD_MULTIPLE, and its windows would send the parameters unencrypted",
            setting="security.channel",
            remedy='set sync.strategy = "parameter_server" or "gossip", or use an MPI library with '
            "thread support",
            agreed=True,
        )
    return WindowMemory(engine, engine.group.comm, length, dtype)
