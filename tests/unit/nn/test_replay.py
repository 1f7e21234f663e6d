"""A program's own loop gets the same bits whether its passes are replayed or run by the layers."""

import copy
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from mpidl import nn, optim
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.errors import BackendError
from mpidl.nn import replay

ACTIONS = ["plain"] * 12 + ["resize", "in flight", "ready", "inputs only", "evaluate"]
ACTIONS += ["change", "copy", "drop", "assign"]


def draw_model(rng, ops):
    layers = [nn.Dense(int(rng.integers(1, 40)), activation="tanh")]
    for _ in range(rng.integers(3)):
        activation = rng.choice([None, "relu", "silu"])
        layers.append(
            nn.Dense(int(rng.integers(1, 300)), activation=activation, bias=bool(rng.integers(2)))
        )
        layers += [[], [nn.ReLU()], [nn.Activation("gelu")]][rng.integers(3)]
    layers.append(nn.Dense(3, relu=bool(rng.integers(2))))
    frozen = ["dense1"] * int(rng.random() < 0.2)
    dtype = rng.choice(["f4", "f8"])
    model = nn.Model(layers, (5,), ops, dtype=dtype, input_gradient=True, frozen=frozen)
    model.parameters.initialize(0)
    return model


def run_program(seed, ops):
    """Return all arrays that a drawn loop has received, without copying its results."""
    rng = np.random.default_rng(seed)
    model, rows, results = draw_model(rng, ops), 70, []
    optimizer = optim.Adam(model.parameters, ops)

    def note_span(start, stop):
        results.append(model.parameters.gradients[start:stop].copy())

    for action in rng.choice(ACTIONS, 60):
        rows = int(rng.choice([0, 1, 7, 70, 120])) if action == "resize" else rows
        x, dy = rng.normal(size=(rows, 5)), rng.normal(size=(rows, 3))
        if action == "change":
            model.layers[0].activation = str(rng.choice(["tanh", "sigmoid"]))
        elif action == "copy":
            model = copy.deepcopy(model)
            optimizer = optim.Adam(model.parameters, ops)
        elif action == "assign":
            model.parameters.values[...] *= 0.5
        y, backward = model.forward(x, train=True)
        x[...] = np.nan
        if action == "evaluate":
            results.append(model.forward(rng.normal(size=(rows, 5)))[0])
        if action == "in flight":
            other, other_backward = model.forward(rng.normal(size=(rows, 5)), train=True)
            results += other, backward(dy), other_backward(dy, accumulate=True)
        elif action == "ready":
            results.append(backward(dy, note_span))
        elif action != "drop":
            results.append(backward(dy, parameter_gradients=action != "inputs only"))
        results += y, dy, model.parameters.gradients.copy()
        optimizer.step(0.01)
    return results


@pytest.mark.parametrize("threads", [1, 3])
def test_drawn_loops_equal_those_without_a_replay(threads, monkeypatch):
    ops = NumpyOps()
    with ThreadPoolExecutor(threads) as pool:
        actual = list(pool.map(lambda seed: run_program(seed, ops), range(12)))
    monkeypatch.setattr(replay, "MAX_ELEMENTS", 0)
    for seed, results in enumerate(actual):
        for result, expected in zip(results, run_program(seed, ops), strict=True):
            np.testing.assert_array_equal(result, expected, strict=True)


def test_later_passes_do_not_call_the_layers(monkeypatch):
    model, calls = draw_model(np.random.default_rng(0), NumpyOps()), []

    def step():
        y, backward = model.forward(np.ones((4, 5)), train=True)
        backward(y)
        return backward, y

    step()
    step()
    monkeypatch.setattr(NumpyOps, "matmul", lambda *args, **options: calls.append("matmul"))
    backward, y = step()
    assert not calls
    with pytest.raises(BackendError, match="twice"):
        backward(y)

    monkeypatch.undo()
    forward = model.layers[0].forward
    model.layers[0].forward = lambda x, train: calls.append("hook") or forward(x, train=train)
    for _ in range(4):
        step()
    assert calls == ["hook"] * 4
