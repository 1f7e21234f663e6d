"""All-reduces gradient buckets inline, in a background thread or on a side stream."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import accumulate, pairwise
from typing import Any

import numpy as np

from mpidl.backend import Array
from mpidl.base.accelerator.array import TensorArray
from mpidl.base.accelerator.cupy_view import cupy_on, has_cupy_view
from mpidl.collectives import Group, all_reduce
from mpidl.collectives.schedule import all_reduce_bytes
from mpidl.comm.transport import CommunicationThread, SideStream, array_module, host_view
from mpidl.compression import Compressor
from mpidl.nn import FlatParameters
from mpidl.nn.parameters import WholeStorage
from mpidl.optim import RunState
from mpidl.sync.node_levels import NodeLevels
from mpidl.sync.synchronous.buckets import Bucket, Tensor


def share_message(parameters: FlatParameters, group: Group) -> None:
    """Move the gradients to shared memory, so that a node reduces them in place. Collective."""
    message, node = parameters.message, group.fast
    shared = node.share(message.size, message.dtype) if node is not None else None
    if shared is not None:
        shared[:] = message
        parameters.use(WholeStorage(parameters.values, shared))


@dataclass(eq=False)
class BucketExchange:
    """All-reduces the gradients bucket by bucket, optionally with compression.

    Args:
        algorithm: See `mpidl.collectives.all_reduce`.
        exact: Use only algorithms with a fixed summation order.
        compressor: The gradient compressor, if any.
        overlap: See `choose_overlap`.
        warmup_steps: Number of first steps in which the compressor is not used.
        levels: If given, the compressor gets the exact sum of each node, on its leader.

    Attributes:
        sent: Number of bytes that this rank has sent.
        count: Number of steps finished.
    """

    parameters: FlatParameters
    group: Group
    algorithm: str
    exact: bool
    compressor: Compressor | None
    overlap: str
    warmup_steps: int = 0
    levels: NodeLevels | None = None

    def __post_init__(self) -> None:
        overlap, on_device = self.overlap, self.parameters.ops.xp is not np
        beside = overlap == "stream" or (overlap == "thread" and on_device)
        self._side = SideStream(self.parameters.spare) if beside else None
        enter = self._side.enter if self._side is not None else None
        self.thread = CommunicationThread(enter) if overlap == "thread" else None
        if self.thread is not None:
            self.group.cleanups.append(self.thread.close)
        self.parameters._await_gradients = weakref.WeakMethod(self.wait)
        self._sent = 0
        self._summed = 0  # bytes of the buckets that were summed exactly
        self.count = 0

    @property
    def sent(self) -> int:
        """Return the number of bytes that this rank has sent."""
        return self._sent + (self.compressor.sent if self.compressor is not None else 0)

    @property
    def has_costly_order(self) -> bool:
        """Return whether the fixed order of the sum keeps "auto" from using a ring."""
        return self.exact and self.algorithm == "auto" and self.group.node_count > 2

    def estimate_link_bytes(self) -> int:
        """Return the bytes that the first node has sent to other nodes. Call it on rank 0."""
        exact = all_reduce_bytes(self._summed, self.group.node_count)
        if self.compressor is None:
            return exact
        return exact + round(self.compressor.sent * self._count_senders())

    def _count_senders(self) -> float:
        """Return how many times one rank's compressed bytes leave the first node."""
        if self.levels is not None or not hasattr(self.compressor, "bits"):
            return 1.0
        # Half of the bytes go from each rank to all others, and half around a ring.
        local, size = self.group.nodes.count(0), self.group.size
        return (local * (size - local) / (size - 1) + 1) / 2

    def begin(self, bucket: Bucket) -> None:
        """Start the all-reduce of a bucket."""
        work, side = partial(self._sum, bucket), self._side
        if self.thread is not None:
            # a device may still compute what the thread is to read
            self.thread.submit(work if side is None else partial(side.finish, work, side.ready()))
        elif side is not None:
            side.run(work)
        else:
            work()

    def wait(self) -> None:
        """Wait for the buckets that have begun, so that the gradients can be read and edited."""
        if self.thread is not None:
            self.thread.wait()
        elif self._side is not None:
            self._side.join()

    def finish(self) -> None:
        """Wait for all buckets, and re-raise any error of the background thread."""
        self.wait()
        if self.thread is not None:
            self.thread.drain()
        if self.compressor is not None:
            self.compressor._check_enqueued(self.group)
        self.count += 1

    def _sum(self, bucket: Bucket) -> None:
        part = self.parameters.message[bucket.start : bucket.stop]
        compressor = self.compressor
        if compressor is None:
            self._sum_exactly(part, bucket.name)
        elif self.count >= self.warmup_steps:
            compress = partial(self._sum_compressed, part, bucket, compressor)
            if self.levels is None:
                compress(self.group)
            else:
                self.levels.combine(part, compress, "sum", bucket.name)
        else:
            # `overlap` suits the compressor's transport, so the warmup must use the same one.
            on_device = compressor._stays_on_device(part, self.group)
            with nullcontext(part) if on_device else host_view(part) as values:
                self._sum_exactly(values, bucket.name)

    def _sum_exactly(self, values: Array, name: str) -> None:
        self._sent += all_reduce_bytes(values.nbytes, self.group.size)
        self._summed += values.nbytes
        all_reduce(values, comm=self.group, algorithm=self.algorithm, exact=self.exact, name=name)

    def _sum_compressed(
        self, part: Array, bucket: Bucket, compressor: Compressor, group: Group
    ) -> None:
        group.checks_overflow = self.group.checks_overflow  # it may be the group between the nodes
        layouts = bucket.layouts(self.parameters)
        on_device = compressor._stays_on_device(part, group)
        reduce: Callable[..., None] = compressor._enqueue if on_device else compressor.reduce
        with nullcontext(part) if on_device else _view_for(compressor, part) as values:
            if len(layouts) > 1:
                for among, layout in layouts.items():
                    name = f"{bucket.name}, part {among}"
                    self._sum_tensors(values, layout, name, reduce, group)
                return
            layout = next(iter(layouts.values()), [])
            reduce(values, group, bucket.name, layout)
            end = 0
            # padding is zero by contract, but a compressor without a zero (sign) has filled it
            for start, stop, _ in [*layout, (len(values), len(values), ())]:
                if end < start:
                    values[end:start] = 0
                end = stop

    def _sum_tensors(
        self,
        values: Any,
        layout: Sequence[Tensor],
        name: str,
        reduce: Callable[..., None],
        group: Group,
    ) -> None:
        """Compress and reduce a subset of a bucket's tensors separately.

        Tensors that are replicated across model-parallel ranks must be compressed independently of
        sharded tensors, or their copies would drift apart.
        """
        ends = [0, *accumulate(stop - start for start, stop, _ in layout)]
        packed = array_module(values).concatenate([values[start:stop] for start, stop, _ in layout])
        places = [
            (*edges, shape) for edges, (_, _, shape) in zip(pairwise(ends), layout, strict=True)
        ]
        reduce(packed, group, name, places)
        for (start, stop, _), (low, high, _) in zip(layout, places, strict=True):
            values[start:stop] = packed[low:high]


@contextmanager
def _view_for(compressor: Compressor, bucket: Any) -> Iterator[Any]:
    """Yield a bucket as a CuPy array if possible and the compressor takes one, else on the host."""
    is_tensor = isinstance(bucket, TensorArray)
    if is_tensor and compressor.on_device and has_cupy_view(bucket.device):
        with cupy_on(bucket.device, "compression") as cupy:
            yield cupy.from_dlpack(bucket.tensor)
    else:
        with host_view(bucket, aware=compressor.on_device and not is_tensor) as values:
            yield values


def split_state(state: RunState, buckets: set[str]) -> RunState:
    """Remove and return the compressor state of all gradient buckets not named in `buckets`.

    Entry names have the form "kind:bucket", optionally followed by ", part N".
    """
    other = RunState()
    for target, source in ((other.shared, state.shared), (other.own, state.own)):
        for name in list(source):
            _, colon, bucket = name.partition(":")
            if colon and bucket.split(":")[0].split(", part")[0] not in buckets:
                target[name] = source.pop(name)
    return other
