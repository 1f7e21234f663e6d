"""Frozen parameters keep their values; what is left learns as if they were not."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.errors import ConfigError
from mpidl.nn import BatchNorm, Conv2D, Dense, Embedding, Flatten, Layer, Model
from tests.support.models.layers import LAYERS
from tests.support.raising import raises


def passed(layers: Any, shape: Any, ops: Any, frozen: tuple[str, ...]) -> tuple[Model, Any]:
    """A model after a backward pass, and the gradient of its input."""
    made = [layers] if isinstance(layers, Layer) else layers
    model = Model(made, shape, ops, dtype=np.float64, input_gradient=True, frozen=frozen)
    model.parameters.initialize(3)
    rng = np.random.default_rng(0)
    y, backward = model.forward(ops.to_device(rng.standard_normal((4, *shape))), train=True)
    dx = backward(ops.to_device(rng.standard_normal(y.shape)))
    return model, ops.to_host(dx).copy()


@pytest.mark.ci("c-*", "numpy-*")
@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in LAYERS if "dropout" not in name])
def test_the_gradient_of_the_input_needs_no_others(ops: Any, name: str) -> None:
    """Initial values are the same too."""
    make, shape = LAYERS[name]
    whole, wanted = passed(make(), shape, ops, ())
    if not whole.parameters.slots:
        pytest.skip("nothing to freeze")
    first = next(iter(whole.parameters.slots))
    for frozen in ("*",), (first,):
        model, found = passed(make(), shape, ops, frozen)
        np.testing.assert_allclose(found, wanted, rtol=1e-10, atol=1e-12)
        for other in model.parameters.slots:
            np.testing.assert_allclose(
                ops.to_host(model.parameters.gradient(other)),
                ops.to_host(whole.parameters.gradient(other)),
                rtol=1e-10,
                atol=1e-12,
            )


def test_a_backward_pass_ends_where_all_is_frozen(ops: Any) -> None:
    layers = [Conv2D(4), BatchNorm(), Flatten(), Dense(3)]
    model = Model(layers, (5, 5, 2), ops, frozen=["conv*", "batch_norm1"])
    assert [layer.needs_input_gradient for layer in layers] == [False] * 4
    assert list(model.parameters.slots) == ["dense1.weight", "dense1.bias"]
    assert model.parameters.statistics.size < model.parameters.state.size


@pytest.mark.parametrize("pattern", ["conv2", "Conv2d1", "dense1.weights", ""])
def test_patterns_that_mean_nothing_are_refused(ops: Any, pattern: str) -> None:
    with raises(ConfigError, f"(?s){pattern!r}.*conv2d1", setting="model.frozen"):
        Model([Conv2D(4), Flatten(), Dense(3)], (5, 5, 2), ops, frozen=["dense1", pattern])


def test_tied_parameters_are_frozen_together(ops: Any) -> None:
    table = Embedding(7, 4)
    layers = [table, Dense(4), Dense(7, bias=False, tied=table)]
    model = Model(layers, (5,), ops, frozen=["embedding1"])
    model.parameters.initialize(0)
    y, backward = model.forward(ops.to_device(np.arange(10).reshape(2, 5) % 7), train=True)
    backward(y)
    assert ops.to_host(model.parameters.gradient("dense1.weight")).any()
    assert list(model.parameters.slots) == ["dense1.weight", "dense1.bias"]


@pytest.mark.slow
def test_parameters_of_a_pytorch_module_are_frozen_by_its_names() -> None:
    """Its own are the same as with requires_grad=False."""
    torch = pytest.importorskip("torch")
    from mpidl.adapter.module import TorchModule

    def make() -> Any:
        return torch.nn.Sequential(torch.nn.Linear(5, 4), torch.nn.Tanh(), torch.nn.Linear(4, 3))

    gradients = []
    for frozen in ((), ("0",), ("*.bias",)):
        layer = TorchModule(make)
        model = Model([layer], (5,), NumpyOps(), frozen=frozen)
        model.parameters.initialize(0)
        y, backward = model.forward(np.ones((2, 5), np.float32), train=True)
        backward(np.ones_like(y))
        gradients.append({n: model.parameters.gradient(n) for n in model.parameters.slots})
        trained = [n for n, one in layer.module.named_parameters() if one.requires_grad]
        assert [f"torch1.{name}" for name in trained] == list(model.parameters.slots)
    assert [len(each) for each in gradients] == [4, 2, 2]
    for each in gradients[1:]:
        for name, gradient in each.items():
            np.testing.assert_array_equal(gradient, gradients[0][name])
