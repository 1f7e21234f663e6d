"""Sends and receives the messages of a round, in pieces over TCP (`comm.nodes.tcp`)."""

from __future__ import annotations

import ctypes
import time
from collections.abc import Callable, Iterable
from functools import cache, partial
from itertools import zip_longest
from typing import Any, NamedTuple

import numpy as np

from mpidl.backend.kernels import load_library
from mpidl.collectives.group import Group
from mpidl.collectives.schedule import segments
from mpidl.comm import mpi, transport

POLLS = 20  # of a message before the first sleep
NAP = 5e-5  # seconds of a sleep
LARGE = 1 << 16  # messages of at least this many bytes are nonblocking, and are split over TCP
PENDING = -1  # as in pieces.c
EMPTY = np.empty(0, np.uint8)
Wait = Callable[[], None]
Message = tuple[Any, int]  # an (n,) array and the peer's rank
SplitMessage = tuple[Any, int, int]  # an (n,) array, the bytes of a piece, and the peer's rank


def sendrecv_in_pieces(
    group: Group, incoming: Any, source: int, outgoing: Any, dest: int, tag: int
) -> None:
    """Receive and send (n,) arrays with `Sendrecv`: one call, or one for each piece over TCP.

    Call k of a rank matches call k of its peers, so no call depends on buffering by MPI. An empty
    array is no message.
    """
    receives = [incoming]
    sends = [outgoing]
    if group.piece and max(incoming.nbytes, outgoing.nbytes) >= LARGE:
        messages = _with_pieces(group, (incoming, source), (outgoing, dest))
        if (kernel := _kernel_for(group, messages, "Sendrecv")) is not None:
            _KernelTransfer(messages, group.comm, tag).run(kernel.sendrecv)
            return
        receives, sends = (_cut(array, piece) for array, piece, _ in messages)
    for received, sent in zip_longest(receives, sends, fillvalue=EMPTY):
        receiver = dest if sent.size else group.nobody
        sender = source if received.size else group.nobody
        group.comm.Sendrecv(sent, receiver, tag, received, sender, tag)


def start_transfer(
    group: Group, incoming: Any, source: int, outgoing: Any, dest: int, tag: int
) -> Wait:
    """Start to receive and send (n,) arrays, and return a function that waits for both.

    An empty array is no message.
    """
    comm = group.comm
    messages = _with_pieces(group, (incoming, source), (outgoing, dest))
    if (kernel := _kernel_for(group, messages, "Isend")) is not None:
        transfer = _KernelTransfer(messages, comm, tag)
        transfer.run(kernel.start)
        return partial(transfer.run, kernel.wait)
    requests = [
        post(part, peer, tag)
        for post, (array, piece, peer) in zip((comm.Irecv, comm.Isend), messages, strict=True)
        for part in _cut(array, piece)
    ]
    return partial(_wait_sleeping if group.node_count > 1 else group.requests.Waitall, requests)


def transfer_all(
    group: Group, incoming: Iterable[Message], outgoing: Iterable[Message], tag: int
) -> None:
    """Receive and send several host arrays at once. Those of one peer keep their order."""
    receives, sends = (
        [
            (array[start:stop], peer)
            for array, peer in messages
            for start, stop in segments((0, array.size), transport.MAX_COUNT)
        ]
        for messages in (incoming, outgoing)
    )
    pairs = zip_longest(receives, sends, fillvalue=(EMPTY, group.nobody))
    waits = [
        start_transfer(group, target, source, piece, dest, tag)
        for (target, source), (piece, dest) in pairs
    ]
    for wait in waits:
        wait()


def _with_pieces(group: Group, *messages: Message) -> list[SplitMessage]:
    return [(array, _piece_bytes(group, array.nbytes, peer), peer) for array, peer in messages]


def _cut(array: Any, piece: int) -> list[Any]:
    if not array.size:
        return []
    ranges = segments((0, array.size), piece // array.dtype.itemsize)
    return [array[start:stop] for start, stop in ranges]


def _piece_bytes(group: Group, nbytes: int, peer: int) -> int:
    """Return the size of a message's pieces. The sender and the receiver get the same result."""
    is_split = group.piece and nbytes >= LARGE and group.nodes[peer] != group.nodes[group.rank]
    return group.piece if is_split else max(nbytes, 1)


def _wait_sleeping(requests: list[Any]) -> None:
    """Wait for a long network transfer, sleeping between polls.

    MPI busy-waits, which would take the core away from threads that are computing.
    """
    for request in requests:
        if not any(request.Test() for _ in range(POLLS)):
            while not request.Test():
                time.sleep(NAP)


class _PieceKernel(NamedTuple):
    """The functions of pieces.c."""

    start: Callable[..., int]
    wait: Callable[..., int]
    sendrecv: Callable[..., int]


def _kernel_for(group: Group, messages: list[SplitMessage], method: str) -> _PieceKernel | None:
    """Return the kernel if it can replace a method of the communicator for these messages."""
    # The kernel must not bypass a communicator that encrypts or intercepts its messages.
    is_plain = getattr(type(group.comm), method, None) is getattr(mpi.load().Intracomm, method)
    fits = all(type(array) is np.ndarray and piece < 1 << 31 for array, piece, _ in messages)
    return _kernel() if group.piece and is_plain and fits else None


@cache
def _kernel() -> _PieceKernel | None:
    """Return the functions of pieces.c, or None if they cannot be used."""
    MPI, loaded = mpi.load(), load_library()
    if loaded is None:
        return None
    try:
        library = ctypes.CDLL(MPI.__file__)
        functions = library.MPI_Irecv, library.MPI_Isend, library.MPI_Test, library.MPI_Sendrecv
        kernels = [getattr(loaded[0], f"mpidl_pieces_{name}") for name in _PieceKernel._fields]
    except (AttributeError, OSError):  # MPI is linked into Python, or the kernels are outdated
        return None
    addresses = (ctypes.cast(function, ctypes.c_void_p) for function in functions)
    calls = (ctypes.c_void_p * 6)(*addresses, MPI.BYTE.handle, MPI.PROC_NULL)
    return _PieceKernel(*(partial(kernel, calls) for kernel in kernels))


class _KernelTransfer:
    """A transfer that C code posts and polls, so that it progresses while Python holds its lock.

    Args:
        messages: The array, piece size in bytes and peer of the receive and of the send.
    """

    def __init__(self, messages: list[SplitMessage], comm: Any, tag: int) -> None:
        self._messages = messages  # MPI uses their memory
        count = sum(-(-array.nbytes // piece) for array, piece, _ in messages)
        self._requests = (ctypes.c_void_p * count)()
        fields = [(array.ctypes.data, array.nbytes, piece, peer) for array, piece, peer in messages]
        self._transfer = (ctypes.c_int64 * 14)(  # `transfer` in pieces.c
            *fields[0], *fields[1], comm.handle, tag, ctypes.addressof(self._requests)
        )

    def run(self, function: Callable[..., int]) -> None:
        """Call a function of the kernel until it has finished."""
        while (status := function(self._transfer)) == PENDING:
            pass
        if status:
            raise mpi.load().Exception(status)
