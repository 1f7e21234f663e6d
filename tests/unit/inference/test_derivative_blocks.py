"""Derivatives in blocks equal those of the whole batch, and need a fixed amount of memory."""

import tracemalloc
from unittest.mock import Mock

import numpy as np
import pytest

import mpidl
from mpidl import nn
from mpidl.inference import derivatives
from mpidl.inference.chain import compiled
from mpidl.nn.layers.containers import as_layer
from tests.support.models.layers import LAYERS

pytestmark = pytest.mark.ci


def load(folder, layers, std=1.0):
    model = nn.Model(layers, (4,), mpidl.create_ops("numpy"))
    model.parameters.initialize(0)
    scaling = mpidl.Normalization(model, {"x": (0, 1)}, {"y": (0, std)})
    path = mpidl.save_model(folder / "model.h5", model, normalization=scaling)
    return mpidl.load_model(path, "numpy", layers=[Center])


class Center(nn.Layer):
    kind = "center"

    def output_shape(self, shape):
        return shape

    def forward(self, x, *, train):
        return x - x.mean(axis=0), lambda dy: dy - dy.mean(axis=0)


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(derivatives, "BLOCK_ELEMENTS", 64 * 16)
    monkeypatch.setattr(compiled, "_extension", None)  # test_chain.py compares it with this path


@pytest.mark.parametrize("count", [0, 1, 30, 64, 65, 150])
def test_against_the_formula_with_outputs_of_any_size(count, rng, tmp_path):
    std = np.array([1e-25, 1e25, 1])
    model = load(tmp_path, [nn.Dense(16), nn.Activation("tanh"), nn.Dense(3)], std)
    first, _, last = model.model.layers
    x, dy = rng.normal(size=(count, 4)), rng.normal(size=(count, 3))
    slopes = 1 - np.tanh(x @ first.value("weight") + first.value("bias")) ** 2
    expected = np.einsum("ih,nh,ho->noi", first.value("weight"), slopes, last.value("weight"))
    np.testing.assert_allclose(model.jacobian(x) / std[:, None], expected, atol=1e-5)
    gradient = np.einsum("noi,no->ni", expected, dy)
    np.testing.assert_allclose(model.gradient(x, dy / std), gradient, atol=1e-5)


def test_a_custom_layer_gets_the_whole_batch(rng, tmp_path):
    x, dy = rng.normal(size=(2, 1000, 4))
    gradient = load(tmp_path, [Center()]).gradient(x, dy)
    np.testing.assert_allclose(gradient, dy - dy.mean(axis=0), atol=1e-5)


@pytest.mark.parametrize("method", ["gradient", "jacobian"])
def test_ten_times_the_samples_need_the_same_memory(method, rng, tmp_path):
    def measure(count):
        model = load(tmp_path, [nn.Dense(16, activation="tanh"), nn.Dense(2)])
        x = rng.normal(size=(count, 4))
        tracemalloc.start()
        try:
            result = getattr(model, method)(x)
            return tracemalloc.get_traced_memory()[1] - result.nbytes
        finally:
            tracemalloc.stop()

    assert measure(1000) + 100_000 > measure(10_000)


def is_repeatable(name):
    layers = as_layer(LAYERS[name][0]()).walk()
    return derivatives.REPEATABLE.issuperset(map(type, layers))


@pytest.mark.parametrize("name", list(filter(is_repeatable, LAYERS)))
def test_each_row_of_a_jacobian_is_a_gradient(name, rng, tmp_path):
    """The rows share one forward pass, whose activations no backward pass may overwrite."""
    make, shape = LAYERS[name]
    model = nn.Model(
        [as_layer(make()), nn.Flatten(), nn.Dense(3)], shape, mpidl.create_ops("numpy")
    )
    model.parameters.initialize(0)
    loaded = mpidl.load_model(mpidl.save_model(tmp_path / "model.h5", model), "numpy")
    x = rng.normal(size=(70, *shape))
    expected = np.stack([loaded.gradient(x, row) for row in np.eye(3)], axis=1)
    np.testing.assert_allclose(loaded.jacobian(x), expected, atol=1e-6)


@pytest.mark.parametrize("is_classifier", [False, True])
@pytest.mark.parametrize("method", ["gradient", "jacobian"])
def test_each_sample_has_one_forward_pass(method, is_classifier, rng, tmp_path, monkeypatch):
    ops = mpidl.create_ops("numpy")
    model = nn.Model([nn.Dense(16)], (4,), ops)
    loss = nn.CrossEntropy(ops) if is_classifier else None
    loaded = mpidl.load_model(mpidl.save_model(tmp_path / "model.h5", model, loss=loss), ops)
    forward = Mock(wraps=ops.dense_forward)
    monkeypatch.setattr(ops, "dense_forward", forward)
    getattr(loaded, method)(rng.normal(size=(150, 4)))
    assert [len(call.args[0]) for call in forward.call_args_list] == [64, 64, 22]
