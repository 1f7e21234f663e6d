"""Batch norm and group norm on a GPU, without any copies to or from the host."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from mpidl.backend.array import Array
from mpidl.backend.contract.basic import accumulator
from mpidl.backend.contract.normalization import (
    BatchNormOps,
    ChannelNorm,
    GroupNormOps,
    GroupNormPass,
    Pair,
)
from mpidl.backend.cuda.reductions import count_strips, empty_strips


@dataclass(frozen=True)
class _Saved:
    """Values saved for the backward pass; see batch_norm_scale in kernels/cuda/segments.cu.

    Attributes:
        statistics: (4 * cols,) float64.
        vectors: Scale, shift and center, (1, cols) each.
        reduces: Whether the gradients of the statistics are all-reduced over the ranks.
    """

    statistics: Array
    vectors: tuple[Array, Array, Array]
    reduces: bool


class DeviceBatchNormOps(BatchNormOps):
    """Batch norm with all per-channel arithmetic in CUDA kernels.

    The forward pass reads x twice, for the moments and for the output. The backward pass reads dy
    and x twice, for the sums and for the gradient of x. The ReLU mask is recomputed from x, or read
    from the output if a residual was added.
    """

    adds_in_norms = True

    def batch_norm_forward(self, norm: ChannelNorm, x: Array, out: Array, *, train: bool) -> None:
        _, rows, cols = x.shape
        vectors = self._vectors(norm, x, "scale", "shift", "center")
        statistics = norm.space("statistics", (4 * cols,), np.float64)
        parts: tuple[Array | None, Array | None] = (None, None)
        sums, strips = None, 0
        inputs = (norm.weight, norm.bias, norm.running_mean, norm.running_var)
        outputs = (statistics, *vectors, rows, cols)
        if train:
            strips = count_strips(rows, cols, 1, x.dtype.itemsize)
            parts = empty_strips(x, strips, cols)
            self.launch("strip_moments", x, *parts, 1, rows, cols, strips)
        if train and norm.reduce is not None:
            sums = norm.space("sums", (1 + 2 * cols,), np.float64)
            numbers = (strips, norm.momentum, norm.eps)
            self.launch("batch_norm_scale", *inputs, *parts, sums, *outputs, *numbers)
            norm.reduce(sums)
            parts, strips = (None, None), 0
        numbers = (strips, norm.momentum, norm.eps)
        self.launch("batch_norm_scale", *inputs, *parts, sums, *outputs, *numbers)
        self.segment_affine(x, vectors[0], vectors[1], norm.addend, out, relu=norm.relu)
        norm.kept = _Saved(statistics, vectors, sums is not None)

    def batch_norm_backward(
        self,
        norm: ChannelNorm,
        dy: Array,
        x: Array,
        out: Array,
        gradients: tuple[Array, Array],
        *,
        to_input: bool,
        dx: Array | None = None,
    ) -> None:
        _, rows, cols = x.shape
        kept: _Saved = norm.kept
        scale, shift, center = kept.vectors
        line = (scale, shift) if norm.relu and norm.addend is None else (None, None)
        strips = count_strips(rows, cols, 1, x.dtype.itemsize)
        parts = empty_strips(x, strips, cols)
        if norm.addend is None:
            self.launch("batch_norm_dots", dy, x, *line, center, *parts, 1, rows, cols, strips)
        else:
            output = out.reshape(x.shape) if norm.relu else None
            self.launch("strip_dots", dy, x, output, center, *parts, 1, rows, cols, strips)
        slopes = self._vectors(norm, x, "a", "b", "c") if to_input else (None, None, None)
        if to_input and kept.reduces and norm.reduce is not None:
            sums = norm.space("sums_dy", (2 * cols,), np.float64)
            given = (*gradients, *parts, sums, kept.statistics, None, None, None, cols, strips)
            self.launch("batch_norm_slopes", *given)
            norm.reduce(sums)
            given = (*gradients, None, None, sums, kept.statistics, *slopes, cols, 0)
            self.launch("batch_norm_slopes", *given)
        else:
            given = (*gradients, *parts, None, kept.statistics, *slopes, cols, strips)
            self.launch("batch_norm_slopes", *given)
        if to_input:
            result = dy if dx is None else dx
            self.launch("batch_norm_dx", dy, x, *line, *slopes, result, 1, rows, cols)

    def _vectors(self, norm: ChannelNorm, x: Array, *names: str) -> tuple[Array, Array, Array]:
        """Return three (1, cols) workspace arrays in the accumulation dtype."""
        shape, dtype = (1, x.shape[-1]), accumulator(x.dtype)
        first, second, third = (norm.space(name, shape, dtype) for name in names)
        return first, second, third


class DeviceGroupNormOps(GroupNormOps):
    """Group norm with one small kernel that turns partial sums into per-channel vectors."""

    def group_norm_forward(self, norm: GroupNormPass, x: Array, out: Array) -> None:
        samples, rows, cols = x.shape
        strips = 1
        if norm.total is None:
            strips = count_strips(rows, cols, samples, x.dtype.itemsize)
            moments = empty_strips(x, strips, samples * cols)
            self.launch("strip_moments", x, *moments, *x.shape, strips)
        else:
            moments, rows = self._sample_moments(norm, x)
        scale, shift = norm.pair("scale", "shift", x)
        center, rstd = norm.pair("center", "rstd", x)
        vectors = (norm.weight, norm.bias, scale, shift, center, rstd)
        sizes = (samples * norm.groups, samples, cols, norm.groups, rows, strips)
        self.launch("group_norm_vectors", *moments, *vectors, *sizes, norm.eps)
        self.segment_affine(x, scale, shift, None, out, relu=norm.relu)
        norm.kept = scale, shift, center, rstd

    def group_norm_backward(
        self,
        norm: GroupNormPass,
        dy: Array,
        x: Array,
        out: Array,
        gradients: Pair,
        *,
        to_input: bool,
    ) -> None:
        scale, shift, center, _ = norm.kept
        line = (scale, shift) if norm.relu else (None, None)  # recomputes the ReLU mask from x
        output, slopes = out if norm.relu else None, norm.pair("b", "c", x) if to_input else None
        if norm.total is None:
            strips = count_strips(*x.shape[1:], x.shape[0], x.dtype.itemsize)
            sums = empty_strips(x, strips, x.shape[0] * x.shape[2])
            self.launch("batch_norm_dots", dy, x, *line, center, *sums, *x.shape, strips)
            self._group_slopes(norm, x, sums, gradients, slopes, strips)
        else:
            sums = norm.pair("sum_dy", "sum_dyx", x)
            self.segment_dots(dy, x, output, center, *sums)
            self._group_slopes(norm, x, sums, gradients, None, 1)
            if to_input:
                sums = norm.total(sums[0]), norm.total(sums[1])
                self._group_slopes(norm, x, sums, None, slopes, 1)
        if slopes is not None:
            self.launch("batch_norm_dx", dy, x, *line, scale, *slopes, dy, *x.shape)

    def _group_slopes(
        self,
        norm: GroupNormPass,
        x: Array,
        sums: Pair,
        gradients: Pair | None,
        slopes: Pair | None,
        strips: int,
    ) -> None:
        """Compute group norm's parameter gradients and input-gradient coefficients from sums."""
        samples, rows, cols = x.shape
        count = samples * norm.groups
        warps = (count if slopes else 0) + (8 * -(-cols // 32) if gradients else 0)
        given = (*sums, norm.weight, *norm.kept[2:], *(gradients or (None, None)))
        sizes = (count, samples, cols, norm.groups, rows * norm.ranks, strips, warps)
        self.launch("group_norm_slopes", *given, *(slopes or (None, None)), *sizes)
