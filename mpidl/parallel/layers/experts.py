"""Mixtures of experts whose experts are divided among ranks with different samples."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from mpidl.backend import Array
from mpidl.collectives import Group, all_reduce, all_to_all
from mpidl.errors import ConfigError
from mpidl.nn import Layer, MixtureOfExperts, ParameterSpec
from mpidl.nn.layer import Shape
from mpidl.nn.layers.containers import Composite
from mpidl.parallel.layers.sharded import cut_parameter


class DividedExperts(MixtureOfExperts):
    """Has some of the experts; tokens travel to theirs and back (Lepikhin et al., 2021, GShard).

    Raises:
        ConfigError: Its experts cannot be divided equally.
    """

    needs_collective = True
    always_collective = True

    def __init__(self, layer: MixtureOfExperts, group: Group) -> None:
        super().__init__(
            layer.experts,
            layer.hidden,
            k=layer.k,
            capacity=layer.capacity,
            balance=layer.balance,
        )
        self.group = group
        if layer.experts % group.size:
            sizes = [size for size in range(1, layer.experts + 1) if layer.experts % size == 0]
            raise ConfigError(
                f"{layer.experts} experts cannot be divided equally among {group.size} ranks",
                setting="parallel.expert",
                remedy=f"set parallel.expert to one of {sizes}, or choose another number of "
                "experts",
                agreed=True,
            )

    def declare(self, shape: Shape) -> list[ParameterSpec]:
        own = self.experts // self.group.size
        part = self.group.rank * own, (self.group.rank + 1) * own
        router, *others = super().declare(shape)
        return [router, *(cut_parameter(spec, 0, part, "expert") for spec in others)]

    def agree_on_room(self, room: int) -> int:
        largest = np.array([room], np.int64)
        all_reduce(largest, comm=self.group, op="max", name=self.name)
        return int(largest[0])

    def to_experts(self, inbox: Array) -> Array:
        ranks, (_, room, width) = self.group.size, inbox.shape
        arrived = self._travel(inbox).reshape(ranks, -1, room, width)
        own: Array = self.ops.xp.ascontiguousarray(arrived.transpose(1, 0, 2, 3))
        return own.reshape(own.shape[0], ranks * room, width)

    def from_experts(self, outputs: Array, room: int) -> Array:
        own, _, width = outputs.shape
        apart = outputs.reshape(own, self.group.size, room, width).transpose(1, 0, 2, 3)
        sent = self.ops.xp.ascontiguousarray(apart)
        return self._travel(sent).reshape(self.experts, room, width)

    def _travel(self, rows: Array) -> Array:
        """The first part of the rows goes to the first rank, and so on."""
        arrived: Array = self.ops.xp.empty_like(rows)
        all_to_all(rows.reshape(-1), arrived.reshape(-1), comm=self.group, name=self.name)
        return arrived


def divide_experts(layers: Sequence[Layer], group: Group) -> list[Layer]:
    """Give this rank its experts of each mixture; layers inside others are replaced in place.

    Raises:
        ConfigError: The model has no experts, or they cannot be divided among so many.
    """
    if not any(isinstance(inner, MixtureOfExperts) for layer in layers for inner in layer.walk()):
        raise ConfigError(
            "the model has no experts to divide",
            setting="parallel.expert",
            remedy="set parallel.expert = 1, or choose a model with experts (gpt_moe)",
            agreed=True,
        )
    return [_divide(layer, group) for layer in layers]


def _divide(layer: Layer, group: Group) -> Layer:
    if isinstance(layer, Composite):
        layer.parts[:] = [(name, _divide(part, group)) for name, part in layer.parts]
    return DividedExperts(layer, group) if isinstance(layer, MixtureOfExperts) else layer
