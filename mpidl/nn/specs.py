"""What layers declare as their parameters, and where these lie in the flat buffers."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.backend import Array
from mpidl.former import with_former_names

Initializer = Callable[[np.random.Generator, tuple[int, ...], int], NDArray[Any]]


def zeros(generator: np.random.Generator, shape: tuple[int, ...], fan_in: int) -> NDArray[Any]:
    """All zero."""
    return np.zeros(shape)


def he_normal(generator: np.random.Generator, shape: tuple[int, ...], fan_in: int) -> NDArray[Any]:
    """Normal with standard deviation sqrt(2 / fan_in), before a ReLU (He et al., 2015)."""
    return np.asarray(generator.standard_normal(shape) * np.sqrt(2.0 / fan_in))


def lecun_normal(
    generator: np.random.Generator, shape: tuple[int, ...], fan_in: int
) -> NDArray[Any]:
    """Normal with standard deviation sqrt(1 / fan_in), without a ReLU (LeCun et al., 1998)."""
    return np.asarray(generator.standard_normal(shape) * np.sqrt(1.0 / fan_in))


def ones(generator: np.random.Generator, shape: tuple[int, ...], fan_in: int) -> NDArray[Any]:
    """All one."""
    return np.ones(shape)


def small_normal(
    generator: np.random.Generator, shape: tuple[int, ...], fan_in: int
) -> NDArray[Any]:
    """Normal with standard deviation 0.02 (Radford et al., 2019)."""
    return np.asarray(generator.standard_normal(shape) * 0.02)


def fan_uniform(
    generator: np.random.Generator, shape: tuple[int, ...], fan_in: int
) -> NDArray[Any]:
    """Uniform in +- sqrt(1 / fan_in), usual for recurrent layers."""
    return np.asarray(generator.uniform(-1, 1, shape) * np.sqrt(1.0 / fan_in))


INITIALIZERS: dict[str, Initializer] = {
    "zeros": zeros,
    "ones": ones,
    "he_normal": he_normal,
    "lecun_normal": lecun_normal,
    "small_normal": small_normal,
    "fan_uniform": fan_uniform,
}


Shape = tuple[int, ...]


@dataclass(frozen=True)
class ParameterPart:
    """A range along one axis of a parameter.

    Attributes:
        view: Another shape of the whole parameter, which has the axis that is cut: (width, 3,
            heads, dim) for (width, 3 * width).
        axis: The axis of `view` that is cut.
        start: The first index that belongs to the part.
        stop: The index behind the last one of the part.
        among: Axis of the mesh whose ranks have the other parts, see `mpidl.parallel.mesh`.
    """

    whole: Shape
    view: Shape
    axis: int
    start: int
    stop: int
    among: str = "tensor"

    @property
    def size(self) -> int:
        """Number of elements of the part."""
        return math.prod(self.whole) // max(self.view[self.axis], 1) * (self.stop - self.start)

    def take(self, whole: Any) -> Any:
        """The part of an array that has the shape of the whole parameter, flat."""
        cut = (slice(None),) * self.axis + (slice(self.start, self.stop),)
        return whole.reshape(self.view)[cut].reshape(-1)

    def put(self, part: Any, whole: Any) -> None:
        """Write a part, of any shape, to its place in the whole, which is contiguous."""
        cut = (slice(None),) * self.axis + (slice(self.start, self.stop),)
        place = whole.reshape(self.view)[cut]
        place[...] = part.reshape(place.shape)

    @cached_property
    def _steps(self) -> tuple[int, int]:
        """Elements of one index of the axis, and of all of them."""
        inner = math.prod(self.view[self.axis + 1 :])
        return inner, inner * self.view[self.axis]

    def count_before(self, element: int) -> int:
        """How many of the first `element` elements of the whole parameter the part has."""
        inner, row = self._steps
        rows, rest = divmod(element, row)
        width = (self.stop - self.start) * inner
        return rows * width + min(max(rest - self.start * inner, 0), width)

    def contains(self, start: int, stop: int) -> NDArray[np.bool_]:
        """Which of the elements [start, stop) of the whole parameter the part has."""
        inner, row = self._steps
        index = np.arange(start, stop) % row // inner
        return (self.start <= index) & (index < self.stop)


ALIGNMENT = 16  # elements: each float32 parameter starts on a 64-byte line


@with_former_names
@dataclass(frozen=True)
class ParameterSpec:
    """What a layer declares.

    Attributes:
        name: Unique within the layer.
        init: The initializer (see mpidl.nn.specs).
        fan_in: Number of inputs of an output, for the initializer.
        trainable: False for state without gradient, such as running means; it lies in a buffer of
            its own.
        exact: Layers use it in full precision where they multiply with 16-bit copies of others;
            vectors always are.
        slab: Which part of a parameter this is that several ranks divide; None: a whole one.
        tied: It belongs to a layer before this one, and the name is that in the model (see
            `mpidl.nn.tied`).
        draw: Gives the initial values for a seed, in place of the initializer.
        frozen: It would be trainable, but is to stay as it is.
        on_demand: Its layer gathers it from the shards of ZeRO when an operation reads it.
    """

    name: str
    shape: tuple[int, ...]
    init: str = "zeros"
    fan_in: int = 1
    trainable: bool = True
    exact: bool = False
    slab: ParameterPart | None = None
    tied: bool = False
    draw: Callable[[int], NDArray[Any]] | None = field(default=None, compare=False)
    frozen: bool = False
    on_demand: bool = False

    def inside(self, layer: str) -> ParameterSpec:
        """As the layer declares it that this one is in."""
        return self if self.tied else replace(self, name=f"{layer}.{self.name}")

    @property
    def whole(self) -> ParameterSpec:
        """The parameter that this is a part of."""
        return self if self.slab is None else replace(self, shape=self.slab.whole, slab=None)

    @property
    def has_copy(self) -> bool:
        """Whether a 16-bit copy of it is made where the model computes with one."""
        return (self.trainable or self.frozen) and not self.exact and len(self.shape) > 1

    @property
    def size(self) -> int:
        """Number of elements."""
        return int(np.prod(self.shape, dtype=np.int64))


@dataclass(frozen=True)
class Slot:
    """Where a parameter lies in the flat buffer: elements [start, stop)."""

    spec: ParameterSpec
    start: int
    stop: int

    def view(self, flat: Array) -> Array:
        """Its elements of a flat buffer, in the shape of the parameter."""
        return flat[self.start : self.stop].reshape(self.spec.shape)


@dataclass(frozen=True)
class Layout:
    """Where all parameters and state of a model lie.

    Attributes:
        slots: Place of each parameter in the flat buffer.
        length: Length of that buffer.
        state_slots: Place of what is not trainable in a buffer of its own; frozen ones are last.
        state_length: Length of that buffer.
        names: All of them, in an order that does not depend on what is frozen.
    """

    slots: dict[str, Slot]
    length: int
    state_slots: dict[str, Slot]
    state_length: int
    names: tuple[str, ...] = ()

    @cached_property
    def numbers(self) -> dict[str, int]:
        """The place of each among the names."""
        return {name: number for number, name in enumerate(self.names)}

    @property
    def count(self) -> int:
        """Number of parameters, padding not counted."""
        return sum(slot.spec.size for slot in self.slots.values())

    @classmethod
    def of(cls, specs: Sequence[ParameterSpec]) -> Layout:
        """The layout of parameters, in the order of the layers; tied ones lie in one place."""
        own = [spec for spec in specs if not spec.tied]
        trained = [spec for spec in own if spec.trainable or spec.frozen]
        state = [spec for spec in own if not spec.trainable and not spec.frozen]
        return cls(
            *_lay_out([spec for spec in trained if not spec.frozen]),
            *_lay_out([*state, *(spec for spec in trained if spec.frozen)]),
            tuple(spec.name for spec in (*trained, *state)),
        )

    def thaw(self) -> Layout:
        """The layout if nothing was frozen."""
        every = self.slots | self.state_slots
        specs = [every[name].spec for name in self.names]
        return Layout.of(
            [replace(one, trainable=one.trainable or one.frozen, frozen=False) for one in specs]
        )

    @property
    def frozen(self) -> dict[str, Slot]:
        """What is frozen, in the buffer of what is not trainable."""
        return {name: slot for name, slot in self.state_slots.items() if slot.spec.frozen}

    @property
    def statistics(self) -> int:
        """Elements of that buffer before what is frozen."""
        return min([slot.start for slot in self.frozen.values()], default=self.state_length)


def layers_of(names: Iterable[str]) -> frozenset[str]:
    """The layers, also outer ones, that parameters of these names belong to."""
    found: set[str] = set()
    for name in names:
        layer = name.rpartition(".")[0]
        while layer and layer not in found:
            found.add(layer)
            layer = layer.rpartition(".")[0]
    return frozenset(found)


def _lay_out(specs: Sequence[ParameterSpec]) -> tuple[dict[str, Slot], int]:
    """Where each lies, and the length of all."""
    slots: dict[str, Slot] = {}
    end = 0
    for spec in specs:
        start = -(-end // ALIGNMENT) * ALIGNMENT
        end = start + spec.size
        slots[spec.name] = Slot(spec, start, end)
    return slots, -(-end // ALIGNMENT) * ALIGNMENT
