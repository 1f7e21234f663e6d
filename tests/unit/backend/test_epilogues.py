"""Gradients that go through an activation in the product that makes them."""

from __future__ import annotations

import os
from typing import Any

import ml_dtypes
import numpy as np
import pytest

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.nn import Activation, Dense, LayerNorm, Model, Recompute, ReLU, Residual
from tests.gpu.mock_cupy import cublaslt

pytestmark = pytest.mark.ci

ON_GPU = os.environ.get("MPIDL_TEST_GPU") == "1"
HALF = np.dtype(ml_dtypes.bfloat16)
DRELU, DGELU = 136, 192


def drawn(ops: Any, *shape: int, dtype: Any) -> Any:
    return ops.to_device(np.random.default_rng(len(shape)).normal(size=shape).astype(dtype))


def exact(ops: Any, array: Any) -> np.ndarray:
    numbers: np.ndarray = ops.to_host(array).astype(np.float64)
    return numbers


@pytest.mark.parametrize("dtype", [np.float32, HALF])
@pytest.mark.parametrize("units", [16, 136])
def test_a_product_takes_a_gradient_through_an_activation(
    gpu_ops: Any, dtype: Any, units: int
) -> None:
    """The bits of a ReLU are those of the forward pass, whatever their order in memory."""
    x, w = drawn(gpu_ops, 40, 24, dtype=dtype), drawn(gpu_ops, 24, units, dtype=dtype)
    bias = drawn(gpu_ops, units, dtype=dtype)
    dy, back = drawn(gpu_ops, 40, 8, dtype=dtype), drawn(gpu_ops, units, 8, dtype=dtype)
    z, y, rectified, dz = (gpu_ops.xp.empty((40, units), dtype) for _ in range(4))
    gpu_ops.dense_activated(x, w, bias, z, y, "gelu_tanh")
    bits = gpu_ops.dense_rectified(x, w, bias, rectified, gpu_ops.workspace().get)
    tolerance = 3e-2 if dtype == HALF else 1e-4
    for kind, kept, output in (("gelu_tanh", z, y), ("relu", bits, rectified)):
        assert gpu_ops.matmul_back(dy, back.T, dz, kind, kept)
        wanted = gpu_ops.xp.empty((40, units), np.float32)
        gpu_ops.matmul(dy, back.T, wanted)
        gpu_ops.act_backward(wanted, z.astype(np.float32), output.astype(np.float32), wanted, kind)
        found = exact(gpu_ops, dz)
        np.testing.assert_allclose(found, exact(gpu_ops, wanted), rtol=tolerance, atol=tolerance)
    assert ((found == 0) == (exact(gpu_ops, rectified) == 0)).all()


LAYERS: dict[str, tuple[Any, int]] = {  # and how many gradients take a pass of their own
    "relu": (lambda: [Dense(16, relu=True), Dense(3)], 0),
    "gelu": (lambda: [Dense(16, activation="gelu_tanh"), Dense(3)], 0),
    "three": (lambda: [Dense(16, relu=True), Dense(8, activation="gelu_tanh"), Dense(3)], 0),
    "an activation apart": (lambda: [Dense(16), Activation("gelu_tanh"), Dense(3)], 0),
    "recomputed": (lambda: [Recompute([Dense(16, relu=True), Dense(3)])], 0),
    "a ReLU apart": (lambda: [Dense(16), ReLU(), Dense(3)], 0),
    "a ReLU behind another": (lambda: [Dense(16, relu=True), ReLU(), Dense(3)], 2),
    "a ReLU behind a norm": (lambda: [Dense(16), LayerNorm(), ReLU(), Dense(3)], 1),
    "two readers": (lambda: [Dense(16, relu=True), Residual([Dense(16)])], 1),
    "no reader": (lambda: [Dense(16), Dense(3, activation="gelu_tanh")], 1),
    "another function": (lambda: [Dense(16, activation="gelu"), Dense(3)], 1),
    "no bias": (lambda: [Dense(16, relu=True, bias=False), Dense(3)], 1),
    "one output after ReLU": (lambda: [Dense(16, relu=True), Dense(1)], 1),
    "one output after GELU": (lambda: [Dense(16, activation="gelu_tanh"), Dense(1)], 1),
    "odd rows": (lambda: [Dense(13, activation="gelu_tanh"), Dense(3)], 1),
}


@pytest.mark.parametrize("supported", [True, False])
@pytest.mark.parametrize("name", LAYERS)
def test_gradients_are_those_of_cpus(
    gpu_ops: Any, name: str, supported: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also where the library has no such products."""
    if not supported:
        monkeypatch.setattr(cublaslt, "EPILOGUES", cublaslt.EPILOGUES - {DRELU, DGELU})
        gpu_ops._products._starts.clear()
    passes: list[str] = []
    for kernel in ("relu_backward", "act_backward"):
        monkeypatch.setattr(gpu_ops, kernel, noted(getattr(gpu_ops, kernel), passes))
    found: list[Any] = []
    backends: list[Any] = [NumpyOps(), gpu_ops]
    for ops in backends:
        model = Model(LAYERS[name][0](), (5, 12), ops, input_gradient=True)
        model.parameters.initialize(1)
        y, backward = model.forward(drawn(ops, 6, 5, 12, dtype=np.float32), train=True)
        dx = backward(drawn(ops, *y.shape, dtype=np.float32), None)
        found.append([ops.to_host(part) for part in (dx, model.parameters.gradients)])
    gpu_ops._products._starts.clear()
    for wanted, got in zip(*found, strict=True):
        np.testing.assert_allclose(got, wanted, rtol=1e-4, atol=1e-4)
    assert ON_GPU or len(passes) == LAYERS[name][1] or not supported


def noted(kernel: Any, passes: list[str]) -> Any:
    def run(*args: Any) -> None:
        passes.append(kernel.__name__)
        kernel(*args)

    return run


@pytest.mark.parametrize("relu", [True, False])
def test_a_pass_may_end_before_the_next_layer(gpu_ops: Any, relu: bool) -> None:
    found: list[Any] = []
    x = drawn(gpu_ops, 6, 12, dtype=np.float32)
    for more in ([ReLU(), Dense(3)][relu:], []):
        model = Model([Dense(16, relu=relu), *more], (12,), gpu_ops)
        model.parameters.initialize(1)
        y, backward = model.forward(x, train=True, until="dense1")
        found.append(gpu_ops.to_host(y).copy())
        backward(y * 0 + 1, None)
        slot = model.parameters.slots["dense1.weight"]
        found.append(gpu_ops.to_host(slot.view(model.parameters.gradients)).copy())
    assert found[0].min() < 0 or relu
    for one, other in zip(found[:2], found[2:], strict=True):
        np.testing.assert_allclose(one, other, rtol=1e-6)
