"""Tied parameters: an embedding that the outputs use too."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.errors import ConfigError, ShapeError
from mpidl.models import build_layers
from mpidl.nn import Dense, Embedding, Layer, LayerNorm, Model, Recompute, Residual
from mpidl.testing import check_gradients

VOCABULARY, WIDTH, TOKENS = 7, 6, (5,)


def two_heads() -> list[Layer]:
    """The embedding is used a second time in the middle, and there inside other layers."""
    tokens = Embedding(VOCABULARY, WIDTH)
    inside = [Dense(VOCABULARY, tied=tokens), Dense(WIDTH)]
    return [tokens, Recompute(Residual(inside)), LayerNorm(), Dense(VOCABULARY, tied=tokens)]


@pytest.mark.ci("two_heads")
@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [
        lambda: build_layers("gpt", TOKENS, VOCABULARY, {"size": "tiny", "tied": True}),
        lambda: build_layers(
            "gpt", TOKENS, VOCABULARY, {"size": "tiny", "tied": True, "recompute": True}
        ),
        two_heads,
    ],
)
def test_gradients_of_all_users_are_added(make: Any, rng: np.random.Generator) -> None:
    check_gradients(make(), TOKENS, inputs=rng.integers(0, VOCABULARY, (3, *TOKENS)), rtol=1e-4)


@pytest.mark.ci
def test_a_tied_model_is_one_with_two_equal_matrices(rng: np.random.Generator) -> None:
    free, tied = (
        Model(build_layers("gpt", TOKENS, 11, {"size": "tiny", "tied": on}), TOKENS, NumpyOps())
        for on in (False, True)
    )
    free.parameters.initialize(1)
    table = free.parameters.value("embedding1.weight")
    free.parameters.value("dense1.weight")[...] = table.T
    assert free.parameters.count - tied.parameters.count == table.size
    for key in tied.parameters.slots:
        tied.parameters.value(key)[...] = free.parameters.value(key)
    x, found = rng.integers(0, 11, (4, *TOKENS)), []
    dy = rng.standard_normal((4, *TOKENS, 11)).astype(np.float32)
    final: list[tuple[int, int]] = []
    for model in (free, tied):
        for _ in range(2):  # nothing is left of the pass before
            y, backward = model.forward(x, train=True)
            final.clear()
            found.append(y.copy())
            backward(dy.copy(), lambda start, stop: final.append((start, stop)))
    np.testing.assert_allclose(found[2], found[0], rtol=1e-5, atol=1e-5)
    wanted = free.parameters.gradient("embedding1.weight").copy()
    wanted += free.parameters.gradient("dense1.weight").T
    own = tied.parameters.gradient("embedding1.weight")
    np.testing.assert_allclose(own, wanted, rtol=1e-4, atol=1e-4)
    slot = tied.parameters.slots["embedding1.weight"]
    assert [start <= slot.start < stop for start, stop in final] == [False] * (len(final) - 1) + [
        True
    ], "the gradient leaves once, when the embedding has added its part"


def test_what_cannot_be_tied_is_refused() -> None:
    tokens = Embedding(VOCABULARY, WIDTH)
    with pytest.raises(ConfigError, match=r"8 outputs.*7 tokens"):
        Dense(8, tied=tokens)
    for layers in ([Dense(VOCABULARY, tied=tokens)], [Embedding(3, WIDTH), Dense(7, tied=tokens)]):
        with pytest.raises(ConfigError, match=r"dense1.*tied.*earlier"):
            Model(layers, (5, WIDTH) if len(layers) == 1 else TOKENS, NumpyOps())
    known = Model([tokens, Dense(VOCABULARY, tied=tokens)], TOKENS, NumpyOps())
    with pytest.raises(ConfigError, match="another model"):
        Model([Embedding(VOCABULARY, WIDTH), Dense(VOCABULARY, tied=tokens)], TOKENS, NumpyOps())
    del known
    with pytest.raises(ShapeError, match="width 6"):
        layers = [tokens, Dense(4), Dense(VOCABULARY, tied=tokens)]
        Model(layers, TOKENS, NumpyOps())
