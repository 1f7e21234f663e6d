"""Backward passes that add to the parameter gradients, or leave them unchanged."""

import numpy as np
import pytest

from mpidl import nn
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.errors import ConfigError
from tests.support.models.layers import LAYERS


def test_an_unrolled_solver_equals_pytorch(ops, rng):
    torch = pytest.importorskip("torch")
    layers = [nn.Dense(5, activation="tanh"), nn.Dense(3)]
    model = nn.Model(layers, (3,), ops, dtype=np.float64, input_gradient=True)
    parameters = model.parameters
    parameters.initialize(0)
    w1, b1, w2, b2 = tensors = [
        torch.tensor(ops.to_host(parameters.value(name)), requires_grad=True)
        for name in parameters.slots
    ]
    start = rng.normal(size=(4, 3))
    u, reference, passes = ops.to_device(start), torch.tensor(start), []
    for _ in range(3):
        tendency, backward = model.forward(u, train=True)
        passes.append(backward)
        u = u + 0.5 * tendency
        reference = reference + 0.5 * (torch.tanh(reference @ w1 + b1) @ w2 + b2)
    reference.square().sum().backward()
    sent = np.zeros(parameters.length)

    def send(start, stop):
        sent[start:stop] = ops.to_host(parameters.gradients[start:stop])

    du = 2 * u
    for step in (2, 1, 0):
        du = du + passes[step](0.5 * du, None if step else send, accumulate=step < 2)
    np.testing.assert_array_equal(sent, ops.to_host(parameters.gradients))
    for slot, tensor in zip(parameters.slots.values(), tensors, strict=True):
        np.testing.assert_allclose(slot.view(sent), tensor.grad, atol=1e-12)


@pytest.mark.parametrize("name", LAYERS)
def test_each_layer_accumulates_and_preserves(name, rng):
    make, shape = LAYERS[name]
    layers = make()
    layers = [layers] if isinstance(layers, nn.Layer) else layers
    model = nn.Model(layers, shape, NumpyOps(), input_gradient=True)
    model.parameters.initialize(0)
    model.runtime.sample_weight = 0.0
    x = rng.normal(size=(3, *shape))
    dy = rng.normal(size=(3, *model.output_shape)).astype(np.float32)

    def run_pass(**mode):
        model.runtime.key = 0, 0, 0  # the same dropout masks
        return model.forward(x, train=True)[1](dy, **mode)

    dx = run_pass()
    once = model.parameters.gradients.copy()
    run_pass(accumulate=True)
    alone = run_pass(parameter_gradients=False)
    np.testing.assert_allclose(alone, dx, atol=1e-5)
    np.testing.assert_allclose(model.parameters.gradients, 2 * once, atol=1e-4)


def test_an_overlapping_pass_must_choose_to_add_or_to_replace():
    model = nn.Model([nn.Dense(1)], (2,), NumpyOps())
    first, second, third = [model.forward(np.ones((1, 2)), train=True)[1] for _ in range(3)]
    first(np.ones((1, 1)))
    with pytest.raises(ConfigError, match="accumulate=True"):
        second(np.ones((1, 1)))
    third(np.full((1, 1), 3.0), accumulate=False)
    assert model.parameters.gradient("dense1.bias") == 3
