"""Samples that several ranks divide along their first axis: tokens of a text, rows of a field."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np

from mpidl.backend import Array, Ops
from mpidl.collectives import Group, all_gather
from mpidl.collectives.reduction import is_half
from mpidl.errors import ConfigError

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


SETTING = "parallel.sequence"


class RankInGroup(NamedTuple):
    """All that dividing a model asks of a group of ranks."""

    rank: int
    size: int


@dataclass(frozen=True)
class SampleParts:
    """Which positions of the first axis each rank has.

    Attributes:
        length: Length of the axis.
        balanced: Each rank has one block from the beginning and one from the end, so that all have
            as much to do where later positions look at earlier ones; else one block.
    """

    group: Group
    length: int
    balanced: bool = False

    def __post_init__(self) -> None:
        """Refuse parts of unequal length.

        Raises:
            ConfigError: The axis cannot be divided.
        """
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
        """The positions of a rank, in order."""
        size = self.group.size
        if not self.balanced:
            each = self.length // size
            return [slice(rank * each, (rank + 1) * each)]
        each = self.length // (2 * size)
        return [slice(block * each, (block + 1) * each) for block in (rank, 2 * size - 1 - rank)]

    def own_blocks(self, length: int) -> list[slice]:
        """The positions of this rank, of an axis of another length that is divided likewise."""
        return replace(self, length=length).blocks(self.group.rank)

    def take(self, whole: Any, ops: Ops) -> Any:
        """This rank's part (n, own length, ...) of samples (n, length, ...)."""
        parts = [whole[:, block] for block in self.own_blocks(whole.shape[1])]
        return (
            ops.xp.ascontiguousarray(parts[0]) if len(parts) == 1 else ops.xp.concatenate(parts, 1)
        )

    def gather(self, own: Array, whole: Array, ops: Ops, name: str) -> None:
        """Fill whole samples (n, length, ...) with the parts of all ranks (n, own length, ...)."""
        every = ops.xp.empty((self.group.size, *own.shape), own.dtype)
        every[self.group.rank] = own
        all_gather(every.reshape(-1), comm=self.group, name=name)
        for rank in range(self.group.size):
            self.put(every[rank], rank, whole)

    def put(self, part: Any, rank: int, whole: Any) -> None:
        """Fill in what a rank has (n, own length, ...) of samples (n, length, ...)."""
        low = 0
        for block in replace(self, length=whole.shape[1]).blocks(rank):
            high = low + block.stop - block.start
            whole[:, block] = part[:, low:high]
            low = high
