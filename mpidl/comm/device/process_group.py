"""A communicator for `TensorArray`s: PyTorch's process group for NCCL, RCCL, XCCL or Gloo.

The group is private: `torch.distributed` need not be initialized, and does not list it. PyTorch
runs each call on the group's own stream, after the current stream's work. `Work.wait` orders the
current stream after the call without blocking the host, and only then may its tensors be freed.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from datetime import timedelta
from typing import Any

import numpy as np
import torch
import torch.distributed as c10d

from mpidl.base.accelerator.array import TensorArray, tensor_module
from mpidl.base.accelerator.gpus import collective_library, device_module
from mpidl.base.accelerator.streams import TensorStream, using_stream
from mpidl.base.patches import private
from mpidl.comm import losses, objects
from mpidl.comm.device import nccl
from mpidl.comm.polling import sleep_with_progress

NO_TIMEOUT = timedelta(days=365)  # mpidl's watchdog sets the limit, and reports the missing ranks
LOSS_SECONDS = 30.0  # how long MPI may take to report the rank failure behind a broken connection
NAP = 5e-5
_bindings = private.c10d_bindings


class RelayStore(c10d.Store):  # type: ignore[misc]
    """A key-value store that needs no server and no port: `relay` copies its entries over MPI.

    The thread that connects the process group uses the store, while another calls `relay`. A
    condition variable protects the entries.
    """

    def __init__(self) -> None:
        super().__init__()
        self._entries: dict[str, bytes] = {}
        self._unsent: dict[str, bytes] = {}
        self._changed = threading.Condition()

    def relay(self, comm: Any) -> None:
        """Give all ranks the entries that any rank has set since the last call. Collective."""
        with self._changed:
            unsent, self._unsent = self._unsent, {}
        received = objects.allgather(comm, unsent, dict[str, bytes])
        with self._changed:
            for entries in received:
                self._entries |= entries
            self._changed.notify_all()

    def clone(self) -> RelayStore:
        return self

    def set(self, key: str, value: bytes | str) -> None:
        with self._changed:
            self._unsent[key] = value.encode() if isinstance(value, str) else value

    def check(self, keys: list[str]) -> bool:
        return all(key in self._entries for key in keys)

    def wait(self, keys: list[str], *timeout: timedelta) -> None:
        with self._changed:
            if not self._changed.wait_for(lambda: self.check(keys), nccl.CONNECT_SECONDS):
                raise TimeoutError(f"no rank has set {keys}")

    def get(self, key: str) -> bytes:
        self.wait([key])
        return self._entries[key]


class TensorCommunicator(nccl.SharedCommunicator):
    """Runs in-place collectives on (n,) arrays of one device, like `nccl.Communicator`.

    Args:
        device: This rank's `torch.device`.
    """

    types = frozenset(np.dtype(name).num for name in ("i1", "u1", "i4", "i8", "f4", "f8", "F", "D"))

    def __init__(self, size: int, rank: int, device: Any) -> None:
        self.rank, self.size, self.gpu = rank, size, device
        self.pads = device.type != "cpu"
        self.store = RelayStore()  # PyTorch does not keep the Python object alive
        self._group: Any = None
        self._in_use = threading.Lock()  # held by a thread that has a reference to the group

    def open(self) -> None:
        """Create the process group, and test it. Collective; `store.relay` must run meanwhile."""
        kind = getattr(c10d, collective_library(self.gpu)[1])
        with _nccl_settings():
            self._group = private.create_backend(
                kind, self.store, self.rank, self.size, NO_TIMEOUT, self.gpu
            )
        # On a new stream, a call that hangs does not block later work.
        with using_stream(TensorStream(self.gpu, new=True)):
            nccl.check_connections(self, tensor_module(self.gpu), nullcontext())

    def _run(self, start: Callable[[Any], Any]) -> None:
        """Start a collective on the process group, and order the current stream after it."""
        before = losses.count()
        try:
            with self._in_use:
                if self.lost:
                    raise losses.error()
                work = start(self._group)
            while self.gpu.type == "cpu" and losses.survivable() and not work.is_completed():
                if self.lost:  # Gloo's `wait` cannot be interrupted
                    raise losses.error()
                sleep_with_progress(NAP)
            work.wait()
        except RuntimeError as error:
            deadline = time.monotonic() + LOSS_SECONDS
            while losses.survivable() and time.monotonic() < deadline:
                if losses.happened(before):
                    raise losses.error() from error
                sleep_with_progress(0.01)
            raise

    def all_reduce(self, array: TensorArray, op: str) -> None:
        """All-reduce in place. The dtype must be in `types`."""
        options = _reduction(_bindings.AllreduceOptions(), op)
        self._run(lambda group: group.allreduce([_real(array)], options))

    def reduce(self, array: TensorArray, op: str, root: int) -> None:
        """Reduce into the root's array. Arrays on other ranks become undefined."""
        options = _reduction(_bindings.ReduceOptions(), op)
        options.rootRank = root
        if array.size:
            self._run(lambda group: group.reduce([_real(array)], options))

    def broadcast(self, array: TensorArray, root: int) -> None:
        """Broadcast the root's array in place."""
        options = _bindings.BroadcastOptions()
        options.rootRank = root
        if array.size:
            self._run(lambda group: group.broadcast([_bytes(array)], options))

    def reduce_scatter(self, array: TensorArray, op: str) -> None:
        """Reduce-scatter in place: of P equal blocks, rank r receives the result for block r."""
        whole, options = _real(array), _reduction(_bindings.ReduceScatterOptions(), op)
        block = whole.view(self.size, -1)[self.rank]
        self._run(lambda group: private.reduce_scatter_base(group)(block, whole, options))

    def all_gather(self, array: TensorArray) -> None:
        """All-gather in place; rank r contributes block r of P equal blocks."""
        whole = _bytes(array)
        block = whole.view(self.size, -1)[self.rank]
        self._run(lambda group: private.all_gather_base(group)(whole, block))

    def reduce_scatter_padded(
        self, array: TensorArray, op: str, blocks: Sequence[tuple[int, int]]
    ) -> None:
        """Reduce-scatter the ranges `blocks` in one call. The last must be the longest."""
        width = blocks[-1][1] - blocks[-1][0]
        # A short block is padded with the elements that follow it, whose sums are ignored.
        padded = torch.stack([array.tensor[start : start + width] for start, _ in blocks])
        self.reduce_scatter(TensorArray(padded.view(-1)), op)
        start, stop = blocks[self.rank]
        array.tensor[start:stop] = padded[self.rank, : stop - start]

    def all_gather_padded(self, array: TensorArray, blocks: Sequence[tuple[int, int]]) -> None:
        """All-gather the ranges `blocks` in one call. The last must be the longest."""
        padded = array.tensor.new_empty((self.size, blocks[-1][1] - blocks[-1][0]))
        start, stop = blocks[self.rank]
        padded[self.rank, : stop - start] = array.tensor[start:stop]
        self.all_gather(TensorArray(padded.view(-1)))
        rows = [row[: high - low] for row, (low, high) in zip(padded, blocks, strict=True)]
        torch.cat(rows, out=array.tensor)

    def exchange(
        self, sent: Iterable[tuple[Any, int]], received: Iterable[tuple[Any, int]]
    ) -> None:
        """Send and receive (array, peer) pairs, at most one for each peer. Collective.

        This is an all-to-all, because `send` and `recv` would create a communicator for each pair.
        """
        nothing = torch.empty(0, dtype=torch.uint8, device=self.gpu)
        sources, targets = [nothing] * self.size, [nothing] * self.size
        for parts, messages in ((sources, sent), (targets, received)):
            for array, peer in messages:
                parts[peer] = _bytes(array)
        lengths = [len(part) for part in targets], [len(part) for part in sources]
        outgoing = torch.cat([part.to(self.gpu) for part in sources])
        incoming, options = nothing.new_empty(sum(lengths[0])), _bindings.AllToAllOptions()
        self._run(lambda group: group.alltoall_base(incoming, outgoing, *lengths, options))
        for target, part in zip(targets, incoming.split(lengths[0]), strict=True):
            if len(part):
                target.copy_(part)

    def together(self) -> AbstractContextManager[None]:
        """Return a context for calls that may be fused. This communicator does not fuse them."""
        return nullcontext()

    def Revoke(self) -> None:
        """Abort the pending calls, leaving their buffers undefined. Any thread may call this."""
        was_lost, self.lost = self.lost, True
        if not was_lost and self._group is not None:
            private.end_backend(self._group, abort=True)
            threading.Thread(target=self._drop_group, name="mpidl group abort", daemon=True).start()

    def _drop_group(self) -> None:
        """Drop the last reference to the group, which no other thread may do.

        Gloo closes its sockets in its destructor, which first waits for the pending calls.
        """
        with self._in_use:
            group, self._group = self._group, None
        del group

    def free(self) -> None:
        """Destroy the process group after its pending calls finish. Collective."""
        if not self.lost:
            group, self._group, self.lost = self._group, None, True
            device_module(self.gpu).synchronize(self.gpu)  # before 2.6, PyTorch would abort them
            private.end_backend(group, abort=False)


def _reduction(options: Any, op: str) -> Any:
    options.reduceOp = getattr(c10d.ReduceOp, op.upper())
    return options


def _real(array: TensorArray) -> Any:
    return array.view(array.real.dtype).tensor if array.tensor.is_complex() else array.tensor


def _bytes(array: TensorArray) -> Any:
    return array.view(np.uint8).tensor


@contextmanager
def _nccl_settings() -> Iterator[None]:
    """Set the variables that PyTorch's NCCL group reads in its constructor, for this group only."""
    settings = {"TORCH_NCCL_DUMP_ON_TIMEOUT": "0"}  # or a thread would keep polling the store
    if losses.survivable():  # or a lost connection would end this process too
        settings["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "0"
    previous = {name: os.environ[name] for name in settings if name in os.environ}
    os.environ |= settings
    try:
        yield
    finally:
        for name in settings:
            os.environ.pop(name, None)
        os.environ |= previous


def open_process_group(comm: Any, device: Any) -> TensorCommunicator | str:
    """Create and test a communicator; on failure, return the reason. Collective."""
    communicator = TensorCommunicator(comm.Get_size(), comm.Get_rank(), device)
    problem = nccl.attempt_together(
        comm,
        communicator.open,
        TensorStream(device).use,
        library=collective_library(device)[0],
        meanwhile=communicator.store.relay,
    )
    if problem:  # an abort can block as well
        threading.Thread(target=communicator.Revoke, name="mpidl group abort", daemon=True).start()
    return problem or communicator
