"""`cupy.cuda.nccl` without GPUs: real exchanges between processes or threads, in stream order."""

from __future__ import annotations

import ctypes
import os
import socket
import tempfile
import threading
import uuid
from contextlib import suppress
from multiprocessing.connection import Client
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
from numpy.typing import NDArray

from tests.gpu.mock_cupy import device
from tests.gpu.mock_cupy.nccl_hub import TYPES, Call, gpu_name, start
from tests.gpu.mock_cupy.settings import settings
from tests.gpu.mock_cupy.streams import Device, Event

ID_BYTES, VERSION = 128, 22703
REDUCTIONS = ("all_reduce", "reduce", "reduce_scatter")


class NcclError(RuntimeError):
    """As CuPy raises it."""


class _Grouped(threading.local):
    depth = 0

    def __init__(self) -> None:
        self.calls: list[tuple[NcclCommunicator, Call, int, int, int]] = []


_grouped = _Grouped()


def get_unique_id() -> bytes:
    """Names a socket, at which the ranks of a communicator meet."""
    path = str(Path(tempfile.gettempdir()) / f"mock-nccl-{uuid.uuid4().hex}")
    start(path)
    return path.encode().ljust(ID_BYTES, b"\0")


class NcclCommunicator:
    """One rank of a communicator; all make it together."""

    def __init__(self, ndev: int, commId: bytes, rank: int, config: Any = None) -> None:
        if len(commId) != ID_BYTES:
            raise ValueError(f"commId length {len(commId)} != {ID_BYTES}.")
        self.rank, self.size = rank, ndev
        self.device = device.current_device()
        self._error = ""
        self._last: Event | None = None
        self._captured: set[Any] = set()
        self._link = Client(commId.rstrip(b"\0").decode(), "AF_UNIX")
        self._link.send((rank, ndev, gpu_name(self.device)))
        if problem := self._link.recv():
            raise NcclError(f"NCCL_ERROR_INVALID_USAGE: {problem}")

    def destroy(self) -> None:
        """Wait for its calls, and end it."""
        if any(capture.made is not None and capture.made() for capture in self._captured):
            raise NcclError("waits for ever: a CUDA graph that holds its calls is alive")
        if self.device < settings.devices:  # else a test has ended that had more
            Device(self.device).synchronize()
        self._link.close()

    def abort(self) -> None:
        """End its calls, also one that another thread waits in."""
        with suppress(OSError), socket.socket(fileno=os.dup(self._link.fileno())) as link:
            link.shutdown(socket.SHUT_RDWR)

    def check_async_error(self) -> None:
        """Raise what went wrong in a call that has returned."""
        if self._error:
            raise NcclError(self._error)

    # The names of the parameters are those of CuPy: tests/gpu/contract/test_nccl.py compares them
    def allReduce(
        self, sendbuf: int, recvbuf: int, count: int, datatype: int, op: int, stream: int
    ) -> None:
        self._add(Call("all_reduce", count, datatype, op), sendbuf, recvbuf, stream)

    def reduce(
        self, sendbuf: int, recvbuf: int, count: int, datatype: int, op: int, root: int, stream: int
    ) -> None:
        self._add(Call("reduce", count, datatype, op, root), sendbuf, recvbuf, stream)

    def reduceScatter(
        self, sendbuf: int, recvbuf: int, recvcount: int, datatype: int, op: int, stream: int
    ) -> None:
        self._add(Call("reduce_scatter", recvcount, datatype, op), sendbuf, recvbuf, stream)

    def allGather(self, sendbuf: int, recvbuf: int, count: int, datatype: int, stream: int) -> None:
        self._add(Call("all_gather", count, datatype), sendbuf, recvbuf, stream)

    def broadcast(
        self, sendbuff: int, recvbuff: int, count: int, datatype: int, root: int, stream: int
    ) -> None:
        self._add(Call("broadcast", count, datatype, -1, root), sendbuff, recvbuff, stream)

    def send(self, sendbuf: int, count: int, datatype: int, peer: int, stream: int) -> None:
        self._add(Call("send", count, datatype, -1, peer), sendbuf, 0, stream)

    def recv(self, recvbuf: int, count: int, datatype: int, peer: int, stream: int) -> None:
        self._add(Call("recv", count, datatype, -1, peer), 0, recvbuf, stream)

    def _add(self, call: Call, sent: int, got: int, stream: int) -> None:
        if call.dtype not in TYPES or (call.what in REDUCTIONS and call.op not in range(5)):
            raise NcclError("NCCL_ERROR_INVALID_ARGUMENT: invalid argument")
        if device.current_device() != self.device:
            raise NcclError("NCCL_ERROR_INVALID_USAGE: another device is current")
        _grouped.calls.append((self, call, sent, got, stream))
        if not _grouped.depth:
            _launch()

    def queue(self, calls: list[tuple[Call, int, int]], stream: int) -> None:
        """Queue a group behind the communicator's last one, whatever stream that was on."""
        queue = device.queue_of(stream)
        if self._last is not None and self._last._capture is queue.capture:
            self._last.follow(queue)
        if queue.capture is not None:
            self._captured.add(queue.capture)
        device.submit(lambda: self._run(calls), stream, together=True)
        self._last = Event(disable_timing=True)
        self._last.record(stream)

    def _run(self, calls: list[tuple[Call, int, int]]) -> None:
        """Exchange; what an aborted call was to write stays as it is."""
        try:
            self._link.send([self._filled(call, sent) for call, sent, _ in calls])
            answer = self._link.recv()
        except (EOFError, OSError):
            return
        if isinstance(answer, str):
            self._error = f"NCCL_ERROR_INTERNAL_ERROR: {answer}"
            raise AssertionError(answer)
        for (_, _, got), data in zip(calls, answer, strict=True):
            _memory(got, len(data))[...] = np.frombuffer(data, np.uint8)

    def _filled(self, call: Call, sent: int) -> Call:
        """With what this rank sends, as it is in memory now."""
        blocks = self.size if call.what == "reduce_scatter" else 1
        nbytes = blocks * call.count * np.dtype(TYPES[call.dtype]).itemsize
        sends = call.what != "recv" and (call.what != "broadcast" or call.peer == self.rank)
        return call._replace(data=_memory(sent, nbytes).tobytes()) if sends else call


def _memory(address: int, nbytes: int) -> NDArray[np.uint8]:
    if not nbytes:
        return np.empty(0, np.uint8)
    return np.ctypeslib.as_array((ctypes.c_uint8 * nbytes).from_address(address))


def groupStart() -> None:
    """Calls from now on are one."""
    _grouped.depth += 1


def groupEnd() -> None:
    """Queue them."""
    _grouped.depth -= 1
    if not _grouped.depth:
        _launch()


def _launch() -> None:
    calls, _grouped.calls = _grouped.calls, []
    for communicator, stream in dict.fromkeys((one[0], one[4]) for one in calls):
        own = [(call, sent, got) for made, call, sent, got, _ in calls if made is communicator]
        communicator.queue(own, stream)


def make() -> ModuleType:
    """The module `cupy.cuda.nccl`."""
    module = ModuleType("cupy.cuda.nccl")
    module.available = bool(settings.nccl)  # type: ignore[attr-defined]
    if settings.nccl:
        parts = (get_unique_id, NcclCommunicator, NcclError, groupStart, groupEnd)
        vars(module).update({part.__name__: part for part in parts})
        module.get_version = lambda: VERSION  # type: ignore[attr-defined]
    return module
