"""Matmul and convolution with int8 weights, dynamic activation quantization and int32 sums."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.backend.array import Array
from mpidl.backend.contract.basic import Launcher
from mpidl.backend.contract.conv import ConvGeometry
from mpidl.errors import ShapeError

COLUMNS, GROUP = 32, 4  # panel layout of kernels/cpu/int8.c: columns, inputs per group
MAX_INPUTS = 1 << 16  # this many products of up to 255 * 127 fit an int32 sum


@dataclass(frozen=True)
class Int8Weights:
    """A (k, cols) int8 weight matrix, stored as zero-padded panels of 32 columns each.

    Attributes:
        panels: int8 (panels, groups, 32, 4), where a group is 4 consecutive inputs.
        base: int32 (panels * 32): -128 times the sums of the columns.
        scales: float32 (panels * 32): the quantization scale of each column.
        k: Number of input features.
        cols: Number of output features.
        runs: Number of ranges into which the k inputs are split. Each range is padded separately;
            see `pack_int8`.
    """

    panels: NDArray[np.int8]
    base: NDArray[np.int32]
    scales: NDArray[np.float32]
    k: int
    cols: int
    runs: int = 1


def quantize_columns(w: NDArray[Any]) -> tuple[NDArray[np.int8], NDArray[np.float32]]:
    """Quantize a finite (k, cols) matrix to symmetric int8, with one scale per column.

    Returns:
        Integers in [-127, 127] and scales (cols), such that w is about integers * scales.
    """
    peaks = np.abs(w).max(axis=0, initial=0)
    scales = (peaks / 127).astype(np.float32)
    steps = np.where(scales > 0, scales, 1)
    numbers = np.clip(np.rint(w / steps), -127, 127)
    return numbers.astype(np.int8), scales


def pack_int8(numbers: NDArray[np.int8], scales: NDArray[np.float32], runs: int = 1) -> Int8Weights:
    """Convert a quantized matrix to the layout of the int8 kernels.

    Args:
        numbers: (k, cols), from -127 to 127.
        scales: (cols).
        runs: Number of equal, contiguous memory ranges that make up the k inputs: 1 for a dense
            layer, `ConvGeometry.runs` for a convolution. Each range is padded to a multiple of 4
            inputs.
    """
    k, cols = numbers.shape
    run, panels = k // runs, -(-cols // COLUMNS)
    each = -(-run // GROUP)
    whole = np.zeros((runs, each * GROUP, panels * COLUMNS), np.int8)
    whole[:, :run, :cols] = numbers.reshape(runs, run, cols)
    split = whole.reshape(runs * each, GROUP, panels, COLUMNS).transpose(2, 0, 3, 1)
    padded = np.zeros(panels * COLUMNS, np.float32)
    padded[:cols] = scales
    base = (-128 * whole.sum(axis=(0, 1), dtype=np.int64)).astype(np.int32)
    return Int8Weights(np.ascontiguousarray(split), base, padded, k, cols, runs)


class Int8Ops(Launcher):
    """Operations with int8 weights. CPU and float32 activations only."""

    def int8_dense(
        self, x: Array, w: Int8Weights, b: Array | None, out: Array, *, relu: bool = False
    ) -> None:
        """Compute out = act(x @ w + b), with one scale for each row of x.

        Args:
            x: float32 (n, k).
            w: (k, cols).
            b: float32 (cols).
            out: float32 (n, cols).
            relu: Apply a ReLU to the result.
        """
        sizes = (len(x), w.cols, w.k, *w.panels.shape[:2])
        self.launch("int8_dense", x, w.panels, w.base, w.scales, b, out, *sizes, int(relu))

    def int8_conv(
        self,
        x: Array,
        w: Int8Weights,
        b: Array | None,
        out: Array,
        g: ConvGeometry,
        *,
        relu: bool = False,
        pool: int = 1,
    ) -> None:
        """Compute out = act(x convolved with w + b), with one scale for each sample of x.

        Args:
            x: float32 (n, *size, ci).
            w: (taps * ci, co), packed for `g.runs`; one group of channels.
            b: float32 (co).
            out: float32 (n, *out size, co).
            relu: Apply a ReLU to the result.
            pool: Window size and stride of a fused 2-D max pooling, which shrinks `out`
                accordingly. Incomplete windows are dropped.

        Raises:
            ShapeError: The weights were packed for another convolution.
        """
        if (w.k, w.runs) != (g.taps * g.in_channels, g.runs) or (pool > 1 and g.out_size[0] > 1):
            raise ShapeError(
                f"the int8 weights were packed for {w.k} inputs with runs={w.runs}, which does not "
                "match this convolution",
                where="int8_conv",
                remedy="pack the weights with runs=g.runs, and use pooling only with 2-D images",
            )
        depth, height, width = g.out_size
        outs = depth * (height // pool) * (width // pool)
        sizes = (g.record(len(x)), *w.panels.shape[:2], pool, outs, int(relu))
        self.launch("int8_conv", x, w.panels, w.base, w.scales, b, out, *sizes)
