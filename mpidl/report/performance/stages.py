"""Count the parameters, FLOPs, activations and messages of each stage of a model-parallel model.

The model is partitioned by the same code as in a real run. This module describes the communication
of each layer type in `mpidl.parallel.layers`; a test compares it with what real ranks send.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple, cast

from mpidl.models import Split
from mpidl.nn import Layer, ParameterSpec, SelfAttention
from mpidl.nn.layer import Shape
from mpidl.nn.layers.containers import Composite
from mpidl.nn.model import declare_layers
from mpidl.nn.ties import Ties
from mpidl.parallel.layers.experts import DividedExperts
from mpidl.parallel.layers.fields import (
    DividedGroupNorm,
    DividedSpectralConv,
    Halo,
    MeanOverParts,
    WholeSamples,
)
from mpidl.parallel.layers.ring import RingAttention
from mpidl.parallel.layers.sharded import (
    ColumnParallel,
    DividedHeads,
    DividedVocabulary,
    Gathered,
    RowParallel,
    Wrapper,
)
from mpidl.parallel.mesh import Mesh
from mpidl.parallel.pipeline.cut import cut_at, cut_layers
from mpidl.parallel.ranks import Division
from mpidl.parallel.samples import RankInGroup
from mpidl.parallel.section import ParallelConfig
from mpidl.parallel.sequence import DividedSamples

Kind = Literal["sum", "gather", "all_to_all", "send"]


class LayerMessage(NamedTuple):
    """The communication of one layer for one sample.

    Attributes:
        axis: The axis of the mesh whose ranks take part.
        kind: "sum" (all-reduce), "gather" (all-gather), "all_to_all", or "send" (point-to-point).
        elements: Buffer length on each rank, for a full-length sample.
        forward: Number of such messages per forward pass.
        backward: Number of such messages per backward pass.
    """

    axis: str
    kind: Kind
    elements: float
    forward: int
    backward: int


def _tensor_messages(layer: Layer, shape: Shape) -> Iterator[LayerMessage]:
    """Yield the messages of one tensor-parallel or expert-parallel layer."""
    inputs = math.prod(shape)
    if isinstance(layer, ColumnParallel):
        yield LayerMessage("tensor", "sum", inputs, 0, int(layer.needs_input_gradient))
    if isinstance(layer, Gathered):  # also column-parallel; the last shard is padded
        size, ranks = layer.size, layer.group.size
        elements = math.prod(layer.output_shape(shape)) // size * ranks * -(-size // ranks)
        yield LayerMessage("tensor", "gather", elements, int(not layer.leaves_apart), 0)
    elif isinstance(layer, RowParallel | DividedVocabulary):
        yield LayerMessage("tensor", "sum", math.prod(layer.output_shape(shape)), 1, 0)
    elif isinstance(layer, DividedHeads):
        yield LayerMessage("tensor", "sum", inputs, 1, 1)
    elif isinstance(layer, DividedExperts):
        yield LayerMessage("expert", "all_to_all", layer.capacity * layer.k * inputs, 2, 2)


def _sequence_messages(layer: Layer, shape: Shape) -> Iterator[LayerMessage]:
    """Yield the messages of one sequence-parallel layer."""
    inputs = math.prod(shape)
    if isinstance(layer, SelfAttention) and isinstance(layer.attention, RingAttention):
        # In the backward pass, the gradients of the keys and values travel one additional hop.
        size = layer.attention.group.size
        heads = layer.group.size if isinstance(layer, DividedHeads) else 1
        yield LayerMessage("sequence", "send", 2 * inputs / heads, size - 1, 2 * size - 1)
    elif isinstance(layer, Halo):  # the size of a halo does not depend on the size of the shard
        directions = int(layer.before > 0) + int(layer.behind > 0)
        rows = (layer.before + layer.behind) / max(directions, 1)
        elements = rows * math.prod(shape[1:]) * layer.group.size
        yield LayerMessage(
            "sequence", "send", elements, directions, directions * layer.needs_input_gradient
        )
    elif isinstance(layer, MeanOverParts):
        yield LayerMessage("sequence", "sum", math.prod(layer.output_shape(shape)), 1, 1)
    elif isinstance(layer, DividedGroupNorm):
        yield LayerMessage("sequence", "sum", shape[-1] * layer.group.size, 2, 2)
    elif isinstance(layer, DividedSpectralConv):
        # The modes are complex. In 2-D, the first axis has negative frequencies too.
        kept = layer.modes if len(shape) == 2 else 2 * layer.modes**2
        yield LayerMessage("sequence", "sum", 2 * kept * shape[-1] * layer.group.size, 1, 1)
    elif isinstance(layer, WholeSamples):
        yield LayerMessage("sequence", "gather", inputs, 1, 0)
        yield LayerMessage("sequence", "sum", inputs, 0, int(layer.needs_input_gradient))


def visit(layer: Layer, shape: Shape) -> Iterator[tuple[Layer, Shape]]:
    """Yield a layer and all its sublayers, each with its per-sample input shape."""
    yield layer, shape
    if isinstance(layer, Wrapper):
        yield from visit(layer.inner, shape)
    elif isinstance(layer, Composite):
        for (_, part), before in zip(layer.parts, layer.input_shapes(shape), strict=True):
            yield from visit(part, before)


def messages(layer: Layer, shape: Shape) -> Iterator[LayerMessage]:
    """Yield the messages of a layer and its sublayers.

    Args:
        layer: One rank's shard of a layer, declared for `shape`.
        shape: Shape of a full-length input sample.
    """
    for inner, before in visit(layer, shape):
        for message in (*_tensor_messages(inner, before), *_sequence_messages(inner, before)):
            if message.elements and message.forward + message.backward:
                yield message


@dataclass(frozen=True)
class Blueprint:
    """A recipe for building a model's layers, with the settings that control their sharding.

    Attributes:
        make: Returns new layers on every call, because partitioning modifies them.
        split: The model's sharding rules; see `mpidl.models.ModelFunction`.
        classes_apart: Whether the loss accepts logits that are sharded over classes.
        config: Pipeline partition and schedule. Its axis sizes are ignored.
    """

    make: Callable[[], Sequence[Layer]]
    shape: Shape
    split: Mapping[str, Split] = field(default_factory=dict)
    classes_apart: bool = True
    config: ParallelConfig = ParallelConfig()  # noqa: RUF009

    def chunks(self, mesh: Mesh) -> int:
        """Return the number of pipeline stages per rank."""
        return self.config.chunks if mesh.pipeline > 1 else 1


@dataclass(frozen=True)
class Stage:
    """The size and cost of the part of a model that one rank holds.

    FLOPs, activations, inputs and messages are per sample.

    Attributes:
        parameters: Number of trainable parameters.
        copies: Elements of tied parameters that another stage owns.
        own_experts: Expert parameters that no other rank of the replica holds.
        forward: FLOPs of the forward pass.
        backward: FLOPs of the backward pass.
        activations: Elements saved for the backward pass.
        inputs: Elements received from the previous stage.
        layers: Number of layers, including sublayers.
        messages: Communication within the layers, for this rank's positions.
    """

    parameters: int
    copies: int
    own_experts: int
    forward: float
    backward: float
    activations: float
    inputs: int
    layers: int
    messages: tuple[LayerMessage, ...]


class Divider:
    """Partitions a model over a mesh in the same way as a real run."""

    def __init__(self, blueprint: Blueprint) -> None:
        self.blueprint = blueprint
        self._cuts: dict[int, list[range]] = {}  # by number of stages

    def stages(self, mesh: Mesh) -> list[Stage]:
        """Return the parameters, FLOPs and messages per rank for each pipeline stage.

        The figures are for the first rank of each stage, because that rank has the largest shard.

        Raises:
            ConfigError: The model cannot be partitioned over this mesh.
            ShapeError: The samples cannot be sharded over this mesh.
        """
        blueprint = self.blueprint
        every = self._cut(mesh.pipeline * blueprint.chunks(mesh))
        division = _division(mesh)
        layers, _ = division.divide(list(blueprint.make()), blueprint.shape, blueprint.split)
        if blueprint.classes_apart and isinstance(layers[-1], Gathered):
            layers[-1].leaves_apart = True
        declared, shapes = declare_layers(layers, blueprint.shape)
        parts = [every[number :: mesh.pipeline] for number in range(mesh.pipeline)]
        return [_stage(layers, declared, shapes, part, division.samples) for part in parts]

    def _cut(self, count: int) -> list[range]:
        """Return the layer ranges of `count` pipeline stages, balanced by FLOPs, not timings."""
        if count not in self._cuts:
            blueprint = self.blueprint
            config, shape, layers = blueprint.config, blueprint.shape, blueprint.make()
            if config.cut_at and count > 1:
                self._cuts[count] = cut_at(layers, shape, config.cut_at, count)
            else:
                by = "compute" if config.cut == "measured" else config.cut
                self._cuts[count] = cut_layers(layers, shape, count, by)
        return self._cuts[count]


def _stage(
    layers: Sequence[Layer],
    declared: Sequence[Sequence[ParameterSpec]],
    shapes: Sequence[Shape],
    part: Sequence[range],
    samples: DividedSamples | None,
) -> Stage:
    """Total the parameters, FLOPs, activations and messages of the layers in the ranges `part`.

    Args:
        layers: All layers of a rank.
        shapes: Input shape of each layer for a full-length sample.
        samples: The sequence-parallel sharding of samples, if any.
    """
    local = [index for span in part for index in span]
    forward = backward = activations = 0.0
    sent: list[LayerMessage] = []
    for index in local:
        layer, shape = layers[index], shapes[index]
        apart = samples is not None and index < samples.together
        share = 1 / samples.parts.group.size if samples is not None and apart else 1.0
        forward += share * layer.flops(shape)
        backward += share * layer.flops(shape) * (1 + layer.needs_input_gradient)
        activations += share * layer.activation_elements(shape)
        sent += [m._replace(elements=m.elements * share) for m in messages(layer, shape)]
    specs = [
        spec for index in local for spec in declared[index] if spec.trainable and not spec.tied
    ]
    ties = Ties.of([declared[index] for index in local], [(0, len(local))])
    entry = shapes[local[0]]
    return Stage(
        parameters=sum(spec.size for spec in specs),
        copies=sum(spec.size for spec in ties.copied[0]),
        own_experts=sum(s.size for s in specs if s.slab is not None and s.slab.among == "expert"),
        forward=forward,
        backward=backward,
        activations=activations,
        inputs=math.prod(entry if samples is None else samples.own_shape(local[0], entry)),
        layers=sum(len(list(visit(layers[index], shapes[index]))) for index in local),
        messages=tuple(sent),
    )


def _division(mesh: Mesh) -> Division:
    """Return a `Division` for planning: rank 0 of the mesh, with no communicators or pipeline."""
    places: Any = {name: RankInGroup(0, size) for name, size in vars(mesh).items()}
    nobody = cast(Any, None)
    return Division(
        context=nobody,
        config=ParallelConfig(),
        mesh=mesh,
        at=mesh.coordinates(0),
        replicas=nobody,
        data_ranks=nobody,
        replica=nobody,
        stages=cast(Any, RankInGroup(0, 1)),
        sequence=places["sequence"],
        tensor=places["tensor"],
        expert=places["expert"],
    )
