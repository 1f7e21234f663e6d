"""The part of a training step that decides which optimizers update the parameters."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Protocol

from mpidl.sync import StepScalars
from mpidl.train.step.components import PendingResult, StepBatch
from mpidl.train.step.parts.results import StepResults


class StepUpdate(Protocol):
    """Turns one batch into one or more optimizer updates."""

    def take(
        self, batches: Iterator[StepBatch], lr: float, step: int, flags: StepScalars | None
    ) -> PendingResult:
        """Train on the next batch, and return a function that waits for the result."""

    def used_rate(self, lr: float) -> float:
        """Return the learning rate that the last step used; `lr` is the scheduled rate."""


class SingleUpdate:
    """Updates the flat buffer once per batch, with the step's optimizer."""

    def __init__(self, results: StepResults) -> None:
        self._results = results

    def take(
        self, batches: Iterator[StepBatch], lr: float, step: int, flags: StepScalars | None
    ) -> PendingResult:
        return self._results.take(batches, lr, step, flags)

    def used_rate(self, lr: float) -> float:
        return lr
