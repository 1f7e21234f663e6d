"""The inputs and results of converting one traced operation, and the tracking of axis layouts.

PyTorch stores channels first and mpidl stores them last. Each result records its layout (`Axes`),
so that a permutation is inserted only if a later operation needs another one.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from mpidl.adapter.convert.trace import BATCH, Tensor, TracedCall, elements
from mpidl.adapter.convert.weights import LayerInitializer, WeightOrigin
from mpidl.nn.layer import Layer, Shape
from mpidl.nn.layers.embedding import Embedding
from mpidl.nn.layers.reshape import Permute, Reshape


@dataclass(frozen=True)
class Axes:
    """The layout of a sample in mpidl, relative to its layout in the module.

    Attributes:
        order: Axis i in mpidl is axis order[i] in the module.
        merged: The shape (c, ...) of the sample before the module flattened it. It is set only if
            mpidl flattened the sample in channels-last order, so that the two element orders
            differ. Otherwise it is empty.
    """

    order: tuple[int, ...]
    merged: Shape = ()


def plain(shape: Shape) -> Axes:
    """Return the layout in which mpidl orders the axes of a sample as the PyTorch module does."""
    return Axes(tuple(range(len(shape))))


def last(shape: Shape) -> Axes:
    """Return the channels-last layout, in which the module's first axis comes last."""
    return Axes((*range(1, len(shape)), 0) if shape else ())


def ours(layout: Axes, shape: Shape) -> Shape:
    """Return a sample's shape in mpidl's `layout`, given its `shape` in the PyTorch module."""
    return tuple(shape[axis] for axis in layout.order)


def same(first: Axes, second: Axes, shape: Shape) -> bool:
    """Return whether two layouts have the same element order, ignoring axes of size 1."""
    orders = [[axis for axis in layout.order if shape[axis] != 1] for layout in (first, second)]
    return orders[0] == orders[1] and first.merged == second.merged


def arrange(layout: Axes, shape: Shape, wanted: Axes) -> list[Layer]:
    """Return the layers that convert samples from one layout to another.

    Args:
        shape: Shape of a sample in the module.
        wanted: The target layout, which must not have merged axes.
    """
    if layout.merged:
        channels, *rest = layout.merged
        back = (len(rest), *range(len(rest)))
        return [Reshape(*rest, channels), Permute(*back), Reshape(math.prod(shape))]
    if same(layout, wanted, shape):
        needed = ours(wanted, shape)
        return [] if ours(layout, shape) == needed else [Reshape(*needed)]
    return [Permute(*(layout.order.index(axis) for axis in wanted.order))]


def reshape(layout: Axes, shape: Shape, new: Shape) -> tuple[list[Layer], Axes]:
    """Return the layers and resulting layout for a reshape, avoiding a copy if possible.

    Args:
        shape: Shape of a sample in the module.
    """
    if shape == new:
        return [], layout
    if not layout.merged and shape and new and same(layout, last(shape), shape):
        if new[0] == shape[0]:  # only spatial axes are merged or split
            return [Reshape(*ours(last(new), new))], last(new)
        if len(new) == 1:
            return [Reshape(*new)], Axes((0,), shape)
    return [*arrange(layout, shape, plain(shape)), Reshape(*new)], plain(new)


ALIAS = torch.ops.aten.alias.default


class Branch(NamedTuple):
    """One input of an operation with several inputs.

    Attributes:
        source: The call that produces the input, or None for a constant that `layers` produce.
        layers: The layers that are applied before the join.
    """

    source: TracedCall | None
    layers: list[Layer]


@dataclass
class Counterpart:
    """The mpidl layers that are equivalent to one traced operation.

    Attributes:
        layers: The layers in sequence. With several inputs, they follow the join.
        layout: The layout of the result.
        branches: The inputs of an operation with several inputs.
        join: The operation that combines the branches; see `mpidl.nn.LayerGraph`.
        weighted: The layers whose parameters are initialized from tensors of the PyTorch module.
    """

    layers: list[Layer]
    layout: Axes
    branches: list[Branch] = field(default_factory=list)
    join: str = ""
    weighted: list[LayerInitializer] = field(default_factory=list)


class TracedOperation:
    """A traced call and the conversion state that its converter needs.

    Args:
        converted: Counterparts of the earlier calls.
        users: Number of calls that use the result of each call.
    """

    def __init__(
        self, call: TracedCall, converted: dict[TracedCall, Counterpart], users: Counter[TracedCall]
    ) -> None:
        self.call = call
        self._converted = converted
        self._users = users

    def __getitem__(self, name: str) -> Any:
        return self.call[name]

    def value(self, name: str) -> TracedCall:
        """Return the argument `name`, which must depend on the module's input."""
        argument = self.call[name]
        if not isinstance(argument, TracedCall) or argument not in self._converted:
            self.call.refuse(f"its {name} does not depend on the input of the module")
        return argument

    def layout(self, name: str) -> Axes:
        """Return the layout of an argument in mpidl."""
        return self._converted[self.value(name)].layout

    def shape(self, name: str) -> Shape:
        """Return the shape of one sample of an argument in the module."""
        return self.value(name).shape

    def rows(self, name: str) -> Shape:
        """Return an argument's sample shape, counting positions merged into the batch axis."""
        return self.value(name).rows

    def axis(self, number: int, name: str = "self") -> int:
        """Convert a PyTorch dim to an axis of a sample. Raise `ConfigError` for the batch axis."""
        value = self.value(name)
        merged = len(value.rows) - len(value.size) + 1  # 1: samples and positions are one axis
        axis = number % len(value.size) - 1 + merged
        self.refuse_unless(axis >= merged, "operating along the batch axis is not supported")
        return axis

    def made(self, call: TracedCall) -> Counterpart:
        """Return the `Counterpart` (the equivalent mpidl layers) of an earlier call."""
        return self._converted[call]

    def depends(self, name: str) -> bool:
        """Return whether the argument `name` depends on the module's input."""
        return self.has(self.call[name])

    def has(self, value: Any) -> bool:
        """Return whether a value depends on the module's input."""
        return isinstance(value, TracedCall) and value in self._converted

    def table(self, name: str, shape: Shape) -> WeightOrigin:
        """Return the `WeightOrigin` of argument `name`, a parameter with the shape of a sample."""
        return self.constant(self.call[name], shape)

    def numbers(self, value: Any, axes: int) -> tuple[Tensor, NDArray[Any]]:
        """Return the parameter that `value` rearranges, and where each element of `value` is in it.

        Args:
            value: A value that does not depend on the module's input.
            axes: Number of axes of a sample.
        """
        if not isinstance(value, (TracedCall, Tensor)):
            self.call.refuse("expected a parameter, got a number")
        same = TracedCall("alias", {"self": value}, where=self.call.where, target=ALIAS)
        tensor, numbers = elements(same)
        if len(numbers.shape) > axes and len(numbers) in (1, BATCH):
            numbers = numbers[0]  # the same for every sample
        return tensor, numbers.numpy()

    def constant(self, value: Any, shape: Shape) -> WeightOrigin:
        """Return the `WeightOrigin` of `value`, a whole parameter with the shape of a sample."""
        tensor, numbers = self.numbers(value, len(shape))
        index = numbers.reshape(-1)
        sizes = tuple(size for size in numbers.shape if size != 1)
        if sizes != tuple(size for size in shape if size != 1):
            self.call.refuse(
                f"a parameter of shape {tuple(numbers.shape)} does not match samples of shape "
                f"{shape}"
            )
        if not np.array_equal(np.sort(index), np.arange(math.prod(tensor.shape))):
            self.call.refuse(
                f"using only a part of {tensor.name} {tensor.shape} for samples of shape {shape} "
                "is not supported"
            )
        return WeightOrigin((tensor,), lambda values: values.reshape(-1)[index].reshape(shape))

    def embedding(self, weight: Tensor) -> Embedding | None:
        """Return the earlier embedding layer that uses `weight`, if there is one."""
        for counterpart in self._converted.values():
            for entry in counterpart.weighted:
                if isinstance(entry.layer, Embedding) and entry.sources["weight"].tensors == (
                    weight,
                ):
                    return entry.layer
        return None

    def is_alone(self, call: TracedCall) -> bool:
        """Return whether each result between `call` and this call has only one consumer."""
        here = self.call
        while here is not call:
            here = here.inputs[0]
            if self._users[here] != 1:
                return False
        return True

    def arranged(self, name: str, kind: Callable[[Shape], Axes]) -> list[Layer]:
        """Return the layers that convert an argument to the layout `kind`."""
        return arrange(self.layout(name), self.rows(name), kind(self.rows(name)))

    def refuse_unless(self, fits: bool, reason: str) -> None:
        """Raise `ConfigError` with `reason` unless `fits` is true."""
        if not fits:
            self.call.refuse(reason)


def weighted(
    layer: Layer, sources: dict[str, WeightOrigin], layout: Axes, before: Sequence[Layer] = ()
) -> Counterpart:
    """Return the `Counterpart` of an operation whose layer is initialized from module tensors."""
    return Counterpart([*before, layer], layout, weighted=[LayerInitializer(layer, dict(sources))])
