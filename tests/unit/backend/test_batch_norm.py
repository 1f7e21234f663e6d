"""Batch norm against float64 written out plainly, group norm, and what they ask of a GPU."""

from __future__ import annotations

import os
from typing import Any

import ml_dtypes
import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from mpidl.backend.contract.normalization import ChannelNorm
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.nn import BatchNorm, Conv2D, GroupNorm, Model, Recompute, Residual
from mpidl.nn.ownership import borrowing
from tests.gpu.mock_cupy.harness import HostModule

pytestmark = pytest.mark.slow

FEW = settings(
    max_examples=20, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
EPS = 1e-3
needs_mock_gpu = pytest.mark.skipif(
    os.environ.get("MPIDL_TEST_GPU") == "1", reason="the stand-in counts what is asked of it"
)


class Case:
    """A batch norm with drawn parameters, and what it should give.

    Args:
        rows: Of this rank.
        others: Of all other ranks together.
    """

    def __init__(self, seed: int, rows: int, cols: int, others: int, *, relu: bool) -> None:
        g = np.random.default_rng(seed)
        self.all = g.standard_normal((rows + others, cols)) * g.random(cols) * 9 + 50
        self.all_dy = g.standard_normal(self.all.shape)
        self.weight, self.bias = g.standard_normal((2, cols))
        self.mean, self.var = g.standard_normal(cols), g.random(cols) + 0.5
        self.rows, self.relu = rows, relu

    def wanted(self, *, train: bool) -> dict[str, np.ndarray]:
        """Output, gradients and running statistics of this rank."""
        x, dy, n = self.all, self.all_dy, len(self.all)
        mean, var = (x.mean(axis=0), x.var(axis=0)) if train else (self.mean, self.var)
        rstd = 1 / np.sqrt(var + EPS)
        unit = (x - mean) * rstd
        y = unit * self.weight + self.bias
        if self.relu:
            y, dy = np.maximum(y, 0), np.where(y > 0, dy, 0)
        dx = dy * self.weight * rstd
        if train:
            along = unit * (dy * unit).sum(axis=0)
            dx = self.weight * rstd * (dy - dy.sum(axis=0) / n - along / n)
        own, newest = slice(self.rows), (x.mean(axis=0), x.var(axis=0) * n / max(n - 1, 1))
        return {
            "y": y[own],
            "dx": dx[own],
            "dweight": (dy * unit)[own].sum(axis=0),
            "dbias": dy[own].sum(axis=0),
            "mean": 0.75 * self.mean + 0.25 * newest[0] if train else self.mean,
            "var": 0.75 * self.var + 0.25 * newest[1] if train else self.var,
        }

    def run(self, ops: Any, dtype: Any, *, train: bool) -> dict[str, np.ndarray]:
        """The same on a backend."""

        def send(values: np.ndarray) -> Any:
            return ops.to_device(values.astype(dtype))

        vectors = [send(v) for v in (self.weight, self.bias, self.mean, self.var)]
        space, shape = ops.workspace().get, (1, self.rows, self.all.shape[1])
        reduce = self._others(ops, dtype) if len(self.all) > self.rows else None
        norm = ChannelNorm(*vectors, space, reduce, self.relu, 0.25, EPS)
        x, dy = (send(a[: self.rows]).reshape(shape) for a in (self.all, self.all_dy))
        y, gradients = send(np.full(shape, 7)), (send(self.weight), send(self.bias))
        ops.batch_norm_forward(norm, x, y, train=train)
        ops.batch_norm_backward(norm, dy, x, y, gradients, to_input=True)
        found = {"y": y[0], "dx": dy[0], "dweight": gradients[0], "dbias": gradients[1]}
        found |= {"mean": vectors[2], "var": vectors[3]}
        return {name: ops.to_host(array) for name, array in found.items()}

    def _others(self, ops: Any, dtype: Any) -> Any:
        """Adds what the other ranks bring."""
        x, dy = self.all[self.rows :], self.all_dy[self.rows :]
        if self.relu:
            unit = (self.all - self.all.mean(axis=0)) / np.sqrt(self.all.var(axis=0) + EPS)
            dy = np.where((unit * self.weight + self.bias)[self.rows :] > 0, dy, 0)
        moments = np.concatenate(([len(x)], x.sum(axis=0), (x**2).sum(axis=0)))
        center = self.all.mean(axis=0)
        slopes = np.concatenate((dy.sum(axis=0), (dy * (x - center)).sum(axis=0)))
        left = [slopes, moments]

        def reduce(sums: Any) -> None:
            assert sums.dtype == np.float64
            sums += ops.to_device(left.pop())

        return reduce


def compare(found: dict[str, np.ndarray], wanted: dict[str, np.ndarray], near: float) -> None:
    for name, exact in wanted.items():
        size = np.abs(exact).max(initial=1)
        np.testing.assert_allclose(found[name], exact, rtol=near, atol=near * size, err_msg=name)


@pytest.mark.core("numpy")
@pytest.mark.ci("c")
@given(
    st.sampled_from([np.float32, np.float64]),
    st.tuples(st.integers(0, 90), st.integers(1, 40), st.sampled_from([0, 0, 1, 33])).filter(
        lambda sizes: sizes[0] + sizes[2] > 0
    ),
    st.booleans(),
    st.booleans(),
    st.integers(0, 99),
)
@FEW
def test_batch_norm(
    ops: Any, dtype: Any, sizes: tuple[int, int, int], relu: bool, train: bool, seed: int
) -> None:
    case = Case(seed, *sizes, relu=relu)
    near = 2e-3 if dtype == np.float32 else 1e-7
    compare(case.run(ops, dtype, train=train), case.wanted(train=train), near)


@pytest.mark.ci("*-1", "*-7", "sizes2-0", "sizes3-0")
@pytest.mark.parametrize("order", [0, 1, 7])
@pytest.mark.parametrize("sizes", [(700, 24, 0), (333, 5, 40), (64, 140, 0), (0, 8, 9)])
def test_strips_in_any_order(
    gpu_ops: Any, sizes: tuple[int, int, int], order: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rows shared out over the device, with threads in any order, and a rank without rows."""
    from mpidl.backend.cuda import reductions

    monkeypatch.setattr(reductions, "SMALLEST", 64)
    monkeypatch.setattr(HostModule, "order", order)
    reductions.count_strips.cache_clear()
    case = Case(1, *sizes, relu=True)
    compare(case.run(gpu_ops, np.float32, train=True), case.wanted(train=True), 2e-3)
    reductions.count_strips.cache_clear()


@pytest.mark.parametrize("dtype", [np.float16, ml_dtypes.bfloat16])
def test_16_bits_are_only_stored(gpu_ops: Any, dtype: Any, rng: np.random.Generator) -> None:
    """Statistics of the rounded numbers in float32, although their mean is 100 deviations."""
    x = (rng.standard_normal((900, 16)) + 100).astype(dtype)
    vectors = [gpu_ops.to_device(np.full(16, v, np.float32)) for v in (1, 0, 0, 1)]
    norm = ChannelNorm(*vectors, gpu_ops.workspace().get, None, False, 1.0, EPS)
    y = gpu_ops.to_device(np.zeros((1, 900, 16), dtype))
    gpu_ops.batch_norm_forward(norm, gpu_ops.to_device(x)[None], y, train=True)
    exact = x.astype(np.float64)
    mean, var = (gpu_ops.to_host(vector) for vector in vectors[2:])
    np.testing.assert_allclose(mean, exact.mean(axis=0), rtol=1e-6)
    np.testing.assert_allclose(var, exact.var(axis=0, ddof=1), rtol=1e-4)
    unit = (exact - exact.mean(axis=0)) / np.sqrt(exact.var(axis=0) + EPS)
    np.testing.assert_allclose(gpu_ops.to_host(y)[0].astype(np.float64), unit, atol=0.02)


@pytest.mark.ci
@needs_mock_gpu
def test_a_layer_asks_the_host_for_nothing(gpu_ops: Any) -> None:
    from tests.gpu.mock_cupy.counters import counted

    layers = [BatchNorm(relu=True), BatchNorm(synchronized=False), GroupNorm(2, relu=True)]
    model = Model(layers, (4, 4, 8), gpu_ops, input_gradient=True)
    model.parameters.initialize(0)
    model.runtime.reduce = lambda sums: None
    x = gpu_ops.to_device(np.ones((6, 4, 4, 8), np.float32))
    dy = gpu_ops.to_device(np.ones((6, 4, 4, 8), np.float32))

    def run() -> None:
        model.forward(x, train=True)[1](dy, None)

    run()
    with borrowing, counted() as asked:
        run()
    assert not asked.waits and not asked.to_host and not asked.to_device and not asked.operations
    assert asked.launches == 2 * 6 + 2 + 6  # two more where ranks add up sums
    assert model.capturable


BLOCKS: dict[str, Any] = {
    "identity": lambda relu: [Residual([Conv2D(4), BatchNorm()], relu=relu)],
    "convolution": lambda relu: [
        Residual([Conv2D(4), BatchNorm()], [Conv2D(4, 1), BatchNorm()], relu=relu)
    ],
    "norm alone": lambda relu: [Residual(BatchNorm(), relu=relu)],
    "recomputed": lambda relu: [Recompute([Residual([Conv2D(4), BatchNorm()], relu=relu)])],
    "norm with a ReLU": lambda relu: [Residual([Conv2D(4), BatchNorm(relu=True)], relu=relu)],
}


@pytest.mark.ci("norm alone-False-False")
@pytest.mark.parametrize("ranks", [False, True])
@pytest.mark.parametrize("relu", [False, True])
@pytest.mark.parametrize("name", BLOCKS)
def test_a_residual_sum_within_the_norm_before_it(
    gpu_ops: Any, name: str, relu: bool, ranks: bool, rng: np.random.Generator
) -> None:
    """Output, gradients and running statistics are those of a sum apart, as CPUs have it."""
    x, dy = rng.standard_normal((2, 6, 5, 5, 4))
    found: list[Any] = []
    backends: list[Any] = [NumpyOps(), gpu_ops]
    for ops in backends:
        model = Model([*BLOCKS[name](relu), *BLOCKS[name](relu)], x.shape[1:], ops,
                      dtype=np.float64, input_gradient=relu)  # fmt: skip
        model.parameters.initialize(0)
        model.runtime.reduce = add_a_like_rank if ranks else None
        y, backward = model.forward(ops.to_device(x), train=True)
        dx = backward(ops.to_device(dy.copy()), None)
        parts = y, model.parameters.gradients, model.parameters.state, *([dx] if relu else [])
        found.append([ops.to_host(part) for part in parts])
    for exact, got in zip(*found, strict=True):
        np.testing.assert_allclose(got, exact, rtol=1e-7, atol=1e-7)


def add_a_like_rank(sums: Any) -> None:
    sums += sums


@pytest.mark.ci("7-True")
@pytest.mark.parametrize("divided", [False, True])
@pytest.mark.parametrize("order", [0, 1, 7])
def test_group_norm_is_that_of_cpus(
    many_strips: Any,
    order: int,
    divided: bool,
    monkeypatch: pytest.MonkeyPatch,
    rng: np.random.Generator,
) -> None:
    """Also where a second rank has as many positions of each sample, with the same numbers."""
    monkeypatch.setattr(HostModule, "order", order)
    if divided:
        monkeypatch.setattr(GroupNorm, "_division", lambda layer: (2, lambda sums: sums + sums))
    x, dy = rng.standard_normal((2, 5, 6, 7, 66)) + 3
    found = []
    for ops in (NumpyOps(), many_strips):
        layers = [GroupNorm(11, relu=True), GroupNorm(1), GroupNorm(66)]
        model = Model(layers, x.shape[1:], ops, dtype=np.float64, input_gradient=True)
        model.parameters.initialize(0)
        y, backward = model.forward(ops.to_device(x), train=True)
        dx = backward(ops.to_device(dy.copy()), None)
        found.append([ops.to_host(part) for part in (y, dx, model.parameters.gradients)])
        assert model.capturable
    for exact, got in zip(*found, strict=True):
        np.testing.assert_allclose(got, exact, rtol=1e-8, atol=1e-8)
