"""Fusion of neighboring layers: when it happens, and that it changes no gradient."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.nn import (
    Activation,
    BatchNorm,
    Clip,
    Conv2D,
    Dense,
    Flatten,
    Layer,
    MaxPool2D,
    Model,
    Recompute,
    ReLU,
    Residual,
    Sequential,
)


def is_fused(layers: list[Layer]) -> bool:
    flags = [layer.relu_gradient_is_fused for layer in layers if isinstance(layer, Conv2D)]
    other = [layer.applies_relu_gradient for layer in layers if isinstance(layer, MaxPool2D)]
    assert flags == other
    return flags[0]


@pytest.mark.parametrize(
    ("conv", "pool", "fused"),
    [
        (lambda: Conv2D(3, relu=True), lambda: MaxPool2D(2), True),
        (lambda: Conv2D(3), lambda: MaxPool2D(2), False),
        (lambda: Conv2D(3, relu=True), lambda: MaxPool2D(3, stride=2), False),
        (lambda: Conv2D(3, relu=True), lambda: MaxPool2D(2, pad=1), False),
    ],
)
@pytest.mark.parametrize("nested", [False, True])
def test_a_pool_applies_the_gradient_of_a_relu_before_it(
    ops: Any, conv: Any, pool: Any, fused: bool, nested: bool, rng: np.random.Generator
) -> None:
    x, gradients = rng.standard_normal((3, 8, 6, 2)), []
    for apart in (False, True):
        layers = [conv(), pool()]
        inner: list[Layer] = [layers[0], Sequential([layers[1]])] if apart else layers
        model = Model(
            [*([Sequential(inner)] if nested else inner), Flatten(), Dense(2)],
            x.shape[1:],
            ops,
            dtype=np.float64,
        )
        assert is_fused(layers) == (fused and not apart)
        model.parameters.initialize(1)
        y, backward = model.forward(ops.to_device(x), train=True)
        backward(y * 0 + 1)
        gradients.append(ops.to_host(model.parameters.gradients).copy())
    np.testing.assert_array_equal(*gradients)


def test_layers_of_a_model_that_is_gone_are_not_fused_any_more(ops: Any) -> None:
    conv, pool = Conv2D(3, relu=True), MaxPool2D(2)
    model = Model([conv, pool], (4, 4, 1), ops)
    assert is_fused([conv, pool])
    del model
    Model([conv, ReLU(), pool], (4, 4, 1), ops)
    assert not is_fused([conv, pool])


def test_a_pass_that_ends_before_the_pool_has_the_gradient_of_the_relu(
    ops: Any, rng: np.random.Generator
) -> None:
    x, gradients = ops.to_device(rng.standard_normal((2, 4, 4, 2)).astype(np.float32)), []
    for pool in ([MaxPool2D(2)], []):
        model = Model([Conv2D(3, relu=True), *pool], (4, 4, 2), ops)
        model.parameters.initialize(1)
        y, backward = model.forward(x, train=True, until="conv2d1")
        backward(y * 0 + 1)
        gradients.append(ops.to_host(model.parameters.gradients).copy())
    np.testing.assert_array_equal(*gradients)


class Doubling:
    def forward(self, x, *, train):
        y, backward = super().forward(x, train=train)
        return 2 * y, lambda dy: backward(2 * dy)


class DoubledNorm(Doubling, BatchNorm):
    pass


class DoubledClip(Doubling, Clip):
    pass


@pytest.mark.ci
@pytest.mark.parametrize("norm", [BatchNorm, DoubledNorm])
@pytest.mark.parametrize("activation", [lambda: Activation("silu"), Clip, DoubledClip])
def test_fusion_into_a_norm_respects_subclasses_and_the_last_layer(norm, activation, rng):
    """A norm that is alone in a `Recompute` block cannot be fused with anything."""
    x, results = rng.standard_normal((9, 4)), []
    for wrap in (lambda layer: layer, Recompute):
        layers = [
            Dense(4),
            wrap(norm()),
            activation(),
            Residual([Dense(4), wrap(norm())], relu=True),
        ]
        model = Model(layers, (4,), NumpyOps(), dtype=np.float64)
        model.parameters.values[...] = np.random.default_rng(0).standard_normal(
            model.parameters.length
        )
        before_activation = model.forward(x, train=True, until=layers[1].name)[0].copy()
        y, backward = model.forward(x, train=True)
        backward(np.cos(y), None)
        results.append((before_activation, y, model.parameters.gradients))
    for fused, apart in zip(*results, strict=True):
        np.testing.assert_allclose(fused, apart, atol=1e-10)
