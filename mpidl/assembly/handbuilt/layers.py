"""Describes the layers of a model, and compares two descriptions.

A built-in layer is described by its present attributes, so that an edit such as `layer.rate = 0`
is saved. A user's layer is described by the call of its constructor and by its plain attributes,
such as a random projection that the constructor has drawn.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from itertools import zip_longest
from textwrap import shorten

import numpy as np
from msgspec.structs import replace

from mpidl import nn
from mpidl.assembly.handbuilt.values import decode_argument, encode_argument
from mpidl.checkpoint.file.network import MAX_LAYERS, StoredLayer, StoredNetwork
from mpidl.comm.transport import is_device
from mpidl.nn.construction import ATTRIBUTE, construction_of
from mpidl.nn.layer import is_builtin, read_layer_arguments

Values = dict[str, object]
# The attributes that a model or a container sets
MANAGED = frozenset(
    {"name", "number", "workspace_name", "needs_input_gradient", "is_frozen", "parts", ATTRIBUTE}
    | {"ops", "parameters", "runtime", "takes_ids", "recordable", "_keeps_dy", "_needed"}
    | {"feeds_dense", "rectifies", "relu_gradient_is_fused", "applies_relu_gradient"}
    | {"_has_custom_code"}
)


def _reject_layer(layer: nn.Layer) -> int:
    raise TypeError("the constructor restores references to layers")


def _encode_attributes(layer: nn.Layer) -> tuple[Values, Values]:
    """Return `attributes` and `state` of a user's layer."""
    initial = construction_of(layer).attributes
    attributes: Values = {}
    state: Values = {}
    for name, value in vars(layer).items():
        is_cache = name.startswith("_") and (initial.get(name) is None or type(value) is dict)
        if name in MANAGED or is_cache:
            continue
        if is_device(initial.get(name)):
            raise ValueError(f"{name} must be a NumPy array; copy it to the GPU in `bind`")
        is_constant = name in initial and initial[name] is value
        target = attributes if is_constant and not isinstance(value, list | dict | set) else state
        try:
            target[name] = encode_argument(value, _reject_layer)
        except TypeError:  # such as a function, which the constructor sets again
            continue
    return attributes, state


def describe_layer(layer: nn.Layer, index_of: Callable[[nn.Layer], int]) -> StoredLayer:
    """Describe one layer. `index_of` returns the number of a layer among its arguments."""
    stored = StoredLayer(str(layer.name), type(layer).__name__, not is_builtin(layer))
    is_internal = stored.is_custom and type(layer).__module__.startswith("mpidl.")
    if is_internal or (not stored.is_custom and "forward" in vars(layer)):
        return replace(stored, problem="its arguments do not determine what it computes")
    try:
        if stored.is_custom:
            attributes, state = _encode_attributes(layer)
            stored = replace(stored, attributes=attributes, state=state)
        elif isinstance(layer, nn.Residual) and layer.ramp is not None:
            stored.attributes["ramp"] = encode_argument(tuple(layer.ramp), index_of)
        elif isinstance(layer, nn.Embedding) and not layer.takes_ids:
            stored.attributes["takes_ids"] = False
        for name, value in read_layer_arguments(layer).items():
            stored.arguments[name] = encode_argument(value, index_of)
    except Exception as error:  # a user's object may raise anything, and a checkpoint must not fail
        return replace(stored, problem=str(error) or type(error).__name__)
    return stored


def describe_network(model: nn.Model) -> StoredNetwork:
    """Describe a model as far as possible. The result's `problem` names what is missing."""
    layers = list(model.walk())
    shape = tuple(map(int, model.input_shape))
    if len(layers) > MAX_LAYERS:
        return StoredNetwork((), (), shape, f"it has more than {MAX_LAYERS:,} layers")
    indices = {id(layer): index for index, layer in enumerate(layers)}
    top = tuple(indices[id(layer)] for layer in model.layers)
    # The other layers are created by the constructor of a user's layer.
    constructed = set(top)

    def index_of(layer: nn.Layer) -> int:
        if id(layer) not in indices:
            raise TypeError("an argument is a layer that `children` does not return")
        constructed.add(indices[id(layer)])
        return indices[id(layer)]

    stored = tuple(describe_layer(layer, index_of) for layer in layers)
    problems = [
        f"layer {layer.name} ({layer.class_name}): {layer.problem}"
        for index, layer in enumerate(stored)
        if layer.problem and index in constructed
    ]
    if type(model).forward is not nn.Model.forward:
        problems.append(f"{type(model).__name__} has its own forward method")
    if not model._is_whole:
        problems.append("this rank has only a part of its layers")
    return StoredNetwork(stored, top, shape, next(iter(problems), ""))


def checksum_network(model: nn.Model) -> str:
    """Return a checksum of a model's layers, with their arguments and constant attributes."""
    parts = [
        (layer.class_name, layer.arguments | {"synchronized": None}, layer.attributes)
        for layer in describe_network(model).layers
    ]
    return hashlib.sha256(ascii(parts).encode()).hexdigest()[:16]


def restore_layer_edits(model: nn.Model, saved: StoredNetwork) -> None:
    """Repeat what training has changed in the layers, such as a dropout rate or a counter.

    Args:
        saved: The later description of a model that was built like this one.
    """
    for layer, ours, theirs in zip(
        model.walk(), describe_network(model).layers, saved.layers, strict=False
    ):
        present, edited = ours.arguments, theirs.arguments
        if ours.is_custom:
            present, edited = ours.attributes | ours.state, theirs.attributes | theirs.state
        for name, tree in edited.items():
            if name == "synchronized" or present.get(name, tree) == tree:
                continue
            value, old = decode_argument(tree, int), vars(layer).get(name)
            if ours.is_custom:
                is_plain = not is_device(old)
            else:
                is_plain = isinstance(old, int | float) and isinstance(value, int | float)
            if is_plain:
                setattr(layer, name, value)


def _decode(tree: object) -> object:
    try:
        return decode_argument(tree, int)
    except Exception:  # a damaged value is shown as it is stored
        return tree


def _are_equal(left: object, right: object) -> bool:
    """Compare encoded values, such that 3 equals numpy.int64(3), and a list its tuple."""
    try:
        return left == right or np.array_equal(np.array(_decode(left)), np.array(_decode(right)))
    except ValueError:  # ragged
        return False


def find_layer_difference(built: StoredNetwork, saved: StoredNetwork) -> str:
    """Describe the first difference between a model and a saved one; "" if there is none."""
    for ours, theirs in zip_longest(built.layers, saved.layers):
        if ours is None or theirs is None or ours.class_name != theirs.class_name:
            here, there = (
                f"{layer.name} ({layer.class_name})" if layer else "no layer"
                for layer in (ours, theirs)
            )
            return f"the model has {here} where the file has {there}"
    for ours, theirs in zip(built.layers, saved.layers, strict=True):
        if difference := find_value_difference(ours, theirs):
            return difference
    return ""


def find_value_difference(ours: StoredLayer, theirs: StoredLayer) -> str:
    """Describe the first argument or attribute that both layers have, with different values."""
    for values, saved in ((ours.arguments, theirs.arguments), (ours.attributes, theirs.attributes)):
        for name, value in values.items():
            # An asynchronous strategy turns "synchronized" off, on several ranks only.
            if name in saved and name != "synchronized" and not _are_equal(value, saved[name]):
                here, there = (shorten(repr(_decode(tree)), 80) for tree in (value, saved[name]))
                return f"{name} of {ours.name} is {here} in the model, but {there} in the file"
    return ""
