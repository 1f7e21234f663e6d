"""Arrays that a rank sends to a neighbor while it receives others."""

from __future__ import annotations

from typing import Any

import numpy as np

from mpidl.backend import Array, Ops
from mpidl.collectives import Group
from mpidl.collectives.reduction import is_half

TAG = 3


class ArrayExchange:
    """An exchange that has begun: one array to a rank, one from a rank, as `MPI_Sendrecv`.

    Args:
        send: What is sent; it may be changed when `finish` has returned.
        dest: Rank that gets `send`; None: nobody.
        receive: What is filled.
        source: Rank that fills `receive`; None: it stays as it is.
    """

    def __init__(
        self,
        group: Group,
        ops: Ops,
        send: Array,
        dest: int | None,
        receive: Array,
        source: int | None,
        what: str,
    ) -> None:
        self.group, self.ops, self.what = group, ops, what
        self._into = receive
        self._held: list[Any] = []  # memory that requests read and write
        self._requests: list[Any] = []
        self._arrived: Any = None
        if source is not None:
            direct = isinstance(receive, np.ndarray) and receive.flags.c_contiguous
            self._arrived = receive if direct else np.empty(receive.shape, receive.dtype)
            self._requests.append(group.comm.Irecv(as_wire(self._arrived), source, TAG))
        if dest is not None:
            host = np.ascontiguousarray(ops.to_host(send))
            self._held.append(host)
            self._requests.append(group.comm.Isend(as_wire(host), dest, TAG))

    def finish(self) -> None:
        """Wait until both have arrived."""
        with self.group.during("sendrecv", self._into, "", self.what):
            self.group.requests.Waitall(self._requests)
        if self._arrived is not None and self._arrived is not self._into:
            self._into[...] = self.ops.to_device(self._arrived)


def as_wire(host: Any) -> Any:
    """As integers where MPI has no such floats."""
    return host.view(np.uint16) if is_half(host.dtype) else host
