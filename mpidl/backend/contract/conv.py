"""Convolution in one to three dimensions through im2col and matmul, and pooling."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.backend.array import Array
from mpidl.backend.contract.basic import DenseOps
from mpidl.backend.kernels import structs

Triple = tuple[int, int, int]


@dataclass(frozen=True)
class ConvGeometry:
    """Sizes of a convolution over (depth, height, width); missing dimensions have size 1.

    Attributes:
        size: Size of the input.
        in_channels: Number of channels of the input.
        out_channels: Number of channels of the output.
        kernel: Size of the kernel.
        stride: Pixels between outputs.
        pad: Zero padding on each side.
        dilation: Distance of neighboring kernel elements.
        groups: Number of channel groups, as in a grouped convolution.
    """

    size: Triple
    in_channels: int
    out_channels: int
    kernel: Triple
    stride: Triple = (1, 1, 1)
    pad: Triple = (0, 0, 0)
    dilation: Triple = (1, 1, 1)
    groups: int = 1

    @cached_property
    def out_size(self) -> Triple:
        """Size of the output."""
        spans = zip(self.size, self.kernel, self.stride, self.pad, self.dilation, strict=True)
        a, b, c = ((n + 2 * p - g * (k - 1) - 1) // s + 1 for n, k, s, p, g in spans)
        return a, b, c

    @property
    def taps(self) -> int:
        """Number of kernel positions (depth * height * width)."""
        return self.kernel[0] * self.kernel[1] * self.kernel[2]

    @property
    def runs(self) -> int:
        """Number of contiguous memory ranges in the receptive field of one output pixel."""
        return self.taps // (self.kernel[2] if self.dilation[2] == 1 else 1)

    @cached_property
    def is_product(self) -> bool:
        """True if this is an ungrouped 1x1 convolution, which is a plain matmul."""
        ones = (1, 1, 1)
        return self.kernel == self.stride == ones and self.pad == (0, 0, 0) and self.groups == 1

    def record(self, n: int, group: int = 0) -> NDArray[np.void]:
        """Return the `conv_geometry` struct for n images and one channel group."""
        c = self.in_channels // self.groups
        channels = (self.in_channels, group * c, c, self.out_channels)
        numbers = (*self.kernel, *self.stride, *self.pad, *self.dilation, *self.out_size)
        return np.array((n, *self.size, *channels, *numbers), structs()["conv_geometry"])


@dataclass(frozen=True)
class PoolGeometry:
    """Sizes of a 2-D pooling operation.

    Attributes:
        height: Height of the input.
        width: Width of the input.
        channels: Number of channels of the input.
        k: Windows are k x k.
        stride: Pixels between windows.
        pad: Padding on each side, less than k.
    """

    height: int
    width: int
    channels: int
    k: int
    stride: int
    pad: int

    @property
    def out_height(self) -> int:
        return (self.height + 2 * self.pad - self.k) // self.stride + 1

    @property
    def out_width(self) -> int:
        return (self.width + 2 * self.pad - self.k) // self.stride + 1

    def record(self, n: int) -> NDArray[np.void]:
        """Return the `pool_geometry` struct for n images."""
        size = (n, self.height, self.width, self.channels)
        windows = (self.k, self.stride, self.pad, self.out_height, self.out_width)
        return np.array((*size, *windows), structs()["pool_geometry"])


class ConvOps(DenseOps):
    """Convolution and pooling, NHWC.

    Attributes:
        column_bytes: Size limit of the im2col workspace in bytes. One image may exceed it.
        column_rows: Number of rows for which the workspace may also exceed that limit, so that a
            matmul amortizes the packing of large weights.
    """

    column_bytes = 512 << 10
    column_rows = 0

    @abstractmethod
    def column_space(self, count: int, dtype: Any) -> Array:
        """Return a reused im2col buffer of `count` elements."""

    def conv_forward(
        self,
        x: Array,
        w: Array,
        b: Array | None,
        out: Array,
        g: ConvGeometry,
        *,
        relu: bool = False,
    ) -> None:
        """Compute out = act(x convolved with w + b).

        Args:
            x: (n, *size, ci).
            w: (*kernel, ci / groups, co).
            b: (co,).
            out: (n, *out size, co).
            relu: Apply a ReLU to the result.
        """
        flat_w = w.reshape(-1, g.out_channels)
        rows = out.reshape(-1, g.out_channels)
        for low, high, group, outputs in self._parts(len(x), g, x.dtype):
            columns = self._columns(x[low:high], g, group)
            self.matmul(columns, flat_w[:, outputs], _rows(rows, low, high, g)[:, outputs])
        if b is not None:
            self.bias_act(rows, b, relu=relu)
        elif relu:
            self.relu_forward(out, out)

    def conv_backward_input(self, dy: Array, w: Array, out: Array, g: ConvGeometry) -> None:
        """Compute out (n, *size, ci) = gradient of the input, overwritten."""
        flat_w = w.reshape(-1, g.out_channels)
        rows = dy.reshape(-1, g.out_channels)
        c = g.in_channels // g.groups
        for low, high, group, outputs in self._parts(len(dy), g, dy.dtype):
            pixels = (high - low) * g.out_size[0] * g.out_size[1] * g.out_size[2]
            columns = self.column_space(pixels * g.taps * c, dy.dtype).reshape(pixels, -1)
            self.matmul(_rows(rows, low, high, g)[:, outputs], flat_w[:, outputs].T, columns)
            self.launch("col2im", columns, out[low:high], g.record(high - low, group))

    def conv_backward_weights(
        self, x: Array, dy: Array, dw: Array, db: Array | None, g: ConvGeometry
    ) -> None:
        """Overwrite dw and db (co) with the gradients of the weights and bias."""
        flat_dw = dw.reshape(-1, g.out_channels)
        rows = dy.reshape(-1, g.out_channels)
        if not len(x):
            self.include(flat_dw.fill, 0)
        for low, high, group, outputs in self._parts(len(x), g, x.dtype):
            columns = self._columns(x[low:high], g, group)
            part = _rows(rows, low, high, g)[:, outputs]
            self.matmul(columns.T, part, flat_dw[:, outputs], accumulate=low > 0)
        if db is not None:
            self.column_sums(rows, db)

    def maxpool2d_forward(self, x: Array, out: Array, k: int) -> None:
        """Max-pool x over k x k windows with stride k, into out (n, h // k, w // k, c).

        Cheaper than `maxpool_forward` because no argmax is stored: the backward pass recomputes it.
        """
        self.launch("maxpool2d_forward", x, out, _tiles(x, k))

    def maxpool2d_backward(
        self, dy: Array, x: Array, y: Array, out: Array, k: int, *, relu: bool
    ) -> None:
        """Compute the input gradient of `maxpool2d_forward` into out (n, h, w, c).

        Each element of dy goes to the position of the first maximum in its pooling window. All
        other positions get zero. If `relu` is true, also apply the backward pass of the ReLU that
        produced x.
        """
        self.launch("maxpool2d_backward", dy, x, y, out, _tiles(x, k), int(relu))

    def maxpool_forward(self, x: Array, out: Array, place: Array, g: PoolGeometry) -> None:
        """Max-pool x over windows that may overlap.

        Args:
            x: (n, h, w, c).
            out: (n, oh, ow, c).
            place: int64 output shaped like `out`: the pixel index of the first maximum of each
                window.
        """
        self.launch("maxpool_forward", x, out, place, g.record(len(x)))

    def maxpool_backward(self, dy: Array, place: Array, out: Array, g: PoolGeometry) -> None:
        """Compute the input gradient out (n, h, w, c), adding dy at the argmax indices `place`."""
        self.launch("maxpool_backward", dy, place, out, g.record(len(dy)))

    def maxpool_nd_forward(self, x: Array, out: Array, g: ConvGeometry) -> None:
        """Max-pool x (n, *size, c) into `out`. `g` defines the windows, without dilation."""
        maxima = out.reshape(len(x), *g.out_size, g.in_channels)
        maxima[...] = -np.inf
        for outputs, inputs in _window_slices(g):
            values = x.reshape(len(x), *g.size, g.in_channels)[inputs]
            maxima[outputs] = self.xp.maximum(maxima[outputs], values)

    def maxpool_nd_backward(
        self, dy: Array, x: Array, y: Array, out: Array, g: ConvGeometry
    ) -> None:
        """Compute the input gradient of `maxpool_nd_forward` into `out`.

        Each element of dy goes to the position of the first maximum in its pooling window.
        """
        xp = self.xp
        x, out = (array.reshape(len(array), *g.size, g.in_channels) for array in (x, out))
        y, dy = (array.reshape(len(array), *g.out_size, g.in_channels) for array in (y, dy))
        unassigned = dy.copy()
        out[...] = 0
        for outputs, inputs in _window_slices(g):
            is_maximum = xp.logical_or(xp.equal(x[inputs], y[outputs]), xp.isnan(x[inputs]))
            out[inputs] += xp.where(is_maximum, unassigned[outputs], 0)
            unassigned[outputs] = xp.where(is_maximum, 0, unassigned[outputs])

    def avgpool_forward(self, x: Array, out: Array, g: PoolGeometry) -> None:
        """Average-pool x into `out`. Padding does not count toward the average."""
        self.launch("avgpool_forward", x, out, g.record(len(x)))

    def avgpool_backward(self, dy: Array, out: Array, g: PoolGeometry) -> None:
        """Compute out = gradient of the input of `avgpool_forward`."""
        self.launch("avgpool_backward", dy, out, g.record(len(dy)))

    def pixel_mean(self, x: Array, out: Array) -> None:
        """Compute out (n, c) = means of x (n, pixels, c) over the pixels."""
        self.launch("pixel_mean", x, out, *x.shape)

    def pixel_mean_back(self, dy: Array, out: Array) -> None:
        """Compute out (n, pixels, c) = gradient of the input of `pixel_mean`."""
        self.launch("pixel_mean_back", dy, out, *out.shape)

    def _parts(self, n: int, g: ConvGeometry, dtype: Any) -> Iterator[tuple[int, int, int, slice]]:
        """Split a batch into chunks for im2col.

        Yields the first and the end index of a chunk's images, a channel group, and the slice of
        that group's output channels.
        """
        pixels = g.out_size[0] * g.out_size[1] * g.out_size[2]
        each = pixels * g.taps * (g.in_channels // g.groups) * dtype.itemsize
        step = max(1, self.column_bytes // max(1, each), self.column_rows // max(1, pixels))
        width = g.out_channels // g.groups
        for group in range(g.groups):
            for low in range(0, n, step):
                yield low, min(low + step, n), group, slice(group * width, (group + 1) * width)

    def _columns(self, x: Array, g: ConvGeometry, group: int) -> Array:
        if g.is_product:
            return x.reshape(-1, g.in_channels)
        pixels = len(x) * g.out_size[0] * g.out_size[1] * g.out_size[2]
        count = pixels * g.taps * (g.in_channels // g.groups)
        columns = self.column_space(count, x.dtype).reshape(pixels, -1)
        self.launch("im2col", x, columns, g.record(len(x), group))
        return columns


def _window_slices(g: ConvGeometry) -> Iterator[tuple[tuple[slice, ...], tuple[slice, ...]]]:
    """Yield (output slices, input slices) for each offset within the pooling window.

    The output slices select the outputs whose window has an input element, not padding, at that
    offset. The input slices select these input elements.
    """
    for position in np.ndindex(*g.kernel):
        outputs, inputs = [slice(None)], [slice(None)]
        for tap, size, count, stride, pad in zip(
            position, g.size, g.out_size, g.stride, g.pad, strict=True
        ):
            first = max(0, -((tap - pad) // stride))
            stop = max(first, min(count, (size - 1 + pad - tap) // stride + 1))
            start = first * stride + tap - pad
            outputs.append(slice(first, stop))
            inputs.append(slice(start, start + (stop - first) * stride, stride))
        yield tuple(outputs), tuple(inputs)


def _rows(rows: Array, low: int, high: int, g: ConvGeometry) -> Array:
    """Return the output rows that belong to images [low, high)."""
    pixels = g.out_size[0] * g.out_size[1] * g.out_size[2]
    return rows[low * pixels : high * pixels]


def _tiles(x: Array, k: int) -> NDArray[np.void]:
    """Return the geometry of non-overlapping k x k windows, dropping incomplete windows."""
    n, height, width, channels = x.shape
    return PoolGeometry(height, width, channels, k, k, 0).record(n)
