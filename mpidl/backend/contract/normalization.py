"""Group norm."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import DTypeLike, NDArray

from mpidl.backend.array import Array
from mpidl.backend.contract.basic import Launcher, accumulator


class NormOps(Launcher):
    """Normalization of rows and of segments.

    Rows: layer norm (Ba et al., 2016) and RMS norm (Zhang and Sennrich, 2019). Segments: batch,
    group and instance norm.
    """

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
        """out = (x - mean) * rstd * gamma + beta for each row.

        Args:
            x: (rows, cols).
            gamma: (cols,).
            beta: (cols,) or None.
            out: (rows, cols).
            mean: (rows,), overwritten.
            rstd: (rows,), overwritten: 1 / sqrt(variance + eps).
            eps: See rstd.
            center: False: mean is 0, RMS norm.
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
        """out (rows, cols) = gradient of the input. out may not be dy."""
        self.launch("row_norm_backward", dy, x, gamma, mean, rstd, out, *x.shape, int(center))

    def row_norm_parameters(
        self, dy: Array, x: Array, mean: Array, rstd: Array, dgamma: Array, dbeta: Array | None
    ) -> None:
        """dgamma, dbeta (cols) = gradients of gamma and beta, overwritten."""
        self.launch("row_norm_parameters", dy, x, mean, rstd, dgamma, dbeta, *x.shape)

    def segment_moments(self, x: Array, mean: Array, m2: Array) -> None:
        """Statistics of x (segments, rows, cols) over its rows.

        mean, m2: (segments, cols), mean and sum of squared deviations, overwritten.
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
        """out = act(x * scale + shift + residual).

        x: (segments, rows, cols); scale, shift: (segments, cols).
        """
        self.launch("segment_affine", x, scale, shift, residual, out, *x.shape, int(relu))

    def segment_dots(
        self, dy: Array, x: Array, y: Array | None, mean: Array, sum_dy: Array, sum_dyx: Array
    ) -> None:
        """sum_dy, sum_dyx (segments, cols) = sums of dy and of dy * (x - mean).

        With y, dy is first set to 0 where y <= 0, in place.
        """
        self.launch("segment_dots", dy, x, y, mean, sum_dy, sum_dyx, *x.shape)

    def segment_dx(self, dy: Array, x: Array, a: Array, b: Array, c: Array, out: Array) -> None:
        """out = a * dy + b * x + c; a, b, c (segments, cols). out may be dy."""
        self.launch("segment_dx", dy, x, a, b, c, out, *x.shape)


Vector = NDArray[np.float64]


@dataclass
class ChannelNorm:
    """A batch norm in one pass, forward and backward.

    Attributes:
        weight: (cols,).
        bias: (cols,).
        running_mean: (cols,).
        running_var: (cols,).
        space: Gives memory that stays for the pass: name, shape, dtype.
        reduce: Sums a float64 array of the backend over the ranks in place; None: the statistics
            are those of this rank's rows.
        relu: Apply a ReLU to the output.
        momentum: Weight of this batch in the running statistics; 0: they stay.
        eps: Added to the variance.
        addend: Added to the result, in front of the ReLU; of as many elements.
        kept: What the gradient needs of the forward pass.
    """

    weight: Array
    bias: Array
    running_mean: Array
    running_var: Array
    space: Callable[[str, tuple[int, ...], DTypeLike], Array]
    reduce: Callable[[Array], None] | None
    relu: bool
    momentum: float
    eps: float
    addend: Array | None = None
    kept: Any = None


class BatchNormOps(NormOps):
    """Batch norm (Ioffe and Szegedy, 2015): vectors of channels in float64.

    Attributes:
        adds_in_norms: Whether a residual sum is cheaper within the norm in front of it.
    """

    adds_in_norms = False

    def batch_norm_forward(self, norm: ChannelNorm, x: Array, out: Array, *, train: bool) -> None:
        """out = x, normalized for each column, * weight + bias.

        Args:
            norm: Its running statistics are updated in training.
            x: (1, rows, cols).
            out: Output, with as many elements.
            train: Take the statistics from x, not from the running statistics.
        """
        mean, variance, count = self._statistics(norm, x, train=train)
        rstd = 1 / np.sqrt(variance + norm.eps)
        weight, bias = (_wide(vector) for vector in (norm.weight, norm.bias))
        scale = _hold(norm, "scale", weight * rstd, x)
        shift = _hold(norm, "shift", bias - mean * weight * rstd, x)
        self.segment_affine(x, scale, shift, norm.addend, out, relu=norm.relu)
        norm.kept = mean, rstd, weight, count, _hold(norm, "center", mean, x), train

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
        """Gradients of a pass.

        Args:
            norm: As it is after the forward pass.
            dy: Gradient of the output, as x; becomes that of the addend, where there is one.
            x: (1, rows, cols).
            out: The output.
            gradients: Gradients of weight and bias, (cols,) each, overwritten.
            to_input: Compute the gradient of x.
            dx: Where that goes; None: to dy, where there is no addend.
        """
        mean, rstd, weight, count, center, train = norm.kept
        sum_dy = norm.space("sum_dy", center.shape, center.dtype)
        sum_dyx = norm.space("sum_dyx", center.shape, center.dtype)
        self.segment_dots(dy, x, out if norm.relu else None, center, sum_dy, sum_dyx)
        sums = np.concatenate([_wide(part[0]) for part in (sum_dy, sum_dyx)])
        gradients[0][...] = sums[len(rstd) :] * rstd
        gradients[1][...] = sum_dy[0]
        if not to_input:
            return
        # outside training the statistics are constants, and other ranks may have no pass
        total_dy, total_dyx = np.split(_reduce(norm, sums) if train else np.zeros_like(sums), 2)
        a = weight * rstd
        b = -a * rstd**2 * total_dyx / count
        c = -a * total_dy / count - b * mean
        slope, tilt, level = (_hold(norm, n, v, x) for n, v in (("a", a), ("b", b), ("c", c)))
        self.segment_dx(dy, x, slope, tilt, level, dy if dx is None else dx)

    def _statistics(
        self, norm: ChannelNorm, x: Array, *, train: bool
    ) -> tuple[Vector, Vector, float]:
        """Mean (cols), variance (cols) and number of rows of the normalization."""
        if not train:
            kept = (norm.running_mean, norm.running_var)
            mean, variance = (_wide(vector) for vector in kept)
            return mean, variance, 1.0
        mean, variance, count = self._moments(norm, x)
        if count and norm.momentum:
            unbiased = variance * count / max(count - 1, 1)
            for running, newest in ((norm.running_mean, mean), (norm.running_var, unbiased)):
                running *= running.dtype.type(1 - norm.momentum)
                running += (norm.momentum * newest).astype(running.dtype)
        return mean, variance, max(count, 1.0)

    def _moments(self, norm: ChannelNorm, x: Array) -> tuple[Vector, Vector, float]:
        """Mean (cols), variance (cols) and number of rows of the batch, over all ranks."""
        cols = x.shape[-1]
        mean = norm.space("mean", (1, cols), accumulator(x.dtype))
        m2 = norm.space("m2", (1, cols), accumulator(x.dtype))
        self.segment_moments(x, mean, m2)
        count, own = float(x.shape[1]), _wide(mean[0])
        sums = _reduce(norm, np.concatenate(([count], count * own, _wide(m2[0]) + count * own**2)))
        count, first, second = float(sums[0]), sums[1 : 1 + cols], sums[1 + cols :]
        n = max(count, 1.0)
        return first / n, np.maximum(second / n - (first / n) ** 2, 0), count


def _wide(vector: Array) -> Vector:
    """A copy in float64."""
    return np.array(vector, np.float64)


def _reduce(norm: ChannelNorm, sums: Vector) -> Vector:
    """Sum over the ranks, in place."""
    if norm.reduce is not None:
        norm.reduce(sums)
    return sums


def _hold(norm: ChannelNorm, name: str, values: Vector, like: Array) -> Array:
    held = norm.space(name, (1, len(values)), accumulator(like.dtype))
    held[0] = values
    return held


Pair = tuple[Array, Array]


@dataclass
class GroupNormPass:
    """A group norm in one pass, forward and backward.

    Attributes:
        weight: (channels,).
        bias: (channels,).
        groups: Groups of channels.
        space: Gives memory that stays for the pass: name, shape, dtype.
        ranks: How many ranks have as many positions of each sample.
        total: Gives the sums of an array over these ranks; None: this rank has whole samples.
        relu: Apply a ReLU to the output.
        eps: Added to the variance.
        kept: What the gradient needs of the forward pass.
    """

    weight: Array
    bias: Array
    groups: int
    space: Callable[[str, tuple[int, ...], DTypeLike], Array]
    ranks: int
    total: Callable[[Array], Array] | None
    relu: bool
    eps: float
    kept: Any = None

    def pair(self, first: str, second: str, x: Array) -> Pair:
        """Two arrays (samples, channels) of the dtype of statistics of x."""
        shape, dtype = (x.shape[0], x.shape[-1]), accumulator(x.dtype)
        return self.space(first, shape, dtype), self.space(second, shape, dtype)


class GroupNormOps(NormOps):
    """Group norm (Wu and He, 2018), from sums over the positions of each sample."""

    def group_norm_forward(self, norm: GroupNormPass, x: Array, out: Array) -> None:
        """out = x, normalized for each group of channels of a sample, * weight + bias.

        Args:
            x: (samples, positions, channels).
            out: Output, with as many elements.
        """
        (mean, m2), rows = self._sample_moments(norm, x)
        xp, size = self.xp, rows * mean.shape[1] // norm.groups
        center = _sum_groups(xp, mean, norm.groups) * (rows / size)
        spread = m2 + rows * (mean - center) ** 2
        variance = _sum_groups(xp, spread, norm.groups) / size
        rstd = 1 / xp.sqrt(variance + mean.dtype.type(norm.eps))
        scale = xp.ascontiguousarray((rstd * norm.weight).astype(mean.dtype))
        shift = xp.ascontiguousarray((norm.bias - center * scale).astype(mean.dtype))
        self.segment_affine(x, scale, shift, None, out, relu=norm.relu)
        norm.kept = scale, xp.ascontiguousarray(center.astype(mean.dtype)), rstd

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
        """Gradients of a pass.

        Args:
            norm: As it is after the forward pass.
            dy: Gradient of the output, as x; overwritten, with the gradient of x where that is
                wanted.
            x: (samples, positions, channels).
            out: The output.
            gradients: Gradients of weight and bias, (channels,) each, overwritten.
            to_input: Compute the gradient of x.
        """
        scale, center, rstd = norm.kept
        sum_dy, sum_dyx = norm.pair("sum_dy", "sum_dyx", x)
        self.segment_dots(dy, x, out if norm.relu else None, center, sum_dy, sum_dyx)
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
        """Moments (samples, channels) of whole samples, and their positions."""
        mean, m2 = norm.pair("mean", "m2", x)
        self.segment_moments(x, mean, m2)
        rows = x.shape[1]
        if norm.total is None:
            return (mean, m2), rows
        center = norm.total(mean) / norm.ranks
        return (center, norm.total(m2 + rows * (mean - center) ** 2)), rows * norm.ranks


def _sum_groups(xp: Any, values: Array, groups: int) -> Array:
    """Sums (samples, channels) over the channels of each group; each channel gets its group's."""
    n, c = values.shape
    sums = values.reshape(n, groups, c // groups).sum(axis=2)
    repeated: Array = xp.repeat(sums, c // groups, axis=1)
    return repeated
