"""Gradients of all layers against central differences in float64, and special behavior of some."""

from __future__ import annotations

import importlib
import inspect
import pkgutil
from typing import Any

import numpy as np
import pytest

import mpidl.nn.layers
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.errors import ConfigError, ShapeError
from mpidl.nn import (
    BatchNorm,
    Conv2D,
    Dense,
    Dropout,
    Embedding,
    GroupNorm,
    Layer,
    LayerNorm,
    MaxPool2D,
    MixtureOfExperts,
    Model,
    Recompute,
    Reshape,
    Residual,
    SelfAttention,
    Sequential,
)
from mpidl.nn.ownership import borrowing
from mpidl.testing import GradientError, check_gradients
from tests.support.models.layers import LAYERS


@pytest.mark.core("c-*", "numpy-*")
@pytest.mark.slow
@pytest.mark.parametrize("name", LAYERS)
def test_gradients(ops: Any, name: str) -> None:
    make, shape = LAYERS[name]
    check_gradients(make(), shape, ops=ops, batch=4)


@pytest.mark.ci("c-*", "numpy-*")
@pytest.mark.slow
@pytest.mark.parametrize("name", LAYERS)
def test_a_batch_without_samples_passes(ops: Any, name: str) -> None:
    """A rank has such a batch where passes need all ranks and the last batch is small."""
    make, shape = LAYERS[name]
    made = make()
    layers = [made] if isinstance(made, Layer) else made
    model = make_model(layers, shape, ops, input_gradient=True)
    model.parameters.gradients[...] = 7
    y, backward = model.forward(ops.to_device(np.zeros((0, *shape), np.float32)), train=True)
    dx = backward(y * 0, None)
    assert y.shape == (0, *model.output_shape) and dx is not None and dx.shape == (0, *shape)
    for parameter in model.parameters.slots:
        assert not ops.to_host(model.parameters.gradient(parameter)).any()


@pytest.mark.ci
def test_every_layer_is_exported_and_checked() -> None:
    """`mpidl.nn.__all__`, the table above and the classes that are defined have the same layers."""
    defined = set()
    for module in pkgutil.iter_modules(mpidl.nn.layers.__path__, "mpidl.nn.layers."):
        for _, kind in inspect.getmembers(importlib.import_module(module.name), inspect.isclass):
            if issubclass(kind, Layer) and hasattr(kind, "kind"):
                defined.add(kind)
    exported = [getattr(mpidl.nn, name) for name in mpidl.nn.__all__]
    layers = {kind for kind in exported if inspect.isclass(kind) and issubclass(kind, Layer)}
    checked: set[type[Layer]] = {Embedding}  # its inputs are whole numbers: below
    for make, _ in LAYERS.values():
        made = make()
        for layer in [made] if isinstance(made, Layer) else made:
            checked |= {type(inner) for inner in layer.walk()}
    assert layers - {Layer} == defined == checked


@pytest.mark.parametrize("options", [{}, {"relu": True}, {"activation": "tanh", "bias": False}])
def test_a_dense_layer_computes_its_formula(ops, options, rng):
    model = Model([Dense(5, **options)], (3, 7), ops)
    parameters = model.parameters
    ops.assign(parameters.values, ops.to_device(rng.standard_normal(parameters.length, np.float32)))
    x = rng.standard_normal((4, 3, 7), np.float32)
    expected = x @ ops.to_host(parameters.value("dense1.weight"))
    if "bias" in options:
        expected = np.tanh(expected)
    else:
        expected += ops.to_host(parameters.value("dense1.bias"))
    if "relu" in options:
        expected = np.maximum(expected, 0)
    for train in (False, True):
        actual = ops.to_host(model.forward(ops.to_device(x), train=train)[0])
        np.testing.assert_allclose(actual, expected, atol=1e-5)


def test_kinds_are_the_names_of_the_classes() -> None:
    """Parameter names in checkpoints: one word for one thing."""
    exported = [getattr(mpidl.nn, name) for name in mpidl.nn.__all__]
    kinds = [kind for kind in exported if inspect.isclass(kind) and issubclass(kind, Layer)]
    for kind in kinds:
        if kind is not Layer:
            assert kind.kind.replace("_", "") == kind.__name__.lower()


def test_a_layer_class_without_a_kind_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"Scale(?s:.*)kind = "):

        class Scale(Layer):
            pass

    class Base(Layer, base=True):
        pass

    assert not hasattr(Base, "kind")


def test_gradients_of_embeddings(ops: Any, rng: np.random.Generator) -> None:
    layers = [Embedding(9, 4, positions=True), LayerNorm(), Dense(3)]
    check_gradients(layers, (5,), ops=ops, inputs=rng.integers(0, 9, (3, 5)))


def test_a_wrong_gradient_is_found() -> None:
    class Wrong(Dense):
        def forward(self, x: Any, *, train: bool) -> Any:
            y, back = super().forward(x, train=train)
            return y, lambda dy: back(2 * dy)

    with pytest.raises(GradientError, match=r"dense1\.weight"):
        check_gradients(Wrong(3), (4,))


def make_model(layers: list[Layer], shape: tuple[int, ...], ops: Any, **kwargs: Any) -> Model:
    model = Model(layers, shape, ops, **kwargs)
    model.parameters.initialize(0)
    return model


@pytest.mark.ci
def test_batch_norm_follows_the_statistics(ops: Any, rng: np.random.Generator) -> None:
    model = make_model([BatchNorm(momentum=0.5)], (3,), ops, dtype=np.float64)
    x = rng.standard_normal((50, 3)) * 3 + 5
    y, _ = model.forward(ops.to_device(x), train=True)
    np.testing.assert_allclose(ops.to_host(y).mean(axis=0), 0, atol=1e-9)
    np.testing.assert_allclose(ops.to_host(y).std(axis=0), 1, atol=1e-5)
    running = ops.to_host(model.parameters.value("batch_norm1.running_var"))
    np.testing.assert_allclose(running, 0.5 + 0.5 * x.var(axis=0, ddof=1))
    for _ in range(60):
        model.forward(ops.to_device(x), train=True)
    used, _ = model.forward(ops.to_device(x[:1]))
    wanted = (x[:1] - x.mean(axis=0)) / np.sqrt(x.var(axis=0, ddof=1) + 1e-5)
    np.testing.assert_allclose(ops.to_host(used), wanted, rtol=1e-9)


def test_batch_norm_is_a_fixed_map_outside_training(ops: Any, rng: np.random.Generator) -> None:
    model = make_model([BatchNorm()], (3,), ops, dtype=np.float64, input_gradient=True)
    model.parameters.value("batch_norm1.running_var")[...] = 3.99999
    backward = model.forward(ops.to_device(rng.standard_normal((5, 3))))[1]
    dy = rng.standard_normal((5, 3))
    dx = backward(ops.to_device(dy.copy()), None)
    np.testing.assert_allclose(ops.to_host(dx), dy / 2)


def test_running_statistics_stay_where_there_are_no_samples(ops: Any) -> None:
    model = make_model([BatchNorm(synchronized=False)], (3,), ops)
    before = ops.to_host(model.parameters.state).copy()
    model.forward(ops.to_device(np.zeros((0, 3), np.float32)), train=True)
    np.testing.assert_array_equal(ops.to_host(model.parameters.state), before)


@pytest.mark.ci
def test_recomputing_keeps_less_and_changes_nothing(ops: Any, rng: np.random.Generator) -> None:
    def blocks(wrap: Any) -> list[Layer]:
        return [
            wrap(Residual([LayerNorm(), Dense(64, activation="gelu"), Dropout(0.1), Dense(16)]))
            for _ in range(6)
        ]

    results, held = [], []
    x = rng.standard_normal((32, 16))
    for wrap in (lambda layer: layer, Recompute):
        model = make_model(blocks(wrap), (16,), ops, dtype=np.float64)
        numbers = [layer for layer in model.walk() if isinstance(layer, Dropout)]
        for number, layer in enumerate(numbers):
            layer.number = number  # the same masks in both
        y, back = model.forward(ops.to_device(x), train=True)
        back(ops.to_device(np.ones((32, 16))), None)
        results.append((ops.to_host(y).copy(), ops.to_host(model.parameters.gradients).copy()))
        spaces = {id(layer.workspace): layer.workspace for layer in model.walk()}
        held.append(
            sum(array.nbytes for space in spaces.values() for array in space._buffers.values())
        )
    np.testing.assert_array_equal(results[0][0], results[1][0])
    np.testing.assert_array_equal(results[0][1], results[1][1])
    assert held[1] < 0.5 * held[0]


def test_composites_that_do_not_fit_say_where() -> None:
    from mpidl.backend.numpy_ops import NumpyOps

    with pytest.raises(ShapeError, match=r"\(4,\).*\(7,\)"):
        Model([Residual(Dense(4))], (7,), NumpyOps())
    with pytest.raises(ShapeError, match=r"sequential1\.self_attention1"):
        Model([Sequential([SelfAttention(4)])], (3, 6), NumpyOps())
    with pytest.raises(ShapeError, match="group_norm1"):
        Model([GroupNorm(4)], (3, 6), NumpyOps())


@pytest.mark.ci
@pytest.mark.parametrize("ops", ["c"], indirect=True)
def test_a_steady_step_allocates_next_to_nothing(ops: Any, rng: np.random.Generator) -> None:
    """Less than 1 % of the bytes that a step works on."""
    import tracemalloc

    model = make_model(
        [
            Conv2D(16, relu=True),
            MaxPool2D(2),
            Reshape(64, 16),
            Dense(32, activation="gelu"),
            LayerNorm(),
        ],
        (16, 16, 3),
        ops,
    )
    x, dy = (
        rng.standard_normal((64, 16, 16, 3)).astype(np.float32),
        np.ones((64, 64, 32), np.float32),
    )

    def step() -> None:
        with borrowing:
            _, back = model.forward(x, train=True)
        back(dy.copy(), None)

    step()
    tracemalloc.start()
    before = tracemalloc.get_traced_memory()[0]
    tracemalloc.reset_peak()
    step()
    peak = tracemalloc.get_traced_memory()[1] - before - dy.nbytes
    tracemalloc.stop()
    worked = sum(
        array.nbytes for layer in model.walk() for array in layer.workspace._buffers.values()
    )
    assert peak < 0.01 * worked, (peak, worked)


def test_the_balance_of_experts_has_a_gradient() -> None:
    """experts * sum(share of the tokens * mean share of the router), by central differences."""
    layer = MixtureOfExperts(3, 4, k=1, capacity=9, balance=0.7)
    model = Model([layer], (5, 6), NumpyOps(), dtype=np.float64)
    model.parameters.initialize(2)
    model.runtime.sample_weight = 1 / 4
    router = model.parameters.value("mixture_of_experts1.router.weight")
    router[...] = np.random.default_rng(3).normal(size=router.shape)
    x = np.random.default_rng(1).normal(size=(4, 5, 6))

    def balance() -> float:
        logits = x.reshape(-1, 6) @ router
        shares = np.exp(logits) / np.exp(logits).sum(axis=1, keepdims=True)
        busy = np.bincount(shares.argmax(axis=1), minlength=3) / len(shares)
        return float(0.7 * 3 * busy @ shares.mean(axis=0))

    y, backward = model.forward(x, train=True)
    backward(np.zeros_like(y))
    found = model.parameters.gradient("mixture_of_experts1.router.weight").copy()
    for place in ((0, 0), (3, 2), (5, 1)):
        router[place] += 1e-6
        above = balance()
        router[place] -= 2e-6
        slope = (above - balance()) / 2e-6
        router[place] += 1e-6
        assert found[place] == pytest.approx(slope, rel=1e-5, abs=1e-9)


@pytest.mark.ci
def test_samples_do_not_depend_on_others_outside_training() -> None:
    model = Model([MixtureOfExperts(4, 8, k=2, capacity=1)], (3, 6), NumpyOps())
    model.parameters.initialize(0)
    x = np.random.default_rng(0).normal(size=(16, 3, 6)).astype(np.float32)
    together = np.array(model.forward(x)[0])
    apart = np.concatenate([np.array(model.forward(part)[0]) for part in np.split(x, 16)])
    np.testing.assert_allclose(together, apart, atol=1e-6)
