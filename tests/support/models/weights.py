"""Builds a model for tests of weight files."""

from __future__ import annotations

from typing import Any

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.models import build_layers
from mpidl.nn import Model


def make(name: str, shape: tuple[int, ...], classes: int, **options: Any) -> Model:
    model = Model(build_layers(name, shape, classes, options), shape, NumpyOps())
    model.parameters.initialize(1)
    return model
