"""Constructs the layers of a stored description, which is untrusted input."""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from itertools import chain, islice
from typing import cast

from mpidl import nn
from mpidl.assembly.build import Divide
from mpidl.assembly.handbuilt.layers import MANAGED, describe_network, find_value_difference
from mpidl.assembly.handbuilt.values import decode_argument
from mpidl.backend import Ops
from mpidl.backend.contract.basic import Nonlinearity
from mpidl.base.usercode.allowed import NO_CHECKSUM, find_code
from mpidl.base.usercode.code import explain
from mpidl.checkpoint.file.format import Meta
from mpidl.checkpoint.file.network import StoredLayer, StoredNetwork
from mpidl.checkpoint.snapshot.run_arrays import locate_slots
from mpidl.errors import CheckpointError, ConfigError, MpidlError, ShapeError
from mpidl.nn.layer import FLAG_ATTRIBUTES
from mpidl.task import Task

LayerClasses = Sequence[type[nn.Layer]]
SAME_CODE = "use the layer classes and the version of mpidl that wrote this file"


def _find_class(stored: StoredLayer, classes: LayerClasses) -> type[nn.Layer]:
    name = stored.class_name
    given = {kind.__name__: kind for kind in classes}
    remedy = f"pass the class: mpidl.load_model(FILE, layers=[{name}])"
    if not stored.is_custom:
        kind = getattr(nn, name) if name in nn.__all__ else None
    elif name in given:
        kind = given[name]
    elif stored.code is None:
        what = f"the source of the class {name} is unknown"
        raise ConfigError(what, where=f"layer {stored.name}", remedy=remedy)
    else:
        reference, checksum = stored.code
        try:  # an empty checksum would count as the user's consent
            kind = find_code(reference, checksum or NO_CHECKSUM, f"layer {stored.name}").load()
        except ConfigError as error:
            raise error.replace(remedy=f"{remedy}; or {error.remedy}") from None
    if not (isinstance(kind, type) and issubclass(kind, nn.Layer)):
        raise TypeError(f"{name} is not a layer class")
    return kind


def _restore_attributes(layer: nn.Layer, stored: StoredLayer) -> None:
    for name, tree in (stored.attributes | stored.state).items():
        value = decode_argument(tree, int)
        if not type(layer).__module__.startswith("mpidl.") and name not in MANAGED:
            vars(layer)[name] = value
        elif isinstance(layer, nn.Residual) and name == "ramp":
            layer.ramp = Nonlinearity._make(cast(tuple[object, ...], value))
        elif name == "takes_ids":
            layer.takes_ids = bool(value)
        else:
            raise ValueError(f"{stored.name} has the unknown attribute {name!r}")


def construct_layers(network: StoredNetwork, classes: LayerClasses) -> list[nn.Layer]:
    """Return new objects for the outermost layers."""
    built: dict[int, nn.Layer] = {}

    def construct(index: int) -> nn.Layer:
        if index in built:  # such as a tied embedding
            return built[index]
        stored = network.layers[index]
        kind = _find_class(stored, classes)
        call = inspect.signature(kind).bind_partial()
        for name, tree in stored.arguments.items():
            if name not in call.signature.parameters:
                raise TypeError(f"{stored.class_name} has no argument {name!r}")
            call.arguments[name] = decode_argument(tree, construct)
            if name in FLAG_ATTRIBUTES and not stored.is_custom:  # a file may have any true value
                call.arguments[name] = bool(call.arguments[name])
        layer = built[index] = kind(*call.args, **call.kwargs)
        # Repeated references could otherwise describe a tree of exponential size.
        if any(islice(layer.walk(), len(network.layers), None)):
            raise ValueError(f"{stored.name} has more layers than the model")
        return layer

    top = list(map(construct, network.top))
    layers = chain.from_iterable(layer.walk() for layer in top)
    for layer, stored in zip(layers, network.layers, strict=True):
        if type(layer).__name__ != stored.class_name:
            raise TypeError(f"{stored.name} must be a {stored.class_name}")
        _restore_attributes(layer, stored)
    return top


def rebuild_network(
    meta: Meta, task: Task, ops: Ops, classes: LayerClasses = (), divide: Divide | None = None
) -> nn.Model:
    """Build the model of `meta.network` for the samples of a task, without its weights.

    Raises:
        CheckpointError: The description is invalid, or the layers differ from the saved ones.
        ConfigError: The class of a user's layer is missing, or is not allowed to run.
        ShapeError: The model does not support the task's grid size.
    """
    network = meta.network
    assert network is not None
    task = task.for_model()
    shape = task.input_shape
    precision = "float64" if meta.config["train"].get("precision") == "float64" else "float32"
    try:
        layers = construct_layers(network, classes)
        part = None
        if divide is not None:
            layers, part = divide(layers, shape, {}, ops)
        model = nn.Model(layers, shape, ops, dtype=precision, frozen=tuple(meta.frozen), part=part)
    except MpidlError:
        raise
    except Exception as error:
        what = f"the saved layers cannot be constructed: {explain(error)}"
        raise CheckpointError(what, remedy=SAME_CODE) from error
    model.runtime.precision = precision
    model.parameters._mark_all_set()  # the caller loads them
    if divide is None and (difference := _find_mismatch(model, network, meta)):
        if shape != network.input_shape:
            what = f"the model does not support samples of shape {shape}: {difference}"
            raise ShapeError(what, remedy=f"use samples of shape {network.input_shape}")
        raise CheckpointError(f"the rebuilt model differs: {difference}", remedy=SAME_CODE)
    return model


def _find_mismatch(model: nn.Model, network: StoredNetwork, meta: Meta) -> str:
    layout = locate_slots(model.parameters.whole)
    for name in layout | meta.parameters:
        if layout.get(name) != meta.parameters.get(name):
            return f"the parameter {name} has another shape or position"
    if any(layer.is_custom for layer in network.layers):  # which may construct built-in layers
        for ours, theirs in zip(describe_network(model).layers, network.layers, strict=True):
            if not ours.is_custom and (difference := find_value_difference(ours, theirs)):
                return difference
    return ""
