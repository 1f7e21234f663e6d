"""Deprecated model functions of earlier releases."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from mpidl.models import MODELS, build_layers
from mpidl.nn import Layer

SIZES = {name: MODELS[name].sizes for name in MODELS}
_OPTIONS = {"synchronised": "synchronized"}


def layers_of(
    name: str, input_shape: tuple[int, ...], classes: int, options: Mapping[str, Any]
) -> list[Layer]:
    """Call `build_layers`, accepting deprecated option names."""
    known = {_OPTIONS.get(key, key): value for key, value in options.items()}
    return build_layers(name, input_shape, classes, known)
