"""Records how a user's layer was constructed, so that a saved model can construct it again."""

from __future__ import annotations

import copy
import weakref
from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass, field
from functools import wraps
from operator import is_
from typing import TypeVar, cast

import numpy as np

ATTRIBUTE = "_mpidl_construction"
MAX_ARRAY_BYTES = 64 << 20  # the metadata of a checkpoint is read and broadcast whole
MAX_DEPTH = 32  # of the containers that are searched for larger arrays
T = TypeVar("T")


@dataclass(frozen=True)
class OversizedArray:
    """Stands for an array that no file can store, so that a record does not keep it alive."""

    shape: tuple[int, ...]
    dtype: str


def _without_large_arrays(root: T) -> T:
    """Return `root` itself, or a copy if its lists, tuples and dicts hold an oversized array."""
    results: dict[int, object] = {}  # by `id`, since containers may refer to each other

    def visit(value: object, depth: int) -> object:
        if type(value) is np.ndarray and value.nbytes > MAX_ARRAY_BYTES:
            return OversizedArray(value.shape, value.dtype.name)
        if type(value) not in (list, tuple, dict) or depth > MAX_DEPTH:
            return value
        assert isinstance(value, list | tuple | dict)
        if id(value) in results:
            return results[id(value)]
        results[id(value)] = value
        items = list(value.values() if isinstance(value, dict) else value)
        kept = [visit(item, depth + 1) for item in items]
        if all(map(is_, kept, items)):
            return value
        if isinstance(value, dict):
            results[id(value)] = dict(zip(value, kept, strict=True))
        else:
            results[id(value)] = type(value)(kept)
        return results[id(value)]

    result = visit(root, 0)
    results.clear()  # `visit` refers to itself, so only the garbage collector would free this
    return cast(T, result)


@dataclass
class LayerConstruction:
    """The origin of one layer object.

    Attributes:
        call: The positional and keyword arguments of its constructor; None if they are unknown.
        attributes: Its attributes when it joined a model, before any pass could change them.
        reported: The kind and the name of each value of which a save has warned.
    """

    call: tuple[tuple[object, ...], dict[str, object]] | None = None
    attributes: dict[str, object] = field(default_factory=dict)
    reported: set[tuple[str, str]] = field(default_factory=set)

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
            _remember(self, LayerConstruction(_without_large_arrays((args, kwargs))))

    kind.__init__ = construct  # type: ignore[misc]
    for name in ("__copy__", "__deepcopy__"):
        if not hasattr(kind, name):
            setattr(kind, name, _copy_layer)


def record_attributes(layer: object) -> None:
    """Record the present attributes of a layer."""
    attributes = {name: value for name, value in vars(layer).items() if name != ATTRIBUTE}
    attributes = _without_large_arrays(attributes)
    vars(layer)[ATTRIBUTE] = LayerConstruction(construction_of(layer).call, attributes)
    _unbound.pop(id(layer), None)
