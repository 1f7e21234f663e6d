"""Losses of sharded outputs: vocabulary-parallel cross-entropy and relative L2 error."""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from mpidl.backend import Array, accumulator
from mpidl.collectives import Group, all_gather, all_reduce
from mpidl.nn import CrossEntropy, Layer, Loss, LossResult, RelativeL2Loss
from mpidl.parallel.layers.sharded import Gathered


def divide_loss(loss: Loss, last: Layer, group: Group) -> Loss:
    """Return a vocabulary-parallel loss if `loss` and the last layer allow it, or else `loss`."""
    if isinstance(last, Gathered) and type(loss) is CrossEntropy and loss.is_plain:
        last.leaves_apart = True
        return DividedCrossEntropy(loss, group, last.part)
    return loss


class DividedCrossEntropy(CrossEntropy):
    """Cross-entropy of logits that are sharded by class (Shoeybi et al., 2019).

    Instead of the logits, ranks exchange three numbers per row, or six with soft labels.

    Args:
        loss: The unsharded loss, which must have no options set.
        part: This rank's range [start, stop) of classes.
    """

    def __init__(self, loss: CrossEntropy, group: Group, part: tuple[int, int]) -> None:
        super().__init__(loss.ops)
        self.lacks_labels = loss.lacks_labels
        self.group = group
        self.part = part

    def __call__(self, outputs: Array, targets: Array, global_count: int) -> LossResult:
        """Compute the loss from global class indices or full soft labels."""
        if targets.dtype.kind == "f":
            targets = self.ops.xp.ascontiguousarray(targets[..., slice(*self.part)])
        return super().__call__(outputs, targets, global_count)

    def compute(self, outputs: Array, targets: Array, scale: float) -> LossResult:
        """Compute the loss and the gradient of the local logits. Collective."""
        xp: Any = self.ops.xp
        logits: Any = outputs.reshape(-1, outputs.shape[-1])
        positions = max(math.prod(outputs.shape[1:-1]), 1)
        factor, rows = scale / positions, len(logits)
        losses = self.workspace.get("losses", (rows,), accumulator(outputs.dtype))
        correct: Any = self.workspace.get("correct", (rows,), np.uint8)
        gradient = self.workspace.get("gradient", logits.shape, outputs.dtype)
        # Get the local softmax from the fused kernel: pass class 0 as label, then undo its term.
        first = xp.zeros(rows, np.int64)
        self.ops.softmax_cross_entropy(logits, first, losses, gradient, correct, factor, 0.0)
        gradient[:, 0] += factor
        sums = losses + logits[:, 0].astype(losses.dtype)  # logarithms of sums of exponentials
        kind = _SoftLabels if targets.dtype.kind == "f" else _Labels
        wanted = kind(xp, logits, targets, self.part[0])
        gathered = self._gather([sums, logits.max(axis=1), *wanted.numbers], losses)
        total = gathered[0, 0]
        for other in gathered[1:, 0]:
            total = xp.logaddexp(total, other)
        weight, logit, best = wanted.combine(gathered[:, 2:])
        losses[...] = weight * total - logit
        correct[...] = (weight > 0) & (gathered[:, 1].max(axis=0) <= best)
        gradient *= (xp.exp(sums - total) * weight).astype(gradient.dtype)[:, None]
        wanted.subtract(gradient, factor)
        known = None if targets.dtype.kind == "f" else self.find_known(targets)
        shape = outputs.shape
        return LossResult(gradient.reshape(shape), len(outputs), losses, positions, correct, known)

    def _gather(self, numbers: list[Any], like: Array) -> Any:
        """All-gather per-row statistics into an array (ranks, numbers, rows)."""
        xp: Any = self.ops.xp
        every = xp.empty((self.group.size, len(numbers), len(like)), like.dtype)
        every[self.group.rank] = xp.stack([each.astype(like.dtype) for each in numbers])
        all_gather(every.reshape(-1), comm=self.group, name="sums of classes")
        return every


class _Labels:
    """Hard targets: one class index per row; negative labels are ignored.

    Args:
        xp: The array module.
        logits: (rows, classes of this rank).
        targets: Global class indices, in any shape.
        start: The first class of this rank.

    Attributes:
        numbers: The per-row statistics to all-gather.
    """

    def __init__(self, xp: Any, logits: Any, targets: Any, start: int) -> None:
        labels = targets.reshape(-1)
        self.known = labels >= 0
        self.own = (labels >= start) & (labels < start + logits.shape[1])
        self.place = xp.arange(len(labels)), xp.where(self.own, labels - start, 0)
        self.numbers = [xp.where(self.own, logits[self.place], 0)]

    def combine(self, every: Any) -> tuple[Any, Any, Any]:
        """Return each row's weight, weighted target logit, and logit of the main target class."""
        logit = every[:, 0].sum(axis=0)
        return self.known, logit, logit

    def subtract(self, gradient: Any, factor: float) -> None:
        """Subtract `factor` times the one-hot targets from the softmax stored in `gradient`."""
        gradient[self.place] -= (self.own * factor).astype(gradient.dtype)


class _SoftLabels:
    """Soft targets, as produced by mixup; same interface as `_Labels`."""

    def __init__(self, xp: Any, logits: Any, targets: Any, start: int) -> None:
        self.xp = xp
        self.shares = shares = targets.reshape(logits.shape)
        heaviest = xp.arange(len(shares)), shares.argmax(axis=1)
        self.numbers = [
            (shares * logits).sum(axis=1),
            shares.sum(axis=1),
            shares[heaviest],
            logits[heaviest],
        ]

    def combine(self, every: Any) -> tuple[Any, Any, Any]:
        logit, weight = every[:, 0].sum(axis=0), every[:, 1].sum(axis=0)
        holder = every[:, 2].argmax(axis=0)
        return weight, logit, every[holder, 3, self.xp.arange(len(holder))]

    def subtract(self, gradient: Any, factor: float) -> None:
        gradient -= (self.shares * factor).astype(gradient.dtype)


class DividedRelativeL2(RelativeL2Loss):
    """The relative L2 loss ||output - target|| / ||target|| of samples split among ranks.

    The norms are taken over whole samples; averaging per-part errors would be a different loss.
    """

    def __init__(self, loss: RelativeL2Loss, group: Group) -> None:
        super().__init__(loss.ops, eps=loss.options.eps)
        self.group = group

    def _compare(self, rows: Array, targets: Array, scale: float) -> tuple[Array, Array]:
        """Return the per-sample losses and the gradient of the local rows. Collective.

        `scale` already includes 1 / ranks, which is undone here because the gradients are summed.
        """
        xp: Any = self.ops.xp
        exact = accumulator(rows.dtype)
        error: Any = rows.astype(exact) - targets
        squares = xp.stack([(error * error).sum(axis=1), (targets * targets).sum(axis=1)])
        squares = squares.astype(exact, copy=False)
        all_reduce(squares.reshape(-1), comm=self.group, name="norms of samples")
        size, norm = xp.sqrt(squares)
        norm = xp.where(norm <= self.threshold, 1, norm)
        # where outputs equal the targets the norm has no derivative: 0 is in its subdifferential
        factor = xp.where(size > 0, scale * self.group.size / xp.where(size > 0, size * norm, 1), 0)
        return size / norm, (error * factor[:, None]).astype(rows.dtype)
