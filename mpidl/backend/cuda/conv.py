"""Implicit-GEMM convolutions on tensor cores, and their tiling into thread blocks."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np

from mpidl.backend.array import Array
from mpidl.backend.contract.basic import accumulator
from mpidl.backend.contract.conv import ConvGeometry, ConvOps
from mpidl.backend.cuda.grouped import Direction, GroupedTiling, tile_grouped
from mpidl.backend.cuda.stem import pack_stem

ROWS, DEPTH = 128, 64  # rows per tile, bytes of K per pipeline stage; see kernels/cuda/tiles.cuh
DEVICE = 132  # SMs to keep busy; constant, so that the summation order is the same on all GPUs
LEAST = 8  # minimum number of pipeline stages per split-K block


class Tiling(NamedTuple):
    """The partition of a matmul into thread blocks.

    Attributes:
        splits: Number of split-K parts, which a second kernel sums.
        blocks: Total number of thread blocks.
        width: Columns per tile, 64 or 128.
    """

    splits: int
    blocks: int
    width: int


def tiling(
    rows: int,
    cols: int,
    depth: int,
    copies: int,
    *,
    exact: bool = False,
    each: int = 1,
    large: bool = False,
) -> Tiling:
    """Choose the widest tiles that keep the GPU busy; use split-K if there are too few tiles.

    Args:
        rows: Rows of the result.
        cols: Columns of the result.
        depth: Length of the reduction dimension, in bytes.
        copies: Number of matmuls of this size in the same launch.
        exact: Whether each float32 operand is split into two TF32 parts, which leaves too few
            registers for wide tiles.
        each: Target number of blocks per multiprocessor.
        large: Choose the tile width as if there were enough tiles.
    """
    down = -(-rows // ROWS) * copies
    large = large or down * -(-cols // 128) >= DEVICE
    wide = 128 if cols > 64 and large and not exact else 64
    tiles = down * -(-cols // wide)
    splits = max(1, min(each * DEVICE // max(1, tiles), depth // (DEPTH * LEAST)))
    return Tiling(splits, tiles * splits, wide)


class DeviceConvOps(ConvOps):
    """GPU convolutions: implicit GEMM, direct kernels for small groups, or im2col as a fallback.

    Attributes:
        capability: The compute capability of the device, (major, minor).
        tf32: Whether float32 operands may be rounded to TF32.
        large_tiles: Whether small convolutions use the tiles of large ones, for the self-test.
        fast_paths: Which fast paths are enabled; see `mpidl.backend.cuda.checks.fast_paths`.
    """

    capability: tuple[int, int] = (0, 0)
    tf32 = large_tiles = False
    fast_paths: dict[str, bool]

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
        if tiles := self._tile_grouped(g, "forward", x, w, out):
            self.launch("grouped_forward", x, w, b, out, g.record(len(x)), *tiles, int(relu))
            return
        if not self._is_implicit(x):
            super().conv_forward(x, w, b, out, g, relu=relu)
            return
        if stem := pack_stem(g, x.itemsize):
            padded, view = stem.allocate_weights(self.xp, w.dtype)
            view[...] = w.reshape(view.shape)
            x, w, g = stem.pack_images(self.xp, x), padded, stem.packed
        depth = g.taps * (g.in_channels // g.groups) * x.itemsize
        rows = len(x) * math.prod(g.out_size)
        exact = self._is_exact(x)
        cut = tiling(
            rows, g.out_channels // g.groups, depth, g.groups, exact=exact, large=self.large_tiles
        )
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
        if tiles := self._tile_grouped(g, "input", dy, w, out):
            self.launch("grouped_input_gradient", dy, w, out, g.record(len(dy)), *tiles)
            return
        if not self._is_implicit(dy):
            super().conv_backward_input(dy, w, out, g)
            return
        sizes = [-(-size // stride) for size, stride in zip(g.size, g.stride, strict=True)]
        phases = math.prod(g.stride)
        depth = g.taps * (g.out_channels // g.groups) * dy.itemsize // phases
        pixels = len(dy) * math.prod(sizes)
        exact = self._is_exact(dy)
        cut = tiling(
            pixels,
            g.in_channels // g.groups,
            depth,
            g.groups * phases,
            exact=exact,
            large=self.large_tiles,
        )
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
        tiles = self._tile_grouped(g, "weights", x, dy)
        if not (tiles or self._is_implicit(x)) or dw.dtype != accumulator(x.dtype):
            super().conv_backward_weights(x, dy, dw, db, g)
            return
        if tiles:
            parts = self._parts_of(dw, tiles.parts)
            sums = dw if parts is None else parts
            self.launch("grouped_weight_gradient", x, dy, sums, g.record(len(x)), *tiles)
            if parts is not None:
                self.column_sums(parts, dw.reshape(-1))
        elif stem := pack_stem(g, x.itemsize):
            padded, view = stem.allocate_weights(self.xp, dw.dtype)
            self._multiply_windows(stem.pack_images(self.xp, x), dy, padded, stem.packed)
            dw.reshape(view.shape)[...] = view
        else:
            self._multiply_windows(x, dy, dw, g)
        if db is not None:
            self.column_sums(dy.reshape(-1, g.out_channels), db)

    def _multiply_windows(self, x: Array, dy: Array, dw: Array, g: ConvGeometry) -> None:
        """Compute the weight gradient as an implicit GEMM."""
        pixels = len(x) * math.prod(g.out_size)
        rows, cols = g.taps * (g.in_channels // g.groups), g.out_channels // g.groups
        exact = self._is_exact(x)
        cut = tiling(
            rows, cols, pixels * x.itemsize, g.groups, exact=exact, each=2, large=self.large_tiles
        )
        parts = self._parts_of(dw, cut.splits)
        sums = dw if parts is None else parts
        how = _packed(g, x, dy, sums), int(exact)
        self.launch("conv_weight_gradient", x, dy, sums, g.record(len(x)), *cut, *how)
        if parts is not None:
            self.column_sums(parts, dw.reshape(-1))

    def _tile_grouped(
        self, g: ConvGeometry, direction: Direction, *arrays: Any
    ) -> GroupedTiling | None:
        """Return the tiling for the direct grouped kernels, or None if they do not apply."""
        if g.groups == 1 or not self.fast_paths["grouped_convolution"]:
            return None
        if any(array.data.ptr % 16 for array in arrays):
            return None
        return tile_grouped(g, len(arrays[0]), arrays[0].itemsize, direction)

    def _is_implicit(self, x: Array) -> bool:
        path = "exact_convolution" if self._is_exact(x) else "implicit_convolution"
        return x.itemsize <= 4 and self.fast_paths[path] and self.capability >= (8, 0)

    def _is_exact(self, x: Array) -> bool:
        return x.dtype == np.float32 and not self.tf32

    def _parts_of(self, out: Array, splits: int) -> Any:
        """Return a (splits, out.size) buffer for split-K sums, or None if splits is 1."""
        if splits == 1:
            return None
        space = self.column_space(splits * out.size, accumulator(out.dtype))
        return space.reshape(splits, out.size)

    def _add(self, parts: Array, b: Array | None, out: Array, relu: bool) -> None:
        sizes = out.size, out.shape[-1], len(parts)
        self.launch("conv_sum", parts, b, out, *sizes, int(relu))


def _packed(g: ConvGeometry, *arrays: Any) -> int:
    """Return 1 if all arrays can be read as aligned 16-byte vectors, else 0."""
    run = 16 // arrays[0].itemsize
    fits = all(channels // g.groups % run == 0 for channels in (g.in_channels, g.out_channels))
    return int(fits and all(a is None or a.data.ptr % 16 == 0 for a in arrays))


def _matrices(*arrays: Array) -> Iterator[Array]:
    """Reshape the images and weights of a 1x1 convolution to matrices."""
    return (array.reshape(-1, array.shape[-1]) for array in arrays)
