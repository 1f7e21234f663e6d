"""Deprecated loss classes and parameter names of earlier releases."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from mpidl.backend import Array, Ops
from mpidl.errors import ConfigError
from mpidl.nn.losses.base import Loss, LossResult
from mpidl.nn.losses.builtin import BCEWithLogitsLoss, CrossEntropy, HuberLoss, MSELoss


class _FormerLoss:
    """Base class of the deprecated losses, which wrap a current `Loss`."""

    def __init__(self, loss: Loss) -> None:
        self.loss = loss
        self.ops = loss.ops
        self.space = loss.workspace

    @property
    def gradient_scale(self) -> float:
        """The loss scale for mixed precision."""
        return self.loss.gradient_scale

    @gradient_scale.setter
    def gradient_scale(self, scale: float) -> None:
        self.loss.gradient_scale = scale


class SoftmaxCrossEntropy(_FormerLoss):
    """Cross-entropy in which each position of a sequence counts as a sample."""

    def __init__(self, ops: Ops, *, smoothing: float = 0.0) -> None:
        super().__init__(CrossEntropy(ops, label_smoothing=smoothing))
        self.smoothing = smoothing

    def __call__(self, logits: Array, labels: Array, global_count: int) -> LossResult:
        """Compute the loss of logits (n, ..., classes) and labels (n, ...)."""
        rows = logits.reshape(-1, logits.shape[-1])
        result = self.loss(rows, labels.reshape(-1), global_count)
        return replace(result, gradient=result.gradient.reshape(logits.shape))


class PairLoss(_FormerLoss):
    """An elementwise loss, averaged over outputs and targets of the same size."""

    def __init__(self, ops: Ops, kind: str = "mse", *, delta: float = 1.0) -> None:
        kinds: dict[str, Callable[[], Loss]] = {
            "mse": lambda: MSELoss(ops),
            "huber": lambda: HuberLoss(ops, delta=delta),
            "bce": lambda: BCEWithLogitsLoss(ops),
        }
        if kind not in kinds:
            raise ConfigError(f"unknown loss {kind!r}", remedy=f"choose one of {sorted(kinds)}")
        super().__init__(kinds[kind]())
        self.kind = kind
        self.delta = delta

    def __call__(self, x: Array, target: Array, global_count: int) -> LossResult:
        return self.loss(x, target.reshape(x.shape), global_count)


def make_result(
    new: Callable[..., None],
    result: Any,
    gradient: Array,
    losses: Array,
    width: int = 1,
    hits: Array | None = None,
) -> None:
    """Initialize a `LossResult` from its deprecated arguments, which lack the sample count."""
    new(result, gradient, len(gradient), losses, width, hits)
