"""The arguments that have built a built-in model, which its list of layers carries."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from mpidl.nn.layer import Layer


@dataclass(frozen=True)
class Description:
    """The arguments from which a built-in model can be rebuilt.

    Attributes:
        name: The value of `model.name`.
        input_shape: Shape of one input sample.
    """

    name: str
    options: Mapping[str, Any]
    input_shape: tuple[int, ...]


class DescribedLayers(list[Layer]):
    """The list of layers of a built-in model, with the arguments that built it."""

    def __init__(self, layers: Iterable[Layer], description: Description) -> None:
        super().__init__(layers)
        self._original = tuple(self)
        self._description = description

    def description(self, input_shape: tuple[int, ...]) -> Description | None:
        """Return the `Description`, or None if the layers or the input shape have changed."""
        same = tuple(self) == self._original and input_shape == self._description.input_shape
        if same:
            return self._description
        return None


def find_description(layers: Sequence[Layer], input_shape: tuple[int, ...]) -> Description | None:
    """Return the description of a built-in model, or None for any other layers."""
    if isinstance(layers, DescribedLayers):
        return layers.description(input_shape)
    return None
