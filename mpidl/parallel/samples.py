"""Primitives of sequence parallelism: sample partitioning and neighbor exchange."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np

from mpidl.backend import Array, Ops
from mpidl.collectives import Group, all_gather
from mpidl.collectives.reduction import as_wire
from mpidl.errors import ConfigError

TAG = 3


class ArrayExchange:
    """A nonblocking `MPI_Sendrecv`, started on construction.

    Args:
        send: The array to send; do not modify it until `finish` returns.
        dest: Destination rank; None sends nothing.
        receive: The array to fill.
        source: Source rank; None leaves `receive` unchanged.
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
        self._send_buffers: list[Any] = []  # memory that requests read and write
        self._requests: list[Any] = []
        self._arrived: Any = None
        if source is not None:
            direct = isinstance(receive, np.ndarray) and receive.flags.c_contiguous
            self._arrived = receive if direct else np.empty(receive.shape, receive.dtype)
            self._requests.append(group.comm.Irecv(as_wire(self._arrived), source, TAG))
        if dest is not None:
            host = np.ascontiguousarray(ops.to_host(send))
            self._send_buffers.append(host)
            self._requests.append(group.comm.Isend(as_wire(host), dest, TAG))

    def finish(self) -> None:
        """Wait for both transfers to complete."""
        with self.group.during("sendrecv", self._into, "", self.what):
            self.group.requests.Waitall(self._requests)
        if self._arrived is not None and self._arrived is not self._into:
            self._into[...] = self.ops.to_device(self._arrived)


SETTING = "parallel.sequence"


class RankInGroup(NamedTuple):
    """A stand-in for a `Group`, for planning without communication."""

    rank: int
    size: int


@dataclass(frozen=True)
class SampleParts:
    """How sequence parallelism splits a sample's first axis (tokens or rows) among the ranks.

    Attributes:
        length: Length of the axis.
        balanced: Give each rank one block from each end instead of one contiguous block, which
            balances the work under a causal mask.
    """

    group: Group
    length: int
    balanced: bool = False

    def __post_init__(self) -> None:
        """Check that the axis splits into equal blocks."""
        blocks = self.group.size * (2 if self.balanced else 1)
        if self.length % blocks:
            raise ConfigError(
                f"samples of {self.length} positions cannot be cut into {blocks} equal blocks for "
                f"{self.group.size} ranks",
                setting=SETTING,
                remedy=f"choose samples whose length is a multiple of {blocks}, "
                f"or another {SETTING}",
                agreed=True,
            )

    def blocks(self, rank: int) -> list[slice]:
        """Return the slices of the split axis that belong to `rank`, in order."""
        size = self.group.size
        if not self.balanced:
            each = self.length // size
            return [slice(rank * each, (rank + 1) * each)]
        each = self.length // (2 * size)
        return [slice(block * each, (block + 1) * each) for block in (rank, 2 * size - 1 - rank)]

    def own_blocks(self, length: int) -> list[slice]:
        """Return this rank's slices of an axis of the given length."""
        return replace(self, length=length).blocks(self.group.rank)

    def take(self, whole: Any, ops: Ops) -> Any:
        """Return this rank's slice along axis 1 of a batch of shape (n, length, ...)."""
        parts = [whole[:, block] for block in self.own_blocks(whole.shape[1])]
        return (
            ops.xp.ascontiguousarray(parts[0]) if len(parts) == 1 else ops.xp.concatenate(parts, 1)
        )

    def gather(self, own: Array, whole: Array, ops: Ops, name: str) -> None:
        """All-gather the ranks' slices `own` into `whole`, of shape (n, length, ...)."""
        gathered = ops.xp.empty((self.group.size, *own.shape), own.dtype)
        gathered[self.group.rank] = own
        all_gather(gathered.reshape(-1), comm=self.group, name=name)
        for rank in range(self.group.size):
            self.put(gathered[rank], rank, whole)

    def put(self, part: Any, rank: int, whole: Any) -> None:
        """Copy `part`, the slice of `rank`, to its place in `whole`, of shape (n, length, ...)."""
        low = 0
        for block in replace(self, length=whole.shape[1]).blocks(rank):
            high = low + block.stop - block.start
            whole[:, block] = part[:, low:high]
            low = high
