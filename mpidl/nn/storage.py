"""Where the values and gradients of a model lie: the policy behind the flat buffers.

By default both lie whole in the memory of this rank (`WholeStorage`). Strategies that partition
the model bring a storage of their own (mpidl.sync.synchronous.zero).
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING

from mpidl.backend import Array

if TYPE_CHECKING:
    from mpidl.nn.specs import Slot


class Storage(ABC):
    """The memory that holds the parameter values and gradients of a model.

    The default is `WholeStorage`. ZeRO supplies a sharded implementation.

    Attributes:
        values: All parameter values, (n,). Empty if they are sharded.
        gradients: All gradients, (n,). Empty if they are sharded.
        message: The gradients followed by spare elements, as one contiguous array.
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
        """Return a collective block in which a rank may fail between passes."""
        return nullcontext()

    def enter(self, layer: str, *tied: str) -> None:
        """Prepare for a pass through a top-level layer.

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
