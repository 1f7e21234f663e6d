"""The strategy: reduce-scatter of gradients, all-gather of parameters."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from mpidl.backend import Array
from mpidl.collectives import all_gather, all_reduce, reduce_scatter
from mpidl.comm.context import Context
from mpidl.comm.transport import SideStream, follow, is_device
from mpidl.errors import ConfigError
from mpidl.nn import FlatParameters, ParameterShard
from mpidl.nn.torch.sharded.requests import ShardingProtocol, ShardRequest
from mpidl.options import MebiBytes, Section
from mpidl.sync.strategy import RunInfo, StepScalars
from mpidl.sync.synchronous.buckets import bucket_bytes
from mpidl.sync.synchronous.strategy import SynchronousStrategy, Update
from mpidl.sync.synchronous.zero.storage import PartitionedStorage, ShardLayout, Windows


class OnDemandStorage(PartitionedStorage):
    """Gathers and reduces a bucket when any rank requests it.

    Args:
        gather: Fills an array with the values of a bucket. Collective.
        scatter: Reduce-scatters the gradients of a bucket; its flag is set for the first gradients
            of the bucket in a step. Collective.
    """

    def __init__(
        self,
        parameters: FlatParameters,
        layout: ShardLayout,
        shard: ParameterShard,
        gather: Callable[[int, Array], None],
        scatter: Callable[[int, Array, bool], None],
    ) -> None:
        super().__init__(parameters, layout, values=shard.values, gather=gather)
        self._sums = shard.gradients
        self._scatter = scatter
        self._reduced: set[int] = set()
        self._target: Array = self.values
        self._requests: ShardingProtocol = parameters.requests
        self._requests.servers[ShardRequest.VALUES] = self._serve_values
        self._requests.servers[ShardRequest.GRADIENTS] = self._serve_gradients

    def enter(self, layer: str, *tied: str) -> None:
        """Do nothing: the module calls `fetch`."""

    def serving(self, activity: str) -> AbstractContextManager[None]:
        return self._requests.serving(activity)

    def fetch(self, index: int, target: Array) -> None:
        """Fill an array with the values of a bucket."""
        self._target = target
        self._requests.ask(ShardRequest.VALUES, index)
        self._target = self.values

    def send(self, start: int, stop: int) -> None:
        """Add the gradients of the buckets within [start, stop) to the shards."""
        for index in list(self._gradients):
            if start <= self.layout.buckets[index].start < stop:
                self._requests.ask(ShardRequest.GRADIENTS, index)
                self.drop_gradients(index)

    def finish_step(self) -> None:
        """Zero the shard's gradients of the buckets that no rank has used."""
        for index, (low, high) in enumerate(self.layout.placed):
            if index not in self._reduced:
                self._sums[low:high] = 0
        self._reduced.clear()

    def _serve_values(self, index: int, size: int, is_local: bool) -> None:
        self.gather(index, self._target if is_local else self._zeros(index))

    def _serve_gradients(self, index: int, size: int, is_local: bool) -> None:
        whole = self.gradient_window(index) if is_local else self._zeros(index)
        self._scatter(index, whole, index not in self._reduced)
        self._reduced.add(index)

    def _zeros(self, index: int) -> Array:
        bucket = self.layout.buckets[index]
        zeros: Array = self.xp.zeros(bucket.stop - bucket.start, self.dtype)
        return zeros

    def _drop(self, windows: Windows, index: int) -> None:
        windows.pop(index, None)


class Zero(SynchronousStrategy):
    """State partitioned over the ranks: of the optimizer (1), gradients (2), parameters too (3).

    These are the stages of ZeRO (Rajbhandari et al., 2020). The flat buffer is cut into buckets of
    whole layers, and each bucket into one piece a rank. A rank keeps its pieces of all buckets one
    behind the other: its shard, on which its optimizer works. From stage 2 on gradients of a bucket
    exist only while backward is at its layers; then they are reduce-scattered into the shards. In
    stage 3 so do parameters: a bucket is gathered when a pass comes to its first layer. The
    buckets of a PyTorch module then consist of submodules (see `mpidl.nn.torch.sharded`).

    Micro-batches of a rank are added up in its shard, so each is exchanged: use one for each rank
    where the network is slow.

    Attributes:
        layout: The buckets, and this rank's pieces of them.
        storage: The windows, from stage 2 on.
    """

    admits_unequal_shares = True
    updates_in_step = True

    class Options(Section, frozen=True):
        """Options of zero.

        Attributes:
            stage: 1 partitions optimizer state, 2 gradients too, 3 parameters too.
            bucket_mib: Size of a bucket in MiB; 0: 4 MiB.
        """

        stage: Literal[1, 2, 3] = 2
        bucket_mib: MebiBytes = 0.0

    options: Options
    reduces_micro_batches = True
    allows_extra_gradients = True

    takes_parts = True

    @classmethod
    def check(cls, options: Any, run: RunInfo) -> None:
        """Also refuse 16-bit copies of parameters that each layer gathers: CPUs have none."""
        # Whole replicas gather parameters and batch statistics in the same order on every rank.
        super().check(options, run if run.parts > 1 else replace(run, needs_collective=False))
        has_copies = run.precision == "float16" or not run.host_memory
        if options.stage == 3 and run.precision != "float32" and has_copies:
            raise ConfigError(
                "stage 3 of zero works in float32 only, on CPUs also in bfloat16",
                setting="sync.stage",
                remedy='set sync.stage = 2, or train.precision = "float32"',
            )

    @classmethod
    def sums_gradients(cls, options: Any) -> bool:
        """Only in stage 1 a rank has the whole gradient of a sample, to clip it."""
        return bool(options.stage == 1)

    @classmethod
    def runs_in_lockstep(cls, options: Any) -> bool:
        """In stage 3 ranks gather parameters in the middle of a pass."""
        return bool(options.stage < 3)

    def __init__(
        self,
        parameters: FlatParameters,
        context: Context,
        options: Section | None = None,
        run: RunInfo | None = None,
    ) -> None:
        super().__init__(parameters, context, options, run)
        nbytes = bucket_bytes(self.options.bucket_mib)
        self.layout = ShardLayout(parameters, nbytes, context.rank, context.size)
        self.partition = self.layout.owned
        self.shard = parameters.make_shard(self.layout.owned, self._sum_over_shards)
        self.storage: PartitionedStorage | None = None
        queues = self.queues and parameters.ops.xp is not np
        if parameters.on_demand:
            self.storage = OnDemandStorage(
                parameters, self.layout, self.shard, self._gather, self._reduce
            )
        elif self.options.stage > 1:
            self.storage = PartitionedStorage(
                parameters,
                self.layout,
                values=self.shard.values if self.options.stage > 2 else None,
                gather=self._gather,
                stays=queues,
            )
        if self.storage is not None:
            parameters.use(self.storage)
        each = divmod(self.run.micro_batches, context.size)
        self.micro_batches = 1 if each[1] else each[0]  # of this rank in a step
        self._next = len(self.layout.buckets) - 1
        self._done = 0  # micro-batches of the step
        self._side = SideStream() if queues and context.size > 1 else None
        self._leaving: tuple[int, Any] | None = None  # a bucket, and the event of its exchange

    def _sum_over_shards(self, values: NDArray[np.float64]) -> None:
        all_reduce(values, comm=self.group, name="norms")

    def start(self) -> None:
        if self.options.stage < 3:
            super().start()
            self.load_shard(self.parameters.values, self.shard.values)

    # --- a step ---
    def on_gradients_ready(self, start: int, stop: int) -> None:
        """Buckets whose first layer backward has passed leave for their owners."""
        if isinstance(self.storage, OnDemandStorage):
            self.storage.send(start, stop)
            return
        while self._next >= 0 and self.layout.buckets[self._next].start >= start:
            self._send(self._next)
            self._next -= 1
        if self._next < 0:  # a micro-batch is complete
            self._join()
            self._next = len(self.layout.buckets) - 1
            self._done += 1

    def _send(self, index: int) -> None:
        """Let a bucket leave: now, or beside the backward pass of the layers before it."""
        if self._side is None:
            self._scatter(index)
            self._release(index)
            return
        before = self._leaving
        self._side.run(partial(self._scatter, index))
        self._leaving = index, self._side.mark()
        if before is not None:  # its memory serves the next bucket
            follow(before[1])
            self._release(before[0])

    def _join(self) -> None:
        """Later work sees what has left."""
        if self._side is not None and self._leaving is not None:
            self._side.join()
            self._release(self._leaving[0])
            self._leaving = None

    def _scatter(self, index: int) -> None:
        """Reduce-scatter the gradients of a bucket, and add this rank's piece to its shard."""
        bucket = self.layout.buckets[index]
        if self.storage is not None:
            whole = self.storage.gradient_window(index)
        else:
            whole = self.parameters.gradients[bucket.start : bucket.stop]
        self._reduce(index, whole, self._done == 0)

    def _reduce(self, index: int, whole: Array, is_first: bool) -> None:
        bucket, (low, high) = self.layout.buckets[index], self.layout.placed[index]
        own = reduce_scatter(whole, comm=self.group, name=bucket.name)
        self.sent += (self.group.size - 1) * whole.nbytes // self.group.size
        if is_first:
            self.shard.gradients[low:high] = own
        else:
            self.shard.gradients[low:high] += own

    def _release(self, index: int) -> None:
        if self.storage is not None:
            self.storage.drop_gradients(index)

    def step(self, scalars: StepScalars, update: Update) -> StepScalars:
        scalars.write(self.parameters)
        self.queue_exchange()
        self.sums = sums = StepScalars.read(self.parameters)
        if sums.failed or not np.isfinite(sums.loss):
            return sums
        update()
        self.share_values()
        return sums

    def share_values(self) -> None:
        if self.storage is not None and self.storage.gathers_in_passes:
            self.storage.drop_values()  # out of date
        else:
            self.queue_values()

    @property
    def queues(self) -> bool:
        """Not where ranks meet in the middle of a pass."""
        return self.group.stream_ordered and self.options.stage < 3

    def has_identical_parameters(self, synchronized: bool) -> bool:
        """Return True: whatever is not sharded is gathered from the same shards."""
        return True

    def begin_step(self) -> None:
        """All buckets are to be sent."""
        self._join()
        self._next = len(self.layout.buckets) - 1
        self._done = 0

    def queue_exchange(self) -> None:
        """Sum what is left of the gradients, and the scalars behind them."""
        if isinstance(self.storage, OnDemandStorage):
            self.storage.finish_step()
            self._done = self.micro_batches
        while self._done < self.micro_batches:  # this rank has failed: the others wait for it
            self.on_gradients_ready(0, self.parameters.length)
        self._done = 0
        all_reduce(self.parameters.spare, comm=self.group, name="scalars")

    def queue_sum(self, figure: Array) -> None:
        all_reduce(figure, comm=self.group, name="norms")

    def queue_values(self) -> None:
        """Bucket by bucket."""
        for index, bucket in enumerate(self.layout.buckets):
            self._gather(index, self.parameters.values[bucket.start : bucket.stop])

    def _gather(self, index: int, target: Array) -> None:
        """Fill a bucket with this rank's piece of the values, and with those of the others."""
        bucket, (start, stop) = self.layout.buckets[index], self.layout.owned[index]
        low, high = self.layout.placed[index]
        target[start - bucket.start : stop - bucket.start] = self.shard.values[low:high]
        all_gather(target, comm=self.group, name=bucket.name)
        self.sent += (self.group.size - 1) * (high - low) * target.itemsize

    # --- checkpoints ---
    def gather_full(self, array: Array) -> Array:
        full: Array = self.parameters.ops.xp.zeros(self.parameters.length, array.dtype)
        for bucket, (start, stop), (low, high) in zip(
            self.layout.buckets, self.layout.owned, self.layout.placed, strict=True
        ):
            full[start:stop] = array[low:high]
            all_gather(full[bucket.start : bucket.stop], comm=self.group, name="checkpoint")
        return full

    def load_shard(self, whole: Any, array: Array) -> None:
        """`whole` may also lie on the device."""
        for (start, stop), (low, high) in zip(self.layout.owned, self.layout.placed, strict=True):
            piece = whole[start:stop]
            if not is_device(whole):
                piece = self.parameters.ops.to_device(np.ascontiguousarray(piece))
            array[low:high] = piece

    def values(self) -> Array:
        whole = self.options.stage < 3
        return self.parameters.values if whole else self.gather_full(self.shard.values)

    def load_values(self, whole: Array) -> None:
        if self.options.stage < 3:
            self.parameters.values[...] = whole
        self.load_shard(whole, self.shard.values)

    def initialize(self, seed: int) -> None:
        """In stage 3 one parameter at a time, since no rank has memory for all."""
        if self.parameters.gathers_in_passes:
            self.parameters.initialize(seed)
        else:
            super().initialize(seed)

    def report(self) -> dict[str, Any]:
        item = self.parameters.dtype.itemsize
        own, parameters = self.layout.length, self.parameters
        return super().report() | {
            "shard_bytes": own * item,
            "whole_bytes": parameters.length * item,
            "window_bytes": self.storage.largest * item if self.storage is not None else 0,
            "parameter_bytes": (parameters.values.size + own) * item,
            "gradient_bytes": (parameters.gradients.size + own) * item,
        }
