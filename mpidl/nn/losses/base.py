"""The loss interface, and the base of regression losses."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, ClassVar, Literal

import numpy as np
from numpy.typing import DTypeLike, NDArray

from mpidl.backend import Array, Ops, accumulator
from mpidl.backend.array import as_number
from mpidl.errors import ConfigError, ShapeError
from mpidl.nn.arguments import has_real_dtype, move_to_backend
from mpidl.nn.divisors import open_records, record_scale
from mpidl.nn.layer import Runtime, require_opt_in
from mpidl.nn.ownership import borrowing, copy_result
from mpidl.nn.specs import Shape
from mpidl.options import NotNegativeNumber, Place, Section


@dataclass(frozen=True)
class LossResult:
    """The gradient and summed metrics of one micro-batch.

    The sums are computed on access, so that the backward pass need not wait for the GPU.

    Attributes:
        gradient: Gradient of the global batch's mean loss with respect to the outputs.
        count: Number of samples.
        losses: (rows,) one loss per sample, or one per position (token, pixel) of each sample.
        elements_per_sample: The sum of `losses` is divided by this number to get the sum of the
            per-sample losses.
        correct_mask: (rows,) uint8, 1 for correct predictions; None for losses without classes.
        known_mask: (rows,) uint8, 1 for rows with a target. None if every row has a target.
        weight: How many rows this micro-batch counts as when the mean loss of the global batch is
            computed, as a number or a scalar device array. None means the length of `losses`.
    """

    gradient: Array
    count: int
    losses: Array
    elements_per_sample: int = 1
    correct_mask: Array | None = None
    known_mask: Array | None = None
    weight: Any = field(default=None, kw_only=True)
    _ops: ClassVar[Ops | None] = None  # a loss on a GPU sets it for each result

    def _sum(self, array: Array, dtype: DTypeLike) -> float:
        """Read a sum, and raise the error for invalid labels or ids that a GPU has found."""
        if self._ops is None:
            return float(array.sum(dtype=dtype))
        self._ops._use_device()
        return float(self._ops.to_host(array.sum(dtype=dtype)))

    @property
    def present(self) -> float:
        """The number of samples, weighted by the fraction of targets that are not ignored."""
        if self.weight is not None:
            return float(self.weight) / self.elements_per_sample
        if self.known_mask is None:
            return float(self.count)
        return self._sum(self.known_mask, np.int64) / self.elements_per_sample

    @property
    def total(self) -> float:
        """Sum of the losses over the samples."""
        total = self._sum(self.losses, np.float64)
        return total * float(self._factor) / self.elements_per_sample

    @property
    def _factor(self) -> Any:
        return 1.0 if self.weight is None else self.weight / self.losses.size

    @property
    def correct(self) -> float:
        """Number of correctly predicted samples; 0 for losses without classes.

        A sample with several positions counts as the fraction of positions that are correct.
        """
        if self.correct_mask is None:
            return 0.0
        return self._sum(self.correct_mask, np.int64) / self.elements_per_sample

    def write_present(self, ops: Ops, out: Array) -> None:
        """Write the `present` sample count to the device array `out` (1,), without a host sync."""
        if self.weight is not None and self.known_mask is None:
            out[...] = self.weight / self.elements_per_sample
        elif self.known_mask is None:
            out[...] = self.present
        else:
            ops.sum_into(self.known_mask, out, 1 / self.elements_per_sample)

    def write(self, ops: Ops, out: Array) -> None:
        """Write `total` and `correct` to device memory, without a host sync.

        Args:
            out: Device array (2,) that receives both values.
        """
        share = 1 / self.elements_per_sample
        ops.sum_into(self.losses, out[:1], share * self._factor)
        if self.correct_mask is None:
            out[1:] = 0
        else:
            ops.sum_into(self.correct_mask, out[1:], share)


class Loss(ABC):
    """Base class of losses. A loss is a mean over the samples of the global batch.

    Args:
        ops: The backend.
        options: Fields of `Options`, by keyword.

    Attributes:
        targets: Kind of targets: "classes" (int64 indices) or "values" (floats).
        gradient_scale: Loss scale for mixed precision; see `mpidl.optim.LossScaler`.
        capturable: Whether the loss can be captured in a CUDA graph, which replays its kernels
            without running its Python code. A user's subclass must set it itself.
        recordable: Whether `Ops.record` can replay the loss on a CPU: it only calls backend
            operations. A user's subclass must set it itself.
        runtime: Supplies the random key for user code. With None, the key is constant.
        is_own: Whether the loss is user code, which is tested before a run starts.
        has_weights: Whether the loss may set `LossResult.weight`. A caller that cannot combine
            weighted micro-batches sets this to False, and then gets unweighted means.
        depends_on_split: Whether the test before the run found that the loss depends on how the
            batch is split into micro-batches.
        may_depend_on_split: Whether that test could not rule it out.

    Raises:
        ConfigError: An option is unknown or invalid.
    """

    class Options(Section, frozen=True):
        """Base class of the options of a loss."""

    targets: ClassVar[Literal["classes", "values"]]
    capturable: ClassVar[bool] = True
    is_own: ClassVar[bool] = False
    recordable = False
    has_weights = False
    depends_on_split = False
    may_depend_on_split = False
    runtime: Runtime | None = None

    def __init_subclass__(cls, **options: object) -> None:
        super().__init_subclass__(**options)
        require_opt_in(cls, "capturable", "recordable")

    def __init__(self, ops: Ops, **options: Any) -> None:
        where = f"{type(self).__name__}(...)"
        self.options = self.Options.read(options, Place(origin=lambda name: where))
        ops._use_device()
        self.ops = ops
        self.workspace = ops.workspace()
        self.gradient_scale = 1.0

    def __call__(self, outputs: Array, targets: Array, global_count: int) -> LossResult:
        """Compute the loss and its gradient for one micro-batch.

        Args:
            outputs: Outputs of the model, (n, ...).
            targets: Targets, (n, ...), of a shape that `check` accepts; on the host or the device.
            global_count: Number of samples in the global batch, which divides the gradient.

        Raises:
            ShapeError: The targets do not fit the outputs.
            BackendError: A class label or an id is out of range. For device arrays, the error comes
                when a result is read, or in a later call.
        """
        outputs, targets = self._accept_outputs(outputs), self._view_targets(targets)
        if len(outputs) != len(targets):
            raise ShapeError(
                f"the batch has {len(targets)} targets for {len(outputs)} outputs",
                where="loss",
                remedy="give one target per sample",
            )
        self.check(outputs.shape[1:], targets.shape[1:])
        if self.ops.name != "numpy" and isinstance(targets, np.ndarray):
            self._check_host_targets(outputs, targets)
        targets = self.ops._accept(targets, self.target_dtype(outputs.dtype))
        return self._compute_for_global_batch(outputs, targets, global_count)

    def _accept_outputs(self, outputs: Array) -> Array:
        if isinstance(outputs, np.ndarray) and outputs.dtype == np.float32 and outputs.flags.carray:
            return self.ops._accept(outputs)
        self.ops._use_device()
        if not type(self).compute.__module__.startswith("mpidl.nn.losses."):
            return move_to_backend(outputs, self.ops)  # a custom loss may define its own form
        outputs = self.ops._as_array(outputs)
        if not has_real_dtype(outputs):
            raise ShapeError(
                f"the outputs must be real numbers, got {outputs.dtype}",
                where="loss",
                remedy="pass the output of the model",
            )
        is_wide = outputs.dtype.kind in "iub" or outputs.itemsize > 8
        return self.ops._accept(outputs, np.float64 if is_wide else outputs.dtype.type)

    def _check_host_targets(self, outputs: Array, targets: Array) -> None:
        """Check the targets' values before they are copied to a GPU, which costs no wait."""

    def _view_targets(self, targets: Array) -> Array:
        """Return the targets as an array that a GPU can hold, still on the host or the device."""
        if type(targets) is not self.ops.xp.ndarray:
            targets = self.ops._as_array(targets)
            if isinstance(targets, np.ndarray):
                targets = np.asarray(targets)  # without a mask, or the rules of a matrix
        if targets.dtype.kind in "OSU":
            return targets.astype(self.target_dtype(np.float64))
        return targets if targets.ndim else targets.reshape(1)

    def _compute_for_global_batch(
        self, outputs: Array, targets: Array, global_count: int
    ) -> LossResult:
        scale = self.gradient_scale / max(as_number(global_count), 1)
        if open_records:
            record_scale(scale)
        is_on_gpu = self.ops.name == "cupy"
        if is_on_gpu:
            self.ops._check_indices()  # of earlier steps, for a loop that never reads a loss
        result = self.compute(outputs, targets, scale)
        fields = vars(result)
        if is_on_gpu:
            fields["_ops"] = self.ops
        if not borrowing.depth:
            for name in ("gradient", "losses", "correct_mask", "known_mask", "weight"):
                if fields[name] is not None:
                    fields[name] = copy_result(fields[name], self.ops)
        return result

    @abstractmethod
    def check(self, output_shape: Shape, target_shape: Shape) -> None:
        """Check that targets can be compared with outputs.

        Args:
            output_shape: Shape of the output of a sample.
            target_shape: Shape of the target of a sample.

        Raises:
            ShapeError: The shapes are incompatible.
        """

    def try_on(self, call: Callable[[Loss], object]) -> None:
        """Run a test computation, `call(loss)`, without changing the state of this loss."""
        call(self)

    def check_outputs(self, output_shape: Shape) -> None:
        """Check that the options fit a model, before the first step.

        Args:
            output_shape: Shape of the output of a sample.

        Raises:
            ConfigError: An option is incompatible with the output shape.
        """

    @abstractmethod
    def target_dtype(self, dtype: DTypeLike) -> np.dtype[Any]:
        """Return the dtype of the targets for outputs of `dtype`."""

    @abstractmethod
    def compute(self, outputs: Array, targets: Array, scale: float) -> LossResult:
        """Compute the loss and its gradient; shapes have been checked.

        Args:
            outputs: Outputs of the model, (n, ...).
            targets: Targets, (n, ...).
            scale: Factor applied to the gradient of the summed loss.
        """


class RegressionLoss(Loss):
    """Base class of losses between outputs and continuous targets of the same shape.

    Attributes:
        kind: Name of the loss in the kernel `pair_loss`.
        threshold: The `delta` argument of `pair_loss`.
        averages_elements: Whether the loss of a sample is the mean over its elements.
        leaves_out: Whether the loss can mask out missing targets.
        whole_samples: Whether the loss needs whole samples, which rules out spatial sharding.
        present: Fraction of the dataset's targets that are not NaN, or None if none is missing. NaN
            targets are masked out, and the loss is divided by this fraction.
    """

    targets = "values"
    kind: ClassVar[str]
    averages_elements: ClassVar[bool] = True
    leaves_out: ClassVar[bool] = False
    whole_samples: ClassVar[bool] = False
    threshold = 1.0
    present: float | None = None

    def check(self, output_shape: Shape, target_shape: Shape) -> None:
        is_flat = not self.whole_samples and tuple(output_shape) == (math.prod(target_shape),)
        if squeeze(output_shape) != squeeze(target_shape) and not is_flat:
            raise ShapeError(
                f"the model's outputs have shape {tuple(output_shape)}, but the targets have shape "
                f"{tuple(target_shape)}",
                where="loss",
                remedy="change the last layer of the model or the targets of the dataset, or "
                "choose a classification loss (cross_entropy)",
            )

    def target_dtype(self, dtype: DTypeLike) -> np.dtype[Any]:
        return accumulator(np.dtype(dtype))

    def compute(self, outputs: Array, targets: Array, scale: float) -> LossResult:
        samples = len(outputs)
        size = math.prod(outputs.shape[1:])
        elements = max(size, 1) if self.averages_elements else 1
        rows = outputs.reshape(samples, size)
        losses, gradient = self._compare(rows, targets.reshape(rows.shape), scale / elements)
        return LossResult(gradient.reshape(outputs.shape), samples, losses, elements)

    def _compare(self, rows: Array, targets: Array, scale: float) -> tuple[Array, Array]:
        """Return the loss of each row, and the gradient."""
        losses = self.workspace.get("losses", (len(rows),), accumulator(rows.dtype))
        gradient = self.workspace.get("gradient", rows.shape, rows.dtype)
        if self.present is not None:  # replace missing targets by the outputs: zero error
            xp, scale = self.ops.xp, scale / self.present
            targets = xp.where(xp.isnan(targets), rows.astype(targets.dtype), targets)
        self.ops.pair_loss(
            rows, targets, losses, gradient, kind=self.kind, scale=scale, delta=self.threshold
        )
        if self.present is not None:
            losses /= self.present
        return losses, gradient


class WeightedOptions(Loss.Options, frozen=True):
    """Options of a loss with per-channel weights.

    Attributes:
        weights: Loss weight of each output channel (the last axis). Empty means all 1.
    """

    weights: tuple[NotNegativeNumber, ...] = ()

    def check(self, place: Place) -> None:
        """Check that at least one weight is positive."""
        if self.weights and not any(self.weights):
            raise place.error(
                f"{place.name('weights')} are all 0",
                "weights",
                remedy="make at least one weight positive, or omit the setting",
            )


class WeightedLoss(RegressionLoss):
    """Base class of elementwise losses with optional per-channel weights.

    Their options are `WeightedOptions`.
    """

    leaves_out = True
    options: Any

    def __init__(self, ops: Ops, **options: Any) -> None:
        super().__init__(ops, **options)
        self._weights = ops.to_device(np.array(self.options.weights))
        self.element_weights: NDArray[np.float64] | None = None

    def weigh_elements(self, weights: NDArray[np.float64]) -> None:
        """Give each element of a sample's targets a weight, besides that of its channel."""
        self.element_weights = weights
        channels = np.array(self.options.weights or 1.0)
        self._weights = self.ops.to_device(np.ravel(weights.reshape(-1, channels.size) * channels))

    @property
    def recordable(self) -> bool:  # type: ignore[override]
        """Whether `Ops.record` can replay the loss: only without weights and missing targets."""
        plain = self.present is None and not self.options.weights and self.element_weights is None
        return plain and type(self).compute is WeightedLoss.compute

    def check_outputs(self, output_shape: Shape) -> None:
        channels, weights = (output_shape or (1,))[-1], self.options.weights
        if weights and len(weights) != channels:
            raise ConfigError(
                f"loss.weights has {len(weights)} number(s), but outputs of shape {output_shape} "
                f"have {channels} channel(s)",
                setting="loss.weights",
                remedy="give one weight for each channel of the targets",
            )

    def compute(self, outputs: Array, targets: Array, scale: float) -> LossResult:
        if not self.options.weights and self.element_weights is None:
            return super().compute(outputs, targets, scale)
        self.check_outputs(outputs.shape[1:])
        channels, samples, xp = len(self._weights), len(outputs), self.ops.xp
        points = math.prod(outputs.shape[1:]) // channels
        # rows of the elements with one weight, which the kernels compare like samples
        rows = [
            xp.ascontiguousarray(array.reshape(samples, points, channels).transpose(0, 2, 1))
            for array in (outputs, targets)
        ]
        elements = max(points * channels, 1)
        x, y = (row.reshape(samples * channels, points) for row in rows)
        losses, gradient = self._compare(x, y, scale / elements)
        if self._weights.dtype != losses.dtype:
            self._weights = self._weights.astype(losses.dtype)
        weights = self._weights
        weighted = self.workspace.get("weighted", outputs.shape, outputs.dtype)
        weighted.reshape(samples, points, channels)[...] = (
            gradient.reshape(samples, channels, points) * weights[:, None]
        ).transpose(0, 2, 1)
        losses = losses.reshape(samples, channels)
        # A CUDA graph cannot capture CuPy's matmul.
        losses = (losses * weights).sum(axis=1) if self.ops.captures else losses @ weights
        return LossResult(weighted, samples, losses, elements)


def squeeze(shape: Shape) -> Shape:
    """Drop axes of length 1: labels (n,) and (n, 1), or a single channel, are equivalent."""
    return tuple(size for size in shape if size != 1)
