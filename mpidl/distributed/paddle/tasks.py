"""The task that a call with Paddle's arguments returns, and nonblocking sends and receives."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import numpy as np

from mpidl.collectives import Group
from mpidl.collectives.api import check_received, peer_tag
from mpidl.collectives.reduction import as_wire
from mpidl.comm import mpi, transport
from mpidl.comm.activity import CollectiveCall
from mpidl.comm.transport import host_view
from mpidl.distributed.arrays import FlatBuffer
from mpidl.errors import CollectiveError

if TYPE_CHECKING:
    from mpi4py import MPI

_pending: list[_MessageTask] = []  # keeps their memory alive, since a script may drop a task


class PaddleTask:
    """A finished operation, with the methods of Paddle's task."""

    def is_completed(self) -> bool:
        return True

    def wait(self) -> bool:
        return True

    def synchronize(self) -> None:
        self.wait()


class _MessageTask(PaddleTask):
    """A message in flight. `finish` is called once, with the status of the completed request."""

    def __init__(
        self,
        request: MPI.Request,
        group: Group,
        peer: int,
        call: CollectiveCall,
        finish: Callable[[MPI.Status | None], None] = lambda status: None,
    ) -> None:
        self._request = request
        self._group = group
        self._peer = peer
        self._call = call
        self._finish = finish
        self._is_done = False
        _pending[:] = [task for task in _pending if not task.is_completed()]
        _pending.append(self)

    def is_completed(self) -> bool:
        if self._is_done:
            return True
        MPI = mpi.load()
        # An encrypted request has no status, and checks the length itself.
        status = MPI.Status() if isinstance(self._request, MPI.Request) else None
        self._is_done = self._request.Test() if status is None else self._request.Test(status)
        if self._is_done:
            self._finish(status)
        return self._is_done

    def wait(self) -> bool:
        with self._group.exchanging(self._peer, self._call):
            while not self.is_completed():
                pass
        return True


def start_sending(buffer: FlatBuffer, dest: int, group: Group) -> PaddleTask:
    """Start to send a copy of `buffer` to the rank `dest` of the group."""
    _check_length(buffer)
    with host_view(buffer.array) as host:
        message = host.copy()
    request = group.comm.Isend(as_wire(message), dest, peer_tag(dest, 0, group, "send"))
    return _MessageTask(request, group, dest, CollectiveCall("send", message, f"to {dest}"))


def start_receiving(buffer: FlatBuffer, source: int, group: Group) -> PaddleTask:
    """Start to receive from the rank `source`. `buffer` is filled when the task completes."""
    _check_length(buffer)
    message = np.empty(buffer.array.size, buffer.array.dtype)

    def finish(status: MPI.Status | None) -> None:
        if status is not None:
            check_received(status, message, source, group)
        with host_view(buffer.array) as host:
            host[...] = message
        buffer.store()

    request = group.comm.Irecv(as_wire(message), source, peer_tag(source, 0, group, "recv"))
    call = CollectiveCall("recv", message, f"from {source}")
    return _MessageTask(request, group, source, call, finish)


def _check_length(buffer: FlatBuffer) -> None:
    if buffer.array.size > transport.MAX_COUNT:
        raise CollectiveError(
            f"a message with sync_op=False must have at most {transport.MAX_COUNT:,} elements, "
            f"got {buffer.array.size:,}",
            remedy="split the tensor, or pass sync_op=True",
        )
