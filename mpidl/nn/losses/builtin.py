"""The built-in losses for classification, regression and fields."""

from __future__ import annotations

import math
from typing import Annotated, Any

import numpy as np
from msgspec import Meta
from numpy.typing import DTypeLike

from mpidl.backend import Array, Ops, accumulator
from mpidl.backend.indices import check_labels
from mpidl.errors import ConfigError, ShapeError
from mpidl.nn.losses.base import (
    Loss,
    LossResult,
    RegressionLoss,
    WeightedLoss,
    WeightedOptions,
    squeeze,
)
from mpidl.nn.specs import Shape
from mpidl.options import NotNegativeNumber, Rate, Share

Weight = Annotated[float, Meta(ge=0)]


class CrossEntropy(Loss):
    """Softmax cross-entropy of logits (n, ..., classes) and int64 class indices (n, ...).

    Targets may also be class probabilities (n, ..., classes), as mixup produces.

    The loss of a sample is the mean over its positions (tokens, pixels). A position with a negative
    label is ignored: it has zero loss and gradient. It still counts in that mean, because the
    global number of valid labels is known only after the all-reduce. If `lacks_labels` is set,
    results report the number of valid labels, and the training step rescales to the mean over
    these.

    Attributes:
        lacks_labels: Whether some labels are negative.

    Example:
        >>> import numpy as np
        >>> from mpidl import create_ops
        >>> logits, labels = np.zeros((4, 2), np.float32), np.array([0, 1, 1, 0])
        >>> result = CrossEntropy(create_ops("numpy"))(logits, labels, 4)
        >>> round(float(result.total / result.count), 3)  # log(2)
        0.693
    """

    class Options(Loss.Options, frozen=True):
        """Options of cross_entropy.

        Attributes:
            label_smoothing: Label smoothing: the fraction of the target that is spread evenly over
                all classes (Szegedy et al., 2016).
            class_weights: Loss weight of each class, for class imbalance. Empty means all 1. The
                loss is divided by the number of samples, not by the sum of weights.
        """

        label_smoothing: Share = 0.0
        class_weights: tuple[Weight, ...] = ()

    options: Options
    targets = "classes"
    lacks_labels = False
    _has_padded_logits = _overwrites_logits = False  # see `padded_logits`

    def __init__(self, ops: Ops, **options: Any) -> None:
        super().__init__(ops, **options)
        weights = self.options.class_weights
        # The trailing 0 is the weight of ignored positions, which use index -1.
        self.weights = ops.to_device(np.array([*weights, 0.0])) if weights else None

    @property
    def is_plain(self) -> bool:
        """Whether all options have their default values."""
        return self.options == self.Options()

    @property
    def recordable(self) -> bool:  # type: ignore[override]
        """Whether `Ops.record` can replay the loss: only without weights and ignored labels."""
        plain = self.weights is None and not self.lacks_labels
        return plain and type(self).compute is CrossEntropy.compute

    def __call__(self, outputs: Array, targets: Array, global_count: int) -> LossResult:
        targets = self._view_targets(targets)
        if targets.dtype.kind != "f":
            return super().__call__(outputs, targets, global_count)
        outputs = self._accept_outputs(outputs)
        self.check(outputs.shape[1:], targets.shape[1:-1])
        if outputs.shape != targets.shape:
            raise ShapeError(
                f"the model's outputs have shape {tuple(outputs.shape)}, but the class "
                f"probabilities have shape {tuple(targets.shape)}",
                where="loss",
                remedy="pass one probability per class",
            )
        return self._compute_for_global_batch(outputs, self.ops._accept(targets), global_count)

    def _accept_outputs(self, outputs: Array) -> Array:
        return outputs if self._has_padded_logits else super()._accept_outputs(outputs)

    def _check_host_targets(self, outputs: Array, targets: Array) -> None:
        if type(self).compute is CrossEntropy.compute:  # a subclass may give labels other meanings
            check_labels(targets, outputs.shape[-1])

    def check(self, output_shape: Shape, target_shape: Shape) -> None:
        if not output_shape or squeeze(output_shape[:-1]) != squeeze(target_shape):
            raise ShapeError(
                f"the model's outputs have shape {tuple(output_shape)}, but the class labels have "
                f"shape {tuple(target_shape)}",
                where="loss",
                remedy="make the outputs the shape of the labels plus a last axis of classes, or "
                "use a regression loss such as mse",
            )
        if self.weights is not None and len(self.weights) != output_shape[-1] + 1:
            raise ConfigError(
                f"loss.class_weights has {len(self.weights) - 1} numbers for {output_shape[-1]} "
                "classes",
                setting="loss.class_weights",
                remedy="give one weight per class",
            )

    def target_dtype(self, dtype: DTypeLike) -> np.dtype[Any]:
        return np.dtype(np.int64)

    def compute(self, outputs: Array, targets: Array, scale: float) -> LossResult:
        samples = len(outputs)
        positions = max(math.prod(outputs.shape[1:-1]), 1)
        logits = outputs.reshape(-1, outputs.shape[-1])
        losses = self.workspace.get("losses", (len(logits),), accumulator(outputs.dtype))
        correct = self.workspace.get("correct", (len(logits),), np.uint8)
        gradient = logits if self._overwrites_logits else self._allocate_gradient(logits)
        arrays = losses, gradient, correct
        numbers = scale / positions, self.options.label_smoothing
        if targets.dtype.kind == "f":
            probabilities = targets.reshape(logits.shape)
            if self.weights is not None:
                probabilities = probabilities * self.weights[:-1]
            probabilities = probabilities.astype(losses.dtype, copy=False)
            self.ops.softmax_cross_entropy_shares(logits, probabilities, *arrays, *numbers)
            return LossResult(gradient.reshape(outputs.shape), samples, losses, positions, correct)
        self.ops.softmax_cross_entropy(logits, targets.reshape(-1), *arrays, *numbers)
        if self.weights is not None:
            xp, labels = self.ops.xp, targets.reshape(-1)
            if self.ops.name == "cupy":  # its kernel reports a label that is too large only later
                factors = self.weights[xp.clip(labels, -1, logits.shape[1])]
            else:
                factors = self.weights[xp.maximum(labels, -1)]
            losses *= factors.astype(losses.dtype)
            gradient *= factors.astype(gradient.dtype)[:, None]
        known = self.find_known(targets)
        return LossResult(
            gradient.reshape(outputs.shape), samples, losses, positions, correct, known
        )

    def _allocate_gradient(self, logits: Array) -> Array:
        """Return an array for the gradient, with padded rows if `padded_logits` has padded them."""
        rows, classes = logits.shape
        if not self.ops.fuses_glue or logits.flags.c_contiguous:
            return self.workspace.get("gradient", logits.shape, logits.dtype)
        stride = max(logits.strides[0] // logits.itemsize, classes)
        return self.workspace.get("gradient", (rows, stride), logits.dtype)[:, :classes]

    def find_known(self, targets: Array) -> Array | None:
        """Return the mask of the labels that are not ignored (`LossResult.known_mask`), or None."""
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
            pos_weight: Weight of the positive examples of each label, as in PyTorch. Use negatives
                / positives in the training data to balance a rare label. Empty means all 1.
        """

        pos_weight: tuple[Rate, ...] = ()

    options: Options
    kind = "bce"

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
                remedy="give one weight per label",
            )

    def _compare(self, rows: Array, targets: Array, scale: float) -> tuple[Array, Array]:
        if self.present is not None:  # a certain and correct "no" has no loss and no gradient
            xp = self.ops.xp
            missing = xp.isnan(targets)
            rows = xp.where(missing, rows.dtype.type(-1e4), rows)
            targets = xp.where(missing, targets.dtype.type(0), targets)
        return super()._compare(rows, targets, scale)

    def compute(self, outputs: Array, targets: Array, scale: float) -> LossResult:
        if not self.options.pos_weight:
            return super().compute(outputs, targets, scale)
        self.check_outputs(outputs.shape[1:])
        # With pos_weight p and f = 1 + (p - 1) y, the loss equals f * bce(x, p y / f), so the
        # numerically stable unweighted kernel can be reused.
        y: Any = targets.reshape(outputs.shape)
        positive: Any = self._positive.astype(y.dtype)
        factors: Any = 1 + (positive - 1) * y
        if self.present is not None:
            factors = self.ops.xp.where(self.ops.xp.isnan(y), y.dtype.type(1), factors)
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
            weights: Loss weight of each output channel (the last axis). Empty means all 1.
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

    Samples of any amplitude have the same weight. If the target is zero, the relative error is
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

    @property
    def recordable(self) -> bool:  # type: ignore[override]
        """Whether `Ops.record` can replay the loss: not if a subclass computes it differently."""
        return type(self).compute is RegressionLoss.compute


ENDS = (-11 / 6, 3.0, -1.5, 1 / 3)  # third-order one-sided difference stencil


class H1Loss(RegressionLoss):
    """Relative error in the Sobolev norm H1: ||output - target|| / ||target|| of each channel.

    The squared norm sums the squares of the field and of its derivative along each axis, computed
    by central differences on a domain of length 1. The loss of a sample is the mean over its
    channels, as in neuraloperator's `H1Loss`.
    """

    class Options(RegressionLoss.Options, frozen=True):
        """Options of h1.

        Attributes:
            periodic: Use periodic boundary conditions. Otherwise derivatives at the boundary use
                one-sided differences.
            eps: Added to the norm of a target.
        """

        periodic: bool = True
        eps: NotNegativeNumber = 1e-8

    options: Options
    whole_samples = True

    def check_outputs(self, output_shape: Shape) -> None:
        if len(output_shape) < 2 or min(output_shape[:-1]) < len(ENDS):
            raise ConfigError(
                f"the H1 loss needs fields of at least {len(ENDS)} points along each axis, but "
                f"outputs have the shape {tuple(output_shape)}",
                setting="loss.name",
                remedy='set loss.name = "relative_l2"',
            )

    def compute(self, outputs: Array, targets: Array, scale: float) -> LossResult:
        exact: Any = accumulator(outputs.dtype)
        shape = outputs.shape if outputs.ndim > 2 else (*outputs.shape, 1)
        true = targets.reshape(shape).astype(exact, copy=False)
        error = outputs.reshape(shape).astype(exact) - true
        axes, channels = range(1, len(shape) - 1), shape[-1]
        slopes = [self._derivative(error, axis) for axis in axes]
        true_slopes = [self._derivative(true, axis) for axis in axes]
        size, norm = _norm([error, *slopes]), _norm([true, *true_slopes]) + self.options.eps
        gradient = error
        for axis, slope in zip(axes, slopes, strict=True):
            gradient = gradient + self._adjoint(slope, axis)
        # The norm is not differentiable at zero error; use the subgradient 0 there.
        safe = self.ops.xp.where(size > 0, size, 1)
        factor = scale / channels / (safe * norm)
        gradient *= factor.reshape(-1, *[1] * len(axes), channels)
        doutputs = gradient.astype(outputs.dtype).reshape(outputs.shape)
        return LossResult(doutputs, len(outputs), (size / norm).reshape(-1), channels)

    def _derivative(self, field: Any, axis: int) -> Any:
        """Return the finite-difference derivative of `field` (n, *size, channels) along `axis`."""
        xp, points = self.ops.xp, field.shape[axis]
        slope = (xp.roll(field, -1, axis) - xp.roll(field, 1, axis)) * (points / 2)
        if not self.options.periodic:
            inside, slope_view = (xp.moveaxis(array, axis, 0) for array in (field, slope))
            for first, step in (0, 1), (-1, -1):
                ends = [weight * inside[first + step * k] for k, weight in enumerate(ENDS)]
                slope_view[first] = sum(ends) * (step * points)
        return slope

    def _adjoint(self, slope: Any, axis: int) -> Any:
        """Apply the transpose of `_derivative`, for the backward pass."""
        xp, points = self.ops.xp, slope.shape[axis]
        if self.options.periodic:
            return (xp.roll(slope, 1, axis) - xp.roll(slope, -1, axis)) * (points / 2)
        slope_view = xp.moveaxis(slope, axis, 0)
        result = xp.zeros_like(slope)
        result_view = xp.moveaxis(result, axis, 0)
        result_view[2:] += slope_view[1:-1] * (points / 2)
        result_view[:-2] -= slope_view[1:-1] * (points / 2)
        for first, step in (0, 1), (-1, -1):
            for k, weight in enumerate(ENDS):
                result_view[first + step * k] += slope_view[first] * (weight * step * points)
        return result


def _norm(parts: list[Any]) -> Any:
    """Return the joint L2 norm (n, channels) of several fields (n, *size, channels)."""
    axes = tuple(range(1, parts[0].ndim - 1))
    return sum((part * part).sum(axis=axes) for part in parts) ** 0.5
