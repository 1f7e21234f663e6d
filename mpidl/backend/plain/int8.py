"""NumPy kernels for matmul and convolution with int8 weights.

Each sample is scaled to integers from -127 to 127, multiplied exactly, and scaled back. For
example, the sample (0.5, -2) becomes (32, -127) with the scale 2 / 127. With the weights (100, 10)
and their scale 0.01, the output is (3200 - 1270) * 0.01 * 2 / 127 = 0.304; unrounded it is 0.3.

The kernels take the arguments of `kernels/cpu/int8.c`, and do not need all of them. `w` has the
shape (panels, groups, 32, 4): a panel is 32 output columns, and a group is 4 inputs. The weight
of input 6 for column 40 is thus `w[1, 1, 8, 2]`.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.backend.contract.int8 import COLUMNS, GROUP
from mpidl.backend.plain.conv import im2col

NDArr = NDArray[Any]
SMALLEST = np.float32(1e-36)  # rows whose largest magnitude is at most this count as zero


def quantize_rows(rows: NDArr) -> tuple[NDArr, NDArr]:
    """Return the int8 values and scale of each row. Non-finite rows get a NaN scale."""
    peak = np.abs(rows.astype(np.float32)).max(axis=1, initial=0)
    bad = ~np.isfinite(peak)
    used = ~bad & (peak > SMALLEST)
    inverse = np.float32(127) / np.where(used, peak, 1).astype(np.float32)
    scaled = np.where(used[:, None], rows, 0).astype(np.float32) * inverse[:, None]
    scale = np.where(bad, np.nan, np.where(used, peak / np.float32(127), 0))
    return np.rint(scaled).astype(np.int64), scale.astype(np.float32)


def _unpack_weights(w: NDArr) -> NDArr:
    """Convert int8 weights from the kernels' layout to a padded (inputs, columns) matrix."""
    panels, groups = w.shape[:2]
    split = w.reshape(panels, groups, COLUMNS, GROUP).transpose(1, 3, 0, 2)
    return split.reshape(groups * GROUP, panels * COLUMNS).astype(np.int64)


def _dequantize(
    sums: NDArr, scale: NDArr, scales: NDArr, bias: NDArr | None, out: NDArr, relu: int
) -> None:
    """Write the outputs, given the `scale` of each row and the `scales` of the columns."""
    out[...] = sums * (scales[: out.shape[1]] * scale[:, None])
    if bias is not None:
        out += bias
    if relu:
        np.maximum(out, 0, out=out)


def int8_dense(
    x: NDArr,
    w: NDArr,
    base: NDArr,
    scales: NDArr,
    bias: NDArr | None,
    out: NDArr,
    rows: int,
    cols: int,
    k: int,
    panels: int,
    groups: int,
    relu: int,
) -> None:
    """Multiply `x` (rows, k) by the weights (k, cols)."""
    numbers, scale = quantize_rows(x)
    _dequantize(numbers @ _unpack_weights(w)[:k, :cols], scale, scales, bias, out, relu)


def int8_conv(
    x: NDArr,
    w: NDArr,
    base: NDArr,
    scales: NDArr,
    bias: NDArr | None,
    out: NDArr,
    g: NDArr,
    panels: int,
    groups: int,
    pool: int,
    outs: int,
    relu: int,
) -> None:
    """Convolve with the geometry `g`, then max-pool each sample to `outs` pixels."""
    samples = int(g["n"])
    outputs = int(g["outputs"])
    pixels = int(g["od"] * g["oh"] * g["ow"])
    weights = _unpack_filters(w, g)
    numbers, scale = quantize_rows(x.reshape(samples, x[:1].size))
    patches = np.empty((samples * pixels, len(weights)), np.int64)
    im2col(numbers, patches, g)
    unpooled = np.empty((samples * pixels, outputs), out.dtype)
    _dequantize(patches @ weights, np.repeat(scale, pixels), scales, bias, unpooled, relu)
    pooled = _max_pool(unpooled.reshape(-1, int(g["oh"]), int(g["ow"]), outputs), pool)
    out.reshape(samples * outs, outputs)[...] = pooled.reshape(samples * outs, outputs)


def _unpack_filters(w: NDArr, g: NDArr) -> NDArr:
    """Return the weights as (patch size, outputs), without their padding.

    Each run of inputs that are adjacent in the image is padded to whole groups. A run is a row of
    the filter, or with dilation one pixel.
    """
    patch_size = int(g["kd"] * g["kh"] * g["kw"] * g["c"])
    outputs = int(g["outputs"])
    run = int(g["c"])
    if g["dw"] == 1:
        run *= int(g["kw"])
    padded = _unpack_weights(w)
    by_run = padded.reshape(patch_size // run, -1, padded.shape[1])
    return by_run[:, :run, :outputs].reshape(patch_size, outputs)


def _max_pool(images: NDArr, size: int) -> NDArr:
    count, height, width, channels = images.shape
    rows = height // size
    columns = width // size
    whole = images[:, : rows * size, : columns * size]
    return np.asarray(whole.reshape(count, rows, size, columns, size, channels).max(axis=(2, 4)))
