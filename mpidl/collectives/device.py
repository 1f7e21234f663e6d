"""How device memory travels between the ranks of a group, which decide that together.

By NCCL where each of them has a GPU of its own; else by MPI from device memory where that is known
to work; else through host memory.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from mpidl.collectives.reduction import MEAN, OPERATIONS, is_half
from mpidl.collectives.schedule import Range, block_range
from mpidl.comm import objects
from mpidl.comm.device import gpu_aware, nccl
from mpidl.comm.device.nccl import TYPES, Communicator
from mpidl.comm.transport import array_module
from mpidl.environment import NCCL

SCRATCH = 64 << 20  # bytes of the parts that a rank receives at once


class DeviceCollectives:
    """The collectives of one group, in place on (n,) device arrays, queued on the current stream.

    Args:
        communicator: NCCL communicator of the ranks' GPUs.
    """

    def __init__(self, communicator: Communicator) -> None:
        self.communicator = communicator
        self.rank, self.size = communicator.rank, communicator.size
        self._others = [rank for rank in range(self.size) if rank != self.rank]

    def run(self, what: str, array: Any, op: str, *, root: int = 0, exact: bool = False) -> None:
        """Do a collective of `mpidl.collectives.api`.

        Args:
            what: Name of the collective.
            array: (n,) device array, as for that collective.
            op: Reduction; "mean" for 16-bit floats only.
            root: Root of the collective, where it has one.
            exact: Whether to sum along one binary tree over the ranks.
        """
        if what in ("all_reduce", "reduce", "reduce_scatter"):
            self._reduce(what, array, op, root, exact)
        elif what == "broadcast":
            self.communicator.broadcast(array, root)
        elif what == "all_gather":
            self._all_gather(array)
        elif what == "gather":
            self._move_blocks(array, root, towards=True)
        elif what == "scatter":
            self._move_blocks(array, root, towards=False)
        else:
            self._all_to_all(array)

    def _blocks(self, array: Any) -> list[Range]:
        return [block_range(rank, self.size, array.size) for rank in range(self.size)]

    def _reduce(self, what: str, array: Any, op: str, root: int, exact: bool) -> None:
        if not self._is_nccls(array.dtype, op, exact):
            self._reduce_own_block(array, op)
            if what == "all_reduce":
                self._all_gather(array)
            elif what == "reduce":
                self._move_blocks(array, root, towards=True)
        elif what == "all_reduce":
            self.communicator.all_reduce(array, op)
        elif what == "reduce":
            self.communicator.reduce(array, op, root)
        elif array.size % self.size == 0:
            self.communicator.reduce_scatter(array, op)
        else:
            with self.communicator.together():
                for owner, (start, stop) in enumerate(self._blocks(array)):
                    self.communicator.reduce(array[start:stop], op, owner)

    def _is_nccls(self, dtype: np.dtype[Any], op: str, exact: bool) -> bool:
        """Whether NCCL reduces as we do: two numbers have only one order."""
        if dtype.num not in TYPES or op == MEAN:
            return False
        return dtype.kind not in "fc" or (
            op not in ("min", "max") and (not exact or self.size == 2)
        )

    def _reduce_own_block(self, array: Any, op: str) -> None:
        """This rank's block becomes that of all ranks, reduced; the others stay as they are."""
        blocks = self._blocks(array)
        step = max(1, SCRATCH // (self.size * array.itemsize))
        for low in range(0, max(stop - start for start, stop in blocks), step):
            parts = [array[start + low : min(start + low + step, stop)] for start, stop in blocks]
            received = array_module(array).empty((self.size, parts[self.rank].size), array.dtype)
            received[self.rank] = parts[self.rank]
            self.communicator.exchange(
                [(parts[rank], rank) for rank in self._others],
                [(received[rank], rank) for rank in self._others],
            )
            parts[self.rank][...] = _along_tree(received, op).astype(array.dtype)

    def _all_gather(self, array: Any) -> None:
        if array.size % self.size == 0:
            self.communicator.all_gather(array)
            return
        with self.communicator.together():
            for owner, (start, stop) in enumerate(self._blocks(array)):
                if stop > start:
                    self.communicator.broadcast(array[start:stop], owner)

    def _move_blocks(self, array: Any, root: int, *, towards: bool) -> None:
        """Each rank's own block goes to the root, or comes from it."""
        blocks = [array[start:stop] for start, stop in self._blocks(array)]
        at_root = [(blocks[rank], rank) for rank in self._others] if self.rank == root else []
        elsewhere = [(blocks[self.rank], root)] if self.rank != root else []
        sent, received = (elsewhere, at_root) if towards else (at_root, elsewhere)
        self.communicator.exchange(sent, received)

    def _all_to_all(self, both: Any) -> None:
        """Blocks of the first half of an array go to the ranks; what comes is in the second."""
        length = both.size // 2
        sent, received = both[:length], both[length:]
        blocks = [(rank, *block_range(rank, self.size, length)) for rank in self._others]
        self.communicator.exchange(
            [(sent[start:stop], rank) for rank, start, stop in blocks],
            [(received[start:stop], rank) for rank, start, stop in blocks],
        )


def _along_tree(rows: Any, op: str) -> Any:
    """The reduction of the rows of an array (P, n), which it changes; 16-bit floats in float32."""
    size = len(rows)
    if is_half(rows.dtype):
        rows = rows.astype(np.float32)
    function = OPERATIONS["sum" if op == MEAN else op]
    while len(rows) > 1:
        pairs = 2 * (len(rows) // 2)
        function(rows[:pairs:2], rows[1:pairs:2], out=rows[:pairs:2])
        rows = rows[::2]
    if op == MEAN:
        rows /= size
    return rows[0]


ENCRYPTED = "messages are encrypted, and those of NCCL would not be"


class Route(NamedTuple):
    """What was decided, alike on all ranks.

    Attributes:
        by_nccl: Collectives of NCCL; None where device memory travels by messages.
        aware: Whether MPI can read device memory.
        words: Description for messages: "NCCL 2.27 over 8 GPUs", "through host memory (why)".
    """

    by_nccl: DeviceCollectives | None
    aware: bool
    words: str


def choose_route(group: Any, *, messages: str = "") -> Route:
    """Decide for a group. Collective.

    Args:
        group: The ranks, all of which have device memory.
        messages: Why NCCL is not wanted; empty if it is.
    """
    made, words = (None, messages) if messages else _connect(group)
    if made is not None:
        return Route(made, False, words)
    if reads_devices(group):
        return Route(None, True, f"MPI from device memory ({words})")
    return Route(None, False, f"through host memory ({words})")


def _connect(group: Any) -> tuple[DeviceCollectives | None, str]:
    """NCCL among the GPUs of a group, and which; or None, and why not."""
    if group.protected:
        return None, ENCRYPTED
    ranks = objects.allgather(group.comm, _examine(), nccl.Examined)
    if problem := _obstacle(ranks, group.nodes):
        return None, problem
    communicator, problem = nccl.connect(group.comm, group.world)
    if communicator is None:
        return None, problem
    made = DeviceCollectives(communicator)
    if not objects.smallest(group.comm, int(_proves_itself(made))):
        communicator.release()
        return None, "a first sum by NCCL was wrong"
    return made, f"NCCL {ranks[0].version} over {group.size} GPUs"


def _examine() -> nccl.Examined:
    if NCCL.value == "0":
        return nccl.Examined(f"{NCCL.name}=0")
    try:
        import cupy

        from mpidl.backend.cuda.checks.ways import ways_of

        if not ways_of(int(cupy.cuda.Device().id))["nccl"]:
            return nccl.Examined("its trial has failed: mpidl doctor --gpu tells more")
        return nccl.examine()
    except Exception as error:  # a library that does not fit, a GPU that does not answer
        return nccl.Examined(f"NCCL cannot be used: {error or type(error).__name__}")


def _obstacle(ranks: list[nccl.Examined], nodes: tuple[int, ...]) -> str:
    """Why these ranks cannot use NCCL together; "" if nothing is known."""
    places: dict[tuple[int, str], int] = {}
    for rank, (own, node) in enumerate(zip(ranks, nodes, strict=True)):
        if own.problem:
            return own.problem
        if own.version != ranks[0].version:
            return f"rank 0 has NCCL {ranks[0].version}, rank {rank} {own.version}"
        other = places.setdefault((node, own.gpu), rank)
        if other != rank:
            return f"ranks {other} and {rank} share a GPU, which NCCL refuses: start one for each"
    return ""


def _proves_itself(made: DeviceCollectives) -> bool:
    """A sum whose result is known; it also connects the GPUs, before any capture."""
    import cupy

    values = cupy.full(made.size, made.rank + 1.0, np.float32)
    made.run("all_reduce", values, "sum")
    return bool((values.get() == made.size * (made.size + 1) / 2).all())


def reads_devices(group: Any) -> bool:
    """Whether MPI reads the device memory of all these ranks. Collective."""
    if group.protected:
        return False
    known = gpu_aware.wanted()
    if known is None:
        import cupy

        first = group.node_comm.Get_rank() == 0  # one trial on each node
        device = cupy.cuda.Device().id
        known = gpu_aware.claimed() and (not first or gpu_aware.tried(device))
    return bool(objects.smallest(group.comm, int(known)))
