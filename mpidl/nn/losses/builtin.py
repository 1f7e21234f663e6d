"""Relative H1 error: of a function and its derivatives."""

from __future__ import annotations

import math
from typing import Annotated, Any

import numpy as np
from msgspec import Meta
from numpy.typing import DTypeLike

from mpidl.backend import Array, Ops, accumulator
from mpidl.errors import ConfigError, ShapeError
from mpidl.nn.losses.base import (
    Loss,
    LossResult,
    RegressionLoss,
    Shape,
    WeightedLoss,
    WeightedOptions,
    squeeze,
)
from mpidl.options import NotNegativeNumber, Rate, Share

Weight = Annotated[float, Meta(ge=0)]


class CrossEntropy(Loss):
    """Softmax cross-entropy of logits (n, ..., classes) and class indices (n, ...), int64.

    Targets may also be floating shares of all classes (n, ..., classes): of samples that are mixed.
    The loss of a sample is the mean over its positions (tokens, pixels). A position with a negative
    label has loss 0 and no gradient, but counts in that mean: how many there are in the whole batch
    is known only when all ranks have met. Results say how many count where `lacks_labels` is set,
    and a training step then makes it the mean over these.

    Attributes:
        lacks_labels: Whether some labels are negative.
    """

    class Options(Loss.Options, frozen=True):
        """Options of cross_entropy.

        Attributes:
            label_smoothing: Share of the target that is spread over all classes (Szegedy et al.,
                2016).
            class_weights: Factor of the loss of each class, for classes of different size; [] for
                none. The mean is over samples, not over weights.
        """

        label_smoothing: Share = 0.0
        class_weights: tuple[Weight, ...] = ()

    options: Options
    targets = "classes"
    lacks_labels = False

    def __init__(self, ops: Ops, **options: Any) -> None:
        super().__init__(ops, **options)
        weights = self.options.class_weights
        # the last is that of positions without a class: index -1
        self.weights = ops.to_device(np.array([*weights, 0.0])) if weights else None

    @property
    def is_plain(self) -> bool:
        """Whether no option changes it."""
        return self.options == self.Options()

    @property
    def recordable(self) -> bool:  # type: ignore[override]
        """Where nothing is weighted or missing."""
        plain = self.weights is None and not self.lacks_labels
        return plain and type(self).compute is CrossEntropy.compute

    def __call__(self, outputs: Array, targets: Array, global_count: int) -> LossResult:
        if targets.dtype.kind != "f":
            return super().__call__(outputs, targets, global_count)
        self.check(outputs.shape[1:], targets.shape[1:-1])
        if outputs.shape != targets.shape:
            raise ShapeError(
                f"the model's outputs have shape {tuple(outputs.shape)}, the shares of classes "
                f"{tuple(targets.shape)}",
                where="loss",
                remedy="give a share for each class",
            )
        return self.compute(outputs, targets, self.gradient_scale / max(global_count, 1))

    def check(self, output_shape: Shape, target_shape: Shape) -> None:
        if not output_shape or squeeze(output_shape[:-1]) != squeeze(target_shape):
            raise ShapeError(
                f"the model's outputs have shape {tuple(output_shape)}, the class labels "
                f"{tuple(target_shape)}",
                where="loss",
                remedy="give outputs the shape of the labels and a last axis of classes, or for "
                "real targets a loss such as mse",
            )
        if self.weights is not None and len(self.weights) != output_shape[-1] + 1:
            raise ConfigError(
                f"loss.class_weights has {len(self.weights) - 1} numbers for {output_shape[-1]} "
                "classes",
                setting="loss.class_weights",
                remedy="give one for each class",
            )

    def target_dtype(self, dtype: DTypeLike) -> np.dtype[Any]:
        return np.dtype(np.int64)

    def compute(self, outputs: Array, targets: Array, scale: float) -> LossResult:
        samples = len(outputs)
        positions = max(math.prod(outputs.shape[1:-1]), 1)
        logits = outputs.reshape(-1, outputs.shape[-1])
        losses = self.workspace.get("losses", (len(logits),), accumulator(outputs.dtype))
        correct = self.workspace.get("correct", (len(logits),), np.uint8)
        gradient = self.workspace.get("gradient", logits.shape, outputs.dtype)
        arrays, numbers = (
            (losses, gradient, correct),
            (scale / positions, self.options.label_smoothing),
        )
        if targets.dtype.kind == "f":
            shares = targets.reshape(logits.shape)
            if self.weights is not None:
                shares = (shares * self.weights[:-1]).astype(losses.dtype)
            self.ops.softmax_cross_entropy_shares(logits, shares, *arrays, *numbers)
            return LossResult(gradient.reshape(outputs.shape), samples, losses, positions, correct)
        self.ops.softmax_cross_entropy(logits, targets.reshape(-1), *arrays, *numbers)
        if self.weights is not None:
            factors = self.weights[self.ops.xp.maximum(targets.reshape(-1), -1)]
            losses *= factors.astype(losses.dtype)
            gradient *= factors.astype(gradient.dtype)[:, None]
        known = self.find_known(targets)
        return LossResult(
            gradient.reshape(outputs.shape), samples, losses, positions, correct, known
        )

    def find_known(self, targets: Array) -> Array | None:
        """Which labels count, as `LossResult.known_mask`."""
        if not self.lacks_labels:
            return None
        known = self.workspace.get("known", (targets.size,), np.uint8)
        known[...] = self.ops.xp.greater_equal(targets.reshape(-1), 0)
        return known


class BCEWithLogitsLoss(WeightedLoss):
    """Binary cross-entropy of logits and probabilities, mean over the elements.

    Computed as max(x, 0) - x * target + log(1 + exp(-|x|)), which does not overflow.
    """

    class Options(WeightedOptions, frozen=True):
        """Options of bce.

        Attributes:
            pos_weight: Factors of the loss of positives, one for each label, for labels that few
                samples have: negatives / positives in the training data make both count as much. As
                in PyTorch; none: all 1.
        """

        pos_weight: tuple[Rate, ...] = ()

    options: Options
    kind = "bce"
    leaves_out = False  # it is not 0 where outputs equal targets

    def __init__(self, ops: Ops, **options: Any) -> None:
        super().__init__(ops, **options)
        self._positive = ops.to_device(np.array(self.options.pos_weight))
        self._channels = ops.to_device(np.array(self.options.weights or (1.0,)))

    def check_outputs(self, output_shape: Shape) -> None:
        super().check_outputs(output_shape)
        channels, weights = (output_shape or (1,))[-1], self.options.pos_weight
        if weights and len(weights) != channels:
            raise ConfigError(
                f"loss.pos_weight has {len(weights)} number(s), but outputs of shape "
                f"{output_shape} have {channels} label(s)",
                setting="loss.pos_weight",
                remedy="give one for each label",
            )

    def compute(self, outputs: Array, targets: Array, scale: float) -> LossResult:
        if not self.options.pos_weight:
            return super().compute(outputs, targets, scale)
        self.check_outputs(outputs.shape[1:])
        # with a weight p of positives the loss of a target y is 1 + (p - 1) y times that of
        # p y / (1 + (p - 1) y): so it does not overflow either
        y: Any = targets.reshape(outputs.shape)
        positive: Any = self._positive.astype(y.dtype)
        factors: Any = 1 + (positive - 1) * y
        elements = max(outputs.size // max(len(outputs), 1), 1)
        each = (outputs.size, 1)
        losses, gradient = self._compare(
            outputs.reshape(each), (positive * y / factors).reshape(each), scale / elements
        )
        factors = factors * self._channels.astype(y.dtype)
        losses *= factors.reshape(-1).astype(losses.dtype)
        gradient *= factors.reshape(each).astype(gradient.dtype)
        return LossResult(gradient.reshape(outputs.shape), len(outputs), losses, elements)


class MSELoss(WeightedLoss):
    """Mean squared error: mean over the elements of (output - target)^2."""

    Options = WeightedOptions
    kind = "mse"


class MAELoss(WeightedLoss):
    """Mean absolute error: mean over the elements of |output - target|."""

    Options = WeightedOptions
    kind = "mae"


class HuberLoss(WeightedLoss):
    """Huber loss (Huber, 1964): quadratic for small errors, linear for large ones.

    Mean over the elements of e^2 / 2 where |e| <= delta, else delta * (|e| - delta / 2).
    """

    class Options(WeightedOptions, frozen=True):
        """Options of huber.

        Attributes:
            weights: Factors of the losses of the channels, the last axis of an output; none: all 1.
            delta: Error above which the loss is linear.
        """

        delta: Rate = 1.0

    options: Options
    kind = "huber"

    def __init__(self, ops: Ops, **options: Any) -> None:
        super().__init__(ops, **options)
        self.threshold = self.options.delta


class RelativeL2Loss(RegressionLoss):
    """Relative L2 error (Li et al., 2021): ||output - target|| / ||target|| of each sample.

    Samples of any amplitude have the same weight. Where the target is zero the relative error is
    undefined: such a sample contributes its absolute error, ||output - target||.
    """

    class Options(RegressionLoss.Options, frozen=True):
        """Options of relative_l2.

        Attributes:
            eps: Largest norm of a target that is treated as zero.
        """

        eps: NotNegativeNumber = 1e-6

    options: Options
    kind = "relative_l2"
    averages_elements = False

    def __init__(self, ops: Ops, **options: Any) -> None:
        super().__init__(ops, **options)
        self.threshold = self.options.eps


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
