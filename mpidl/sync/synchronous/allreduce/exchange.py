"""How one bucket is summed over the ranks, and who does it: this thread, one beside it, or GPUs."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import accumulate, pairwise
from typing import Any

import numpy as np

from mpidl.backend import Array
from mpidl.collectives import Group, all_reduce
from mpidl.collectives.schedule import all_reduce_bytes
from mpidl.comm.context import Context
from mpidl.comm.transport import CommunicationThread, SideStream, array_module, host_view, mark
from mpidl.compression import Compressor
from mpidl.errors import ConfigError
from mpidl.nn import FlatParameters
from mpidl.nn.parameters import WholeStorage
from mpidl.optim import RunState
from mpidl.sync.synchronous.buckets import Bucket, Tensor


def share_message(parameters: FlatParameters, group: Group) -> None:
    """Let the ranks of a node reduce the gradients where these lie. Collective."""
    held, node = parameters.message, group.fast
    shared = node.share(held.size, held.dtype) if node is not None else None
    if shared is not None:
        shared[:] = held
        parameters.use(WholeStorage(parameters.values, shared))


class BucketExchange:
    """Sums buckets of `parameters.message` over the ranks.

    Args:
        algorithm: See `mpidl.collectives.all_reduce`.
        exact: Choose only algorithms with a fixed order of sums.
        compressor: Sums them with fewer bytes, approximately; None: exactly.
        overlap: See `choose_overlap`.

    Attributes:
        sent: Bytes that this rank has put on the wire.
    """

    def __init__(
        self,
        parameters: FlatParameters,
        group: Group,
        *,
        algorithm: str,
        exact: bool,
        compressor: Compressor | None,
        overlap: str,
    ) -> None:
        self.parameters = parameters
        self.group = group
        self.algorithm = algorithm
        self.exact = exact
        self.compressor = compressor
        on_device = parameters.ops.xp is not np
        beside = overlap == "stream" or (overlap == "thread" and on_device)
        self._side = SideStream() if beside else None
        enter = self._side.enter if self._side is not None else None
        self.thread = CommunicationThread(enter) if overlap == "thread" else None
        self._sent = 0

    @property
    def sent(self) -> int:
        """Bytes that this rank has put on the wire."""
        return self._sent + (self.compressor.sent if self.compressor is not None else 0)

    def begin(self, bucket: Bucket) -> None:
        """Sum a bucket: now, in the thread, or on the stream beside."""
        work, side = partial(self._sum, bucket), self._side
        if self.thread is not None:
            # a device may still compute what the thread is to read
            self.thread.submit(work if side is None else partial(side.finish, work, mark()))
        elif side is not None:
            side.run(work)
        else:
            work()

    def finish(self) -> None:
        """Later work sees the sums of all buckets; raises what the thread has raised."""
        if self.thread is not None:
            self.thread.drain()
        elif self._side is not None:
            self._side.join()

    def _sum(self, bucket: Bucket) -> None:
        part = self.parameters.message[bucket.start : bucket.stop]
        if self.compressor is not None:
            self._sum_compressed(part, bucket, self.compressor)
            return
        self._sent += all_reduce_bytes(part.nbytes, self.group.size)
        all_reduce(
            part, comm=self.group, algorithm=self.algorithm, exact=self.exact, name=bucket.name
        )

    def _sum_compressed(self, part: Array, bucket: Bucket, compressor: Compressor) -> None:
        layouts = bucket.layouts(self.parameters)
        with host_view(part, aware=compressor.on_device) as values:
            if len(layouts) > 1:
                for among, layout in layouts.items():
                    self._sum_tensors(values, layout, f"{bucket.name}, part {among}", compressor)
                return
            layout = next(iter(layouts.values()), [])
            compressor.reduce(values, self.group, bucket.name, layout)
            end = 0
            # padding is zero by contract, but a compressor without a zero (sign) has filled it
            for start, stop, _ in [*layout, (len(values), len(values), ())]:
                values[end:start] = 0
                end = stop

    def _sum_tensors(
        self, values: Any, layout: Sequence[Tensor], name: str, compressor: Compressor
    ) -> None:
        """Sum some tensors of a bucket apart from the others.

        Ranks that divide a model have some tensors alike. What a compressor makes of these must not
        depend on the others, or they would drift apart.
        """
        ends = [0, *accumulate(stop - start for start, stop, _ in layout)]
        own = array_module(values).concatenate([values[start:stop] for start, stop, _ in layout])
        places = [
            (*edges, shape) for edges, (_, _, shape) in zip(pairwise(ends), layout, strict=True)
        ]
        compressor.reduce(own, self.group, name, places)
        for (start, stop, _), (low, high, _) in zip(layout, places, strict=True):
            values[start:stop] = own[low:high]


def choose_overlap(
    wanted: str, group: Group, context: Context, on_host: bool, *, packed: bool = False
) -> str:
    """How gradients leave during backward: "stream", "thread", "layers" or "off".

    Args:
        wanted: One of the last three, or "auto": a thread where it can win, that is between nodes
            or with a GPU. Where GPUs exchange among themselves, each but "off" is a stream.
        context: Says whether MPI allows several threads.
        on_host: Whether the gradients lie in host memory.
        packed: A compressor sends them, by the host.

    Raises:
        ConfigError: A thread is wanted, but MPI does not allow it.
    """
    queues = group.size > 1 and group.stream_ordered and not on_host and not packed
    if wanted != "off" and queues:
        return "stream"
    if wanted == "auto":
        gains = group.node_count > 1 or not on_host
        wanted = ("thread" if context.threads_allowed else "layers") if gains else "off"
    if wanted == "thread" and not context.threads_allowed:
        raise ConfigError(
            "this MPI does not allow several threads",
            setting="sync.overlap",
            remedy='use "layers", "off" or "auto"',
        )
    return wanted


def split_state(state: RunState, buckets: set[str]) -> RunState:
    """Take out of a compressor's state what belongs to buckets that do not exist.

    Args:
        state: Names of arrays are "kind:bucket", perhaps with ", part N" behind.
        buckets: The names of those that do exist.

    Returns:
        What was taken out.
    """
    other = RunState()
    for target, source in ((other.shared, state.shared), (other.own, state.own)):
        for name in list(source):
            _, colon, bucket = name.partition(":")
            if colon and bucket.split(":")[0].split(", part")[0] not in buckets:
                target[name] = source.pop(name)
    return other
