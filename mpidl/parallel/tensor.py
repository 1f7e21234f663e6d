"""Tensor parallelism: decides how each layer is sharded, and replaces the layers.

A model can override the decisions with rules that match layer names (`mpidl.models.model`).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from itertools import chain
from typing import get_args

from mpidl.collectives import Group
from mpidl.errors import ConfigError
from mpidl.models import Split
from mpidl.nn import (
    Activation,
    AvgPool2D,
    Conv1D,
    Conv2D,
    Conv3D,
    Dense,
    Embedding,
    GlobalAvgPool,
    Identity,
    Layer,
    MaxPool2D,
    SelfAttention,
)
from mpidl.nn.layer import Shape
from mpidl.nn.layers.containers import Composite
from mpidl.nn.model import declare_layers
from mpidl.parallel.layers.sharded import (
    ColumnParallel,
    DividedHeads,
    DividedVocabulary,
    Gathered,
    RowParallel,
    is_linear,
    outputs_of,
)

WORTH_GATHERING = 1 << 16  # smaller weights are replicated: the all-gather would cost more
# Channel-wise layers, which work unchanged on a subset of the channels
BY_CHANNEL = (Activation, Identity, MaxPool2D, AvgPool2D, GlobalAvgPool)
PAIRS = ((Dense,), (Conv1D, Conv2D, Conv3D))


def divide_tensors(
    layers: Sequence[Layer], shape: Shape, group: Group, rules: Mapping[str, Split] | None = None
) -> list[Layer]:
    """Return the layers with tensor-parallel replacements. Nested layers are replaced in place.

    Args:
        rules: Maps layer name patterns to the way in which those layers are sharded.

    Raises:
        ConfigError: A rule does not match the model, or a layer is too small for the group.
    """
    splits = find_splits(layers, shape, group.size, rules or {})
    return _replace(layers, splits, group)


def find_splits(
    layers: Sequence[Layer], shape: Shape, ranks: int, rules: Mapping[str, Split]
) -> dict[str, Split]:
    """Return {layer name: tensor-parallel sharding}. Layers that are not listed are replicated.

    Layers with fewer outputs than ranks are replicated unless a rule overrides this.
    """
    declared, _ = declare_layers(layers, shape)
    sizes = {spec.name: spec.size for spec in chain.from_iterable(declared)}
    splits: dict[str, Split] = {}
    for sequence in _sequences(layers):
        before: Layer | None = None  # a linear layer whose outputs may stay sharded
        for layer in sequence:
            if isinstance(layer, SelfAttention) and layer.rate:
                before = None  # the ranks would draw the same masks for different heads
            elif isinstance(layer, Embedding) and layer.padding is not None:
                before = None  # a rank may not have that row
            elif isinstance(layer, (SelfAttention, Embedding)):
                splits[layer.name] = "heads" if isinstance(layer, SelfAttention) else "rows"
                before = None
            elif isinstance(layer, Dense) and layer.tied is not None:
                before = None  # as the embedding, once the rules have been followed
            elif is_linear(layer):
                if before is not None and _are_pair(before, layer):
                    splits[before.name], splits[layer.name] = "columns", "rows"
                    before = None
                else:
                    enough = outputs_of(layer) >= ranks
                    large = sizes.get(f"{layer.name}.weight", 0) >= WORTH_GATHERING
                    splits[layer.name] = "gathered" if large and enough else "whole"
                    before = layer if enough else None
            elif not isinstance(layer, BY_CHANNEL):
                before = None
    splits |= _follow(rules, list(splits))
    for layer in chain.from_iterable(layer.walk() for layer in layers):
        if isinstance(layer, Dense) and layer.tied is not None:
            rows = splits.get(layer.tied.name) == "rows"
            splits[layer.name] = "gathered" if rows else "whole"
    _check_pairs(layers, splits)
    return splits


def _are_pair(first: Layer, second: Layer) -> bool:
    return any(isinstance(first, kinds) and isinstance(second, kinds) for kinds in PAIRS)


def _follow(rules: Mapping[str, Split], names: list[str]) -> dict[str, Split]:
    """Apply the model's sharding rules to layer names, and return {layer name: sharding}."""
    matches: dict[str, tuple[str, Split]] = {}
    for pattern, split in rules.items():
        matching = [name for name in names if fnmatchcase(name, pattern)]
        twice = next((name for name in matching if name in matches), None)
        if not matching or twice or split not in get_args(Split):
            what = "matches no layer that can be divided"
            if twice:
                what = f"matches the layer {twice}, and so does the rule {matches[twice][0]!r}"
            elif matching:
                what = f"is {split!r}, but must be one of {get_args(Split)}"
            raise ConfigError(
                f"the rule {pattern!r} {what}",
                where="the rules of the model (split)",
                remedy=f"the layers are {', '.join(names)}",
                agreed=True,
            )
        matches |= dict.fromkeys(matching, (pattern, split))
    return {name: split for name, (_, split) in matches.items()}


def _check_pairs(layers: Sequence[Layer], splits: Mapping[str, Split]) -> None:
    """Check that every column-parallel layer is followed by a row-parallel layer."""
    for sequence in _sequences(layers):
        sharded_by = ""
        for layer in [*sequence, None]:
            split = splits.get(layer.name, "whole") if layer is not None else "whole"
            needs = split == "rows" and not isinstance(layer, Embedding)
            if needs != bool(sharded_by) and (needs or not isinstance(layer, BY_CHANNEL)):
                name = layer.name if layer is not None else "the end of the sequence"
                raise ConfigError(
                    f"{sharded_by} leaves its outputs divided among the ranks, but {name} needs "
                    "unsharded inputs"
                    if sharded_by
                    else f"{name} needs divided inputs, but its inputs are not sharded",
                    where="the rules of the model (split)",
                    remedy='follow a layer split by "columns" with a layer split by "rows", '
                    "with nothing but activations and pooling between them",
                    agreed=True,
                )
            if not isinstance(layer, BY_CHANNEL):
                sharded_by = layer.name if layer is not None and split == "columns" else ""


def _sequences(layers: Sequence[Layer]) -> Iterator[Sequence[Layer]]:
    """Yield the top-level list of layers and every nested sequential list."""
    yield layers
    for layer in layers:
        for inside in _inside(layer):
            yield from _sequences(inside)


def _inside(layer: Layer) -> list[list[Layer]]:
    parts = [part for _, part in layer.parts] if isinstance(layer, Composite) else []
    return [[part] for part in parts] if getattr(layer, "is_parallel", False) else [parts]


def _replace(layers: Sequence[Layer], splits: Mapping[str, Split], group: Group) -> list[Layer]:
    """Return the layers with their sharded replacements."""
    replaced: list[Layer] = []
    inputs = 0
    for layer in layers:
        split = splits.get(layer.name, "whole")
        local = layer
        if isinstance(layer, Composite):
            parts = chain.from_iterable(
                _replace(branch, splits, group) for branch in _inside(layer)
            )
            layer.parts[:] = zip([name for name, _ in layer.parts], parts, strict=True)
        elif split == "columns":
            inputs, local = outputs_of(layer), ColumnParallel(layer, group)
        elif split == "gathered":
            local = Gathered(layer, group)
        elif isinstance(layer, SelfAttention) and split == "heads":
            local = DividedHeads(layer, group)
        elif isinstance(layer, Embedding) and split == "rows":
            local = DividedVocabulary(layer, group)
        elif split == "rows":
            local = RowParallel(layer, group, inputs)
        replaced.append(local)
    return replaced
