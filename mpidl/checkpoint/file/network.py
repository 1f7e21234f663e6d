"""The stored description of a model's layers; see `mpidl.assembly.handbuilt`."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec

MAX_LAYERS = 100_000


class StoredLayer(msgspec.Struct, frozen=True, omit_defaults=True):
    """One layer. Its values are encoded by `mpidl.assembly.handbuilt.values`.

    Attributes:
        name: Its name in the model.
        class_name: For a built-in layer, a name in `mpidl.nn`.
        arguments: The arguments of the constructor, by name.
        attributes: The attributes to set after construction.
        state: Like `attributes`, but training may change them, so they are never compared.
        code: For a user's class, its "file.py:Name" and checksum, if its source is known.
        problem: Why the layer cannot be constructed again, or "".
        summaries: Stand for the attributes that cannot be saved, which the constructor must set.
    """

    name: str
    class_name: str
    is_custom: bool = False
    arguments: dict[str, Any] = {}
    attributes: dict[str, Any] = {}
    state: dict[str, Any] = {}
    code: tuple[str, str] | None = None
    problem: str = ""
    summaries: dict[str, tuple[float, float]] = {}


class StoredNetwork(msgspec.Struct, frozen=True):
    """The layers of a model that a program has built itself.

    Attributes:
        layers: All layers, in the order of `Model.walk`.
        top: The indices of the outermost layers.
        problem: Why the model cannot be built again, or "".
        is_named: Whether the checkpoint's `[model]` section describes the same model.
        has_normalization: Whether the program has declared its fields and their normalization.
    """

    layers: Annotated[tuple[StoredLayer, ...], msgspec.Meta(max_length=MAX_LAYERS)]
    top: tuple[int, ...]
    input_shape: tuple[int, ...]
    problem: str = ""
    is_named: bool = False
    has_normalization: bool = False
