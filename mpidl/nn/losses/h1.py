"""Relative H1 error: of a function and its derivatives."""

from __future__ import annotations

from typing import Any

from mpidl.backend import Array, accumulator
from mpidl.errors import ConfigError
from mpidl.nn.losses.base import LossResult, RegressionLoss, Shape
from mpidl.options import NotNegativeNumber

ENDS = (-11 / 6, 3.0, -1.5, 1 / 3)  # third order, from the first four points


class H1Loss(RegressionLoss):
    """Relative error in the Sobolev norm H1: ||output - target|| / ||target|| of each channel.

    The squared norm of a field is the sum of its squares and of those of its derivatives along each
    axis, by central differences on a domain of length 1. The loss of a sample is the mean over its
    channels, as of neuraloperator's `H1Loss`.
    """

    class Options(RegressionLoss.Options, frozen=True):
        """Options of h1.

        Attributes:
            periodic: The field goes on at the opposite edge; else derivatives at the edges are
                those of the points inside.
            eps: Added to the norm of a target.
        """

        periodic: bool = True
        eps: NotNegativeNumber = 1e-8

    options: Options
    whole_samples = True

    def check_outputs(self, output_shape: Shape) -> None:
        if len(output_shape) < 2 or min(output_shape[:-1]) < len(ENDS):
            raise ConfigError(
                f"derivatives need fields of at least {len(ENDS)} points along each axis, but "
                f"outputs have the shape {tuple(output_shape)}",
                setting="loss.name",
                remedy="choose a model of fields (fno, unet), or the loss relative_l2",
            )

    def compute(self, outputs: Array, targets: Array, scale: float) -> LossResult:
        exact: Any = accumulator(outputs.dtype)
        shape = outputs.shape if outputs.ndim > 2 else (*outputs.shape, 1)
        true = targets.reshape(shape).astype(exact, copy=False)
        error = outputs.reshape(shape).astype(exact) - true
        axes, channels = range(1, len(shape) - 1), shape[-1]
        slopes = [self._derivative(error, axis) for axis in axes]
        wanted = [self._derivative(true, axis) for axis in axes]
        size, norm = _norm([error, *slopes]), _norm([true, *wanted]) + self.options.eps
        gradient = error
        for axis, slope in zip(axes, slopes, strict=True):
            gradient = gradient + self._adjoint(slope, axis)
        # where outputs equal the targets the norm has no derivative: 0 is in its subdifferential
        safe = self.ops.xp.where(size > 0, size, 1)
        factor = scale / channels / (safe * norm)
        gradient *= factor.reshape(-1, *[1] * len(axes), channels)
        found = gradient.astype(outputs.dtype).reshape(outputs.shape)
        return LossResult(found, len(outputs), (size / norm).reshape(-1), channels)

    def _derivative(self, field: Any, axis: int) -> Any:
        """Of fields (n, *size, channels) along an axis."""
        xp, points = self.ops.xp, field.shape[axis]
        slope = (xp.roll(field, -1, axis) - xp.roll(field, 1, axis)) * (points / 2)
        if not self.options.periodic:
            inside, own = (xp.moveaxis(one, axis, 0) for one in (field, slope))
            for first, step in (0, 1), (-1, -1):
                ends = [weight * inside[first + step * k] for k, weight in enumerate(ENDS)]
                own[first] = sum(ends) * (step * points)
        return slope

    def _adjoint(self, slope: Any, axis: int) -> Any:
        """The transpose of `_derivative`, which takes gradients back."""
        xp, points = self.ops.xp, slope.shape[axis]
        if self.options.periodic:
            return (xp.roll(slope, 1, axis) - xp.roll(slope, -1, axis)) * (points / 2)
        given = xp.moveaxis(slope, axis, 0)
        found = xp.zeros_like(slope)
        own = xp.moveaxis(found, axis, 0)
        own[2:] += given[1:-1] * (points / 2)
        own[:-2] -= given[1:-1] * (points / 2)
        for first, step in (0, 1), (-1, -1):
            for k, weight in enumerate(ENDS):
                own[first + step * k] += given[first] * (weight * step * points)
        return found


def _norm(parts: list[Any]) -> Any:
    """The norm of each channel, (n, channels), of fields (n, *size, channels) side by side."""
    axes = tuple(range(1, parts[0].ndim - 1))
    return sum((part * part).sum(axis=axes) for part in parts) ** 0.5
