"""Deterministic reductions that use the whole GPU.

The rows of a matrix are split into strips. The last block to finish, or a second kernel, adds the
partial sums in a fixed order. The number of strips depends only on the shapes and the SM count, so
results are bitwise reproducible on one GPU model.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any

import cupy as cp
import numpy as np

from mpidl.backend.array import Array
from mpidl.backend.contract.basic import PAIR_LOSSES, PointwiseOps, accumulator
from mpidl.backend.cuda.launch import KernelLauncher, count_sms

PART = 1 << 13  # minimum elements per partial sum
MAX_PARTIAL_SUMS = 1 << 10  # maximum number of partial sums, which one block adds up


class DeviceSumOps(PointwiseOps):
    """Whole-array sums whose result stays on the device."""

    def sum_into(self, x: Array, out: Array, scale: float = 1.0) -> None:
        count = min(max(-(-x.size // PART), 1), MAX_PARTIAL_SUMS)
        parts = self.xp.empty(count, np.float64)
        first = "sum_byte_parts" if x.dtype == np.uint8 else "sum_parts"
        self.launch(first, x, parts, x.size, count)
        self.launch("sum_whole", parts, out, count, scale)


BLOCKS_PER_SM = 2  # target over all strips
SMALLEST = 1 << 13  # minimum elements per strip

Launch = Callable[..., None]


@lru_cache(4096)
def count_strips(rows: int, cols: int, segments: int, itemsize: int) -> int:
    """Return the number of row ranges ("strips") to sum in parallel per (rows, cols) matrix."""
    groups = -(-cols * itemsize // (32 * 16))  # blocks side by side
    blocks = BLOCKS_PER_SM * count_sms()
    wanted = min(blocks // max(groups * segments, 1), rows * min(cols, 512 // itemsize) // SMALLEST)
    return max(min(wanted, rows), 1)


def empty_strips(x: Array, strips: int, count: int) -> tuple[Array, Array]:
    """Allocate two (strips, count) buffers for the partial sums over ranges of the rows of x."""
    shape, dtype = (strips, count), accumulator(x.dtype)
    return cp.empty(shape, dtype), cp.empty(shape, dtype)


def _column_sums(launch: KernelLauncher, x: Array, out: Array, rows: int, cols: int) -> None:
    strips = count_strips(rows, cols, 1, x.dtype.itemsize)
    parts = None if strips == 1 else cp.empty((strips, cols), out.dtype)
    launch("strip_sums", x, parts, out, launch.tickets, rows, cols, strips)


def _row_norm_parameters(
    launch: KernelLauncher,
    dy: Array,
    x: Array,
    mean: Array,
    rstd: Array,
    dgamma: Array,
    dbeta: Array | None,
    rows: int,
    cols: int,
) -> None:
    strips = count_strips(rows, cols, 1, x.dtype.itemsize)
    parts = None if strips == 1 else cp.empty((2, strips, cols), dgamma.dtype)
    results = (parts, dgamma, dbeta, launch.tickets)
    launch("strip_parameters", dy, x, mean, rstd, *results, rows, cols, strips)


def _segment_moments(
    launch: Launch, x: Array, mean: Array, m2: Array, segments: int, rows: int, cols: int
) -> None:
    strips = count_strips(rows, cols, segments, x.dtype.itemsize)
    if strips == 1:
        launch("strip_moments", x, mean, m2, segments, rows, cols, 1)
        return
    means, squares = empty_strips(x, strips, segments * cols)
    launch("strip_moments", x, means, squares, segments, rows, cols, strips)
    launch("merge_moments", means, squares, mean, m2, rows, segments * cols, strips)


def _segment_dots(
    launch: Launch,
    dy: Array,
    x: Array,
    y: Array | None,
    mean: Array,
    sum_dy: Array,
    sum_dyx: Array,
    segments: int,
    rows: int,
    cols: int,
) -> None:
    strips = count_strips(rows, cols, segments, x.dtype.itemsize)
    if strips == 1:
        launch("strip_dots", dy, x, y, mean, sum_dy, sum_dyx, segments, rows, cols, 1)
        return
    plain, along = empty_strips(x, strips, segments * cols)
    launch("strip_dots", dy, x, y, mean, plain, along, segments, rows, cols, strips)
    launch("add_strips", plain, along, sum_dy, sum_dyx, segments * cols, strips)


def _pair_loss(
    launch: Launch,
    x: Array,
    target: Array,
    loss: Array,
    dx: Array,
    rows: int,
    cols: int,
    scale: float,
    kind: int,
    delta: float,
) -> None:
    slices = max(min(2 * BLOCKS_PER_SM * count_sms() // max(rows, 1), cols // SMALLEST), 1)
    sizes = (rows, cols, slices)
    relative = kind == PAIR_LOSSES["relative_l2"]
    if slices == 1 and not relative:
        launch("pair_loss_slices", x, target, loss, None, dx, *sizes, scale, kind, delta)
        return
    sums, norms = empty_strips(x, slices, rows)
    second = norms if relative else None
    launch("pair_loss_slices", x, target, sums, second, dx, *sizes, scale, kind, delta)
    if relative:
        launch("relative_loss", x, target, sums, norms, loss, dx, *sizes, scale, delta)
    else:
        launch("add_strips", sums, None, loss, None, rows, slices)


# Launchers of the table entries that need several kernels or scratch memory
DIVIDED: dict[str, Callable[..., Any]] = {
    "column_sums": _column_sums,
    "row_norm_parameters": _row_norm_parameters,
    "segment_moments": _segment_moments,
    "segment_dots": _segment_dots,
    "pair_loss": _pair_loss,
}
