"""Records how a user's layer was constructed, so that a saved model can construct it again."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass, field
from functools import wraps
from typing import cast

ATTRIBUTE = "_mpidl_construction"


@dataclass
class LayerConstruction:
    """The origin of one layer object.

    Attributes:
        call: The positional and keyword arguments of its constructor; None if they are unknown.
        attributes: Its attributes when it joined a model, before any pass could change them.
    """

    call: tuple[tuple[object, ...], dict[str, object]] | None = None
    attributes: dict[str, object] = field(default_factory=dict)

    # An argument such as an open file must not keep a layer from being copied or pickled.
    def __deepcopy__(self, memo: dict[int, object]) -> LayerConstruction:
        try:
            return LayerConstruction(deepcopy(self.call, memo), deepcopy(self.attributes, memo))
        except Exception:
            return LayerConstruction()

    def __reduce__(self) -> tuple[type, tuple[()]]:
        return LayerConstruction, ()


def construction_of(layer: object) -> LayerConstruction:
    """Return what has been recorded for a layer."""
    return vars(layer).get(ATTRIBUTE) or LayerConstruction()


def record_calls(constructor: Callable[..., None]) -> Callable[..., None]:
    """Wrap `__init__`, so that it records its arguments unless a subclass calls it."""

    @wraps(constructor)
    def construct(self: object, /, *args: object, **kwargs: object) -> None:
        constructor(self, *args, **kwargs)
        if cast(object, type(self).__init__) is construct:
            vars(self)[ATTRIBUTE] = LayerConstruction((args, kwargs))

    return construct


def record_attributes(layer: object) -> None:
    """Record the present attributes of a layer."""
    attributes = {name: value for name, value in vars(layer).items() if name != ATTRIBUTE}
    vars(layer)[ATTRIBUTE] = LayerConstruction(construction_of(layer).call, attributes)
