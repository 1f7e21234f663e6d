"""Attention on tensor cores, executed on the CPU: against float64, and the same to the bit in any
order of threads.
"""

from __future__ import annotations

import itertools
from typing import Any

import ml_dtypes
import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from mpidl.backend.kernels import structs
from mpidl.backend.plain import PLAIN
from mpidl.backend.self_test_inputs.compare import on_device
from tests.gpu.mock_cupy.harness import HostModule

FEW = settings(
    max_examples=6, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
KINDS = [(np.float16, 64), (np.float16, 128), (ml_dtypes.bfloat16, 48), (np.float32, 32)]
ORDERS = (0, 1, 7)
UNIT = {np.float16: 2.0**-11, ml_dtypes.bfloat16: 2.0**-8, np.float32: 2.0**-11}  # TF32: as float16


class Case:
    """Queries, keys and values on a device and as float64, in one array where that is possible."""

    def __init__(self, ops: Any, dtype: Any, sizes: tuple[int, ...], seed: int = 0) -> None:
        n, tq, tk, heads, dim = sizes
        g = np.random.default_rng(seed)
        self.ops, self.dtype = ops, dtype
        if tq == tk:
            whole = self.put(g.standard_normal((n, tq, 3, heads, dim)))
            self.arrays = tuple(whole[:, :, i] for i in range(3))
        else:
            both = self.put(g.standard_normal((n, tk, 2, heads, dim)))
            q = self.put(g.standard_normal((n, tq, heads, dim)))
            self.arrays = q, both[:, :, 0], both[:, :, 1]
        self.dout = self.put(g.standard_normal((n, tq, heads, dim)))
        self.rest = np.zeros((), structs()["attention_geometry"]), 0.2

    def put(self, host: Any) -> Any:
        return self.ops.to_device(host.astype(self.dtype))

    def exact(self, array: Any) -> Any:
        return self.ops.to_host(self.ops.xp.ascontiguousarray(array)).astype(np.float64)

    def run(self, causal: bool) -> list[Any]:
        """Output, sums and gradients, from the device."""
        xp, q = self.ops.xp, self.arrays[0]
        out = xp.empty(q.shape, self.dtype)
        lse = xp.empty((len(q), q.shape[2], q.shape[1]), np.float32)
        self.ops.attention_forward(*self.arrays, out, lse, scale=0.2, causal=causal)
        whole = [xp.zeros((*a.shape[:2], 2, *a.shape[2:]), self.dtype) for a in self.arrays]
        if all(a.strides == self.arrays[0].strides for a in self.arrays):
            together = xp.empty((*q.shape[:2], 3, *q.shape[2:]), self.dtype)
            found = [together[:, :, i] for i in range(3)]
        else:
            found = [xp.empty(q.shape, self.dtype), *(a[:, :, 0] for a in whole[1:])]
        arrays = (self.dout, *self.arrays, out, lse, *found)
        self.ops.attention_backward(*arrays, scale=0.2, causal=causal)
        return [self.exact(a) for a in (out, lse, *found)]

    def wanted(self, causal: bool, out: Any) -> list[Any]:
        """The same in float64; gradients from the output that was found."""
        q, k, v = (self.exact(a) for a in self.arrays)
        own, lse = np.zeros_like(q), np.zeros((len(q), q.shape[2], q.shape[1]))
        PLAIN["attention_forward"](q, k, v, own, lse, *self.rest, causal)
        found = [np.zeros_like(a) for a in (q, k, v)]
        arrays = (self.exact(self.dout), q, k, v, out, lse, *found)
        PLAIN["attention_backward"](*arrays, *self.rest, causal)
        return [own, lse, *found]


@pytest.fixture
def tensor_ops(gpu_ops: Any) -> Any:
    """A backend that may round float32 for tensor cores."""
    gpu_ops.tf32 = True
    return gpu_ops


@pytest.mark.ci("bfloat16-48")
@pytest.mark.slow
@pytest.mark.parametrize(("dtype", "dim"), KINDS)
@given(
    st.tuples(st.integers(1, 2), st.integers(1, 150), st.integers(0, 90), st.integers(1, 2)),
    st.booleans(),
)
@FEW
def test_tensor_cores_agree_with_float64(
    tensor_ops: Any, dtype: Any, dim: int, sizes: tuple[int, int, int, int], causal: bool
) -> None:
    n, tq, more, heads = sizes
    case = Case(tensor_ops, dtype, (n, tq, tq + more, heads, dim))
    assert tensor_ops._can_use_flash(0.2, *case.arrays)
    found = case.run(causal)
    for got, exact in zip(found, case.wanted(causal, found[0]), strict=True):
        near = 6 * UNIT[dtype]
        np.testing.assert_allclose(got, exact, rtol=near, atol=near * np.abs(exact).max(initial=1))


@pytest.mark.ci
def test_results_do_not_depend_on_the_order_of_threads(
    tensor_ops: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    case, results = Case(tensor_ops, np.float16, (1, 150, 150, 2, 64)), []
    for order in ORDERS:
        monkeypatch.setattr(HostModule, "order", order)
        results.append(case.run(True))
    for other in results[1:]:
        for first, second in zip(results[0], other, strict=True):
            np.testing.assert_array_equal(first, second)


@pytest.mark.ci
@pytest.mark.parametrize("dtype", [np.float16, np.float32])
def test_a_row_is_the_same_however_queries_are_cut(tensor_ops: Any, dtype: Any) -> None:
    """Prompts of texts are computed in parts that depend on what else there is."""
    tensor_ops.tf32 = False
    q, k, v = Case(tensor_ops, dtype, (1, 150, 150, 2, 64)).arrays
    xp, results = tensor_ops.xp, []
    for cuts in ((0, 150), (0, 37, 101, 150)):
        out = xp.empty(q.shape, dtype)
        for first, last in itertools.pairwise(cuts):
            lse = xp.empty((1, 2, last - first), np.float32)
            arrays = q[:, first:last] * 9, k[:, :last], v[:, :last], out[:, first:last], lse
            tensor_ops.attention_forward(*arrays, scale=0.2, causal=True)
        results.append(tensor_ops.to_host(out))
    np.testing.assert_array_equal(*results)


@pytest.mark.ci
def test_queries_that_see_nothing_give_zeros(tensor_ops: Any) -> None:
    out, _, *gradients = Case(tensor_ops, np.float16, (1, 40, 9, 1, 64)).run(True)
    assert (out[:, :31] == 0).all() and (out[:, 31:] != 0).all()
    assert all(np.isfinite(array).all() for array in gradients)
    assert (gradients[0][:, :31] == 0).all()


def test_what_tensor_cores_do_not_take_goes_the_other_way(tensor_ops: Any) -> None:
    def has(dtype: Any, dim: int, **options: Any) -> bool:
        for name, value in options.items():
            setattr(tensor_ops, name, value)
        return bool(
            tensor_ops._can_use_flash(0.2, *Case(tensor_ops, dtype, (1, 3, 3, 1, dim)).arrays)
        )

    assert has(np.float16, 80) and has(np.float32, 96)
    assert not has(np.float16, 72) and not has(np.float16, 144) and not has(np.float64, 64)
    assert has(np.float32, 64, tf32=False) and has(np.float16, 64)
    assert not has(np.float32, 64, fast_paths={"exact_attention": False})
    assert not has(np.float16, 64, fast_paths={"flash_attention": False})
    assert not has(np.float16, 64, fast_paths={"flash_attention": True}, capability=(7, 5))


@pytest.mark.slow
@pytest.mark.parametrize("causal", [False, True])
def test_float32_flash_attention_has_float32_accuracy(gpu_ops, causal):
    case = Case(gpu_ops, np.float32, (1, 70, 135, 1, 64))
    assert gpu_ops._can_use_flash(0.2, *case.arrays)
    results = case.run(causal)
    for result, expected in zip(results, case.wanted(causal, results[0]), strict=True):
        np.testing.assert_allclose(result, expected, rtol=0, atol=3e-6 * np.abs(expected).max())


def long_sequences(g: np.random.Generator, dim: int) -> list[Any]:
    """Arguments of `cached_attention` for sequences of up to 640 tokens: three parts."""
    tokens, heads, block, columns, rows = 5, 2, 16, 40, 2
    slots = (rows * columns + 1) * block
    q, out = (g.standard_normal((tokens, heads, dim)) for _ in range(2))
    keys, values = (g.standard_normal((slots, heads, dim)) for _ in range(2))
    table = g.permutation(rows * columns + 1)[: rows * columns].reshape(rows, columns)
    owner, visible = np.array([0, 1, 1, 0, 0]), np.array([640, 257, 256, 3, 0])
    sizes = (tokens, slots, heads, dim, rows, columns, block)
    return [q, keys, values, out, table, owner, visible, *sizes, 0.3]


@pytest.mark.ci("float32-20", "float64-64")
@pytest.mark.slow
@pytest.mark.parametrize(("dtype", "dim"), [(np.float32, 20), (np.float16, 64), (np.float64, 64)])
def test_parts_of_long_sequences_are_joined(
    gpu_ops: Any, dtype: Any, dim: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    args, results = long_sequences(np.random.default_rng(0), dim), []
    for index in range(4):
        args[index] = args[index].astype(dtype).astype(np.float64)
    device = on_device(gpu_ops, "cached_attention", args, dtype)
    for order in ORDERS:
        monkeypatch.setattr(HostModule, "order", order)
        gpu_ops.launch("cached_attention", *device)
        results.append(gpu_ops.to_host(device[3]).copy())
    PLAIN["cached_attention"](*args)
    near = {np.float32: 3e-5, np.float16: 1e-3, np.float64: 1e-12}[dtype]
    np.testing.assert_allclose(results[0], args[3], rtol=near, atol=near)
    for other in results[1:]:
        np.testing.assert_array_equal(results[0], other)
