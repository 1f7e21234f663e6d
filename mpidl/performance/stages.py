"""What each stage of a divided model has to do: found by dividing it as a run would."""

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
from mpidl.nn.tied import Ties
from mpidl.parallel.layers.experts import DividedExperts
from mpidl.parallel.layers.fields import (
    DividedGroupNorm,
    DividedSpectralConv,
    Halo,
    MeanOverParts,
    WholeSamples,
)
from mpidl.parallel.layers.heads import DividedHeads
from mpidl.parallel.layers.linear import ColumnParallel, Gathered, RowParallel
from mpidl.parallel.layers.ring import RingAttention
from mpidl.parallel.layers.vocabulary import DividedVocabulary
from mpidl.parallel.layers.wrapper import Wrapper
from mpidl.parallel.mesh import Mesh
from mpidl.parallel.pipeline.cut import cut_at, cut_layers
from mpidl.parallel.ranks import Division
from mpidl.parallel.samples import RankInGroup
from mpidl.parallel.section import ParallelConfig
from mpidl.parallel.sequence import DividedSamples

Kind = Literal["sum", "gather", "all_to_all", "pass"]


class LayerMessage(NamedTuple):
    """What a layer exchanges for one sample.

    Attributes:
        axis: The axis of the mesh whose ranks take part.
        kind: "sum": all-reduce; "gather": all-gather; "all_to_all"; "pass": to a neighbor.
        elements: Length of the buffer on each rank, for a sample of all positions.
        forward: How often in a forward pass.
        backward: How often in a backward pass.
    """

    axis: str
    kind: Kind
    elements: float
    forward: int
    backward: int


def _columns(layer: Any, shape: Shape) -> LayerMessage:
    return LayerMessage("tensor", "sum", math.prod(shape), 0, int(layer.needs_input_gradient))


def _gathered(layer: Any, shape: Shape) -> LayerMessage:
    """Blocks of equal size, of which the last may not be full."""
    size, ranks = layer.size, layer.group.size
    elements = math.prod(layer.output_shape(shape)) // size * ranks * -(-size // ranks)
    return LayerMessage("tensor", "gather", elements, int(not layer.leaves_apart), 0)


def _outputs(layer: Any, shape: Shape) -> LayerMessage:
    return LayerMessage("tensor", "sum", math.prod(layer.output_shape(shape)), 1, 0)


def _heads(layer: Any, shape: Shape) -> LayerMessage:
    return LayerMessage("tensor", "sum", math.prod(shape), 1, 1)


def _experts(layer: Any, shape: Shape) -> LayerMessage:
    return LayerMessage("expert", "all_to_all", layer.capacity * layer.k * math.prod(shape), 2, 2)


def _ring(layer: Any, shape: Shape) -> LayerMessage:
    """Keys and values, and on the way back their gradients, which have one way more to go."""
    if not isinstance(layer.attention, RingAttention):
        return LayerMessage("sequence", "pass", 0, 0, 0)
    size = layer.attention.group.size
    heads = layer.group.size if isinstance(layer, DividedHeads) else 1
    return LayerMessage("sequence", "pass", 2 * math.prod(shape) / heads, size - 1, 2 * size - 1)


def _halo(layer: Any, shape: Shape) -> LayerMessage:
    """Some rows to each neighbor, however many the rank has."""
    ways = int(layer.before > 0) + int(layer.behind > 0)
    rows = (layer.before + layer.behind) / max(ways, 1)
    elements = rows * math.prod(shape[1:]) * layer.group.size
    return LayerMessage("sequence", "pass", elements, ways, ways * layer.needs_input_gradient)


def _mean(layer: Any, shape: Shape) -> LayerMessage:
    return LayerMessage("sequence", "sum", math.prod(layer.output_shape(shape)), 1, 1)


def _group_norm(layer: Any, shape: Shape) -> LayerMessage:
    return LayerMessage("sequence", "sum", shape[-1] * layer.group.size, 2, 2)


def _modes(layer: Any, shape: Shape) -> LayerMessage:
    """Complex numbers; of the first axis of a field there are negative frequencies too."""
    kept = layer.modes if len(shape) == 2 else 2 * layer.modes**2
    return LayerMessage("sequence", "sum", 2 * kept * shape[-1] * layer.group.size, 1, 1)


def _whole(layer: Any, shape: Shape) -> LayerMessage:
    return LayerMessage("sequence", "gather", math.prod(shape), 1, 0)


def _parts(layer: Any, shape: Shape) -> LayerMessage:
    return LayerMessage("sequence", "sum", math.prod(shape), 0, int(layer.needs_input_gradient))


RULES: tuple[tuple[type[Layer], Callable[[Any, Shape], LayerMessage]], ...] = (
    (ColumnParallel, _columns),
    (Gathered, _gathered),
    (RowParallel, _outputs),
    (DividedVocabulary, _outputs),
    (DividedHeads, _heads),
    (DividedExperts, _experts),
    (SelfAttention, _ring),
    (Halo, _halo),
    (MeanOverParts, _mean),
    (DividedGroupNorm, _group_norm),
    (DividedSpectralConv, _modes),
    (WholeSamples, _whole),
    (WholeSamples, _parts),
)


def visit(layer: Layer, shape: Shape) -> Iterator[tuple[Layer, Shape]]:
    """A layer and all inside it, each with the shape of its input samples."""
    yield layer, shape
    if isinstance(layer, Wrapper):
        yield from visit(layer.inner, shape)
    elif isinstance(layer, Composite):
        for (_, part), before in zip(layer.parts, layer.input_shapes(shape), strict=True):
            yield from visit(part, before)


def messages(layer: Layer, shape: Shape) -> Iterator[LayerMessage]:
    """What a layer and those inside it exchange.

    Args:
        layer: The part of a layer that one rank has, declared for `shape`.
        shape: Shape of an input sample with all positions.
    """
    for inner, before in visit(layer, shape):
        for kind, rule in RULES:
            if isinstance(inner, kind):
                found = rule(inner, before)
                if found.elements and found.forward + found.backward:
                    yield found


@dataclass(frozen=True)
class Blueprint:
    """A model that has not been made.

    Attributes:
        make: Gives its layers, each time others: dividing changes them.
        split: Rules of the model, see `mpidl.models.ModelFunction`.
        classes_apart: The loss takes logits whose classes are divided.
        config: Cut and schedule of a pipeline; the sizes of the axes do not matter.
    """

    make: Callable[[], Sequence[Layer]]
    shape: Shape
    split: Mapping[str, Split] = field(default_factory=dict)
    classes_apart: bool = True
    config: ParallelConfig = ParallelConfig()  # noqa: RUF009

    def chunks(self, mesh: Mesh) -> int:
        """Stages of each rank."""
        return self.config.chunks if mesh.pipeline > 1 else 1


@dataclass(frozen=True)
class Stage:
    """The part of a rank, for one sample.

    Attributes:
        parameters: Number of parameters that it trains.
        copies: Elements of tied parameters that another stage has.
        own_experts: Parameters of experts that no other rank of its replica has.
        forward: Floating-point operations of a forward pass.
        backward: Floating-point operations of a backward pass.
        activations: Elements that are kept until the backward pass.
        inputs: Elements that come from the stage before.
        layers: How many layers there are, those inside others too.
        messages: Within its passes, for the positions that it has.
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
    """Divides a model as a run over some mesh would."""

    def __init__(self, blueprint: Blueprint) -> None:
        self.blueprint = blueprint
        self._cuts: dict[int, list[range]] = {}  # by number of stages

    def stages(self, mesh: Mesh) -> list[Stage]:
        """The first rank of each stage, which never has less to do than the others of it.

        Raises:
            ConfigError: The model cannot be divided so.
            ShapeError: Neither can its samples.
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
        """The layers of so many stages; passes are not measured for that, but counted."""
        if count not in self._cuts:
            config, shape, layers = (
                self.blueprint.config,
                self.blueprint.shape,
                self.blueprint.make(),
            )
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
    """Some layers of a divided model.

    Args:
        layers: All layers of a rank.
        shapes: Shapes of their input samples with all positions.
        samples: How ranks divide samples, if they do.
    """
    own = [index for one in part for index in one]
    forward = backward = activations = 0.0
    sent: list[LayerMessage] = []
    for index in own:
        layer, shape = layers[index], shapes[index]
        apart = samples is not None and index < samples.together
        share = 1 / samples.parts.group.size if samples is not None and apart else 1.0
        forward += share * layer.flops(shape)
        backward += share * layer.flops(shape) * (1 + layer.needs_input_gradient)
        activations += share * layer.activation_elements(shape)
        sent += [one._replace(elements=one.elements * share) for one in messages(layer, shape)]
    specs = [spec for index in own for spec in declared[index] if spec.trainable and not spec.tied]
    ties = Ties.of([declared[index] for index in own], [(0, len(own))])
    entry = shapes[own[0]]
    return Stage(
        parameters=sum(spec.size for spec in specs),
        copies=sum(spec.size for spec in ties.lent[0]),
        own_experts=sum(s.size for s in specs if s.slab is not None and s.slab.among == "expert"),
        forward=forward,
        backward=backward,
        activations=activations,
        inputs=math.prod(entry if samples is None else samples.own_shape(own[0], entry)),
        layers=sum(len(list(visit(layers[index], shapes[index]))) for index in own),
        messages=tuple(sent),
    )


def _division(mesh: Mesh) -> Division:
    """The place of the first rank of a mesh, without communicators, and with all layers."""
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
