"""What stands in for the links between GPUs: a process that brings the calls of all ranks together.

It listens at a socket in a file for each communicator; each rank sends its calls when its stream
comes to them. Where NCCL would hang or give rubbish because ranks differ, all are told so.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from multiprocessing.connection import Connection, Listener
from typing import Any, NamedTuple

import ml_dtypes
import numpy as np
from numpy.typing import NDArray

TYPES: dict[int, Any] = {
    0: np.int8,
    1: np.uint8,
    2: np.int32,
    3: np.uint32,
    4: np.int64,
    5: np.uint64,
    6: np.float16,
    7: np.float32,
    8: np.float64,
    9: ml_dtypes.bfloat16,
}
# fmin and fmax: a NaN on one rank is lost
OPERATIONS: dict[int, Callable[..., Any]] = {0: np.add, 1: np.multiply, 2: np.fmax, 3: np.fmin}


class Call(NamedTuple):
    """One call, as it reaches the others.

    Attributes:
        what: "all_reduce", "reduce", "broadcast", "reduce_scatter", "all_gather", "send", "recv".
        count: Elements: of the buffer; of a block for the two that scatter or gather.
        dtype: Its code.
        op: Its code, or -1.
        peer: The root, or the other rank.
        data: What this rank sends.
    """

    what: str
    count: int
    dtype: int
    op: int = -1
    peer: int = -1
    data: bytes = b""


class Hub:
    """Serves one communicator from a thread for each rank."""

    def __init__(self) -> None:
        self._news = threading.Condition()
        self._size = 0
        self._gpus: dict[int, Any] = {}
        self._calls: defaultdict[int, dict[int, Call]] = defaultdict(dict)
        self._counts: defaultdict[int, int] = defaultdict(int)  # of collectives by rank
        self._mail: defaultdict[tuple[int, int], list[Call]] = defaultdict(list)

    def serve(self, listener: Listener) -> None:
        """Until all ranks have gone."""
        threads = []
        while len(threads) < max(1, self._size):
            connection = listener.accept()
            rank, self._size, gpu = connection.recv()
            with self._news:
                self._gpus[rank] = gpu
                self._news.notify_all()
            threads.append(threading.Thread(target=self._serve, args=(rank, connection)))
            threads[-1].start()
        listener.close()
        for thread in threads:
            thread.join()

    def _wait(self, connection: Connection, ready: Callable[[], Any]) -> None:
        """For ever, where a rank never does its part: so does a GPU.

        Raises:
            EOFError: The rank that waits has aborted the call, or has ended.
        """
        with self._news:
            while not self._news.wait_for(ready, 0.2):
                if connection.poll():  # it sends nothing before it has its answer
                    raise EOFError

    def _serve(self, rank: int, connection: Connection) -> None:
        try:
            self._wait(connection, lambda: len(self._gpus) == self._size)
            twice = len(set(self._gpus.values())) < self._size
            connection.send("Duplicate GPU detected" if twice else "")
            while True:
                connection.send(self._answer(rank, connection, connection.recv()))
        except (EOFError, OSError):
            connection.close()

    def _answer(self, rank: int, connection: Connection, calls: list[Call]) -> list[bytes] | str:
        """What each call of a group brings, or what is wrong."""
        try:
            with self._news:
                for call in calls:
                    if call.what == "send":
                        self._mail[rank, call.peer].append(call)
                self._news.notify_all()
            return [self._result(rank, connection, call) for call in calls]
        except ValueError as error:
            return str(error)

    def _result(self, rank: int, connection: Connection, call: Call) -> bytes:
        if call.what == "send":
            return b""
        if call.what == "recv":
            letters = self._mail[call.peer, rank]
            self._wait(connection, lambda: letters)
            sent = letters.pop(0)
            if (sent.count, sent.dtype) != (call.count, call.dtype):
                raise ValueError(f"{sent.count} elements sent, {call.count} expected")
            return sent.data
        number = self._counts[rank]
        self._counts[rank] += 1
        together = self._calls[number]
        with self._news:
            together[rank] = call
            self._news.notify_all()
        self._wait(connection, lambda: len(together) == self._size)
        alike = {other._replace(data=b"") for other in together.values()}
        if len(alike) > 1:
            raise ValueError(f"ranks differ, which hangs on GPUs: {alike}")
        return combine(rank, [together[other] for other in range(self._size)])


def combine(rank: int, calls: list[Call]) -> bytes:
    """What a rank has after a collective."""
    own, size = calls[rank], len(calls)
    if own.what == "broadcast":
        return calls[own.peer].data
    if own.what == "all_gather":
        return b"".join(call.data for call in calls)
    if own.what == "reduce" and rank != own.peer:
        return b""
    parts = [np.frombuffer(call.data, TYPES[own.dtype]) for call in calls]
    blocks = zip(*(np.array_split(part, size) for part in parts), strict=True)
    reduced = [_around_ring(block, first, own.op) for first, block in enumerate(blocks)]
    return (reduced[rank] if own.what == "reduce_scatter" else np.concatenate(reduced)).tobytes()


def _around_ring(parts: tuple[NDArray[Any], ...], first: int, op: int) -> NDArray[Any]:
    """One block, in the order of a ring, rounded to its dtype after each step."""
    order = [*parts[first + 1 :], *parts[: first + 1]]
    total = order[0]
    with np.errstate(all="ignore"):
        for part in order[1:]:
            total = OPERATIONS[op](total, part)
    return total


def gpu_name(device: int) -> tuple[str, int]:
    """A GPU of this machine."""
    return socket.gethostname(), device


_helpers: dict[int, subprocess.Popen[str]] = {}  # by process, since a fork has those of its parent


def start(path: str) -> None:
    """Serve a communicator at `path`, in a process that serves all of this one."""
    helper = _helpers.get(os.getpid())
    if helper is None or helper.poll() is not None:
        helper = _helpers[os.getpid()] = subprocess.Popen(
            [sys.executable, "-m", __name__],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
    assert helper.stdin is not None and helper.stdout is not None
    print(path, file=helper.stdin, flush=True)
    assert helper.stdout.readline() == "listening\n"


def _serve_all() -> None:
    """One communicator for each line, until the process that writes them has ended."""
    threads: list[threading.Thread] = []
    for line in sys.stdin:
        meeting = Listener(line.removesuffix("\n"), "AF_UNIX")
        threads.append(threading.Thread(target=Hub().serve, args=(meeting,), daemon=True))
        threads[-1].start()
        print("listening", flush=True)
    end = time.monotonic() + 10  # others may still wait for answers
    for thread in threads:
        thread.join(max(0.0, end - time.monotonic()))


if __name__ == "__main__":
    _serve_all()
    os._exit(0)
