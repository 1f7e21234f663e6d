"""The ZeRO strategy: reduce-scatter gradients, update a shard, and all-gather parameters."""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from mpidl.backend import Array
from mpidl.collectives import Group, all_gather, all_reduce, reduce_scatter
from mpidl.comm.context import Context
from mpidl.comm.transport import SideStream, follow, is_device
from mpidl.nn import FlatParameters
from mpidl.nn.specs import Slot
from mpidl.options import MebiBytes, NotNegative, Place, Section
from mpidl.step import passes_per_rank
from mpidl.sync.conflicts import ActiveFeatures
from mpidl.sync.strategy import RunInfo, StepScalars
from mpidl.sync.synchronous.buckets import bucket_bytes
from mpidl.sync.synchronous.strategy import SynchronousStrategy, Update
from mpidl.sync.synchronous.zero.mesh import ShardMesh
from mpidl.sync.synchronous.zero.on_demand import OnDemandStorage
from mpidl.sync.synchronous.zero.storage import PartitionedStorage, ShardLayout

# Each bucket of a sharded module costs a GPU several launches, so by default there are few.
GPU_BUCKETS = 24
LARGEST_BUCKET = 256 << 20  # bytes


class Zero(SynchronousStrategy):
    """Sharded data parallelism (ZeRO: Rajbhandari et al., 2020).

    Stage 1 shards the optimizer state, stage 2 also the gradients, and stage 3 also the parameters,
    like FSDP. The flat buffer is split into buckets of whole layers, and each bucket into one slice
    per rank. A rank's optimizer works on its shard, the concatenation of its slices.

    From stage 2 on, a bucket's full gradients exist only until the backward pass leaves its layers
    and reduce-scatters them. In stage 3, a bucket's parameters are gathered when a pass reaches its
    first layer; for PyTorch modules, buckets consist of submodules (see `mpidl.adapter.sharded`).

    In stage 2, a PyTorch module is split into buckets of whole tensors, unless it communicates in
    its backward pass (synchronized batch norm): ranks could then order the collectives differently.

    Gradients are reduce-scattered after every micro-batch, so use one micro-batch per rank on slow
    networks, or hybrid sharding: with `shard_ranks`, each group of ranks holds a whole replica, and
    only one all-reduce of the gradient shards per step leaves the group.

    Attributes:
        layout: The buckets and this rank's slices of them.
        storage: The temporary buffers for full buckets; None in stage 1.
    """

    admits_unequal_shares = True
    updates_in_step = True
    _is_in_step = True

    class Options(Section, frozen=True):
        """Options of zero.

        Attributes:
            stage: ZeRO stage: 1 shards the optimizer state, 2 also the gradients, and 3 also the
                parameters (fully sharded data parallel, FSDP).
            bucket_mib: Bucket size in MiB. 0 selects 4 MiB, or up to 256 MiB for a large PyTorch
                module with stage 3 on GPUs.
            shard_ranks: Hybrid sharding (HSDP) for stage 3: shard over groups of this many ranks,
                such as the GPUs of a node, and replicate across the groups. 0 means all ranks.
        """

        stage: Literal[1, 2, 3] = 2
        bucket_mib: MebiBytes = 0.0
        shard_ranks: NotNegative = 0

        def check(self, place: Place) -> None:
            """Reject hybrid sharding below stage 3."""
            if self.shard_ranks and self.stage < 3:
                what = f"{place.name('shard_ranks')} requires stage 3, got stage {self.stage}"
                raise place.error(what, "shard_ranks", remedy=f"set {place.name('stage')} = 3")

    options: Options
    reduces_micro_batches = True
    allows_extra_gradients = True

    takes_parts = True

    @classmethod
    def _features(cls, options: Any) -> ActiveFeatures:
        return super()._features(options) | {"zero": True, "zero3": options.stage == 3}

    @classmethod
    def sums_gradients(cls, options: Any) -> bool:
        """Return True only for ZeRO stage 1, in which each rank has full-length gradients."""
        return bool(options.stage == 1)

    @classmethod
    def runs_in_lockstep(cls, options: Any) -> bool:
        """Return False for stage 3, which gathers parameters during a pass."""
        return bool(options.stage < 3)

    def __init__(
        self,
        parameters: FlatParameters,
        context: Context,
        options: Section | None = None,
        run: RunInfo | None = None,
    ) -> None:
        super().__init__(parameters, context, options, run)
        self.gradient_bucket_bytes = nbytes = self._choose_bucket_bytes()
        modules = parameters.bindings
        self.sends_early = self.options.stage == 2 and not self.run.needs_collective
        split = modules if self.sends_early else ()
        self._shards, self._replicas = self._connect()
        self.layout = ShardLayout(parameters, nbytes, self._shards.rank, self._shards.size, split)
        self.partition = self.layout.owned
        # With model parallelism, `context` lacks some ranks of the job.
        with context.fail_together("sharding the model") if self.run.parts == 1 else nullcontext():
            self.shard = parameters.make_shard(self.layout.owned, self._sum_over_shards)
        self._is_view = bool(modules) and self.options.stage < 3 and len(self.partition) == 1
        if self._is_view:  # a contiguous shard needs no copy
            self.shard.values = parameters.values[slice(*self.partition[0])]
        self.storage: PartitionedStorage | None = None
        queues = self.queues and parameters.ops.xp is not np
        if parameters.on_demand:
            prefetches = is_device(self.shard.values) and not self.run.mixed
            self.storage = OnDemandStorage(
                parameters,
                self.layout,
                self.shard,
                self._gather,
                self._reduce,
                prefetches=prefetches,
            )
        elif self.options.stage > 1:
            self.storage = PartitionedStorage(
                parameters,
                self.layout,
                values=self.shard.values if self.options.stage > 2 else None,
                gather=self._gather,
                stays=queues and not modules,  # modules are never captured
            )
        if self.storage is not None:
            parameters.use(self.storage)
        self.micro_batches = passes_per_rank(self.run.micro_batches, context.size)
        self._next = len(self.layout.buckets) - 1
        self._done = 0  # micro-batches of the step
        self._side = SideStream(parameters.spare) if queues and context.size > 1 else None
        self._in_flight: tuple[int, Any] | None = None  # a bucket, and the event of its exchange

    def _connect(self) -> tuple[Group, Group | None]:
        """Return the ranks of this replica, and those with the same shard if there are others."""
        mesh = ShardMesh.of(self.context, self.options.shard_ranks, announce=True)
        if mesh.replicas == 1:
            return self.group, None
        self.replica = mesh.replica, mesh.replicas
        groups = mesh.connect_shards("Zero shards"), mesh.connect_replicas("Zero replicas")
        for group in groups:
            group.mixed |= self.group.mixed
            group.is_concurrent = self.group.is_concurrent
            if self.parameters.ops.name != "numpy" and not group.mixed and group.size > 1:
                group.connect_devices(self.parameters.spare)
        return groups

    def _choose_bucket_bytes(self) -> int:
        parameters = self.parameters
        nbytes = bucket_bytes(self.options.bucket_mib)
        is_on_gpus = parameters.ops.memory and not self.run.mixed
        if self.options.bucket_mib or not (parameters.on_demand and is_on_gpus):
            return nbytes
        part = parameters.length * parameters.dtype.itemsize // GPU_BUCKETS
        return max(nbytes, min(part, LARGEST_BUCKET))

    def _sum_over_shards(self, values: NDArray[np.float64]) -> None:
        all_reduce(values, comm=self._shards, name="norms")

    def _adopt_values(self) -> None:
        """Copy this rank's part of the parameters, which a loop may change, to the shard."""
        # Stage 3 has only the shard, and `DynamicParameters` adopts what a module's pass changes.
        if self.options.stage < 3 and not self.parameters.bindings:
            self.load_shard(self.parameters.values, self.shard.values)

    def start(self) -> None:
        if self.options.stage < 3:
            super().start()
            self.load_shard(self.parameters.values, self.shard.values)

    # --- a step ---
    def on_gradients_ready(self, start: int, stop: int) -> None:
        """Reduce-scatter the buckets that the backward pass has completed."""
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
        """Reduce-scatter a bucket, on a side stream if there is one."""
        if self._side is None:
            self._scatter(index)
            self._release(index)
            return
        before = self._in_flight
        self._side.run(partial(self._scatter, index))
        self._in_flight = index, self._side.mark()
        if before is not None:  # its memory serves the next bucket
            follow(before[1])
            self._release(before[0])

    def _join(self) -> None:
        """Make the main stream wait for the pending reduce-scatter."""
        if self._side is not None and self._in_flight is not None:
            self._side.join()
            self._release(self._in_flight[0])
            self._in_flight = None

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
        reduced = reduce_scatter(whole, comm=self._shards, name=bucket.name)
        self.sent += (self._shards.size - 1) * whole.nbytes // self._shards.size
        if is_first:
            self.shard.gradients[low:high] = reduced
        else:
            self.shard.gradients[low:high] += reduced

    def add_gradient(self, slot: Slot, values: Array) -> None:
        index, place = self.layout.bucket_index(slot.spec.name), self.shard.slots[slot.spec.name]
        assert index is not None
        skipped = max(self.layout.owned[index][0] - slot.start, 0)
        owned = values[skipped : skipped + place.stop - place.start]
        self.shard.gradients[place.start : place.stop] += owned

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
        """Whether communication can be enqueued on a CUDA stream; never in ZeRO stage 3."""
        return self.group.stream_ordered and self.options.stage < 3

    def has_identical_parameters(self, synchronized: bool) -> bool:
        """Return True, because all ranks gather their parameters from the same shards."""
        return True

    def begin_step(self) -> None:
        """Mark all buckets as unsent."""
        self._join()
        self._next = len(self.layout.buckets) - 1
        self._done = 0

    def queue_exchange(self) -> None:
        """Reduce-scatter the remaining gradients, and all-reduce the loss, counts and flags."""
        if isinstance(self.storage, OnDemandStorage):
            self.storage.finish_step()
            self._done = self.micro_batches
        while self._done < self.micro_batches:  # this rank has failed: the others wait for it
            self.on_gradients_ready(0, self.parameters.length)
        self._done = 0
        if self._replicas is not None:
            all_reduce(self.shard.gradients, comm=self._replicas, name="gradient shards")
            self.count_all_reduce(self.shard.gradients, self._replicas)
        all_reduce(self.parameters.spare, comm=self.group, name="scalars")

    def queue_sum(self, figure: Array) -> None:
        all_reduce(figure, comm=self._shards, name="norms")

    def queue_values(self) -> None:
        """All-gather the updated parameters, one bucket at a time."""
        for index, bucket in enumerate(self.layout.buckets):
            self._gather(index, self.parameters.values[bucket.start : bucket.stop])

    def _gather(self, index: int, target: Array) -> None:
        """All-gather the parameters of a bucket into `target`."""
        bucket, (start, stop) = self.layout.buckets[index], self.layout.owned[index]
        low, high = self.layout.placed[index]
        target[start - bucket.start : stop - bucket.start] = self.shard.values[low:high]
        all_gather(target, comm=self._shards, name=bucket.name)
        self.sent += (self._shards.size - 1) * (high - low) * target.itemsize

    # --- checkpoints ---
    def gather_full(self, array: Array) -> Array:
        full: Array = self.parameters.ops.xp.zeros(self.parameters.length, array.dtype)
        for bucket, (start, stop), (low, high) in zip(
            self.layout.buckets, self.layout.owned, self.layout.placed, strict=True
        ):
            full[start:stop] = array[low:high]
            all_gather(full[bucket.start : bucket.stop], comm=self._shards, name="checkpoint")
        return full

    def load_shard(self, whole: Any, array: Array) -> None:
        """Copy this rank's slices from `whole`, which may be on the host or the device."""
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
        """Initialize the parameters; in stage 3, one tensor at a time to save memory."""
        if self.parameters.gathers_in_passes:
            self.parameters.initialize(seed)
        else:
            super().initialize(seed)

    def report(self) -> dict[str, Any]:
        item = self.parameters.dtype.itemsize
        shard_length, parameters = self.layout.length, self.parameters
        return super().report() | {
            "shard_bytes": shard_length * item,
            "whole_bytes": parameters.length * item,
            "window_bytes": self.storage.largest * item if self.storage is not None else 0,
            "parameter_bytes": (parameters.values.size + shard_length * (not self._is_view)) * item,
            "gradient_bytes": (parameters.gradients.size + shard_length) * item,
        }
