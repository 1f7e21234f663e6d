"""Convolutions on tensor cores against float64, over drawn shapes and orders of threads."""

from __future__ import annotations

from typing import Any

import ml_dtypes
import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from mpidl.backend import kernels
from mpidl.backend.contract.conv import ConvGeometry
from mpidl.backend.cuda import conv
from mpidl.backend.cuda.stem import pack_stem
from mpidl.backend.plain.conv import col2im, im2col
from tests.gpu.mock_cupy.harness import HostModule

pytestmark = pytest.mark.slow

FEW = settings(
    max_examples=12, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
TRIPLES = st.tuples(*[st.integers(1, 3)] * 3)


@st.composite
def geometries(draw: Any) -> ConvGeometry:
    """Of three dimensions; channels that fill packs of 16 bytes and such that do not."""
    kernel, stride, dilation = draw(TRIPLES), draw(TRIPLES), draw(TRIPLES)
    pad = tuple(draw(st.integers(0, k)) for k in kernel)
    span = (d * (k - 1) + 1 for k, d in zip(kernel, dilation, strict=True))
    size = tuple(s + draw(st.integers(0, 4)) for s in span)
    groups = draw(st.sampled_from([1, 1, 2]))
    channels = [groups * draw(st.sampled_from([1, 3, 8, 16, 24, 72])) for _ in range(2)]
    return ConvGeometry(size, *channels, kernel, stride, pad, dilation, groups)  # type: ignore[arg-type]


def wanted(x: Any, w: Any, dy: Any, g: ConvGeometry) -> tuple[np.ndarray, ...]:
    """Output, gradient of the input and of the weights, in float64."""
    pixels, width = dy.size // g.out_channels, g.out_channels // g.groups
    depth = g.taps * g.in_channels // g.groups
    flat_w, flat_dy = w.reshape(depth, g.out_channels), dy.reshape(pixels, g.out_channels)
    y, dx, dw = np.zeros(flat_dy.shape), np.zeros(x.shape), np.zeros(flat_w.shape)
    for group in range(g.groups):
        columns, own = np.zeros((pixels, depth)), slice(group * width, (group + 1) * width)
        im2col(x, columns, g.record(len(x), group))
        y[:, own], dw[:, own] = columns @ flat_w[:, own], columns.T @ flat_dy[:, own]
        col2im(flat_dy[:, own] @ flat_w[:, own].T, dx, g.record(len(x), group))
    return y.reshape(dy.shape), dx, dw.reshape(w.shape)


def assert_near(got: Any, exact: np.ndarray, dtype: Any, size: float) -> None:
    """Roundings of what is stored, and of sums in float32 of products that add up to `size`."""
    unit = 0 if dtype == np.float32 else float(ml_dtypes.finfo(dtype).eps)
    np.testing.assert_allclose(np.asarray(got, np.float64), exact, rtol=unit, atol=3e-6 * size)


def normal(rng: np.random.Generator, dtype: Any, shape: tuple[int, ...], *, tf32: bool) -> Any:
    """Normal numbers; with tf32 such that it does not round."""
    x = rng.standard_normal(shape).astype(dtype)
    return (x.view(np.uint32) & 0xFFFFE000).view(np.float32) if tf32 else x


# Threads run forward, reversed or at random; a device of one multiprocessor has the widest tiles,
# and one of 132 adds sums of many blocks. Arrays from `large` elements on are counted in 64 bits.
@pytest.mark.ci("0-132-1073741824-float16-False")
@pytest.mark.parametrize(
    ("order", "device", "large", "dtype", "tf32"),
    [
        (0, 132, 1 << 30, np.float16, False),
        (1, 1, 1 << 30, ml_dtypes.bfloat16, False),
        (5, 132, 1 << 30, np.float32, True),
        (6, 1, 1, np.float16, False),
        (7, 132, 1 << 30, np.float32, False),
    ],
)
@given(st.integers(0, 2), geometries(), st.booleans(), st.integers(0, 99))
@FEW
def test_convolutions_and_their_gradients(
    gpu_ops: Any,
    monkeypatch: pytest.MonkeyPatch,
    order: int,
    device: int,
    large: int,
    dtype: Any,
    tf32: bool,
    n: int,
    g: ConvGeometry,
    relu: bool,
    seed: int,
) -> None:
    monkeypatch.setattr(gpu_ops, "tf32", tf32)
    monkeypatch.setattr(HostModule, "order", order)
    monkeypatch.setattr(gpu_ops, "sms", device)
    monkeypatch.setattr("mpidl.backend.cuda.launch.LARGE", large)
    check_convolution(gpu_ops, g, n, dtype, seed, relu=relu, tf32=tf32)


def check_convolution(ops, g, n, dtype, seed, *, relu=False, tf32=False):
    """Compare the output and both gradients with float64."""
    rng = np.random.default_rng(seed)
    c = g.in_channels // g.groups
    shapes = (
        (n, *g.size, g.in_channels),
        (*g.kernel, c, g.out_channels),
        (n, *g.out_size, g.out_channels),
    )
    x, w, dy = (normal(rng, dtype, shape, tf32=tf32) for shape in shapes)
    b = rng.standard_normal(g.out_channels).astype(np.float32) if seed % 2 else None
    y, dx = (ops.to_device(np.full(a.shape, 7, dtype)) for a in (dy, x))
    dw = ops.to_device(np.full(w.shape, 7, np.float32))
    device = [ops.to_device(a) for a in (x, w, dy)]
    ops.conv_forward(*device[:2], None if b is None else ops.to_device(b), y, g, relu=relu)
    ops.conv_backward_input(device[2], device[1], dx, g)
    ops.conv_backward_weights(device[0], device[2], dw, None, g)
    exact, exact_dx, exact_dw = wanted(*(a.astype(np.float64) for a in (x, w, dy)), g)
    exact = exact + (0 if b is None else b)
    depth = g.taps * max(g.in_channels, g.out_channels)
    assert_near(ops.to_host(y), np.maximum(exact, 0) if relu else exact, dtype, depth)
    assert_near(ops.to_host(dx), exact_dx, dtype, depth)
    assert_near(ops.to_host(dw), exact_dw, np.float32, dy.size / g.out_channels + 1)


def draw_geometry(rng, channels, outputs, groups):
    """Return a 1-D, 2-D or 3-D convolution whose images can take several tiles."""
    used = np.arange(3) >= rng.integers(3)
    kernel, dilation = (np.where(used, rng.integers(1, top), 1) for top in ((3, 6, 8), (3, 3, 3)))
    stride, pad = np.where(used, 2 ** rng.integers((2, 2, 3)), 1), rng.integers(kernel)
    size = dilation * (kernel - 1) + 1 + used * rng.integers((3, 20, 40))
    size, *window = (tuple(values.tolist()) for values in (size, kernel, stride, pad, dilation))
    return ConvGeometry(size, channels, outputs, *window, groups)


@pytest.mark.ci("float16-1")
@pytest.mark.parametrize("group", [1, 2, 4])
@pytest.mark.parametrize("dtype", [np.float16, np.float32])
def test_direct_grouped_convolutions(gpu_ops, monkeypatch, dtype, group):
    monkeypatch.delattr(conv, "tiling")  # of the implicit GEMM
    rng = np.random.default_rng(group)
    for seed in range(12):
        monkeypatch.setattr(HostModule, "order", seed % 3)
        channels = int(rng.choice([8, 24, 72]))
        g = draw_geometry(rng, channels, channels, channels // group)
        check_convolution(gpu_ops, g, seed % 3, dtype, seed, relu=seed % 4 == 1)


def test_a_missing_barrier_is_detected(gpu_ops, monkeypatch):
    """The interpreter runs threads in lockstep, so only the mock GPU can find this planted bug."""
    barrier = "at);\n            __syncthreads();\n            add_taps"
    source = kernels.cuda_source("grouped")
    assert barrier in source
    monkeypatch.setattr(kernels, "cuda_source", lambda _: source.replace(barrier, "at); add_taps"))
    g = ConvGeometry((1, 12, 12), 8, 8, (1, 3, 3), groups=8)
    with pytest.raises(AssertionError, match="tolerance"):
        check_convolution(gpu_ops, g, 1, np.float32, 0)


@pytest.mark.parametrize("dtype", [np.float16, np.float32])
def test_stems_read_whole_vectors(gpu_ops, monkeypatch, dtype):
    monkeypatch.setattr(gpu_ops, "tf32", True)
    rng, itemsize = np.random.default_rng(0), np.dtype(dtype).itemsize
    drawn = (draw_geometry(rng, int(rng.integers(1, 6)), 8, 1) for _ in range(200))
    stems = [g for g in drawn if pack_stem(g, itemsize) and not g.is_product][:10]
    resnet = ConvGeometry((1, 20, 21), 3, 64, (1, 7, 7), (1, 2, 2), (0, 3, 3))
    assert len(stems) == 10 and pack_stem(resnet, itemsize).packed.in_channels * itemsize == 16
    for seed, g in enumerate([resnet, *stems]):
        check_convolution(gpu_ops, g, 1 + seed % 2, dtype, seed, tf32=dtype == np.float32)


@pytest.mark.ci("conv-f16-64")
@pytest.mark.parametrize(
    ("real", "width"), [("f16", 64), ("bf16", 128), ("float", 128), ("float", 64)]
)
@pytest.mark.parametrize("family", ["conv", "conv_gradients"])
def test_all_ways_to_compile_a_tile_fit_a_multiprocessor_twice(
    family: str, real: str, width: int
) -> None:
    pytest.importorskip("cuda.bindings.nvrtc", reason="cuda-bindings is not installed")
    from tests.gpu.mock_cupy.nvrtc import report

    exact = int(real == "float" and width == 64)
    tile = f"-DCOLS={width}", "-DWHOLE=1", f"-DEXACT={exact}"
    _, log, found = report(family, real, "sm_80", *tile)
    assert "warning" not in log, log
    for name, (registers, shared, spilled) in found.items():
        assert spilled == 0 and shared == 48 << 10 and registers <= 255, name


# (size, channels, outputs, kernel, stride)
RESNET_50 = [
    *((224, 3, 64, 7, 2), (56, 64, 64, 3, 1), (56, 128, 128, 3, 2), (56, 256, 512, 1, 2)),
    *((28, 128, 128, 3, 1), (28, 256, 256, 3, 2), (28, 512, 1024, 1, 2), (14, 256, 256, 3, 1)),
    *((14, 512, 512, 3, 2), (14, 1024, 2048, 1, 2), (7, 512, 512, 3, 1)),
]
UNET = [(256, 3, 64, 3, 1), (128, 128, 128, 3, 1), (64, 256, 256, 3, 1), (32, 512, 512, 3, 1)]


@pytest.mark.core
@pytest.mark.parametrize(
    ("images", "shape"),
    [(n, s) for n in (32, 256) for s in RESNET_50] + [(n, s) for n in (1, 16) for s in UNET],
)
def test_no_launch_leaves_half_of_a_device_idle(
    gpu_ops: Any, images: int, shape: tuple[int, ...]
) -> None:
    from tests.gpu.mock_cupy.outline import OutlineOps, outline

    size, c, outputs, k, stride = shape
    g = ConvGeometry(
        (1, size, size), c, outputs, (1, k, k), (1, stride, stride), (0, k // 2, k // 2)
    )
    x, w = outline((images, *g.size, c), np.float16), outline((1, k, k, c, outputs), np.float16)
    dy, dw = outline((images, *g.out_size, outputs), np.float16), outline(w.shape, np.float32)
    ops = OutlineOps()
    ops.conv_forward(x, w, None, dy, g)
    ops.conv_backward_input(dy, w, x, g)
    ops.conv_backward_weights(x, dy, dw, None, g)
    blocks = {name: count for name, count, _ in ops.launches}
    assert {"conv_forward", "conv_input_gradient", "conv_weight_gradient"} <= set(blocks)
    assert min(count for name, count in blocks.items() if name.startswith("conv")) > 66, blocks


def test_float32_error_does_not_grow_with_the_depth(gpu_ops, monkeypatch):
    """Tensor cores truncate their sums. One accumulator for this depth would be off by 3e-5."""
    monkeypatch.setattr(gpu_ops, "sms", 1)  # no split-K, as with a large batch
    rng, g = np.random.default_rng(1), ConvGeometry((1, 2, 2), 1024, 8, (1, 2, 2))
    x, w = rng.random((16, 1, 2, 2, 1024), np.float32), rng.random((1, 2, 2, 1024, 8), np.float32)
    y = gpu_ops.xp.empty((16, 1, 1, 1, 8), np.float32)
    gpu_ops.conv_forward(gpu_ops.to_device(x), gpu_ops.to_device(w), None, y, g)
    reference = x.reshape(16, -1).astype(np.float64) @ w.reshape(-1, 8)
    np.testing.assert_allclose(gpu_ops.to_host(y).reshape(16, 8), reference, rtol=2e-6)
