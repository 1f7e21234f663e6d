"""Implicit-GEMM convolutions on tensor cores, and their tiling into thread blocks."""

from __future__ import annotations

import math
from collections.abc import Iterator
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

from mpidl.backend.array import Array
from mpidl.backend.contract.basic import accumulator
from mpidl.backend.contract.conv import ConvGeometry, ConvOps
from mpidl.backend.cuda.grouped import Direction, GroupedTiling, tile_grouped
from mpidl.backend.cuda.stem import pack_stem

ROWS, DEPTH = 128, 64  # rows per tile, bytes of K per pipeline stage; see kernels/cuda/tiles.cuh
LEAST = 8  # minimum number of pipeline stages per split-K block
RESIDENT = 2  # blocks per SM: the launch bounds of the kernels
MAX_WAVES = 3  # of a weight gradient, whose partial sums grow with the number of blocks


class Tiling(NamedTuple):
    """The partition of a matmul into thread blocks.

    Attributes:
        splits: Number of split-K parts, which a second kernel sums.
        blocks: Total number of thread blocks.
        width: Columns per tile, 32, 64 or 128.
    """

    splits: int
    blocks: int
    width: int


class Gemm(NamedTuple):
    """The matmuls of one launch.

    Attributes:
        rows: Rows of the result.
        cols: Columns of the result.
        depth: Length of the reduction dimension, in bytes.
        copies: Number of matmuls of this size.
        exact: Whether each float32 operand is split into two TF32 parts, which leaves too few
            registers for wide tiles.
        packed: Whether the operands are read as aligned 16-byte vectors.
    """

    rows: int
    cols: int
    depth: int
    copies: int
    exact: bool
    packed: bool


@lru_cache(maxsize=1024)
def tiling(gemm: Gemm, sms: int, *, is_deep: bool = False, large: bool = False) -> Tiling:
    """Choose the widest tiles that keep the GPU busy; use split-K if there are too few tiles.

    Args:
        sms: Number of SMs of the device.
        is_deep: Whether the blocks come from split-K, as in a weight gradient. Their number is
            then chosen to fill whole waves.
        large: Choose the tile width as if there were enough tiles.
    """
    down = -(-gemm.rows // ROWS) * gemm.copies
    max_splits = max(1, gemm.depth // (DEPTH * LEAST))
    large = large or down * -(-gemm.cols // 128) * (max_splits if is_deep else 1) >= sms
    width = 32 if gemm.cols <= 32 and gemm.packed else 64
    if gemm.cols > 64 and large and not gemm.exact:
        width = 128
    tiles = down * -(-gemm.cols // width)
    if is_deep:
        splits = _fill_waves(max(1, tiles), RESIDENT * sms, max_splits)
    else:
        splits = max(1, min(sms // max(1, tiles), max_splits))
    return Tiling(splits, tiles * splits, width)


def _fill_waves(tiles: int, wave: int, max_splits: int) -> int:
    """Return the smallest split count that leaves almost as few SMs idle as the best one."""
    counts = [min(max(1, waves * wave // tiles), max_splits) for waves in range(1, MAX_WAVES + 1)]
    durations = [-(-tiles * splits // wave) / splits for splits in counts]
    limit = 1.1 * min(durations)
    return next(splits for splits, time in zip(counts, durations, strict=True) if time <= limit)


class DeviceConvOps(ConvOps):
    """GPU convolutions: implicit GEMM, direct kernels for small groups, or im2col as a fallback.

    Attributes:
        capability: The compute capability of the device, (major, minor).
        sms: The number of SMs of the device.
        tf32: Whether float32 operands may be rounded to TF32.
        large_tiles: Whether small convolutions use the tiles of large ones, for the self-test.
        fast_paths: Which fast paths are enabled; see `mpidl.backend.cuda.checks.fast_paths`.
    """

    capability: tuple[int, int] = (0, 0)
    sms: int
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
        exact, packed = self._is_exact(x), _is_packed(g, x, w, out, b)
        gemm = Gemm(rows, g.out_channels // g.groups, depth, g.groups, exact, packed)
        cut = tiling(gemm, self.sms, large=self.large_tiles)
        parts = self._parts_of(out, cut.splits)
        how = int(packed), int(exact), int(relu)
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
        exact, packed = self._is_exact(dy), _is_packed(g, dy, w, out)
        gemm = Gemm(pixels, g.in_channels // g.groups, depth, g.groups * phases, exact, packed)
        cut = tiling(gemm, self.sms, large=self.large_tiles)
        parts = self._parts_of(out, cut.splits)
        how = int(packed), int(exact)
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
        exact, packed = self._is_exact(x), _is_packed(g, x, dy, dw)
        gemm = Gemm(rows, cols, pixels * x.itemsize, g.groups, exact, packed)
        cut = tiling(gemm, self.sms, is_deep=True, large=self.large_tiles)
        parts = self._parts_of(dw, cut.splits)
        sums = dw if parts is None else parts
        how = int(packed), int(exact)
        self.launch("conv_weight_gradient", x, dy, sums, g.record(len(x)), *cut, *how)
        if parts is not None:
            self.column_sums(parts, dw.reshape(-1))

    def _tile_grouped(
        self, g: ConvGeometry, direction: Direction, *arrays: Any
    ) -> GroupedTiling | None:
        """Return the tiling for the direct grouped kernels, or None if they do not apply."""
        if g.groups == 1 or any(array.data.ptr % 16 for array in arrays):
            return None
        self._test_kernels(["grouped"], arrays[0].dtype)
        if not self.fast_paths["grouped_convolution"]:
            return None
        return tile_grouped(g, len(arrays[0]), arrays[0].itemsize, direction, self.sms)

    def _is_implicit(self, x: Array) -> bool:
        self._test_kernels(["conv"], x.dtype)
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


def _is_packed(g: ConvGeometry, *arrays: Any) -> bool:
    """Return whether all arrays can be read as aligned 16-byte vectors."""
    run = 16 // arrays[0].itemsize
    fits = all(channels // g.groups % run == 0 for channels in (g.in_channels, g.out_channels))
    return fits and all(a is None or a.data.ptr % 16 == 0 for a in arrays)


def _matrices(*arrays: Array) -> Iterator[Array]:
    """Reshape the images and weights of a 1x1 convolution to matrices."""
    return (array.reshape(-1, array.shape[-1]) for array in arrays)
