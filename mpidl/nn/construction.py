"""Records how a user's layer was constructed, so that a saved model can construct it again."""

from __future__ import annotations

import copy
import weakref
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


# By the `id` of a layer that has not joined a model. Until then, programs may take `vars(layer)`
# for its settings, so the record cannot be an attribute.
_unbound: dict[int, LayerConstruction] = {}


def _remember(layer: object, construction: LayerConstruction) -> None:
    _unbound[id(layer)] = construction
    weakref.finalize(layer, _unbound.pop, id(layer), None)


def _copy_layer(layer: object, memo: dict[int, object] | None = None) -> object:
    """Copy a layer in Python's default way, with its record. With `memo`, the copy is deep."""
    clone = copy._reconstruct(layer, memo, *layer.__reduce_ex__(4))  # type: ignore[attr-defined]
    if construction := _unbound.get(id(layer)):
        _remember(clone, construction if memo is None else deepcopy(construction, memo))
    return clone


def construction_of(layer: object) -> LayerConstruction:
    """Return what has been recorded for a layer."""
    return _unbound.get(id(layer)) or vars(layer).get(ATTRIBUTE) or LayerConstruction()


def record_calls(kind: type) -> None:
    """Wrap `__init__`, so that it records its arguments unless a subclass calls it."""
    constructor: Callable[..., None] = kind.__init__  # type: ignore[misc]

    @wraps(constructor)
    def construct(self: object, /, *args: object, **kwargs: object) -> None:
        constructor(self, *args, **kwargs)
        if cast(object, type(self).__init__) is construct:
            _remember(self, LayerConstruction((args, kwargs)))

    kind.__init__ = construct  # type: ignore[misc]
    for name in ("__copy__", "__deepcopy__"):
        if not hasattr(kind, name):
            setattr(kind, name, _copy_layer)


def record_attributes(layer: object) -> None:
    """Record the present attributes of a layer."""
    attributes = {name: value for name, value in vars(layer).items() if name != ATTRIBUTE}
    vars(layer)[ATTRIBUTE] = LayerConstruction(construction_of(layer).call, attributes)
    _unbound.pop(id(layer), None)
