"""NumPy kernels for convolution, im2col and pooling. `g` is a struct of kernels/geometry.h."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np
from numpy.typing import NDArray

NDArr = NDArray[Any]
ALL = slice(None)


def _sizes(g: NDArr, names: str) -> tuple[int, ...]:
    """Return the fields of `g` that are listed in the space-separated string `names`."""
    return tuple(int(g[name]) for name in names.split())


def _taps(g: NDArr) -> Iterator[tuple[Any, Any]]:
    """Yield each kernel position and the slices of the padded input that it multiplies."""
    stride, dilation, out = (_sizes(g, names) for names in ("sd sh sw", "dd dh dw", "od oh ow"))
    for position in np.ndindex(*_sizes(g, "kd kh kw")):
        starts = [tap * gap for tap, gap in zip(position, dilation, strict=True)]
        spans = zip(starts, stride, out, strict=True)
        yield position, tuple(slice(a, a + s * o, s) for a, s, o in spans)


def _grid(columns: NDArr, g: NDArr) -> NDArr:
    return columns.reshape(_sizes(g, "n od oh ow kd kh kw c"))


def _group(x: NDArr, g: NDArr) -> NDArr:
    """Return a view of the input channels of the group that `g` selects."""
    first, c = _sizes(g, "first c")
    return x.reshape(_sizes(g, "n d h w channels"))[..., first : first + c]


def im2col(x: NDArr, columns: NDArr, g: NDArr) -> None:
    """Copy the zero-padded receptive field of each output pixel into a row of `columns`."""
    pad = _sizes(g, "pd ph pw")
    padded = np.pad(_group(x, g), ((0, 0), *((p, p) for p in pad), (0, 0)))
    grid = _grid(columns, g)
    for position, slices in _taps(g):
        grid[(ALL, ALL, ALL, ALL, *position)] = padded[(ALL, *slices)]


def col2im(columns: NDArr, dx: NDArr, g: NDArr) -> None:
    """Apply the transpose of im2col, summing overlapping contributions."""
    size, pad = _sizes(g, "d h w"), _sizes(g, "pd ph pw")
    wide = (s + 2 * p for s, p in zip(size, pad, strict=True))
    padded = np.zeros((int(g["n"]), *wide, int(g["c"])), dx.dtype)
    grid = _grid(columns, g)
    for position, slices in _taps(g):
        padded[(ALL, *slices)] += grid[(ALL, ALL, ALL, ALL, *position)]
    inner = tuple(slice(p, p + s) for s, p in zip(size, pad, strict=True))
    _group(dx, g)[...] = padded[(ALL, *inner)]


def _tiles(x: NDArr, g: NDArr) -> NDArr:
    """Return the pooling windows of x as a copy of shape (n, oh, ow, c, k * k)."""
    n, oh, ow, c, k = _sizes(g, "n oh ow c k")
    cut = x[:, : oh * k, : ow * k].reshape(n, oh, k, ow, k, c)
    return cut.transpose(0, 1, 3, 5, 2, 4).reshape(n, oh, ow, c, k * k)


def maxpool2d_forward(x: NDArr, out: NDArr, g: NDArr) -> None:
    _tiles(x, g).max(axis=-1, out=out)


def maxpool2d_backward(dy: NDArr, x: NDArr, y: NDArr, out: NDArr, g: NDArr, relu: int) -> None:
    n, oh, ow, c, k = _sizes(g, "n oh ow c k")
    spread = np.zeros((*y.shape, k * k), dy.dtype)
    source = dy * (y > 0) if relu else dy
    first = _tiles(x, g).argmax(axis=-1)[..., None]
    np.put_along_axis(spread, first, source[..., None], axis=-1)
    tiles = spread.reshape(n, oh, ow, c, k, k).transpose(0, 1, 4, 2, 5, 3)
    out[...] = 0
    out[:, : oh * k, : ow * k] = tiles.reshape(n, oh * k, ow * k, c)


def _windows(g: NDArr) -> Iterator[tuple[int, int, slice, slice]]:
    h, w, k, stride, pad, oh, ow = _sizes(g, "h w k stride pad oh ow")
    for oy in range(oh):
        for ox in range(ow):
            rows = slice(max(0, oy * stride - pad), min(h, oy * stride - pad + k))
            yield oy, ox, rows, slice(max(0, ox * stride - pad), min(w, ox * stride - pad + k))


def maxpool_forward(x: NDArr, y: NDArr, place: NDArr, g: NDArr) -> None:
    n, width, channels = _sizes(g, "n w c")
    for oy, ox, rows, cols in _windows(g):
        wide = cols.stop - cols.start
        window = x[:, rows, cols].reshape(n, (rows.stop - rows.start) * wide, channels)
        index = window.argmax(axis=1)
        y[:, oy, ox] = np.take_along_axis(window, index[:, None], axis=1)[:, 0]
        place[:, oy, ox] = (rows.start + index // wide) * width + cols.start + index % wide


def maxpool_backward(dy: NDArr, place: NDArr, dx: NDArr, g: NDArr) -> None:
    n, height, width, channels = _sizes(g, "n h w c")
    flat = np.zeros((n, height * width, channels), dx.dtype)
    samples, _, _, depths = np.indices(dy.shape)
    np.add.at(flat, (samples, place, depths), dy)
    dx[...] = flat.reshape(dx.shape)


def avgpool_forward(x: NDArr, y: NDArr, g: NDArr) -> None:
    for oy, ox, rows, cols in _windows(g):
        y[:, oy, ox] = x[:, rows, cols].mean(axis=(1, 2))


def avgpool_backward(dy: NDArr, dx: NDArr, g: NDArr) -> None:
    dx[...] = 0
    for oy, ox, rows, cols in _windows(g):
        count = (rows.stop - rows.start) * (cols.stop - cols.start)
        dx[:, rows, cols] += dy[:, oy, ox][:, None, None] / count


def pixel_mean(x: NDArr, out: NDArr, n: int, pixels: int, c: int) -> None:
    x.reshape(n, pixels, c).mean(axis=1, out=out.reshape(n, c))


def pixel_mean_back(dy: NDArr, out: NDArr, n: int, pixels: int, c: int) -> None:
    out.reshape(n, pixels, c)[...] = (dy.reshape(n, c) / pixels)[:, None]


def _first_maxima(x: NDArr, g: NDArr) -> NDArr:
    """Return the pixel (n, outputs, channels) of the first maximum of each window."""
    size, pads = _sizes(g, "d h w"), _sizes(g, "pd ph pw")
    pixels = np.arange(np.prod(size)).reshape(size)
    padded = np.pad(pixels, [(pad, pad) for pad in pads], constant_values=-1)
    windows = np.lib.stride_tricks.sliding_window_view(padded, _sizes(g, "kd kh kw"))
    windows = windows[tuple(slice(None, None, step) for step in _sizes(g, "sd sh sw"))]
    windows = windows.reshape(-1, np.prod(windows.shape[3:]))
    # Padding repeats the window's first pixel, which cannot change the first maximum.
    first = np.where(windows < 0, pixels.size, windows).min(axis=1, keepdims=True)
    windows = np.where(windows < 0, first, windows)
    taps = x.reshape(len(x), pixels.size, x.shape[-1])[:, windows].argmax(axis=2)
    maxima: NDArr = windows[np.arange(len(windows))[:, None], taps]
    return maxima


def max_pool(x: NDArr, out: NDArr, argmax: NDArr | None, g: NDArr) -> None:
    maxima = _first_maxima(x, g)
    pixels = x.reshape(len(x), np.prod(x.shape[1:-1]), x.shape[-1])
    out[...] = np.take_along_axis(pixels, maxima, axis=1).reshape(out.shape)
    if argmax is not None:
        argmax[...] = maxima.reshape(argmax.shape)


def max_pool_backward(
    dy: NDArr, x: NDArr, y: NDArr, argmax: NDArr | None, out: NDArr, g: NDArr, relu: int
) -> None:
    images, channels = len(dy), dy.shape[-1]
    shape = images, np.prod(dy.shape[1:-1]), channels
    maxima = _first_maxima(x, g) if argmax is None else argmax.reshape(shape)
    gradient = np.where(y > 0, dy, 0) if relu else dy
    out[...] = 0
    pixels = out.reshape(images, np.prod(out.shape[1:-1]), channels)
    index = np.arange(images)[:, None, None], maxima, np.arange(channels)
    np.add.at(pixels, index, gradient.reshape(shape))
