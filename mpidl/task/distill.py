"""Knowledge distillation: training a student model on the outputs of a trained teacher.

Hinton, Vinyals and Dean, "Distilling the knowledge in a neural network", 2015.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Annotated, Any, ClassVar

import numpy as np
from msgspec import Meta
from numpy.typing import DTypeLike

from mpidl.backend import Array, Ops, accumulator
from mpidl.nn import Loss, LossResult
from mpidl.nn.specs import Shape
from mpidl.options import SET, Rate, Section


class DistillConfig(Section, frozen=True):
    """Knowledge distillation from a trained teacher model.

    Attributes:
        run: The teacher: a checkpoint, or the output folder of a run of the same task (its best
            checkpoint, otherwise its latest). Empty disables distillation.
        temperature: Softmax temperature that divides the logits of student and teacher. Values
            above 1 give more weight to unlikely classes. Not used for regression.
        weight: Weight of the distillation loss. The loss on the targets has weight 1 - weight.
    """

    NEEDS: ClassVar[dict[str, tuple[str, tuple[Any, ...]]]] = {
        "temperature": ("run", SET),
        "weight": ("run", SET),
    }

    run: str = ""
    temperature: Rate = 2.0
    weight: Annotated[float, Meta(gt=0, le=1)] = 0.5

    @classmethod
    def unfold(cls, value: Any) -> Any:
        """Expand the shorthand `distill = "runs/teacher"`."""
        return {"run": value} if isinstance(value, str) else value


class SoftLoss(ABC):
    """Base class of losses between student and teacher outputs, averaged over the global batch.

    Args:
        temperature: Divisor of the logits of both models, see `DistillConfig`.
    """

    def __init__(self, ops: Ops, temperature: float) -> None:
        self.ops = ops
        self.temperature = temperature
        self.workspace = ops.workspace()

    @abstractmethod
    def compare(self, outputs: Array, taught: Array, targets: Array, scale: float) -> LossResult:
        """Compute the loss and gradient of a micro-batch.

        Args:
            outputs: (n, ...) outputs of the student.
            taught: Outputs of the teacher, of the same size, in the dtype of losses.
            targets: The ground-truth targets.
            scale: Factor applied to the gradient of the summed loss.
        """

    def softened(self, outputs: Array, name: str) -> Array:
        """Return the outputs divided by the temperature."""
        scaled = self.workspace.get(name, outputs.shape, outputs.dtype)
        self.ops.xp.multiply(outputs, outputs.dtype.type(1 / self.temperature), out=scaled)
        return scaled


class SoftClasses(SoftLoss):
    """KL divergence between the softmax of teacher and student, times the squared temperature.

    The factor keeps the gradient magnitude independent of the temperature. As in the cross-entropy,
    the loss of a sample is the mean over its positions, and positions with a negative label are
    ignored.
    """

    def compare(self, outputs: Array, taught: Array, targets: Array, scale: float) -> LossResult:
        positions = max(math.prod(outputs.shape[1:-1]), 1)
        shape = (outputs.size // outputs.shape[-1], outputs.shape[-1])
        student = self.softened(outputs.reshape(shape), "own")
        teacher = self.softened(taught.reshape(shape), "other")
        space, exact = self.workspace, teacher.dtype
        probabilities = space.get("shares", shape, exact)
        self.ops.softmax_forward(teacher, probabilities)
        if targets.dtype.kind == "i":
            probabilities *= self.ops.xp.greater_equal(targets.reshape(-1, 1), 0)
        losses, entropy = (space.get(name, shape[:1], exact) for name in ("losses", "entropy"))
        hits = space.get("hits", shape[:1], np.uint8)
        compare = self.ops.softmax_cross_entropy_shares
        compare(teacher, probabilities, entropy, space.get("unused", shape, exact), hits, 0.0)
        gradient = space.get("gradient", shape, student.dtype)
        compare(
            student, probabilities, losses, gradient, hits, scale * self.temperature / positions
        )
        losses -= entropy
        losses *= self.temperature**2
        return LossResult(gradient.reshape(outputs.shape), len(outputs), losses, positions)


class SoftLabels(SoftLoss):
    """The distillation loss of multi-label tasks: binary KL divergence, averaged over labels."""

    def compare(self, outputs: Array, taught: Array, targets: Array, scale: float) -> LossResult:
        shape = (len(outputs), outputs.size // max(len(outputs), 1))
        student = self.softened(outputs.reshape(shape), "own")
        teacher = self.softened(taught.reshape(shape), "other")
        space, exact = self.workspace, teacher.dtype
        probabilities = space.get("shares", shape, exact)
        self.ops.xp.tanh(teacher * exact.type(0.5), out=probabilities)
        probabilities += 1
        probabilities *= exact.type(0.5)
        losses, entropy = (space.get(name, shape[:1], exact) for name in ("losses", "entropy"))
        unused = space.get("unused", shape, exact)
        self.ops.pair_loss(teacher, probabilities, entropy, unused, kind="bce", scale=0.0)
        gradient, labels = space.get("gradient", shape, student.dtype), max(shape[1], 1)
        factor = scale * self.temperature / labels
        self.ops.pair_loss(student, probabilities, losses, gradient, kind="bce", scale=factor)
        losses -= entropy
        losses *= self.temperature**2
        return LossResult(gradient.reshape(outputs.shape), len(outputs), losses, labels)


class SoftValues(SoftLoss):
    """Mean squared error between student and teacher outputs, in normalized units."""

    def compare(self, outputs: Array, taught: Array, targets: Array, scale: float) -> LossResult:
        shape = (len(outputs), outputs.size // max(len(outputs), 1))
        losses = self.workspace.get("losses", shape[:1], taught.dtype)
        gradient = self.workspace.get("gradient", shape, outputs.dtype)
        elements = max(shape[1], 1)
        pair = outputs.reshape(shape), taught.reshape(shape)
        self.ops.pair_loss(*pair, losses, gradient, kind="mse", scale=scale / elements)
        return LossResult(gradient.reshape(outputs.shape), len(outputs), losses, elements)


@dataclass(frozen=True)
class _BothResults(LossResult):
    """The result of the loss on the targets, combined with the result of the distillation loss.

    Attributes:
        soft: The result of the distillation loss.
        share: Weight of the distillation loss.
    """

    soft: LossResult | None = None
    share: float = 0.0

    @property
    def total(self) -> float:
        taught = 0.0 if self.soft is None else self.soft.total
        return (1 - self.share) * super().total + self.share * taught


class DistilledLoss(Loss):
    """The weighted sum of the target loss and the distillation loss.

    Args:
        own: The loss on the targets, with weight 1 - share.
        soft: The distillation loss.
        share: Weight of the distillation loss.

    Attributes:
        taught: Outputs of the teacher for the micro-batch. Must be set before each call.
    """

    def __init__(self, own: Loss, soft: SoftLoss, share: float) -> None:
        super().__init__(own.ops)
        self.own = own
        self.soft = soft
        self.share = share
        self.taught: Array | None = None

    def __call__(self, outputs: Array, targets: Array, global_count: int) -> LossResult:
        taught, self.taught = self.taught, None
        assert taught is not None
        self.own.gradient_scale = self.gradient_scale * (1 - self.share)
        hard = self.own(outputs, targets, global_count)
        exact = accumulator(outputs.dtype)
        if taught.dtype != exact:
            taught = taught.astype(exact)
        scale = self.gradient_scale * self.share / max(global_count, 1)
        soft = self.soft.compare(outputs, taught, targets, scale)
        gradient = hard.gradient
        gradient += soft.gradient
        return _BothResults(
            gradient,
            hard.count,
            hard.losses,
            hard.elements_per_sample,
            hard.correct_mask,
            hard.known_mask,
            soft,
            self.share,
        )

    def check(self, output_shape: Shape, target_shape: Shape) -> None:
        self.own.check(output_shape, target_shape)

    def check_outputs(self, output_shape: Shape) -> None:
        self.own.check_outputs(output_shape)

    def target_dtype(self, dtype: DTypeLike) -> np.dtype[Any]:
        return self.own.target_dtype(dtype)

    def compute(self, outputs: Array, targets: Array, scale: float) -> LossResult:
        raise NotImplementedError  # `__call__` computes both losses
