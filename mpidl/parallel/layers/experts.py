"""Expert parallelism for mixture-of-experts layers."""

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
    """A mixture-of-experts layer whose experts are sharded over ranks (Lepikhin et al., 2021).

    Raises:
        ConfigError: The number of ranks does not divide the number of experts.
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
        count = self.experts // self.group.size
        part = self.group.rank * count, (self.group.rank + 1) * count
        router, *others = super().declare(shape)
        return [router, *(cut_parameter(spec, 0, part, "expert") for spec in others)]

    def agree_on_room(self, room: int) -> int:
        largest = np.array([room], np.int64)
        all_reduce(largest, comm=self.group, op="max", name=self.name)
        return int(largest[0])

    def to_experts(self, inbox: Array) -> Array:
        ranks, (_, room, width) = self.group.size, inbox.shape
        arrived = self._all_to_all(inbox).reshape(ranks, -1, room, width)
        local: Array = self.ops.xp.ascontiguousarray(arrived.transpose(1, 0, 2, 3))
        return local.reshape(local.shape[0], ranks * room, width)

    def from_experts(self, outputs: Array, room: int) -> Array:
        count, _, width = outputs.shape
        by_rank = outputs.reshape(count, self.group.size, room, width).transpose(1, 0, 2, 3)
        sent = self.ops.xp.ascontiguousarray(by_rank)
        return self._all_to_all(sent).reshape(self.experts, room, width)

    def _all_to_all(self, rows: Array) -> Array:
        """All-to-all: send the i-th block of `rows` to rank i."""
        arrived: Array = self.ops.xp.empty_like(rows)
        all_to_all(rows.reshape(-1), arrived.reshape(-1), comm=self.group, name=self.name)
        return arrived


def divide_experts(layers: Sequence[Layer], group: Group) -> list[Layer]:
    """Shard the mixture-of-experts layers over `group`. Nested layers are replaced in place.

    Raises:
        ConfigError: The model has no experts, or the group size does not divide their number.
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
