"""Layer, RMS, batch, group and instance normalization."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.backend.array import Array
from mpidl.backend.contract.basic import Launcher, Nonlinearity, Space, accumulator


class NormOps(Launcher):
    """The kernels behind the normalization layers.

    The `row_*` operations implement layer norm (Ba et al., 2016) and RMS norm (Zhang and Sennrich,
    2019). The `segment_*` operations treat x as (segments, rows, cols) and reduce over the rows:
    batch norm uses one segment, group and instance norm use one per sample.

    Attributes:
        activates_in_norms: Whether batch and group norm can apply any `Nonlinearity` to their
            output, in the same pass over the data.
    """

    activates_in_norms = False

    def row_norm_forward(
        self,
        x: Array,
        gamma: Array,
        beta: Array | None,
        out: Array,
        mean: Array,
        rstd: Array,
        *,
        eps: float,
        center: bool,
    ) -> None:
        """Compute out = (x - mean) * rstd * gamma + beta for each row.

        Args:
            x: (rows, cols).
            gamma: (cols,).
            beta: (cols,) or None.
            out: (rows, cols).
            mean: (rows,), overwritten.
            rstd: (rows,), overwritten: 1 / sqrt(variance + eps).
            center: If False, use a mean of 0, which gives RMS norm.
        """
        self.launch("row_norm_forward", x, gamma, beta, out, mean, rstd, *x.shape, eps, int(center))

    def row_norm_backward(
        self,
        dy: Array,
        x: Array,
        gamma: Array,
        mean: Array,
        rstd: Array,
        out: Array,
        *,
        center: bool,
    ) -> None:
        """Compute the input gradient into out (rows, cols), which must not be dy."""
        self.launch("row_norm_backward", dy, x, gamma, mean, rstd, out, *x.shape, int(center))

    def row_norm_parameters(
        self, dy: Array, x: Array, mean: Array, rstd: Array, dgamma: Array, dbeta: Array | None
    ) -> None:
        """Compute dgamma, dbeta (cols) = gradients of gamma and beta, overwritten."""
        self.launch("row_norm_parameters", dy, x, mean, rstd, dgamma, dbeta, *x.shape)

    def segment_moments(self, x: Array, mean: Array, m2: Array) -> None:
        """Compute the mean and the sum of squared deviations (m2) of x over its rows.

        x is (segments, rows, cols). mean and m2 are (segments, cols).
        """
        self.launch("segment_moments", x, mean, m2, *x.shape)

    def segment_affine(
        self,
        x: Array,
        scale: Array,
        shift: Array,
        residual: Array | None,
        out: Array,
        *,
        relu: bool,
    ) -> None:
        """Compute out = act(x * scale + shift + residual).

        x: (segments, rows, cols); scale, shift: (segments, cols).
        """
        self.launch("segment_affine", x, scale, shift, residual, out, *x.shape, int(relu))

    def segment_dots(
        self, dy: Array, x: Array, y: Array | None, mean: Array, sum_dy: Array, sum_dyx: Array
    ) -> None:
        """Sum dy and dy * (x - mean) over the rows, into sum_dy and sum_dyx (segments, cols).

        If the ReLU output y is given, dy is first set to 0 in place wherever y <= 0.
        """
        self.launch("segment_dots", dy, x, y, mean, sum_dy, sum_dyx, *x.shape)

    def segment_dx(self, dy: Array, x: Array, a: Array, b: Array, c: Array, out: Array) -> None:
        """Compute out = a * dy + b * x + c; a, b, c (segments, cols). out may be dy."""
        self.launch("segment_dx", dy, x, a, b, c, out, *x.shape)

    def _write_output(
        self, norm: ChannelNorm | GroupNormPass, x: Array, affine: Pair, out: Array
    ) -> None:
        """Compute out = act(x * scale + shift + addend) for `affine` = (scale, shift)."""
        addend = norm.addend if isinstance(norm, ChannelNorm) else None
        if (activation := self._activation(norm)) is None:
            self.segment_affine(x, *affine, addend, out, relu=norm.relu)
        else:
            self.launch("segment_activate", x, *affine, out, *x.shape, *activation.arguments)

    def _sum_gradients(
        self,
        norm: ChannelNorm | GroupNormPass,
        dy: Array,
        x: Array,
        out: Array,
        affine: Pair,
        center: Array,
    ) -> Pair:
        """Apply the activation's backward to dy in place; return sums of dy, dy * (x - center)."""
        sums = (
            norm.space("sum_dy", center.shape, center.dtype),
            norm.space("sum_dyx", center.shape, center.dtype),
        )
        if (activation := self._activation(norm)) is None:
            self.segment_dots(dy, x, out if norm.relu else None, center, *sums)
        else:
            arrays = dy, x, *affine, center, *sums
            self.launch("segment_activate_dots", *arrays, *x.shape, *activation.arguments)
        return sums

    def _activation(self, norm: ChannelNorm | GroupNormPass) -> Nonlinearity | None:
        """Return the norm's fused activation, if its input has to be recomputed from x.

        The backward pass does that recomputation. Returns None if the norm has no activation, or a
        ReLU whose mask is read from the output.
        """
        has_addend = isinstance(norm, ChannelNorm) and norm.addend is not None
        recomputes_relu = norm.relu and self.activates_in_norms and not has_addend
        return Nonlinearity() if recomputes_relu else norm.activation


Pair = tuple[Array, Array]
Vector = NDArray[np.float64]


@dataclass
class ChannelNorm:
    """The arguments and saved state of one forward and backward pass of batch norm.

    Attributes:
        weight: (cols,) scale. bias, running_mean and running_var have the same shape.
        space: Workspace allocator, called with a name, shape and dtype.
        reduce: In-place all-reduce of a float64 array, for synchronized batch norm. If None,
            statistics are local to this rank.
        relu: Apply a ReLU to the output.
        momentum: Weight of this batch in the running statistics. 0 leaves them unchanged.
        eps: Added to the variance.
        addend: Residual that is added to the output before the ReLU.
        kept: Values that the forward pass saves for the backward pass.
        activation: Applied to the output instead of a ReLU; needs `activates_in_norms`.
    """

    weight: Array
    bias: Array
    running_mean: Array
    running_var: Array
    space: Space
    reduce: Callable[[Array], None] | None
    relu: bool
    momentum: float
    eps: float
    addend: Array | None = None
    kept: Any = None
    activation: Nonlinearity | None = None


class BatchNormOps(NormOps):
    """Batch norm (Ioffe and Szegedy, 2015), with per-channel statistics in float64.

    Attributes:
        adds_in_norms: Whether it is faster to fuse a residual addition into the preceding norm.
    """

    adds_in_norms = False

    def batch_norm_forward(self, norm: ChannelNorm, x: Array, out: Array, *, train: bool) -> None:
        """Normalize each column of x (1, rows, cols), then apply weight and bias.

        Args:
            train: Use the batch statistics and update the running statistics. If False, use the
                running statistics.
        """
        mean, variance, count = self._statistics(norm, x, train=train)
        rstd = 1 / np.sqrt(variance + norm.eps)
        weight, bias = (_float64(vector) for vector in (norm.weight, norm.bias))
        scale = _store(norm, "scale", weight * rstd, x)
        shift = _store(norm, "shift", bias - mean * weight * rstd, x)
        self._write_output(norm, x, (scale, shift), out)
        norm.kept = mean, rstd, weight, count, _store(norm, "center", mean, x), train, scale, shift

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
        """Compute the gradients of batch norm.

        Args:
            norm: The object that was passed to the forward pass.
            dy: Output gradient, shaped like x. If `norm.addend` (a residual) is set, dy is
                overwritten with the gradient of that residual.
            x: (1, rows, cols).
            out: Output of the forward pass.
            gradients: Overwritten with the gradients of weight and bias, (cols,) each.
            to_input: Whether to compute the gradient of x.
            dx: Output array for the gradient of x. If None, the gradient overwrites dy, which is
                allowed only if `norm.addend` is not set.
        """
        mean, rstd, weight, count, center, train, scale, shift = norm.kept
        sum_dy, sum_dyx = self._sum_gradients(norm, dy, x, out, (scale, shift), center)
        sums = np.concatenate([_float64(part[0]) for part in (sum_dy, sum_dyx)])
        gradients[0][...] = sums[len(rstd) :] * rstd
        gradients[1][...] = sum_dy[0]
        if not to_input:
            return
        # In evaluation mode the statistics are constants, and other ranks may not take part.
        total_dy, total_dyx = np.split(_reduce(norm, sums) if train else np.zeros_like(sums), 2)
        a = weight * rstd
        b = -a * rstd**2 * total_dyx / count
        c = -a * total_dy / count - b * mean
        slope, tilt, level = (_store(norm, n, v, x) for n, v in (("a", a), ("b", b), ("c", c)))
        self.segment_dx(dy, x, slope, tilt, level, dy if dx is None else dx)

    def _statistics(
        self, norm: ChannelNorm, x: Array, *, train: bool
    ) -> tuple[Vector, Vector, float]:
        """Return the mean, variance and row count to normalize with."""
        if not train:
            kept = (norm.running_mean, norm.running_var)
            mean, variance = (_float64(vector) for vector in kept)
            return mean, variance, 1.0
        mean, variance, count = self._moments(norm, x)
        if count and norm.momentum:
            unbiased = variance * count / max(count - 1, 1)
            for running, newest in ((norm.running_mean, mean), (norm.running_var, unbiased)):
                running *= running.dtype.type(1 - norm.momentum)
                running += (norm.momentum * newest).astype(running.dtype)
        return mean, variance, max(count, 1.0)

    def _moments(self, norm: ChannelNorm, x: Array) -> tuple[Vector, Vector, float]:
        """Return the mean, variance and row count of the batch over all ranks."""
        cols = x.shape[-1]
        mean = norm.space("mean", (1, cols), accumulator(x.dtype))
        m2 = norm.space("m2", (1, cols), accumulator(x.dtype))
        self.segment_moments(x, mean, m2)
        count, local = float(x.shape[1]), _float64(mean[0])
        sums = _reduce(
            norm, np.concatenate(([count], count * local, _float64(m2[0]) + count * local**2))
        )
        count, first, second = float(sums[0]), sums[1 : 1 + cols], sums[1 + cols :]
        n = max(count, 1.0)
        return first / n, np.maximum(second / n - (first / n) ** 2, 0), count


def _float64(vector: Array) -> Vector:
    return np.array(vector, np.float64)


def _reduce(norm: ChannelNorm, sums: Vector) -> Vector:
    """All-reduce (sum) `sums` in place, if the batch norm is synchronized over ranks."""
    if norm.reduce is not None:
        norm.reduce(sums)
    return sums


def _store(norm: ChannelNorm, name: str, values: Vector, like: Array) -> Array:
    vector = norm.space(name, (1, len(values)), accumulator(like.dtype))
    vector[0] = values
    return vector


@dataclass
class GroupNormPass:
    """The arguments and saved state of one forward and backward pass of group norm.

    Attributes:
        weight: (channels,) scale. bias has the same shape.
        groups: Number of channel groups.
        space: Workspace allocator, called with a name, shape and dtype.
        ranks: Number of ranks over which the positions of each sample are evenly sharded.
        total: A function that sums an array over the ranks that share a sample. None if samples are
            not sharded.
        relu: Apply a ReLU to the output.
        eps: Added to the variance.
        kept: Values that the forward pass saves for the backward pass.
        activation: Applied to the output instead of a ReLU; needs `activates_in_norms`.
    """

    weight: Array
    bias: Array
    groups: int
    space: Space
    ranks: int
    total: Callable[[Array], Array] | None
    relu: bool
    eps: float
    kept: Any = None
    activation: Nonlinearity | None = None

    def pair(self, first: str, second: str, x: Array) -> Pair:
        """Return two (samples, channels) workspace arrays in the accumulation dtype of x."""
        shape, dtype = (x.shape[0], x.shape[-1]), accumulator(x.dtype)
        return self.space(first, shape, dtype), self.space(second, shape, dtype)


class GroupNormOps(NormOps):
    """Group norm (Wu and He, 2018), computed from per-channel sums over each sample's positions."""

    def group_norm_forward(self, norm: GroupNormPass, x: Array, out: Array) -> None:
        """Normalize each channel group of x (samples, positions, channels); scale and shift."""
        (mean, m2), rows = self._sample_moments(norm, x)
        xp, size = self.xp, rows * mean.shape[1] // norm.groups
        center = _sum_groups(xp, mean, norm.groups) * (rows / size)
        spread = m2 + rows * (mean - center) ** 2
        variance = _sum_groups(xp, spread, norm.groups) / size
        rstd = 1 / xp.sqrt(variance + mean.dtype.type(norm.eps))
        scale = xp.ascontiguousarray((rstd * norm.weight).astype(mean.dtype))
        shift = xp.ascontiguousarray((norm.bias - center * scale).astype(mean.dtype))
        self._write_output(norm, x, (scale, shift), out)
        norm.kept = scale, shift, xp.ascontiguousarray(center.astype(mean.dtype)), rstd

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
        """Compute the gradients of group norm.

        Args:
            norm: The object that was passed to the forward pass.
            dy: Output gradient, shaped like x. Modified in place; holds the gradient of x afterward
                if `to_input` is set.
            x: (samples, positions, channels).
            out: The output.
            gradients: Gradients of weight and bias, (channels,) each, overwritten.
            to_input: Compute the gradient of x.
        """
        scale, shift, center, rstd = norm.kept
        sum_dy, sum_dyx = self._sum_gradients(norm, dy, x, out, (scale, shift), center)
        gradients[1][...] = sum_dy.sum(axis=0)
        gradients[0][...] = (sum_dyx * rstd).sum(axis=0)
        if not to_input:
            return
        if norm.total is not None:
            sum_dy, sum_dyx = norm.total(sum_dy), norm.total(sum_dyx)
        xp, size = self.xp, norm.ranks * x.shape[1] * x.shape[2] // norm.groups
        b = -(rstd**3) * _sum_groups(xp, sum_dyx * norm.weight, norm.groups) / size
        c = -rstd * _sum_groups(xp, sum_dy * norm.weight, norm.groups) / size - b * center
        tilt, level = (xp.ascontiguousarray(part.astype(sum_dy.dtype)) for part in (b, c))
        self.segment_dx(dy, x, scale, tilt, level, dy)

    def _sample_moments(self, norm: GroupNormPass, x: Array) -> tuple[Pair, int]:
        """Return each sample's per-channel (mean, sum of squared deviations) and position count."""
        mean, m2 = norm.pair("mean", "m2", x)
        self.segment_moments(x, mean, m2)
        rows = x.shape[1]
        if norm.total is None:
            return (mean, m2), rows
        center = norm.total(mean) / norm.ranks
        return (center, norm.total(m2 + rows * (mean - center) ** 2)), rows * norm.ranks


def _sum_groups(xp: Any, values: Array, groups: int) -> Array:
    """Sum values (samples, channels) within each channel group, and broadcast the sums back."""
    n, c = values.shape
    sums = values.reshape(n, groups, c // groups).sum(axis=2)
    repeated: Array = xp.repeat(sums, c // groups, axis=1)
    return repeated
