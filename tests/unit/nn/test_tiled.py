"""Without a given margin, tiles give the result of the whole sample, or an error."""

import numpy as np
import pytest

import mpidl
from mpidl.errors import ConfigError
from mpidl.nn import Conv2D, ConvTranspose2D, MaxPool2D, Model, ReLU
from mpidl.nn.layers.tiled import Tiled
from tests.support.raising import raises


def build(depth, space):
    layers = [layer for _ in range(depth) for layer in (Conv2D(4, 3, pad=1), ReLU())]
    model = Model(layers[:-1], (*space, 1), mpidl.create_ops("numpy"))
    model.parameters.initialize(0)
    return model


@pytest.mark.parametrize("depth", [1, 3, 5])
def test_the_margin_covers_the_receptive_field(depth):
    space, size = (30, 23), (12, 16)
    x = np.random.default_rng(0).normal(size=(2, *space, 1)).astype(np.float32)
    tiled = Tiled(build(depth, size), space, size, None)
    np.testing.assert_allclose(tiled.forward(x)[0], build(depth, space).forward(x)[0], atol=1e-5)


@pytest.mark.parametrize("size", [16, 20, 24, 40])
def test_tiles_begin_at_multiples_of_the_pooling_factor(size):
    def pooled(length):
        layers = [
            Conv2D(4, 3, pad=1),
            MaxPool2D(4),
            ConvTranspose2D(4, 4, stride=4),
            Conv2D(1, 3, pad=1),
        ]
        model = Model(layers, (length, 8, 1), mpidl.create_ops("numpy"))
        model.parameters.initialize(0)
        return model

    x = np.random.default_rng(0).normal(size=(2, 100, 8, 1)).astype(np.float32)
    tiled = Tiled(pooled(size), (100, 8), (size, 8), None)
    np.testing.assert_allclose(tiled.forward(x)[0], pooled(100).forward(x)[0], atol=1e-5)


def test_a_tile_that_is_too_small():
    with raises(ConfigError, setting="data.tile_margin"):
        _ = Tiled(build(4, (8, 8)), (8, 20), (8, 8), None).margins
    assert Tiled(build(4, (8, 8)), (8, 8), (8, 8), None).margins == (1, 1)
