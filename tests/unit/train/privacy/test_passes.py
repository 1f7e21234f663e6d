"""Clipping by sample: equal to the definition, in one pass or in many."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from mpidl.nn import (
    Conv1D,
    Conv2D,
    CrossEntropy,
    Dense,
    Dropout,
    Embedding,
    Flatten,
    LayerNorm,
    MaxPool2D,
    Model,
    Residual,
)
from mpidl.train.privacy.passes import ClippedPasses, can_measure


def tied() -> list[Any]:
    """An embedding whose weight is that of the outputs too."""
    tokens = Embedding(3, 5)
    return [tokens, Dense(3, tied=tokens)]


MODELS: dict[str, tuple[Callable[[], list[Any]], tuple[int, ...]]] = {
    "dense": (lambda: [Dense(16, relu=True), Dense(8, activation="gelu"), Dense(3)], (5,)),
    "conv": (
        lambda: [
            Conv2D(4, relu=True),
            MaxPool2D(2),
            Conv2D(6, groups=2, bias=False),
            Flatten(),
            Dense(3),
        ],
        (8, 8, 1),
    ),
    "residual": (
        lambda: [Conv2D(4), Residual([Conv2D(4, relu=True), Conv2D(4)]), Flatten(), Dense(3)],
        (4, 4, 2),
    ),
    "series": (lambda: [Conv1D(4), Dense(6, relu=True), Flatten(), Dense(3)], (7, 2)),
    "tied": (tied, (4,)),
    "layer norm": (lambda: [Dense(16, relu=True), LayerNorm(), Dense(3)], (5,)),
}
SAMPLES, BATCH = 6, 10


def definition(model: Model, loss: Any, x: Any, y: Any, clip: float) -> Any:
    """Sum of the clipped gradients of single samples over the batch (Abadi et al., 2016)."""
    total = np.zeros(model.parameters.length)
    for index in range(len(y)):
        outputs, backward = model.forward(x[index : index + 1], train=True)
        backward(loss(outputs, y[index : index + 1], 1).gradient, None)
        own = model.ops.to_host(model.parameters.gradients).astype(np.float64)
        total += own * min(1, clip / np.linalg.norm(own))
    return total / BATCH


def make(name: str, ops: Any, rng: Any) -> tuple[Model, Any, Any, Any]:
    layers, shape = MODELS[name]
    model = Model(layers(), shape, ops)
    model.parameters.initialize(3)
    x = rng.standard_normal((SAMPLES, *shape)).astype(np.float32)
    if model.takes_ids:
        x = rng.integers(0, 3, x.shape)
    y = rng.integers(0, 3, (SAMPLES, *model.output_shape[:-1]))
    return model, CrossEntropy(ops), ops.to_device(x), ops.to_device(y)


@pytest.mark.ci("c-series-100.0")
@pytest.mark.slow
@pytest.mark.parametrize("clip", [0.3, 1.5, 100.0])
@pytest.mark.parametrize("name", list(MODELS))
def test_the_sum_is_that_of_clipped_samples(name: str, clip: float, ops: Any, rng: Any) -> None:
    model, loss, x, y = make(name, ops, rng)
    assert can_measure(model) == (name not in ("layer norm", "tied"))
    wanted = definition(model, loss, x, y, clip)
    ready: list[tuple[int, int]] = []
    passes = ClippedPasses(model, loss, clip=clip, batch=BATCH)
    sums = passes.run(x, y, 1, lambda start, stop: ready.append((start, stop)))
    found = ops.to_host(model.parameters.gradients)
    np.testing.assert_allclose(found, wanted, rtol=2e-4, atol=2e-6)
    assert ready == [(0, model.parameters.length)]
    result = loss(model.forward(x)[0], y, 1)
    assert sums.total == pytest.approx(result.total, rel=1e-5) and sums.correct == result.correct


@pytest.mark.ci
def test_no_sample_counts_for_more_than_its_share(ops: Any, rng: Any) -> None:
    """Adding a sample, however large, changes the sum by clip / batch at most."""
    model, loss, x, y = make("conv", ops, rng)
    x[0] *= 1e6
    passes, sums = ClippedPasses(model, loss, clip=0.5, batch=BATCH), []
    for first in (0, 1):
        passes.run(x[first:], y[first:], 1, None)
        sums.append(np.array(ops.to_host(model.parameters.gradients)))
    assert np.linalg.norm(sums[0] - sums[1]) <= 0.5 / BATCH * (1 + 1e-4)


@pytest.mark.ci
def test_a_gradient_that_is_not_finite_does_not_count(ops: Any, rng: Any) -> None:
    model, loss, x, y = make("dense", ops, rng)
    passes = ClippedPasses(model, loss, clip=0.5, batch=BATCH)
    passes.run(x[1:], y[1:], 1, None)
    wanted = np.array(ops.to_host(model.parameters.gradients))
    x[0] = np.inf
    with np.errstate(all="ignore"):
        passes.run(x, y, 1, None)
    np.testing.assert_allclose(
        ops.to_host(model.parameters.gradients), wanted, rtol=1e-4, atol=1e-7
    )


def test_masks_of_samples_differ_where_they_pass_alone(rng: Any) -> None:
    from mpidl.backend.numpy_ops import NumpyOps

    model = Model([Dense(64), LayerNorm(), Dropout(0.5), Dense(3)], (5,), NumpyOps())
    model.parameters.initialize(3)
    seen = []
    forward = model.forward

    def watched(x: Any, **options: Any) -> Any:
        seen.append(model.runtime.key)
        return forward(x, **options)

    model.forward = watched  # type: ignore[method-assign]
    x = np.repeat(rng.standard_normal((1, 5)), 4, axis=0).astype(np.float32)
    passes = ClippedPasses(model, CrossEntropy(model.ops), clip=1, batch=4)
    passes.run(x, np.zeros(4, np.int64), 1, None)
    assert len(set(seen)) == 4
