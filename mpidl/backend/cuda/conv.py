"""Convolutions on tensor cores, without columns in memory: how they are cut into blocks."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np

from mpidl.backend.array import Array
from mpidl.backend.contract.basic import accumulator
from mpidl.backend.contract.conv import ConvGeometry, ConvOps

ROWS, DEPTH = 128, 64  # of a tile; bytes of depth in a stage: as in kernels/cuda/tiles.cuh
DEVICE = 132  # multiprocessors to keep busy; the same for all devices, and so are their sums
LEAST = 8  # stages of depth that are worth a block of their own


class Tiling(NamedTuple):
    """How a product is cut.

    Attributes:
        splits: Parts of the depth, whose sums are added by a second pass.
        blocks: All blocks of threads.
        width: Columns of a tile, 64 or 128.
    """

    splits: int
    blocks: int
    width: int


def tiling(
    rows: int, cols: int, depth: int, copies: int, *, exact: bool = False, each: int = 1
) -> Tiling:
    """Tiles as wide as still keep the device busy, and parts of the depth where they do not.

    Args:
        rows: Number of rows of the product, as the next two.
        depth: In bytes.
        copies: Products of this size that run together.
        exact: Whether factors are float32 in two parts, for which wide tiles have no registers.
        each: Blocks wanted for each multiprocessor.
    """
    down = -(-rows // ROWS) * copies
    wide = 128 if cols > 64 and not exact and down * -(-cols // 128) >= DEVICE else 64
    tiles = down * -(-cols // wide)
    splits = max(1, min(each * DEVICE // max(1, tiles), depth // (DEPTH * LEAST)))
    return Tiling(splits, tiles * splits, wide)


class DeviceConvOps(ConvOps):
    """ConvOps whose products read their windows as they go.

    Attributes:
        capability: The compute capability of the device, (major, minor).
        tf32: Whether float32 numbers may be rounded to TF32 for products.
        ways: See `mpidl.backend.cuda.checks.ways`.
    """

    capability: tuple[int, int] = (0, 0)
    tf32 = False
    ways: dict[str, bool]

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
        if g.is_product:
            pixels, factor, results = _matrices(x, w, out)
            self.dense_forward(pixels, factor, b, results, relu=relu)
            return
        if not self._is_implicit(x):
            super().conv_forward(x, w, b, out, g, relu=relu)
            return
        depth = g.taps * (g.in_channels // g.groups) * x.itemsize
        rows = len(x) * math.prod(g.out_size)
        exact = self._is_exact(x)
        cut = tiling(rows, g.out_channels // g.groups, depth, g.groups, exact=exact)
        parts = self._parts_of(out, cut.splits)
        how = _packed(g, x, w, out, b), int(exact), int(relu)
        self.launch("conv_forward", x, w, b, out, parts, g.record(len(x)), *cut, *how)
        if parts is not None:
            self._add(parts, b, out, relu)

    def conv_backward_input(self, dy: Array, w: Array, out: Array, g: ConvGeometry) -> None:
        if g.is_product:
            later, factor, results = _matrices(dy, w, out)
            self.matmul(later, factor.T, results)
            return
        if not self._is_implicit(dy):
            super().conv_backward_input(dy, w, out, g)
            return
        sizes = [-(-size // stride) for size, stride in zip(g.size, g.stride, strict=True)]
        phases = math.prod(g.stride)
        depth = g.taps * (g.out_channels // g.groups) * dy.itemsize // phases
        pixels = len(dy) * math.prod(sizes)
        exact = self._is_exact(dy)
        cut = tiling(pixels, g.in_channels // g.groups, depth, g.groups * phases, exact=exact)
        parts = self._parts_of(out, cut.splits)
        how = _packed(g, dy, w, out), int(exact)
        self.launch("conv_input_gradient", dy, w, out, parts, g.record(len(dy)), *cut, *how)
        if parts is not None:
            self._add(parts, None, out, False)

    def conv_backward_weights(
        self, x: Array, dy: Array, dw: Array, db: Array | None, g: ConvGeometry
    ) -> None:
        if g.is_product:
            images, later, results = _matrices(x, dy, dw)
            self.dense_backward(images, results, later, results, db, None)
            return
        if not self._is_implicit(x) or dw.dtype != accumulator(x.dtype):
            super().conv_backward_weights(x, dy, dw, db, g)
            return
        pixels = len(x) * math.prod(g.out_size)
        rows, cols = g.taps * (g.in_channels // g.groups), g.out_channels // g.groups
        exact = self._is_exact(x)
        cut = tiling(rows, cols, pixels * x.itemsize, g.groups, exact=exact, each=2)
        parts = self._parts_of(dw, cut.splits)
        sums = dw if parts is None else parts
        how = _packed(g, x, dy, sums), int(exact)
        self.launch("conv_weight_gradient", x, dy, sums, g.record(len(x)), *cut, *how)
        if parts is not None:
            self.column_sums(parts, dw.reshape(-1))
        if db is not None:
            self.column_sums(dy.reshape(-1, g.out_channels), db)

    def pixel_mean(self, x: Array, out: Array) -> None:
        self.launch("pixel_mean", x, out, *x.shape)

    def pixel_mean_back(self, dy: Array, out: Array) -> None:
        self.launch("pixel_mean_back", dy, out, *out.shape)

    def _is_implicit(self, x: Array) -> bool:
        way = "exact_convolution" if self._is_exact(x) else "implicit_convolution"
        return x.itemsize <= 4 and self.ways[way] and self.capability >= (8, 0)

    def _is_exact(self, x: Array) -> bool:
        return x.dtype == np.float32 and not self.tf32

    def _parts_of(self, out: Array, splits: int) -> Any:
        """Memory for the sums of each part of the depth, (splits, size of out); None for one."""
        if splits == 1:
            return None
        space = self.column_space(splits * out.size, accumulator(out.dtype))
        return space.reshape(splits, out.size)

    def _add(self, parts: Array, b: Array | None, out: Array, relu: bool) -> None:
        sizes = out.size, out.shape[-1], len(parts)
        self.launch("conv_sum", parts, b, out, *sizes, int(relu))


def _packed(g: ConvGeometry, *arrays: Any) -> int:
    """Whether all can be read 16 bytes at a time, so that a kernel without other ways will do."""
    run = 16 // arrays[0].itemsize
    fits = all(channels // g.groups % run == 0 for channels in (g.in_channels, g.out_channels))
    return int(fits and all(a is None or a.data.ptr % 16 == 0 for a in arrays))


def _matrices(*arrays: Array) -> Iterator[Array]:
    """Images (pixels, channels) and weights (inputs, outputs) of a convolution of single pixels."""
    return (array.reshape(-1, array.shape[-1]) for array in arrays)
