"""Copies a language model to another backend."""

from __future__ import annotations

from typing import Any

import numpy as np

from mpidl.models.architectures import gpt
from mpidl.nn import Model
from tests.support.generation.tiny_gpt import LENGTH, VOCABULARY


def copy_to(ops: Any, source: Model) -> Model:
    copy = Model(gpt((LENGTH,), VOCABULARY, width=32, depth=2, heads=4), (LENGTH,), ops)
    copy.parameters.values[...] = ops.to_device(np.array(source.parameters.values))
    return copy
