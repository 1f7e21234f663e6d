"""Builds the process groups of a mesh and this rank's shard of a model."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.backend import Ops
from mpidl.collectives import Group, all_reduce
from mpidl.collectives.group import share_within_run
from mpidl.comm import losses, objects
from mpidl.comm.context import Context
from mpidl.comm.resources import free_with_run
from mpidl.errors import ConfigError, MpidlError
from mpidl.models import Split
from mpidl.nn import FlatParameters, Layer, Model
from mpidl.nn.layer import Shape
from mpidl.parallel.layers.experts import divide_experts
from mpidl.parallel.mesh import Mesh, MeshCoordinates
from mpidl.parallel.pipeline.cut import cut_at, cut_layers, measure_layers
from mpidl.parallel.pipeline.lending import TiedCopies
from mpidl.parallel.pipeline.neighbors import WIRES, Neighbors
from mpidl.parallel.pipeline.schedule import SCHEDULES, Schedule
from mpidl.parallel.section import ParallelConfig
from mpidl.parallel.sequence import DividedSamples, divide_samples
from mpidl.parallel.tensor import divide_tensors

REPEATED = 0.1  # report if a larger fraction of the work is redundant


@dataclass(frozen=True)
class Replicas(Context):
    """The `Context` of a data-parallel group: the ranks that hold the same shard of the model.

    An error raised through this context aborts the job, because ranks outside the group do not see
    it.
    """

    def raise_on_all(self, error: Exception | None, activity: str) -> None:
        try:
            super().raise_on_all(error, activity)
        except MpidlError as shared:
            raise shared.replace(agreed=False) from shared


@dataclass
class Division:
    """The model-parallel state of this rank: its mesh position and its process groups.

    Attributes:
        at: This rank's coordinates in the mesh.
        replicas: The ranks that hold the same model shard.
        data_ranks: The ranks that process different samples: the data and expert axes.
        replica: The ranks that together hold one model replica.
        stages: The pipeline-parallel group, in stage order.
        sequence: The sequence-parallel group.
        tensor: The tensor-parallel group.
        expert: The expert-parallel group.
        tensor_nodes: The largest number of nodes that any tensor-parallel group spans.
        samples: The sequence-parallel layout, set by `divide`.
        tied_copies: The result of `copy_tied_parameters`, once it has been called.
    """

    context: Context
    config: ParallelConfig
    mesh: Mesh
    at: MeshCoordinates
    replicas: Context
    data_ranks: Context
    replica: Group
    stages: Group
    sequence: Group
    tensor: Group
    expert: Group
    tensor_nodes: int = 1
    samples: DividedSamples | None = field(default=None, init=False)
    tied_copies: TiedCopies | None = field(default=None, init=False)

    @classmethod
    def of(cls, config: ParallelConfig, context: Context) -> Division:
        """Create the process groups for a job. Collective.

        Ranks are ordered by node, regardless of the launcher's placement. Fault-tolerant jobs keep
        their rank order, so that a spare takes over the position of a lost rank.

        Raises:
            ConfigError: The parallel sizes do not match the number of ranks.
        """
        mesh = Mesh.over(context.size, data=config.data, **config.sizes)
        nodes = context.allgather_object(context.node, int)
        order = list(range(context.size))
        if not losses.survivable():
            # nodes in the order of their first ranks: the root stays the first of all
            first = {node: index for index, node in enumerate(dict.fromkeys(nodes))}
            order.sort(key=lambda rank: (first[nodes[rank]], rank))
        teams = np.array([nodes[rank] for rank in order]).reshape(-1, mesh.tensor)
        place = order.index(context.rank)
        at = mesh.coordinates(place)

        def group(name: str, *axes: str) -> Group:
            """Return the group of ranks that differ only on these axes."""
            comm = _split(context, mesh, at._replace(**dict.fromkeys(axes, 0)), place)
            # The watchdog identifies a group by its name, so all members must use the same name
            created = share_within_run(
                Group(comm, name=f"{name} of rank {objects.bcast(comm, context.rank, int)}")
            )
            comm.Free()  # the group has a clone
            return created

        known = {name: getattr(context, name) for name in Context.__dataclass_fields__}

        def ranks(size: int, **free: int) -> Replicas:
            comm = _split(context, mesh, at._replace(**free), place)
            return Replicas(**known | {"comm": comm, "rank": comm.Get_rank(), "size": size})

        replicas = ranks(mesh.data, data=0)
        return cls(
            context=context,
            config=config,
            mesh=mesh,
            at=at,
            replicas=replicas,
            data_ranks=ranks(mesh.data * mesh.expert, data=0, expert=0),
            replica=group("replica", "expert", "pipeline", "sequence", "tensor"),
            stages=group("pipeline", "pipeline"),
            sequence=group("sequence", "sequence"),
            tensor=group("tensor", "tensor"),
            expert=group("expert", "expert"),
            tensor_nodes=max(len(set(team)) for team in teams.tolist()),
        )

    def free(self) -> None:
        """Free communicators and shared memory. Collective."""
        for group in (self.replica, self.stages, self.sequence, self.tensor, self.expert):
            group.free()
        for ranks in (self.replicas, self.data_ranks):
            ranks.comm.Free()

    def divide(
        self,
        layers: Sequence[Layer],
        shape: Shape,
        rules: Mapping[str, Split] | None = None,
        ops: Ops | None = None,
    ) -> tuple[list[Layer], list[range]]:
        """Shard a model for this rank.

        Args:
            layers: All layers of the model; modified in place.
            rules: The model's sharding rules; see `mpidl.models.ModelFunction.split`.
            ops: The backend; needed for `cut = "measured"`.

        Returns:
            All layers in their local form, and the index range of each of this rank's pipeline
            stages.
        """
        reject_torch_module(layers, self.config)
        stages = self._cut(layers, shape, ops)
        sharded = list(layers)
        if self.expert.size > 1:
            sharded = divide_experts(sharded, self.expert)
        if self.tensor.size > 1:
            sharded = divide_tensors(sharded, shape, self.tensor, rules)
        if self.sequence.size > 1:
            self.samples = divide_samples(sharded, shape, self.sequence)
            sharded = self.samples.layers
        return sharded, stages

    def _cut(self, layers: Sequence[Layer], shape: Shape, ops: Ops | None) -> list[range]:
        """Return the layer ranges of this rank's stages. Collective if they are measured."""
        config, ranks = self.config, self.stages.size
        if ranks == 1:
            return [range(len(layers))]
        count = ranks * config.chunks
        if config.cut_at:
            return cut_at(layers, shape, config.cut_at, count)[self.stages.rank :: ranks]
        seconds: list[float] = []
        if config.cut == "measured" and ops is not None:
            measured = measure_layers(layers, shape, ops) if self.context.is_root else []
            seconds = self.context.bcast_object(measured, list[float])
        return cut_layers(layers, shape, count, config.cut, seconds)[self.stages.rank :: ranks]

    def notes(self) -> Iterator[str]:
        """Yield performance warnings about this layout. Call this after `divide`."""
        if self.tensor_nodes > 1:
            yield (
                f"the {self.tensor.size} ranks that divide each layer (parallel.tensor) span "
                f"{self.tensor_nodes} nodes, and wait for the network in every layer; keep "
                "parallel.tensor within a node, and use parallel.pipeline across nodes"
            )
        samples = self.samples
        if samples is not None and samples.repeated > REPEATED:
            yield (
                f"parallel.sequence divides {100 * (1 - samples.repeated):.0f} % of the work: from "
                f"layer {samples.layers[samples.together].name} on all ranks compute whole samples"
            )

    def connect(self, model: Model) -> None:
        """Make gradient and parameter norms sum over all model shards.

        Call this before creating a synchronization strategy.
        """
        model.runtime._replica = self.data_ranks.rank
        parameters = model.parameters
        if self.stages.size > 1:
            parameters.reduce_layers = partial(
                all_reduce, comm=self.stages, name="sums over stages"
            )
        groups = {"tensor": self.tensor, "expert": self.expert}
        if any(group.size > 1 for group in groups.values()):
            parameters.reduce_parts = _PartSums(parameters, groups)

    def copy_tied_parameters(self, model: Model) -> TiedCopies:
        """Return the model's `TiedCopies`, creating it on the first call. Collective."""
        if self.tied_copies is None or self.tied_copies.parameters is not model.parameters:
            self.tied_copies = TiedCopies(model.parameters, self.stages)
        return self.tied_copies

    def sum_gradients(self, parameters: FlatParameters, start: int, stop: int) -> None:
        """All-reduce the gradients [start, stop) over the sequence and expert groups.

        Expert weights are not reduced over the expert group: they already saw all its tokens.
        """
        if self.sequence.size > 1:
            for part in parameters.storage.gradient_range(start, stop):
                all_reduce(part, comm=self.sequence, name="gradients of divided samples")
        if self.expert.size == 1:
            return
        for slot in parameters.slots.values():
            low, high = max(slot.start, start), min(slot.stop, stop)
            if low >= high or (slot.spec.slab is not None and slot.spec.slab.among == "expert"):
                continue
            for part in parameters.storage.gradient_range(low, high):
                all_reduce(part, comm=self.expert, name="gradients of common layers")

    @property
    def schedule(self) -> Schedule:
        """Return the pipeline schedule."""
        schedule: Schedule = SCHEDULES[self.config.schedule]
        return schedule

    def neighbors(self, ops: Ops) -> Neighbors:
        """Create a channel to the previous and next pipeline stages."""
        return Neighbors(self.stages, ops, WIRES[self.config.activations])

    @property
    def is_last(self) -> bool:
        """Return whether this rank computes the loss."""
        return self.stages.rank == self.stages.size - 1


ModelParallel = Division


def reject_torch_module(layers: Sequence[Layer], config: ParallelConfig) -> None:
    """Reject model parallelism for a PyTorch module, which every rank would hold in full."""
    axes = [f"parallel.{axis}" for axis, size in config.sizes.items() if size != 1]
    if axes and all(layer.kind == "torch" for layer in layers):
        raise ConfigError(
            f"{axes[0]} cannot shard a module that runs in PyTorch",
            setting=axes[0],
            remedy=f'remove {axes[0]} and shard the module with ZeRO (sync.strategy = "zero", '
            'sync.stage = 3), or convert it to mpidl layers with model.kernels = "mpidl"; for '
            "inference, use --parallel shard=N",
            agreed=True,
        )


class _PartSums:
    """Sums one value per parameter over all model shards; replicated parameters count once."""

    def __init__(self, parameters: FlatParameters, groups: Mapping[str, Group]) -> None:
        slabs = [slot.spec.slab for slot in parameters.slots.values()]
        self.sums = [
            (np.array([1.0 if s and s.among == axis else 1 / group.size for s in slabs]), group)
            for axis, group in groups.items()
            if group.size > 1
        ]

    def __call__(self, values: NDArray[np.float64]) -> None:
        for shares, group in self.sums:
            values *= shares
            all_reduce(values, comm=group, name="sums over parts of tensors")


def _split(context: Context, mesh: Mesh, fixed: MeshCoordinates, place: int) -> Any:
    """Return the communicator of the ranks that share the coordinates `fixed`."""
    color = 0
    for coordinate, size in zip(fixed, vars(mesh).values(), strict=True):
        color = color * size + coordinate
    return context.comm.Split(color, place)


def divide_ranks(config: ParallelConfig, context: Context) -> Division | None:
    """Return the model-parallel state, or None without model parallelism. Collective."""
    mesh = Mesh.over(context.size, data=config.data, **config.sizes)
    return free_with_run(Division.of(config, context)) if mesh.model > 1 else None
