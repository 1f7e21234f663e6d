"""The communicators of a mesh, and this rank's part of a model."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NoReturn

import numpy as np
from numpy.typing import NDArray

from mpidl.backend import Ops
from mpidl.collectives import Group, all_reduce
from mpidl.comm import losses
from mpidl.comm.context import Context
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

REPEATED = 0.1  # of the work of a pass: worth a note


@dataclass(frozen=True)
class Replicas(Context):
    """The ranks that have the same part of the model, one of each replica.

    An error that they agree on is not known to the other ranks of their replicas, which wait for
    them: it ends the job.
    """

    def raise_on_all(self, error: Exception | None, activity: str) -> None:
        """See `Context.raise_on_all`."""
        try:
            super().raise_on_all(error, activity)
        except MpidlError as shared:
            _raise_alone(shared)


def _raise_alone(error: MpidlError) -> NoReturn:
    raise error.replace(agreed=False) from error


@dataclass
class Division:
    """This rank's place in a mesh, and its part of the model.

    Attributes:
        replicas: The ranks that have the same part of the model.
        data_ranks: The ranks that have other samples: replicas, and those with other experts.
        replica: The ranks that have one model together.
        stages: Those of them that differ in their layers only, in order.
        sequence: Those that differ in the positions that they have of each sample.
        tensor: Those that differ in what they have of each layer.
        expert: Those that differ in their experts and samples.
        tensor_nodes: On how many nodes the ranks lie that differ in nothing but their part of each
            layer; the largest number of all such groups.
        samples: How samples are divided, once there is a model.
        lending: Copies of the parameters that several stages use, once `lend` was called.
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
    lending: TiedCopies | None = field(default=None, init=False)

    @classmethod
    def of(cls, config: ParallelConfig, context: Context) -> Division:
        """Divide the ranks of a job. Collective.

        Ranks are taken node by node, however the launcher has spread them. In a job that survives
        the loss of ranks they are numbered so already, and a spare keeps the place of a lost one.

        Raises:
            ConfigError: There are not as many ranks as the axes need.
        """
        mesh = Mesh.over(context.size, data=config.data, **config.sizes)
        nodes = context.allgather_object(context.node, int)
        order = list(range(context.size))
        if not losses.survivable():
            # nodes in the order of their first ranks: the root stays the first of all
            order.sort(key=lambda rank: (nodes.index(nodes[rank]), rank))
        teams = np.array([nodes[rank] for rank in order]).reshape(-1, mesh.tensor)
        place = order.index(context.rank)
        at = mesh.coordinates(place)

        def group(name: str, *axes: str) -> Group:
            """The ranks that differ on these axes only."""
            comm = _split(context, mesh, at._replace(**dict.fromkeys(axes, 0)), place)
            made = Group(comm, name=f"{name} of rank {context.rank}")
            comm.Free()  # the group has a clone
            return made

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
        """This rank's part of a model.

        Args:
            layers: All layers of the model; they are changed.
            rules: How the model divides its layers, see `mpidl.models.ModelFunction.split`.
            ops: The backend, for stages that take equally long.

        Returns:
            All layers as this rank has them, and which of them are in its stages.
        """
        reject_torch_module(layers, self.config)
        own = self._cut(layers, shape, ops)
        found = list(layers)
        if self.expert.size > 1:
            found = divide_experts(found, self.expert)
        if self.tensor.size > 1:
            found = divide_tensors(found, shape, self.tensor, rules)
        if self.sequence.size > 1:
            self.samples = divide_samples(found, shape, self.sequence)
            found = self.samples.layers
        return found, own

    def _cut(self, layers: Sequence[Layer], shape: Shape, ops: Ops | None) -> list[range]:
        """The layers of this rank's stages. Collective where passes are measured."""
        config, ranks = self.config, self.stages.size
        if ranks == 1:
            return [range(len(layers))]
        count = ranks * config.chunks
        if config.cut_at:
            return cut_at(layers, shape, config.cut_at, count)[self.stages.rank :: ranks]
        seconds: list[float] = []
        if config.cut == "measured" and ops is not None:
            own = measure_layers(layers, shape, ops) if self.context.is_root else []
            seconds = self.context.bcast_object(own, list[float])
        return cut_layers(layers, shape, count, config.cut, seconds)[self.stages.rank :: ranks]

    def notes(self) -> Iterator[str]:
        """What makes this division slower than its user may think, once there is a model."""
        if self.tensor_nodes > 1:
            yield (
                f"the {self.tensor.size} ranks that divide each layer (parallel.tensor) lie on "
                f"{self.tensor_nodes} nodes, and wait for the network in every layer; choose no "
                "more than there are on a node, and parallel.pipeline between nodes"
            )
        samples = self.samples
        if samples is not None and samples.repeated > REPEATED:
            yield (
                f"parallel.sequence divides {100 * (1 - samples.repeated):.0f} % of the work: from "
                f"layer {samples.layers[samples.together].name} on all ranks compute whole samples"
            )

    def connect(self, model: Model) -> None:
        """Sum figures of the whole model, such as norms; before a strategy is made."""
        parameters = model.parameters
        if self.stages.size > 1:
            parameters.reduce_layers = partial(
                all_reduce, comm=self.stages, name="sums over stages"
            )
        groups = {"tensor": self.tensor, "expert": self.expert}
        if any(group.size > 1 for group in groups.values()):
            parameters.reduce_parts = _PartSums(parameters, groups)

    def lend(self, model: Model) -> TiedCopies:
        """What keeps copies of the model's parameters; the same one each time. Collective."""
        if self.lending is None or self.lending.parameters is not model.parameters:
            self.lending = TiedCopies(model.parameters, self.stages)
        return self.lending

    def sum_gradients(self, parameters: FlatParameters, start: int, stop: int) -> None:
        """Add the gradients [start, stop) of the ranks that had other parts of the same samples.

        Also those of ranks with other experts, but for the experts: their tokens have come from all
        of these ranks.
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
        """In which order the ranks of a pipeline do their passes."""
        return SCHEDULES[self.config.schedule]

    def neighbors(self, ops: Ops) -> Neighbors:
        """Messages to the stages before and after this one."""
        return Neighbors(self.stages, ops, WIRES[self.config.activations])

    @property
    def is_last(self) -> bool:
        """Whether this rank computes the loss."""
        return self.stages.rank == self.stages.size - 1


def reject_torch_module(layers: Sequence[Layer], config: ParallelConfig) -> None:
    """Reject model parallelism for a PyTorch module, which every rank would hold in full."""
    axes = [f"parallel.{axis}" for axis, size in config.sizes.items() if size != 1]
    if axes and all(layer.kind == "torch" for layer in layers):
        raise ConfigError(
            f"{axes[0]} cannot shard a module that runs in PyTorch",
            setting=axes[0],
            remedy=f'remove {axes[0]} and shard the module with ZeRO (sync.strategy = "zero", '
            'sync.stage = 3), or convert it to mpidl layers with model.kernels = "mpidl"',
            agreed=True,
        )


class _PartSums:
    """Sums over the ranks that divide tensors; those that all of them have count once."""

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
    """The communicator of the ranks that have these coordinates in common."""
    color = 0
    for coordinate, size in zip(fixed, vars(mesh).values(), strict=True):
        color = color * size + coordinate
    return context.comm.Split(color, place)


def divide_ranks(config: ParallelConfig, context: Context) -> Division | None:
    """This rank's place in the mesh that a run wants; None where models are whole. Collective."""
    mesh = Mesh.over(context.size, data=config.data, **config.sizes)
    return Division.of(config, context) if mesh.model > 1 else None
