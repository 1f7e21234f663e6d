"""Matrix products on a GPU: views of any layout, epilogues, and copies where they pay off."""

from __future__ import annotations

import os
from typing import Any

import ml_dtypes
import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from mpidl.errors import BackendError
from tests.gpu.mock_cupy import cublaslt

pytestmark = pytest.mark.ci

ON_GPU = os.environ.get("MPIDL_TEST_GPU") == "1"
HALF = np.dtype(ml_dtypes.bfloat16)
FEW = settings(
    max_examples=60, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)


def matrix(ops: Any, rows: int, cols: int, dtype: Any, how: str) -> Any:
    """Random numbers on the device, as a view of the given layout."""
    made = np.random.default_rng(rows * 31 + cols).normal(size=(2 * rows, 2 * cols + 1))
    whole = ops.to_device(made.astype(dtype))
    if how == "transposed":
        return ops.to_device(made[:rows, :cols].T.astype(dtype)).T
    if how == "gaps":
        return whole[::2, ::2][:rows, :cols]
    return whole[:rows, :cols] if how == "rows" else whole[:rows, :cols].copy()


def exact(ops: Any, array: Any) -> np.ndarray:
    return ops.to_host(array).astype(np.float64)


@given(
    sizes=st.tuples(*[st.integers(0, 20)] * 3),
    dtypes=st.sampled_from(
        [(np.float32,) * 2, (np.float64,) * 2, (HALF, HALF), (HALF, np.float32)]
    ),
    layouts=st.tuples(*[st.sampled_from(["plain", "transposed", "gaps", "rows"])] * 3),
    accumulate=st.booleans(),
)
@FEW
def test_views_of_any_layout(
    gpu_ops: Any, sizes: Any, dtypes: Any, layouts: Any, accumulate: bool
) -> None:
    (m, k, n), (kind, result) = sizes, dtypes
    a, b = matrix(gpu_ops, m, k, kind, layouts[0]), matrix(gpu_ops, k, n, kind, layouts[1])
    out = matrix(gpu_ops, m, n, result, layouts[2])
    wanted = exact(gpu_ops, a) @ exact(gpu_ops, b) + accumulate * exact(gpu_ops, out)
    gpu_ops.matmul(a, b, out, accumulate=accumulate)
    tolerance = 1e-2 if np.dtype(result) == HALF else 1e-5
    np.testing.assert_allclose(exact(gpu_ops, out), wanted, rtol=tolerance, atol=tolerance)


@pytest.mark.ci("*-float32", "*-float64")
@pytest.mark.slow
@pytest.mark.parametrize("dtype", [np.float32, np.float64, HALF])
@pytest.mark.parametrize("relu", [False, True])
def test_bias_and_relu(gpu_ops: Any, dtype: Any, relu: bool) -> None:
    """The bias in either dtype; a NaN stays, whatever the ReLU of the library does with it."""
    a, b = matrix(gpu_ops, 8, 16, dtype, "plain"), matrix(gpu_ops, 16, 24, dtype, "plain")
    for kind in {np.dtype(dtype), np.dtype(np.float32 if dtype == HALF else dtype)}:
        for keeps_nan in (True, False):
            bias = np.linspace(-3, 3, 24).astype(kind)
            bias[5] = np.nan
            cublaslt.Library.relu_keeps_nan = keeps_nan
            gpu_ops._products._starts.clear()
            out = gpu_ops.xp.empty((8, 24), dtype)
            gpu_ops.matmul(a, b, out, gpu_ops.to_device(bias), relu=relu)
            cublaslt.Library.relu_keeps_nan = True
            wanted = exact(gpu_ops, a) @ exact(gpu_ops, b) + bias.astype(np.float64)
            wanted = np.maximum(wanted, 0) if relu else wanted
            tolerance = 2e-2 if dtype == HALF else 1e-5
            np.testing.assert_allclose(exact(gpu_ops, out), wanted, tolerance, tolerance)


@pytest.mark.parametrize("kind", ["gelu_tanh", "gelu", "silu"])
@pytest.mark.parametrize("dtype", [np.float32, HALF])
def test_an_activation_keeps_what_its_gradient_needs(gpu_ops: Any, kind: str, dtype: Any) -> None:
    x, w = matrix(gpu_ops, 8, 16, dtype, "plain"), matrix(gpu_ops, 16, 24, dtype, "plain")
    bias = gpu_ops.to_device(np.linspace(-1, 1, 24).astype(dtype))
    z, y, wanted = (gpu_ops.xp.empty((8, 24), dtype) for _ in range(3))
    gpu_ops.dense_activated(x, w, bias, z, y, kind)
    gpu_ops.act_forward(z, wanted, kind)
    tolerance = 2e-2 if dtype == HALF else 1e-5
    before = exact(gpu_ops, x) @ exact(gpu_ops, w) + exact(gpu_ops, bias)
    np.testing.assert_allclose(exact(gpu_ops, z), before, rtol=tolerance, atol=tolerance)
    np.testing.assert_allclose(*(exact(gpu_ops, each) for each in (y, wanted)), atol=tolerance)


@pytest.mark.parametrize("dtype", [np.float32, np.float64, HALF])
def test_gradients_of_a_dense_layer(gpu_ops: Any, dtype: Any) -> None:
    x, dy = matrix(gpu_ops, 40, 16, dtype, "plain"), matrix(gpu_ops, 40, 24, dtype, "plain")
    w = matrix(gpu_ops, 16, 24, dtype, "plain")
    wide = np.float32 if dtype == HALF else dtype
    dw, db = gpu_ops.xp.empty((16, 24), wide), gpu_ops.xp.empty(24, wide)
    dx = gpu_ops.xp.empty((40, 16), dtype)
    gpu_ops.dense_backward(x, w, dy, dw, db, dx)
    x, w, dy = (exact(gpu_ops, array) for array in (x, w, dy))
    np.testing.assert_allclose(exact(gpu_ops, dw), x.T @ dy, rtol=1e-4, atol=1e-4)
    np.testing.assert_allclose(exact(gpu_ops, db), dy.sum(axis=0), rtol=1e-4, atol=1e-4)
    tolerance = 2e-2 if dtype == HALF else 1e-5
    np.testing.assert_allclose(exact(gpu_ops, dx), dy @ w.T, rtol=tolerance, atol=tolerance)


@pytest.mark.core
def test_rows_of_odd_length_do_not_lose_the_tensor_cores(
    gpu_ops: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Of large matrices with 16 bits: a vocabulary of 50257, say."""
    from mpidl.backend.cuda.matmul import gemm

    monkeypatch.setattr(gemm, "WORTH_COPYING", 1000)
    monkeypatch.setattr(gemm, "WORTH_A_COPY", 8)
    gpu_ops._products._starts.clear()
    cublaslt.chosen.clear()
    x, table = matrix(gpu_ops, 32, 16, HALF, "plain"), matrix(gpu_ops, 37, 16, HALF, "plain")
    logits, dx = gpu_ops.xp.empty((32, 37), HALF), gpu_ops.xp.empty((32, 16), HALF)
    dtable = gpu_ops.xp.zeros((37, 16), np.float32)
    gpu_ops.matmul(x, table.T, logits)
    aligned = gpu_ops.align_rows(logits, 16)
    gpu_ops.matmul(aligned, table, dx)
    gpu_ops.matmul(aligned.T, x, dtable, accumulate=True)
    assert ON_GPU or cublaslt.chosen == {"tensor": 3}
    x, table, logits = (exact(gpu_ops, array) for array in (x, table, logits))
    np.testing.assert_allclose(logits, x @ table.T, rtol=1e-2, atol=1e-2)
    np.testing.assert_allclose(exact(gpu_ops, dx), logits @ table, rtol=2e-2, atol=2e-2)
    np.testing.assert_allclose(exact(gpu_ops, dtable), logits.T @ x, rtol=1e-3, atol=1e-3)


@given(
    sizes=st.tuples(*[st.integers(1, 40)] * 3),
    result=st.sampled_from([HALF, np.dtype(np.float32)]),
    layouts=st.tuples(*[st.sampled_from(["plain", "transposed"])] * 3),
    addition=st.sampled_from(["nothing", "bias", "result"]),
)
@FEW
def test_large_products_of_any_sizes(gpu_ops, monkeypatch, sizes, result, layouts, addition):
    """Their operands are copied to aligned rows, unless they have a single row."""
    from mpidl.backend.cuda.matmul import gemm

    monkeypatch.setattr(gemm, "WORTH_COPYING", 0)
    monkeypatch.setattr(gemm, "WORTH_A_COPY", 0)
    m, k, n = sizes
    a, b = matrix(gpu_ops, m, k, HALF, layouts[0]), matrix(gpu_ops, k, n, HALF, layouts[1])
    out = matrix(gpu_ops, m, n, result, "plain" if addition == "bias" else layouts[2])
    bias = matrix(gpu_ops, 1, n, result, "plain")[0]
    added = {"nothing": 0, "bias": exact(gpu_ops, bias), "result": exact(gpu_ops, out)}[addition]
    wanted = exact(gpu_ops, a) @ exact(gpu_ops, b) + added
    gpu_ops.matmul(a, b, out, bias if addition == "bias" else None, accumulate=addition == "result")
    tolerance = 5e-2 if result == HALF else 1e-4
    np.testing.assert_allclose(exact(gpu_ops, out), wanted, rtol=tolerance / 5, atol=tolerance)


@pytest.mark.parametrize("epilogues", [True, False])
@pytest.mark.parametrize("is_tied", [True, False])
def test_layers_with_an_odd_number_of_outputs(
    gpu_ops: Any, monkeypatch: pytest.MonkeyPatch, epilogues: bool, is_tied: bool
) -> None:
    """Their gradients are the same with copies that have longer rows."""
    from mpidl.backend.cuda.matmul import gemm
    from mpidl.nn import Dense, Embedding, Model

    for name in gpu_ops.fast_paths:
        monkeypatch.setitem(gpu_ops.fast_paths, name, epilogues or not name.startswith("epilogue"))
    tokens = gpu_ops.to_device(np.arange(64).reshape(8, 8) % 37)
    found = []
    for least in (1 << 30, 1000):
        monkeypatch.setattr(gemm, "WORTH_COPYING", least)
        monkeypatch.setattr(gemm, "WORTH_A_COPY", 8)
        gpu_ops._products._starts.clear()
        embedding = Embedding(37, 16)
        layers = [embedding, Dense(37, tied=embedding if is_tied else None)]
        model = Model(layers, (8,), gpu_ops, compute_dtype=HALF)
        model.parameters.initialize(1)
        y, backward = model.forward(tokens, train=True)
        backward(y * 30, None)
        found.append(exact(gpu_ops, model.parameters.gradients))
    np.testing.assert_allclose(*found, rtol=1e-2, atol=1e-2)
    assert np.abs(found[0]).max() > 0.1


@pytest.mark.core
def test_what_does_not_fit_is_refused(gpu_ops: Any) -> None:
    zeros = gpu_ops.xp.zeros
    with pytest.raises(BackendError, match=r"\(2, 3\).*\(4, 5\)"):
        gpu_ops.matmul(zeros((2, 3)), zeros((4, 5)), zeros((2, 5)))
    with pytest.raises(BackendError, match=r"int64.*int64"):
        gpu_ops.matmul(*(zeros((2, 2), np.int64) for _ in range(3)))
    with pytest.raises(BackendError, match=r"float32.*float64.*float32"):
        gpu_ops.matmul(zeros((2, 2), np.float32), zeros((2, 2)), zeros((2, 2), np.float32))


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("how", [{}, {"accumulate": True}, {"subtract": True}])
def test_stacks_of_any_layout(
    gpu_ops: Any, dtype: Any, how: dict[str, bool], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also more products than the library takes at once, and one factor for all of them."""
    monkeypatch.setattr("mpidl.backend.cuda.matmul.dense.MAX_BATCH", 4)
    rng = np.random.default_rng(1)
    # 7 products of (3, 5) and (5, 2), which lie between one another
    shapes = ((3, 7, 5), (5, 2)), ((3, 5), (5, 7, 2)), ((3, 7, 5), (5, 7, 2))
    for first, second in shapes:
        a, b = (gpu_ops.to_device(rng.normal(size=each).astype(dtype)) for each in (first, second))
        a, b = (x.transpose(1, 0, 2) if x.ndim == 3 else x for x in (a, b))
        out = gpu_ops.to_device(rng.normal(size=(3, 7, 2)).astype(dtype)).transpose(1, 0, 2)
        before, product = exact(gpu_ops, out), exact(gpu_ops, a) @ exact(gpu_ops, b)
        factor = -1 if how.get("subtract") else 1
        gpu_ops.matmul_each(a, b, out, **how)
        wanted = factor * product + (before if how else 0)
        np.testing.assert_allclose(exact(gpu_ops, out), wanted, rtol=1e-5, atol=1e-5)
