"""The memory behind the flat buffers: whole on each rank, or sharded as with ZeRO."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.backend import Array, Ops
from mpidl.backend.contract.optim import Slots
from mpidl.nn.rows import SparseTables
from mpidl.nn.specs import Slot


class Storage(ABC):
    """The memory that holds the parameter values and gradients of a model.

    The default is `WholeStorage`. ZeRO supplies a sharded implementation.

    Attributes:
        values: All parameter values, (n,). Empty if they are sharded.
        gradients: All gradients, (n,). Empty if they are sharded.
        message: The array that the all-reduce sends: the gradients, followed by extra elements for
            per-step scalars such as the loss.
        gathers_in_passes: Whether ranks all-gather parameters during a pass. All ranks must then
            run the same number of passes, and an error cannot be deferred to the end of the step,
            because the other ranks would block in the pass.
    """

    values: Array
    gradients: Array
    message: Array
    gathers_in_passes: bool = False

    @abstractmethod
    def value(self, slot: Slot) -> Array:
        """Return the values of a parameter, in its shape."""

    @abstractmethod
    def gradient(self, slot: Slot) -> Array:
        """Return the gradient of a parameter, in its shape."""

    @abstractmethod
    def gradient_range(self, start: int, stop: int) -> list[Array]:
        """Return views of the gradients [start, stop) after backward has written them."""

    def assign(self, slot: Slot, values: Array) -> None:
        """Set a parameter, or the part of it that this rank stores."""
        self.value(slot)[...] = values

    def serving(self, activity: str) -> AbstractContextManager[None]:
        """Return a context manager that all ranks enter around a series of model passes.

        Inside it, a single rank may raise an error between two passes.
        """
        return nullcontext()

    def enter(self, layer: str, *tied: str) -> None:
        """Make the parameters of a top-level layer available for its forward or backward pass.

        Args:
            tied: Parameters of other layers that the layer also uses.
        """


class WholeStorage(Storage):
    """Unsharded storage, in this rank's private memory or in shared memory.

    Args:
        values: The parameter buffer, (n,).
        message: The gradient buffer followed by spare elements, (n + spare,).
    """

    def __init__(self, values: Array, message: Array) -> None:
        self.values = values
        self.message = message
        self.gradients = message[: values.size]
        self._values: dict[str, Array] = {}  # cached views, by parameter name
        self._gradients: dict[str, Array] = {}

    def value(self, slot: Slot) -> Array:
        view = self._values.get(slot.spec.name)
        if view is None:
            view = self._values[slot.spec.name] = slot.view(self.values)
        return view

    def gradient(self, slot: Slot) -> Array:
        view = self._gradients.get(slot.spec.name)
        if view is None:
            view = self._gradients[slot.spec.name] = slot.view(self.gradients)
        return view

    def gradient_range(self, start: int, stop: int) -> list[Array]:
        return [self.gradients[start:stop]]


Reduce = Callable[[NDArray[np.float64]], None]


@dataclass
class UpdateCount:
    """The number of optimizer steps on a model's parameters, or on this rank's shard of them."""

    steps: int = 0
    on_change: Callable[[], None] | None = None

    def __getstate__(self) -> dict[str, object]:
        """Keep a copy of the parameters from copying the model's runtime."""
        return {"steps": self.steps}

    def add(self, steps: int) -> None:
        self.steps += steps
        if self.on_change is not None:
            self.on_change()


@dataclass
class ParameterShard:
    """The shard of the parameters that one rank's optimizer updates, as with ZeRO.

    Attributes:
        ops: The backend.
        dtype: Dtype of values and gradients.
        values: (length,) ranges of the flat parameter buffer, concatenated.
        gradients: (length,) the matching gradients.
        slots: For every tensor of the model, the range of the shard that holds its local elements.
            The range may be empty.
        reduce: Sums a float64 host array in place over the ranks that hold the other shards. None
            if the optimizer's statistics need no sum.
        reduce_layers: Sums a float64 host array in place over the ranks that hold other pipeline
            stages.
        reduce_parts: For tensor parallelism: a function that all-reduces an array with one entry
            per tensor in place. On input, each entry is a sum over this rank's part of the tensor;
            on output, over the whole tensor.
        ranges: A cache, keyed by buffer length, of the tensor boundaries that are passed to
            kernels.
        tables: The shard's rows of the embedding tables whose gradients are sparse.
    """

    ops: Ops
    dtype: np.dtype[Any]
    values: Array
    gradients: Array
    slots: dict[str, Slot]
    reduce: Reduce | None = None
    reduce_layers: Reduce | None = None
    reduce_parts: Reduce | None = None
    ranges: dict[int, Slots] = field(default_factory=dict)
    tables: SparseTables = field(default_factory=SparseTables, init=False)
    _updates: UpdateCount = field(default_factory=UpdateCount)

    @property
    def length(self) -> int:
        """Number of elements."""
        return int(self.values.size)


def locate_in_shard(slots: dict[str, Slot], pieces: Sequence[tuple[int, int]]) -> dict[str, Slot]:
    """Return each tensor's range in a shard that concatenates `pieces` of the flat buffer."""
    local = {name: replace(slot, start=0, stop=0) for name, slot in slots.items()}
    low = 0
    for start, stop in pieces:
        for name, slot in slots.items():
            first, last = max(slot.start, start), min(slot.stop, stop)
            if first < last:
                local[name] = replace(slot, start=low + first - start, stop=low + last - start)
        low += stop - start
    return local
