"""A tiny built-in language model and its prompts."""

from __future__ import annotations

from typing import Any

import numpy as np

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.generation import Sampling
from mpidl.models.architectures import gpt
from mpidl.nn import Model

LENGTH, VOCABULARY = 72, 41
GREEDY = Sampling(temperature=0)


def model(**options: Any) -> Model:
    layers = gpt((LENGTH,), VOCABULARY, **{"width": 32, "depth": 2, "heads": 4} | options)
    made = Model(layers, (LENGTH,), NumpyOps(1))
    rng = np.random.default_rng(0)
    made.parameters.values[...] = 0.3 * rng.standard_normal(made.parameters.values.shape)
    for name in ("weight", "positions"):  # texts that do not repeat one token for ever
        made.parameters.value(f"embedding1.{name}")[...] *= 8
    made.parameters.value("layer_norm1.bias")[...] = 0
    return made


MODEL = model()


def prompts(count: int, longest: int = 40) -> list[list[int]]:
    rng = np.random.default_rng(1)
    return [rng.integers(0, VOCABULARY, n).tolist() for n in rng.integers(1, longest, count)]
