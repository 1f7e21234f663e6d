"""Products of bfloat16 and of bytes on CPUs, by each set of instructions.

The kernels run on a model of the instructions (tests/gpu/mock_cupy/dots.py), and as they are if
this processor has them.
"""

from __future__ import annotations

import ctypes
from typing import Any

import ml_dtypes
import numpy as np
import pytest

from mpidl.backend import kernels, numpy_ops
from mpidl.backend.contract.conv import ConvGeometry
from mpidl.backend.contract.int8 import pack_int8, quantize_columns
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.errors import BackendError
from tests.gpu.mock_cupy import dots

WAYS = "amx", "avx512", "plain"
SHAPES = (1, 1, 1), (3, 5, 7), (16, 32, 32), (33, 65, 37), (5, 0, 4), (230, 530, 40), (7, 40, 2060)


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> ctypes.CDLL:
    """The library on modeled instructions."""
    built = dots.build(tmp_path_factory.mktemp("dots"))
    if built is None:
        pytest.skip("needs a compiler, and a processor with AVX2")
    return built


@pytest.fixture
def modeled(model: ctypes.CDLL, monkeypatch: pytest.MonkeyPatch) -> ctypes.CDLL:
    """A processor that has every instruction."""
    monkeypatch.setattr(kernels, "load_library", lambda: (model, "model"))
    monkeypatch.setattr(numpy_ops, "_settings", (0, True, -1))
    return model


def rounded(x: np.ndarray) -> np.ndarray:
    """As bfloat16, in float64."""
    return x.astype(ml_dtypes.bfloat16).astype(np.float64)


def make_ops(monkeypatch: pytest.MonkeyPatch, way: str, threads: int = 1) -> NumpyOps:
    monkeypatch.setenv("MPIDL_BFLOAT16", way)
    return NumpyOps(threads).rounding("bfloat16")


@pytest.mark.ci("plain")
@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
def test_products_are_those_of_rounded_factors(
    modeled: Any, monkeypatch: pytest.MonkeyPatch, rng: np.random.Generator, way: str
) -> None:
    """Any layout, bias and ReLU; sums have the precision of float32, whatever the shape."""
    ops = make_ops(monkeypatch, way)
    for number, (m, k, n) in enumerate(SHAPES):
        orders = [["C", "F"][number >> bit & 1] for bit in range(3)]
        a, b, out = (
            np.asarray(rng.normal(size=size).astype(np.float32), order=order)  # type: ignore
            for size, order in zip(((m, k), (k, n), (m, n)), orders, strict=True)
        )
        bias = rng.normal(size=n).astype(np.float32)
        exact, before = rounded(a) @ rounded(b), out.astype(np.float64)
        bound = 1e-6 * (np.abs(rounded(a)) @ np.abs(rounded(b)) + 10)
        ops.matmul(a, b, out, bias, relu=True)
        assert (np.abs(out - np.maximum(exact + bias, 0)) <= bound).all()
        out[...] = before
        ops.matmul(a, b, out, accumulate=True)
        assert (np.abs(out - exact - before) <= bound).all()


@pytest.mark.ci("avx512", "plain")
@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
def test_neither_threads_nor_the_batch_change_a_bit(
    modeled: Any, monkeypatch: pytest.MonkeyPatch, rng: np.random.Generator, way: str
) -> None:
    x = rng.normal(size=(60, 530)).astype(np.float32)
    w = rng.normal(size=(530, 70)).astype(np.float32)
    whole, parts = np.empty((60, 70), np.float32), np.empty((60, 70), np.float32)
    make_ops(monkeypatch, way).matmul(x, w, whole)
    ops = make_ops(monkeypatch, way, threads=2)
    for low, high in ((0, 1), (1, 20), (20, 60)):
        ops.matmul(x[low:high], w, parts[low:high])
    np.testing.assert_array_equal(whole, parts)


@pytest.mark.ci("amx", "avx512")
@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
def test_what_is_not_finite_stays_in_its_rows(
    modeled: Any, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    """The largest float32 is rounded to infinity, as everywhere in bfloat16."""
    x, w = np.ones((40, 50), np.float32), np.ones((50, 3), np.float32)
    x[1, 7], x[2, 8], x[3, 9] = np.nan, np.inf, np.finfo(np.float32).max
    out = np.empty((40, 3), np.float32)
    make_ops(monkeypatch, way).matmul(x, w, out, relu=True)
    assert np.isnan(out[1]).all() and np.isinf(out[2:4]).all()
    assert (out[[0, *range(4, 40)]] == 50).all()


@pytest.mark.ci
@pytest.mark.parametrize(("way", "exact"), [("amx", False), ("avx512", True)])
def test_convolutions_go_by_columns_where_that_is_faster(
    modeled: Any, monkeypatch: pytest.MonkeyPatch, way: str, exact: bool
) -> None:
    g = ConvGeometry((1, 5, 5), 32, 32, (1, 3, 3), pad=(0, 1, 1))
    assert make_ops(monkeypatch, way)._is_direct(g) == exact
    assert NumpyOps()._is_direct(g)


@pytest.mark.ci
def test_convolutions_by_columns(
    modeled: Any, monkeypatch: pytest.MonkeyPatch, rng: np.random.Generator
) -> None:
    """Outputs and both gradients are near those of float32."""
    g = ConvGeometry((1, 5, 5), 32, 34, (1, 3, 3), pad=(0, 1, 1))
    x = rng.normal(size=(3, 1, 5, 5, 32)).astype(np.float32)
    w = rng.normal(size=(1, 3, 3, 32, 34)).astype(np.float32)
    dy = rng.normal(size=(3, 1, 5, 5, 34)).astype(np.float32)
    found = []
    for ops in (make_ops(monkeypatch, "amx"), NumpyOps(use_c=False)):
        y, dx, dw = np.empty_like(dy), np.empty_like(x), np.empty_like(w)
        ops.conv_forward(x, w, None, y, g)
        ops.conv_backward_input(dy, w, dx, g)
        ops.conv_backward_weights(x, dy, dw, None, g)
        found.append((y, dx, dw))
    for mine, other in zip(*found, strict=True):
        assert 0 < np.abs(mine - other).max() < 0.01 * np.abs(other).max()


@pytest.mark.ci("sizes0", "sizes1")
@pytest.mark.slow
@pytest.mark.parametrize("sizes", [(1, 3, 5), (31, 70, 33), (100, 64, 64), (14, 260, 7)])
def test_bytes_give_the_same_bits_by_all_instructions(
    modeled: ctypes.CDLL, rng: np.random.Generator, sizes: tuple[int, int, int]
) -> None:
    rows, k, cols = sizes
    x, bias = (rng.normal(size=size).astype(np.float32) for size in ((rows, k), cols))
    x[0, 0] = np.nan
    w = pack_int8(*quantize_columns(rng.normal(size=(k, cols))))
    found = []
    for allowed in (0, dots.AVX_VNNI, dots.AVX512_VNNI, dots.AMX):
        modeled.mpidl_allow_dots(allowed)
        out = np.empty((rows, cols), np.float32)
        NumpyOps().int8_dense(x, w, bias, out, relu=True)
        found.append(out)
    modeled.mpidl_allow_dots(-1)
    assert np.isnan(found[0][0]).all()
    for out in found[1:]:
        np.testing.assert_array_equal(out, found[0])


@pytest.mark.ci
@pytest.mark.parametrize("pool", [1, 2])
def test_convolutions_of_bytes_give_the_same_bits(
    modeled: ctypes.CDLL, rng: np.random.Generator, pool: int
) -> None:
    g = ConvGeometry((1, 7, 12), 5, 37, (1, 3, 3), stride=(1, 1, 1), pad=(0, 1, 1))
    x = rng.normal(size=(3, 1, 7, 12, 5)).astype(np.float32)
    w = pack_int8(*quantize_columns(rng.normal(size=(45, 37))), runs=g.runs)
    found = []
    for allowed in (0, dots.AVX_VNNI, dots.AVX512_VNNI, dots.AMX):
        modeled.mpidl_allow_dots(allowed)
        out = np.empty((3, 1, 7 // pool, 12 // pool, 37), np.float32)
        NumpyOps().int8_conv(x, w, None, out, g, relu=True, pool=pool)
        found.append(out)
    modeled.mpidl_allow_dots(-1)
    for out in found[1:]:
        np.testing.assert_array_equal(out, found[0])


@pytest.mark.ci
def test_this_processor_agrees_with_the_model(
    model: ctypes.CDLL, monkeypatch: pytest.MonkeyPatch, rng: np.random.Generator
) -> None:
    """Bit by bit, also for subnormal numbers: where it has the instructions."""
    ways = [way for way in WAYS[:2] if _has(way, monkeypatch)]
    if not ways:
        pytest.skip("this processor has no instructions for bfloat16")
    a, b = (rng.normal(size=(70, 70)).astype(np.float32) for _ in range(2))
    a[3] *= 1e-39
    for way in ways:
        real, modeled = np.empty((70, 70), np.float32), np.empty((70, 70), np.float32)
        make_ops(monkeypatch, way).matmul(a, b, real)
        with monkeypatch.context() as patch:
            patch.setattr(kernels, "load_library", lambda: (model, "model"))
            patch.setattr(numpy_ops, "_settings", (0, True, -1))
            make_ops(patch, way).matmul(a, b, modeled)
        np.testing.assert_array_equal(real, modeled)


def _has(way: str, monkeypatch: pytest.MonkeyPatch) -> bool:
    try:
        make_ops(monkeypatch, way)
    except BackendError:
        return False
    return True


def test_a_way_that_the_processor_lacks_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MPIDL_BFLOAT16", "amx")
    with pytest.raises(BackendError, match=r"MPIDL_BFLOAT16.*instructions.*'amx'"):
        NumpyOps(use_c=False).rounding("bfloat16")


def test_without_c_kernels(rng: np.random.Generator) -> None:
    a, b = (rng.normal(size=(9, 9)).astype(np.float32) for _ in range(2))
    out = np.empty((9, 9), np.float32)
    NumpyOps(use_c=False).rounding("bfloat16").matmul(a, b, out)
    np.testing.assert_allclose(out, rounded(a) @ rounded(b), atol=1e-5)
