"""Relative error of samples whose rows are divided among ranks."""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from mpidl.backend import Array, accumulator
from mpidl.collectives import Group, all_gather, all_reduce
from mpidl.nn import CrossEntropy, Layer, Loss, LossResult, RelativeL2Loss
from mpidl.parallel.layers.sharded import Gathered


def divide_loss(loss: Loss, last: Layer, group: Group) -> Loss:
    """The loss of this rank's classes, where ranks divide them and need nothing but their sums.

    Args:
        loss: The loss of whole outputs.
    """
    if isinstance(last, Gathered) and type(loss) is CrossEntropy and loss.is_plain:
        last.leaves_apart = True
        return DividedCrossEntropy(loss, group, last.part)
    return loss


class DividedCrossEntropy(CrossEntropy):
    """The loss of all classes, from the logits of some of them on each rank.

    Ranks exchange a few numbers a row instead of the logits (Shoeybi et al., 2019): three where
    targets are labels, six where they are shares of classes.

    Args:
        loss: The loss of whole logits; without options.
        part: The first class of this rank, and the one behind its last.
    """

    def __init__(self, loss: CrossEntropy, group: Group, part: tuple[int, int]) -> None:
        super().__init__(loss.ops)
        self.lacks_labels = loss.lacks_labels
        self.group = group
        self.part = part

    def __call__(self, outputs: Array, targets: Array, global_count: int) -> LossResult:
        """See `Loss`; targets are labels of all classes, or shares of all."""
        if targets.dtype.kind == "f":
            targets = self.ops.xp.ascontiguousarray(targets[..., slice(*self.part)])
        return super().__call__(outputs, targets, global_count)

    def compute(self, outputs: Array, targets: Array, scale: float) -> LossResult:
        """See `Loss.compute`; collective. The gradient is that of this rank's logits."""
        xp: Any = self.ops.xp
        logits: Any = outputs.reshape(-1, outputs.shape[-1])
        positions = max(math.prod(outputs.shape[1:-1]), 1)
        factor, rows = scale / positions, len(logits)
        losses = self.workspace.get("losses", (rows,), accumulator(outputs.dtype))
        found: Any = self.workspace.get("correct", (rows,), np.uint8)
        gradient = self.workspace.get("gradient", logits.shape, outputs.dtype)
        # with the first class as label: the softmax over this rank's classes, once that is undone
        first = xp.zeros(rows, np.int64)
        self.ops.softmax_cross_entropy(logits, first, losses, gradient, found, factor, 0.0)
        gradient[:, 0] += factor
        sums = losses + logits[:, 0].astype(losses.dtype)  # logarithms of sums of exponentials
        kind = _Shares if targets.dtype.kind == "f" else _Labels
        wanted = kind(xp, logits, targets, self.part[0])
        every = self._gather([sums, logits.max(axis=1), *wanted.numbers], losses)
        total = every[0, 0]
        for other in every[1:, 0]:
            total = xp.logaddexp(total, other)
        weight, logit, best = wanted.combine(every[:, 2:])
        losses[...] = weight * total - logit
        found[...] = (weight > 0) & (every[:, 1].max(axis=0) <= best)
        gradient *= (xp.exp(sums - total) * weight).astype(gradient.dtype)[:, None]
        wanted.subtract(gradient, factor)
        known = None if targets.dtype.kind == "f" else self.find_known(targets)
        shape = outputs.shape
        return LossResult(gradient.reshape(shape), len(outputs), losses, positions, found, known)

    def _gather(self, numbers: list[Any], like: Array) -> Any:
        """Numbers (rows,) of all ranks: (ranks, numbers, rows)."""
        xp: Any = self.ops.xp
        every = xp.empty((self.group.size, len(numbers), len(like)), like.dtype)
        every[self.group.rank] = xp.stack([each.astype(like.dtype) for each in numbers])
        all_gather(every.reshape(-1), comm=self.group, name="sums of classes")
        return every


class _Labels:
    """One class of each row; none where the label is negative.

    Args:
        xp: The array module.
        logits: (rows, classes of this rank).
        targets: Labels of all classes, in any shape.
        start: The first class of this rank.

    Attributes:
        numbers: What the other ranks have to know, each (rows,).
    """

    def __init__(self, xp: Any, logits: Any, targets: Any, start: int) -> None:
        labels = targets.reshape(-1)
        self.known = labels >= 0
        self.own = (labels >= start) & (labels < start + logits.shape[1])
        self.place = xp.arange(len(labels)), xp.where(self.own, labels - start, 0)
        self.numbers = [xp.where(self.own, logits[self.place], 0)]

    def combine(self, every: Any) -> tuple[Any, Any, Any]:
        """Weight of each row, its weighted logit, and the logit of its heaviest class."""
        logit = every[:, 0].sum(axis=0)
        return self.known, logit, logit

    def subtract(self, gradient: Any, factor: float) -> None:
        """Take the targets out of the gradient."""
        gradient[self.place] -= (self.own * factor).astype(gradient.dtype)


class _Shares:
    """A share of each class, of samples that are mixed; arguments and methods as of `_Labels`."""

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
    """||output - target|| / ||target|| of whole samples, of which each rank has some rows.

    The norms are those of all rows: relative errors of parts would be another loss.

    Args:
        loss: The loss of whole samples.
    """

    def __init__(self, loss: RelativeL2Loss, group: Group) -> None:
        super().__init__(loss.ops, eps=loss.options.eps)
        self.group = group

    def _compare(self, rows: Array, targets: Array, scale: float) -> tuple[Array, Array]:
        """Losses of whole samples, and the gradient of this rank's rows. Collective.

        `scale` is that of a mean over as many parts as there are ranks, whose gradients are summed.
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
