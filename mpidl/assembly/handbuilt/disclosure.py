"""Finds the state of a custom layer that a save drops, and warns of the data that it stores."""

from __future__ import annotations

import dis
import inspect
from collections.abc import Iterator
from functools import cache
from types import ModuleType

from msgspec.structs import replace

from mpidl import nn
from mpidl.assembly.handbuilt.layers import MANAGED, describe_layer
from mpidl.assembly.handbuilt.summaries import summarize_value
from mpidl.base.log import logger
from mpidl.checkpoint.file.network import StoredLayer, StoredNetwork
from mpidl.nn.construction import construction_of

LARGE_ARGUMENT = 1 << 20  # bytes


def disclose_custom_layers(model: nn.Model, network: StoredNetwork) -> None:
    """Log each finding once for a layer object, however often it is saved."""
    for layer, stored in zip(model.walk(), network.layers, strict=False):
        if not stored.is_custom:
            continue
        reported = construction_of(layer).reported
        title = f"layer {stored.name} ({stored.class_name})"
        dropped = [] if stored.problem else _list_dropped(layer, stored)
        caches = [name for name in dropped if name not in stored.summaries]
        if names := [name for name in caches if ("attribute", name) not in reported]:
            reported.update(("attribute", name) for name in names)
            logger.warning(
                f"{title} is saved without {', '.join(names)}, which its forward method assigns, "
                "as it would a cache\n  what to do: if later passes need these values, keep them "
                "as numbers or NumPy arrays, without a leading underscore"
            )
        for name, encoded in stored.arguments.items():
            if ("argument", name) in reported or (size := _count_bytes(encoded)) <= LARGE_ARGUMENT:
                continue
            reported.add(("argument", name))
            logger.warning(
                f"each saved file holds the argument {name!r} of {title}, with "
                f"{size / 2**20:.1f} MiB\n  what to do: if its readers must not get these data, "
                "pass the constructor only what it computes from them"
            )


def add_summaries(model: nn.Model, network: StoredNetwork) -> StoredNetwork:
    """Add a summary of each attribute that is not saved, with which a load verifies it."""
    layers = list(network.layers)
    for index, (layer, stored) in enumerate(zip(model.walk(), network.layers, strict=False)):
        if stored.is_custom and not stored.problem:
            names = [n for n in _list_dropped(layer, stored) if n not in _find_caches(type(layer))]
            summaries = {name: summarize_value(vars(layer)[name]) for name in names}
            layers[index] = replace(stored, summaries=summaries)
    return replace(network, layers=tuple(layers))


@cache
def _find_caches(kind: type) -> set[str]:
    """Return the attributes that `forward`, or a method that it calls, assigns or adds items to."""
    methods, caches = ["forward"], set()
    for method in methods:
        functions = (vars(base).get(method) for base in kind.__mro__)
        codes = [inspect.unwrap(each).__code__ for each in functions if inspect.isfunction(each)]
        for code in codes:
            codes += filter(inspect.iscode, code.co_consts)
            methods += [name for name in code.co_names if name not in methods]
            for step in dis.get_instructions(code):
                if step.opname == "STORE_ATTR":
                    caches.add(step.argval)
                elif step.opname == "STORE_SUBSCR" or step.argval == "setdefault":
                    caches.update(name for name in code.co_names if name.startswith("_"))
    return caches


def list_unsaved_attributes(model: nn.Model) -> Iterator[tuple[nn.Layer, str]]:
    """Yield the attributes that a custom layer's constructor has set and that cannot be saved.

    An attribute that starts as None, and a private dict, are caches of a pass.
    """
    for layer in model.walk():
        stored = describe_layer(layer, lambda argument: 0)
        for name in _list_dropped(layer, stored) if stored.is_custom else ():
            initial = construction_of(layer).attributes[name]
            if initial is not None and not (name.startswith("_") and type(initial) is dict):
                yield layer, name


def _list_dropped(layer: nn.Layer, stored: StoredLayer) -> list[str]:
    """Return the unsaved attributes, except those that a pass has created, and unchanged code."""
    saved = MANAGED.union(stored.attributes, stored.state)
    names = []
    for name, initial in construction_of(layer).attributes.items():
        value = vars(layer).get(name)
        if name in saved or value is None:
            continue
        is_replaced = initial is not None and value is not initial
        if is_replaced or not _is_code(value):
            names.append(name)
    return names


def _is_code(value: object) -> bool:
    """Return whether a value is a function, a module or a layer, or a collection of these."""
    items = [value]
    if isinstance(value, dict):
        items = list(value.values())
    elif isinstance(value, list | tuple):
        items = list(value)
    return all(callable(item) or isinstance(item, ModuleType | nn.Layer) for item in items)


def _count_bytes(encoded: object) -> int:
    """Return the size of the data in a result of `encode_argument`."""
    match encoded:
        case {"packed": str(text)}:
            return len(text) * 3 // 4  # base64
        case dict():
            return sum(map(_count_bytes, encoded.values()))
        case list():
            return sum(map(_count_bytes, encoded))
        case str():
            return len(encoded)
    return 8
