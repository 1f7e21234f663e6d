"""Circular and reflected padding against PyTorch, and strings that layers do not know."""

import numpy as np
import pytest

from mpidl import nn
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.errors import ConfigError, ShapeError
from tests.support.raising import raises


@pytest.mark.ci
@pytest.mark.parametrize("seed", range(12))
def test_padding_equals_pytorch(ops, seed):
    torch = pytest.importorskip("torch")
    rng = np.random.default_rng(seed)
    axes = 1 + seed % 3
    dtype = (np.float32, np.float64)[seed % 2]
    kernel, stride, pad, dilation, size = (
        tuple(rng.integers(*limits, axes).tolist())
        for limits in ((1, 4), (1, 3), (1, 5), (1, 3), (5, 7))
    )
    modes = rng.choice(["circular", "reflect", "zeros"], axes, p=[0.4, 0.4, 0.2]).tolist()
    options = {"stride": stride, "dilation": dilation, "groups": int(rng.integers(1, 3))}
    layer = getattr(nn, f"Conv{axes}D")(4, kernel, pad=pad, pad_mode=modes, bias=False, **options)
    model = nn.Model([layer], (*size, 2), ops, dtype=dtype, input_gradient=True)
    model.parameters.initialize(seed)
    x = torch.tensor(rng.normal(size=(2, *size, 2)).astype(dtype), requires_grad=True)
    weight = torch.tensor(ops.to_host(layer.value("weight")), requires_grad=True)
    padded = x.movedim(-1, 1)
    for axis, mode in enumerate(modes):
        widths = [pad[axis] * (side // 2 == axes - 1 - axis) for side in range(2 * axes)]
        padded = torch.nn.functional.pad(padded, widths, mode.replace("zeros", "constant"))
    convolve = getattr(torch.nn.functional, f"conv{axes}d")
    expected = convolve(padded, weight.movedim((-1, -2), (0, 1)), **options).movedim(1, -1)
    dy = rng.normal(size=expected.shape).astype(dtype)
    expected.backward(torch.tensor(dy))
    y, backward = model.forward(x.detach().numpy(), train=True)
    results = y.copy(), backward(ops.to_device(dy)), layer.gradient("weight")
    for actual, wanted in zip(results, (expected.detach(), x.grad, weight.grad), strict=True):
        np.testing.assert_allclose(ops.to_host(actual), wanted, atol=2000 * np.finfo(dtype).eps)


@pytest.mark.core("c-*", "numpy-*")
@pytest.mark.ci
@pytest.mark.parametrize("train", [False, True])
def test_a_periodic_model_commutes_with_a_roll(ops, rng, train):
    body = [nn.Conv2D(4, 3, dilation=2, pad_mode="circular"), nn.BatchNorm(), nn.ReLU()]
    layers = [nn.Conv2D(4, 5, pad_mode="circular", relu=True), nn.Residual(body), nn.Conv2D(1, 1)]
    model = nn.Model(layers, (6, 7, 2), ops)
    model.parameters.initialize(0)
    x = rng.normal(size=(2, 6, 7, 2))
    expected = np.roll(ops.to_host(model.forward(x, train=train)[0]), (2, 3), (1, 2))
    actual = model.forward(np.roll(x, (2, 3), (1, 2)), train=train)[0]
    np.testing.assert_allclose(ops.to_host(actual), expected, atol=1e-5)
    assert model.forward(x[:0], train=train)[0].shape == (0, 6, 7, 1)


def test_the_strings_of_pad():
    for name in ("same", "SAME", "Zero", "zeros", "constant"):
        assert nn.Conv2D(1, 5, pad=name).pads == (2, 2)
    for name in ("circular", "valid", ""):
        with raises(ConfigError, option="pad_mode", match='pad="same"'):
            nn.Conv1D(1, pad=name)
    for mode in ("periodic", ("circular",), None):
        with raises(ConfigError, option="pad_mode"):
            nn.Conv2D(1, pad_mode=mode)
    with raises(ShapeError, match="at least"):
        nn.Conv1D(1, 5, pad_mode="reflect").output_shape((2, 1))


@pytest.mark.parametrize(
    "make",
    [
        lambda: nn.PerField({"x": (8,)}, {"x": [], "unknown": []}),
        lambda: nn.Conv1D(1, relu="unknown"),
        lambda: nn.Dense(1, relu="unknown"),
        lambda: nn.Dense(1, init="unknown"),
        lambda: nn.Dense(1, relu=True, activation="unknown"),
        lambda: nn.LSTM(1, sequences="unknown"),
        lambda: nn.Embedding(3, 2, positions="unknown"),
    ],
)
def test_a_string_that_would_be_ignored_is_an_error(make):
    with raises(ConfigError, match="'unknown'"):
        nn.Model([make()], (4, 2), NumpyOps())
