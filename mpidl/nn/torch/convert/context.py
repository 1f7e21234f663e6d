"""What becomes of an operation: layers, their weights, and how their samples lie."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from mpidl.nn.layer import Layer, Shape
from mpidl.nn.layers.embedding import Embedding
from mpidl.nn.layers.reshape import Permute, Reshape
from mpidl.nn.torch.convert.replay import elements
from mpidl.nn.torch.convert.trace import BATCH, Tensor, TracedCall
from mpidl.nn.torch.convert.weights import Sources, Weighted, WeightOrigin


@dataclass(frozen=True)
class Axes:
    """Where the elements of a sample of the module are in ours.

    Attributes:
        order: Our axis i is the module's axis order[i].
        merged: Sizes (c, ...) that the module has merged into a vector, where ours has merged them
            with the channels last; empty: the elements have the same order.
    """

    order: tuple[int, ...]
    merged: Shape = ()


def plain(shape: Shape) -> Axes:
    """The same axes as in the module."""
    return Axes(tuple(range(len(shape))))


def last(shape: Shape) -> Axes:
    """The module's first axis comes last here."""
    return Axes((*range(1, len(shape)), 0) if shape else ())


def ours(layout: Axes, shape: Shape) -> Shape:
    """Shape of our samples, for one of the module's."""
    return tuple(shape[axis] for axis in layout.order)


def same(one: Axes, other: Axes, shape: Shape) -> bool:
    """Whether the elements lie in the same order; axes of size 1 do not matter."""
    orders = [[axis for axis in layout.order if shape[axis] != 1] for layout in (one, other)]
    return orders[0] == orders[1] and one.merged == other.merged


def arrange(layout: Axes, shape: Shape, wanted: Axes) -> list[Layer]:
    """Layers that bring samples from one layout into another.

    Args:
        shape: Shape of a sample in the module.
        wanted: What they need; nothing merged.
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
    """What a change of shape in the module is here: a copy only if nothing else helps.

    Args:
        shape: Shape of a sample in the module.
    """
    if shape == new:
        return [], layout
    if not layout.merged and shape and new and same(layout, last(shape), shape):
        if new[0] == shape[0]:  # only positions are merged or divided
            return [Reshape(*ours(last(new), new))], last(new)
        if len(new) == 1:
            return [Reshape(*new)], Axes((0,), shape)
    return [*arrange(layout, shape, plain(shape)), Reshape(*new)], plain(new)


ALIAS = torch.ops.aten.alias.default


class Branch(NamedTuple):
    """One of several inputs of an operation.

    Attributes:
        source: The call that gives it; None: a constant, which the layers give.
        layers: What it passes before it is joined with others.
    """

    source: TracedCall | None
    layers: list[Layer]


@dataclass
class Counterpart:
    """The counterpart of an operation.

    Attributes:
        layers: One after another; of an operation with several inputs, what follows their join.
        branches: For an operation with several inputs: what each passes before the join.
        join: How they are joined; see `mpidl.nn.LayerGraph`.
        weighted: The layers that have weights of the module.
    """

    layers: list[Layer]
    layout: Axes
    branches: list[Branch] = field(default_factory=list)
    join: str = ""
    weighted: list[Weighted] = field(default_factory=list)


class TracedOperation:
    """What an operation gets.

    Args:
        made: Counterparts of the calls before it.
        users: How many calls use the result of each.
    """

    def __init__(
        self, call: TracedCall, made: dict[TracedCall, Counterpart], users: Counter[TracedCall]
    ) -> None:
        self.call = call
        self._made = made
        self._users = users

    def __getitem__(self, name: str) -> Any:
        return self.call[name]

    def value(self, name: str) -> TracedCall:
        """A call among the arguments."""
        found = self.call[name]
        if not isinstance(found, TracedCall) or found not in self._made:
            self.call.refuse(f"its {name} does not depend on the input of the module")
        return found

    def layout(self, name: str) -> Axes:
        """How the samples of an argument lie here."""
        return self._made[self.value(name)].layout

    def shape(self, name: str) -> Shape:
        """Shape of a sample of an argument in the module."""
        return self.value(name).shape

    def rows(self, name: str) -> Shape:
        """As `shape`; samples and positions may be merged in the module."""
        return self.value(name).rows

    def axis(self, number: int, name: str = "self") -> int:
        """The axis of a sample that an operation means by a number.

        Raises:
            ConfigError: It is that of the samples.
        """
        value = self.value(name)
        merged = len(value.rows) - len(value.size) + 1  # 1: samples and positions are one axis
        found = number % len(value.size) - 1 + merged
        self.refuse_unless(found >= merged, "it works along the samples of a batch")
        return found

    def made(self, call: TracedCall) -> Counterpart:
        """The counterpart of a call before this one."""
        return self._made[call]

    def depends(self, name: str) -> bool:
        """Whether an argument depends on the input of the module."""
        return self.has(self.call[name])

    def has(self, found: Any) -> bool:
        """Whether something among the arguments depends on it."""
        return isinstance(found, TracedCall) and found in self._made

    def table(self, name: str, shape: Shape) -> WeightOrigin:
        """A constant argument of the shape of a sample: the elements of a parameter."""
        return self.constant(self.call[name], shape)

    def numbers(self, found: Any, axes: int) -> tuple[Tensor, NDArray[Any]]:
        """The parameter that a constant consists of, and which of its elements are where.

        Args:
            found: The constant.
            axes: Number of axes that samples have.
        """
        if not isinstance(found, (TracedCall, Tensor)):
            self.call.refuse("it takes a number")
        same = TracedCall("alias", {"self": found}, where=self.call.where, target=ALIAS)
        tensor, numbers = elements(same)
        if len(numbers.shape) > axes and len(numbers) in (1, BATCH):
            numbers = numbers[0]  # the same for every sample
        return tensor, numbers.numpy()

    def constant(self, found: Any, shape: Shape) -> WeightOrigin:
        """As `table`, for something among several arguments."""
        tensor, numbers = self.numbers(found, len(shape))
        index = numbers.reshape(-1)
        sizes = tuple(size for size in numbers.shape if size != 1)
        if sizes != tuple(size for size in shape if size != 1):
            self.call.refuse(f"a parameter of shape {tuple(numbers.shape)} for samples of {shape}")
        if not np.array_equal(np.sort(index), np.arange(math.prod(tensor.shape))):
            self.call.refuse(
                f"it takes a part of {tensor.name} {tensor.shape} for samples of {shape}"
            )
        return WeightOrigin((tensor,), lambda values: values.reshape(-1)[index].reshape(shape))

    def embedding(self, weight: Tensor) -> Embedding | None:
        """The embedding before this operation that has a weight, if one does."""
        for made in self._made.values():
            for one in made.weighted:
                if isinstance(one.layer, Embedding) and one.sources["weight"].tensors == (weight,):
                    return one.layer
        return None

    def is_alone(self, call: TracedCall) -> bool:
        """Whether the result of a call goes one way only, up to here."""
        here = self.call
        while here is not call:
            here = here.inputs[0]
            if self._users[here] != 1:
                return False
        return True

    def arranged(self, name: str, kind: Callable[[Shape], Axes]) -> list[Layer]:
        """Layers that bring an argument into a layout."""
        return arrange(self.layout(name), self.rows(name), kind(self.rows(name)))

    def refuse_unless(self, fits: bool, reason: str) -> None:
        """Say why there is no counterpart, if there is none."""
        if not fits:
            self.call.refuse(reason)


def weighted(
    layer: Layer, sources: dict[str, WeightOrigin], layout: Axes, before: Sequence[Layer] = ()
) -> Counterpart:
    """The counterpart of an operation with weights."""
    found: Sources = dict(sources)
    return Counterpart([*before, layer], layout, weighted=[Weighted(layer, found)])
