"""Sequence parallelism: converts a model's layers to work on partitioned samples."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

from mpidl.collectives import Group, all_reduce
from mpidl.errors import ConfigError
from mpidl.nn import (
    Activation,
    AvgPool2D,
    BatchNorm,
    Conv1D,
    Conv2D,
    Conv3D,
    ConvTranspose2D,
    Coordinates,
    Dense,
    Dropout,
    Embedding,
    Flatten,
    GlobalAvgPool,
    GroupNorm,
    Identity,
    Layer,
    LayerGraph,
    LayerNorm,
    MaxPool2D,
    MixtureOfExperts,
    PositionalEmbedding,
    Reshape,
    SelfAttention,
    Softmax,
    SpectralConv,
)
from mpidl.nn.layer import Shape
from mpidl.nn.layers.containers import Composite
from mpidl.nn.layers.embedding import Positions
from mpidl.nn.model import declare_layers
from mpidl.parallel.layers.fields import (
    DividedBatchNorm,
    DividedGroupNorm,
    DividedReshape,
    DividedSpectralConv,
    Halo,
    MeanOverParts,
    WholeSamples,
)
from mpidl.parallel.layers.ring import RingAttention
from mpidl.parallel.layers.sharded import DividedVocabulary, Wrapper
from mpidl.parallel.samples import SETTING, RankInGroup, SampleParts

# Position-wise layers
BY_POSITION = (
    *(Activation, BatchNorm, Dense, Dropout, Embedding, Identity, LayerNorm),
    *(MixtureOfExperts, PositionalEmbedding, Softmax),
)
WITH_NEIGHBORS = (Conv1D, Conv2D, Conv3D, MaxPool2D, AvgPool2D)


@dataclass(frozen=True)
class DividedSamples:
    """A model's layers after conversion to sequence parallelism.

    Attributes:
        parts: The partition of the samples.
        together: Index of the layer that gathers or pools the samples; later layers are replicated.
        repeated: Fraction of the FLOPs that every rank computes redundantly.
    """

    layers: list[Layer]
    parts: SampleParts
    together: int
    repeated: float = 0.0

    def own_shape(self, index: int, shape: Shape) -> Shape:
        """Return the local shape of an input of layer `index`, given its full shape."""
        if index > self.together:
            return shape
        return (shape[0] // self.parts.group.size, *shape[1:])


def divide_samples(layers: Sequence[Layer], shape: Shape, group: Group) -> DividedSamples:
    """Convert layers to work on partitioned samples.

    Args:
        layers: All layers of the model; layers inside others are replaced in place.
        shape: Shape of a whole input sample.

    Raises:
        ConfigError: The first layer needs whole samples, or the samples do not split evenly.
    """
    _, shapes = declare_layers(layers, shape)
    all_layers = [inner for layer in layers for inner in layer.walk()]
    work = [layer.flops(before) for layer, before in zip(layers, shapes, strict=False)]
    balanced = any(isinstance(layer, SelfAttention) and layer.causal for layer in all_layers)
    parts = SampleParts(group, shape[0] if shape else 1, balanced)
    converted: list[Layer] = []
    together = len(layers)
    for index, (layer, before) in enumerate(zip(layers, shapes, strict=False)):
        if index > together:
            converted.append(layer)
        elif isinstance(layer, GlobalAvgPool):
            together = index
            converted.append(MeanOverParts(layer, group))
        elif _works_on_parts(layer, before, parts):
            converted.append(_divide(layer, parts))
        else:
            together = index
            converted.append(WholeSamples(layer, parts))
    if not together:
        raise _refuse(layers[0], shape, group.size)
    repeated = sum(work[together:]) / max(sum(work), 1)
    return DividedSamples(converted, parts, together, repeated)


def _refuse(layer: Layer, shape: Shape, ranks: int) -> ConfigError:
    """Return the error for a first layer that cannot work on partitioned samples."""
    length = shape[0] if shape else 1
    fitting = [
        size
        for size in range(2, length + 1)
        if length % size == 0
        and _works_on_parts(layer, shape, SampleParts(cast(Group, RankInGroup(0, size)), length))
    ]
    if fitting:
        what = f"the {length} rows of a sample cannot be divided among {ranks} ranks for"
        remedy = f"set {SETTING} to one of {[1, *fitting]}"
    else:
        what = f"{SETTING} would divide nothing: whole samples are needed by"
        remedy = f"set {SETTING} = 1, or choose a model of sequences (gpt, vit) or of fields (cnn, "
        remedy += "fno, unet)"
    return ConfigError(f"{what} layer {layer.name}", setting=SETTING, remedy=remedy, agreed=True)


def _works_on_parts(layer: Layer, shape: Shape, parts: SampleParts) -> bool:
    """Return whether a sample of `shape` can be split by position (token or row) for `layer`."""
    return len(shape) > 1 - layer.takes_ids and _is_divisible(layer, shape, parts)


def _drops_together(layer: Layer) -> bool:
    """Return whether a layer's dropout mask is shared across positions or ranks."""
    if isinstance(layer, SelfAttention):
        return layer.rate > 0
    return isinstance(layer, Dropout) and bool(layer.whole)


def _is_divisible(layer: Layer, shape: Shape, parts: SampleParts) -> bool:
    """Return whether a layer can work on a subset of each sample's positions."""
    if isinstance(layer, LayerGraph) or _drops_together(layer):
        return False
    if isinstance(layer, Composite):
        return all(
            _is_divisible(part, before, parts)
            for (_, part), before in zip(layer.parts, layer.input_shapes(shape), strict=True)
        )
    if isinstance(layer, Wrapper):
        return _is_divisible(layer.inner, shape, parts)
    if isinstance(layer, (*BY_POSITION, SelfAttention)):
        return True
    if parts.balanced or isinstance(layer, Flatten):  # a rank's two blocks are not adjacent
        return False
    if isinstance(layer, WITH_NEIGHBORS):
        return Halo(layer, parts.group).fits(shape)
    if isinstance(layer, ConvTranspose2D):
        return layer.kernel == layer.stride and not layer.pad + layer.output_pad
    return isinstance(layer, (Coordinates, Reshape, GroupNorm, SpectralConv))


def _divide(layer: Any, parts: SampleParts) -> Layer:
    """Return the sequence-parallel version of a layer."""
    group = parts.group
    if isinstance(layer, Composite):
        layer.parts[:] = [(name, _divide(part, parts)) for name, part in layer.parts]
    elif isinstance(layer, DividedVocabulary):
        layer.layer.choose = parts.own_blocks
    elif isinstance(layer, Wrapper):
        layer.inner = _divide(layer.inner, parts)
    elif isinstance(layer, Positions):
        layer.choose = parts.own_blocks
    elif isinstance(layer, Coordinates):
        layer.part = group.rank, group.size
    elif isinstance(layer, SelfAttention):
        layer.attention = RingAttention(group)
    elif isinstance(layer, MixtureOfExperts):
        layer.average = partial(all_reduce, comm=group, op="mean", name=layer.name)
    elif isinstance(layer, WITH_NEIGHBORS):
        return Halo(layer, group)
    elif isinstance(layer, Reshape):
        return DividedReshape(layer, group)
    elif isinstance(layer, BatchNorm):
        return DividedBatchNorm(layer, group)
    elif isinstance(layer, GroupNorm):
        return DividedGroupNorm(layer, group)
    elif isinstance(layer, SpectralConv):
        return DividedSpectralConv(layer, group)
    divided: Layer = layer
    return divided
