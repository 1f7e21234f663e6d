"""Models in a program's own loop: auxiliary losses, copies and assignments."""

import copy

import numpy as np
import pytest

from mpidl import create_ops, nn, optim
from mpidl.backend.contract.basic import ACTIVATIONS
from mpidl.errors import ShapeError
from mpidl.nn.specs import INITIALIZERS
from tests.support.models.drawn_layers import BLOCKS, draw_batches, draw_model


class Penalty(nn.Layer):
    kind = "penalty"

    def output_shape(self, shape):
        return shape

    def forward(self, x, *, train):
        return x, lambda dy: dy + self.runtime.sample_weight


@pytest.mark.parametrize(
    ("has_comm", "divisors", "stated", "expected"),
    [
        (True, [8], None, 1 / 8),
        (True, [8, 8], None, 1 / 8),
        (True, [8], 0.5, 0.5),
        (False, [8], 0.5, 0.5),
        (True, [8, 4], None, 1),
        (True, [], None, 1),
        (False, [8], None, 1),
    ],
)
def test_a_layer_gets_the_divisor_or_warns(has_comm, divisors, stated, expected, context, capsys):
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
    assert capsys.readouterr().err.count("penalty1") == (expected == 1)


def test_an_unstated_weight_keeps_the_dtype_and_can_be_saved_and_restored(context):
    ops = create_ops("numpy")
    model = nn.Model([Penalty()], (1,), ops, input_gradient=True, comm=context)
    for _ in range(3):  # only the first pass warns
        y, backward = model.forward(np.zeros((1, 1), np.float32), train=True)
        assert backward(np.zeros_like(y)).dtype == np.float32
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


def test_assigned_values_must_fit(capsys):
    parameters = nn.Model([nn.Dense(3)], (2,), create_ops("numpy")).parameters
    for values in (1.0, np.ones(1), np.ones((2, 3)), np.ones((1, 2, 3))):
        parameters.assign("dense1.weight", values)
    assert not capsys.readouterr().err
    parameters.assign("dense1.weight", np.arange(3))
    assert "repeated" in capsys.readouterr().err
    assert parameters.value("dense1.weight").tolist() == [[0, 1, 2]] * 2
    with pytest.raises(ValueError, match=r"values\.T") as caught:
        parameters.assign("dense1.weight", np.ones((3, 2)))
    assert isinstance(caught.value, ShapeError)


def test_the_reference_lists_all_activations_and_initializers():
    assert all(f'"{name}"' in nn.Activation.__doc__ for name in ACTIVATIONS)
    assert all(f'"{name}"' in nn.ParameterSpec.__doc__ for name in INITIALIZERS)
