"""Models in a program's own loop: auxiliary losses, copies and assignments."""

import copy

import numpy as np
import pytest

from mpidl import create_ops, nn, optim
from mpidl.backend.contract.basic import ACTIVATIONS
from mpidl.errors import ConfigError, ShapeError
from mpidl.nn.specs import INITIALIZERS
from tests.support.models.drawn_layers import BLOCKS, draw_batches, draw_model
from tests.support.raising import raises


class Penalty(nn.Layer):
    kind = "penalty"

    def output_shape(self, shape):
        return shape

    def forward(self, x, *, train):
        return x, lambda dy: dy + self.runtime.sample_weight


@pytest.mark.parametrize("has_comm", [False, True])
@pytest.mark.parametrize(
    ("divisors", "stated", "expected"),
    [([8], None, 1 / 8), ([8, 8], None, 1 / 8), ([8], 0.5, 0.5), ([], 1.0, 1.0)],
)
def test_a_layer_gets_the_divisor_of_the_loss(has_comm, divisors, stated, expected, context):
    ops = create_ops("numpy")
    comm = context if has_comm else None
    model = nn.Model([Penalty()], (1,), ops, input_gradient=True, comm=comm)
    if stated:
        model.runtime.sample_weight = stated
    for _ in range(2):
        y, backward = model.forward(np.zeros((1, 1)), train=True)
        for divisor in divisors:
            nn.MSELoss(ops)(y, y, divisor)
        assert backward(np.zeros_like(y)).item() == expected


@pytest.mark.parametrize("divisors", [[], [8, 4]])
def test_an_unknown_divisor_is_an_error(divisors):
    ops = create_ops("numpy")
    model = nn.Model([Penalty()], (1,), ops, input_gradient=True)
    y, backward = model.forward(np.zeros((1, 1)), train=True)
    for divisor in divisors:
        nn.MSELoss(ops)(y, y, divisor)
    with raises(ConfigError, option="runtime.sample_weight"):
        backward(np.zeros_like(y))


def test_an_unstated_weight_can_be_saved_and_restored():
    ops = create_ops("numpy")
    model = nn.Model([Penalty()], (1,), ops, input_gradient=True)
    weight = model.runtime.sample_weight
    assert type(weight) is float
    model.runtime.sample_weight = weight
    y, backward = model.forward(np.zeros((1, 1), np.float32), train=True)
    nn.MSELoss(ops)(y, y, 8)
    assert backward(np.zeros_like(y)).item() == 1 / 8


def test_the_generator_draws_all_layers():
    models = [draw_model(seed, create_ops("numpy"))[0] for seed in range(len(BLOCKS))]
    drawn = {type(layer) for model in models for layer in model.walk()}
    public = [getattr(nn, name) for name in nn.__all__ if name[0].isupper()]
    layers = {kind for kind in public if isinstance(kind, type) and issubclass(kind, nn.Layer)}
    assert layers - drawn == {nn.Layer}


@pytest.mark.parametrize("seed", range(len(BLOCKS)))
def test_a_deep_copy_trains_like_its_original(seed):
    original, loss = draw_model(seed, create_ops("numpy"))

    def train(model):
        sgd = optim.SGD(model.parameters, model.ops)
        for x, y, count in draw_batches(seed, model, loss):
            outputs, backward = model.forward(x, train=True)
            backward(loss(outputs, y, count).gradient)
            sgd.step(0.01)
        return model.forward(x)[0].copy()

    before = train(original)
    after = train(copy.deepcopy(original))
    assert not np.array_equal(before, after)
    np.testing.assert_array_equal(train(original), after)


@pytest.mark.parametrize("train", [False, True])
@pytest.mark.parametrize("seed", range(len(BLOCKS)))
def test_later_calls_change_no_array_of_the_caller(seed, train):
    model, loss = draw_model(seed, create_ops("numpy"))
    kept = []
    for x, y, count in draw_batches(seed, model, loss):
        outputs, backward = model.forward(x, train=train)
        result = loss(outputs, y, count)
        kept += [(array, array.copy()) for array in (outputs, result.gradient, result.losses)]
        backward(result.gradient)
    for array, snapshot in kept:
        np.testing.assert_array_equal(array, snapshot)


@pytest.mark.parametrize("train", [False, True])
def test_input_gradients_and_rollouts_belong_to_the_caller(train, ops, rng):
    model = nn.Model([nn.Dense(3, relu=True)], (3,), ops, input_gradient=True)
    weight = ops.to_host(model.parameters.value("dense1.weight"))
    batches = rng.normal(size=(3, 5, 3)).astype("f4")
    dy = ops.to_device(np.ones((5, 3), "f4"))
    gradients = []
    for x in batches:
        y, backward = model.forward(x, train=train)
        y[...] = 0  # the backward pass needs the sign of its own copy
        gradients.append(backward(dy))
    rollout = nn.Unrolled(model, 2)
    frames = [rollout.forward(x, train=train)[0] for x in batches]
    for x, dx, frame in zip(batches, gradients, frames, strict=True):
        first = np.maximum(x @ weight, 0)
        np.testing.assert_allclose(ops.to_host(dx), (first > 0) @ weight.T, atol=1e-5)
        np.testing.assert_allclose(ops.to_host(frame)[:, 0], first, atol=1e-5)


def test_the_input_of_a_training_pass_may_be_updated_in_place():
    model = nn.Model([nn.Dense(1)], (1,), create_ops("numpy"))
    state = np.ones((1, 1), "f4")
    y, backward = model.forward(state, train=True)
    state += 5
    backward(np.ones_like(y))
    assert model.parameters.gradient("dense1.weight") == 1


@pytest.mark.parametrize("order", [1, -1])
def test_a_model_is_copied_together_with_its_optimizer(order):
    def train(model, adam):
        for _ in range(3):
            y, backward = model.forward(np.eye(4), train=True)
            backward(y.copy())
            adam.step(0.1)
        return model.forward(np.eye(4))[0].copy()

    layers = [nn.Dense(4), nn.BatchNorm(), nn.Dropout(0.5), nn.Dense(2)]
    model = nn.Model(layers, (4,), create_ops("numpy"))
    pair = model, optim.Adam(model.parameters, model.ops)
    train(*pair)
    copies = copy.deepcopy(pair[::order])[::order]
    np.testing.assert_array_equal(train(*copies), train(*pair))


def test_assigned_values_must_fit():
    parameters = nn.Model([nn.Dense(3)], (2,), create_ops("numpy")).parameters
    for values in (1.0, np.ones(1), np.ones((2, 3)), np.ones((1, 2, 3))):
        parameters.assign("dense1.weight", values)
    with raises(ShapeError, match="broadcast_to"):
        parameters.assign("dense1.weight", np.arange(3))
    with pytest.raises(ValueError, match=r"values\.T") as caught:
        parameters.assign("dense1.weight", np.ones((3, 2)))
    assert isinstance(caught.value, ShapeError)


def test_the_reference_lists_all_activations_and_initializers():
    assert all(f'"{name}"' in nn.Activation.__doc__ for name in ACTIVATIONS)
    assert all(f'"{name}"' in nn.ParameterSpec.__doc__ for name in INITIALIZERS)
