"""Every model, in its tiny size: gradients, memorizing 32 samples, training on all backends."""

from __future__ import annotations

import typing
from typing import Any

import numpy as np
import pytest

from mpidl.backend import Ops
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.errors import ConfigError, ShapeError
from mpidl.models import MODELS, Samples, build_layers
from mpidl.models.architectures import BLOCKS
from mpidl.nn import Dense, MixtureOfExperts, Model
from mpidl.optim import SGD, Adam
from mpidl.options import Place, documented
from mpidl.testing import check_gradients
from tests.support.models.built_in import TASKS, make, samples


def test_every_model_has_two_sizes_and_a_task() -> None:
    assert set(MODELS) == set(TASKS)
    for name in MODELS:
        assert set(MODELS[name].sizes) == {"tiny", "real"}
        assert MODELS[name].samples in typing.get_args(Samples)
        options = MODELS.options(name)
        for values in MODELS[name].sizes.values():
            options.read(values, Place(("model",)))
        assert set(documented(options)) == set(options.keys())


@pytest.mark.parametrize(
    ("name", "options", "words"),
    [
        ("cnm", {}, "'cnm'.*'cnn'"),
        ("cnn", {"size": "tiney"}, "'tiney'.*'tiny'"),
        ("cnn", {"chanels": [3]}, "'model.chanels'.*model.channels"),
        ("cnn", {"channels": [3, 0]}, "model.channels.*least 1"),
        ("gpt", {"dropout": 1.0}, "model.dropout.*below 1"),
        ("resnet", {"depth": 11}, "model.depth.*10, 18"),
        ("resnet18", {"stem": "smal"}, "model.stem.*small"),
        ("lstm", {"sequences": "yes"}, "model.sequences.*'yes'.*false"),
    ],
)
def test_impossible_options_are_refused(name: str, options: dict[str, Any], words: str) -> None:
    with pytest.raises(ConfigError, match=f"(?s){words}"):
        build_layers(name, (8, 8, 1), 4, options)


def test_given_options_win_over_those_of_the_size() -> None:
    layers = build_layers("mlp", (4,), 3, {"size": "tiny", "hidden": [7, 5]})
    assert [layer.units for layer in layers if isinstance(layer, Dense)] == [7, 5, 3]
    layers = build_layers("mlp", (4,), 3, {"size": "tiny"})
    assert [layer.units for layer in layers if isinstance(layer, Dense)] == [32, 3]


@pytest.mark.parametrize(("name", "options"), [("vit", {"patch": 16}), ("unet", {})])
def test_samples_that_a_model_cannot_take_are_refused(name: str, options: dict[str, Any]) -> None:
    with pytest.raises(ShapeError, match=rf"model {name}.*\(9, 15"):
        build_layers(name, (9, 15, 3), 4, options)


def train(
    model: Model,
    loss: Any,
    optimizer: Any,
    x: np.ndarray,
    y: np.ndarray,
    steps: int,
    lr: float,
    part: float = 0,
) -> list[float]:
    """The losses of at most so many steps, until one is less than a part of the first."""
    ops, losses = model.ops, []
    for step in range(steps):
        model.runtime.step = step
        output, backward = model.forward(ops.to_device(x), train=True)
        result = loss(output, ops.to_device(y), len(y))
        backward(result.gradient, None)
        optimizer.step(lr)
        losses.append(result.total / len(y))
        if losses[-1] < part * losses[0]:
            break
    return losses


@pytest.mark.core("mlp")
@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(set(MODELS) - {"resnet18"}))  # a deeper "resnet"
def test_gradients(name: str, rng: np.random.Generator, monkeypatch: pytest.MonkeyPatch) -> None:
    shape, classes, _ = TASKS[name]
    shape = (8, 8, 3) if "resnet" in name else shape
    # The cost is quadratic in the depth. A second block of a stage has the identity shortcut.
    monkeypatch.setitem(BLOCKS, 10, (1, 2, 1, 1))
    monkeypatch.setitem(BLOCKS, 50, (1, 2, 1, 1))
    inputs = (
        rng.integers(0, classes, (4, *shape))
        if len(shape) == 1
        else rng.standard_normal((4, *shape))
    )
    step = 1e-8 if "resnet" in name else 1e-6
    layers = build_layers(name, shape, classes, {"size": "tiny"})
    for layer in (inner for one in layers for inner in one.walk()):
        if isinstance(layer, MixtureOfExperts):
            layer.balance = 0  # its loss is in the gradient, and not in what is compared here
    check_gradients(
        layers,
        shape,
        inputs=inputs,
        step=step,
        rtol=1e-3,
        atol=1e-6,
    )


@pytest.mark.core("mlp")
@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(MODELS))
def test_memorizes_32_samples(name: str, rng: np.random.Generator) -> None:
    model, loss = make(name, NumpyOps())
    x, y = samples(name, 32, rng)
    # of random text a rest is left: three lines share their first token
    part = 0.3 if len(TASKS[name][0]) == 1 else 0.05
    optimizer, steps = Adam(model.parameters, model.ops), 80 if name == "resnet50" else 150
    losses = train(model, loss, optimizer, x, y, steps, TASKS[name][2], part)
    assert losses[-1] < part * losses[0], (losses[0], losses[-1])


@pytest.mark.ci("c-cnn")
@pytest.mark.slow
@pytest.mark.parametrize("name", ["cnn", "gpt", "resnet", "lstm", "fno"])
def test_the_backends_train_alike(ops: Ops, name: str, rng: np.random.Generator) -> None:
    """Float32 on this backend against float64 in plain NumPy, a few steps."""
    x, y = samples(name, 2, rng)
    ends = []
    for backend, dtype in ((ops, np.float32), (NumpyOps(use_c=False), np.float64)):
        model, loss = make(name, backend, dtype)
        data = x.astype(dtype) if x.dtype.kind == "f" else x
        target = y.astype(dtype) if y.dtype.kind == "f" else y
        ends.append(train(model, loss, SGD(model.parameters, backend), data, target, 3, 0.01)[-1])
    assert ends[0] == pytest.approx(ends[1], rel=2e-3)
