"""Counts the steps that have updated no parameter, and enforces `train.skip_nonfinite`."""

from __future__ import annotations

import math

from mpidl.backend import Array
from mpidl.base.log import logger
from mpidl.comm.context import Context
from mpidl.errors import NumericsError
from mpidl.optim import RunState
from mpidl.sync import StepScalars
from mpidl.train.step.engine import TrainingStep

SETTING = "train.skip_nonfinite"
MANY_IN_A_ROW = 25  # the largest loss scale falls to 1 within 24 steps


class SkippedUpdates:
    """Follows the two causes of a skipped update.

    With float16, an overflow of the gradients is routine: the loss scale is halved, and there is no
    limit. Any other loss or gradient that is not finite counts toward `limit`.

    Args:
        limit: The value of `train.skip_nonfinite`.
    """

    def __init__(self, step: TrainingStep, limit: int, context: Context) -> None:
        self._step = step
        self._limit = limit
        self._is_root = context.is_root
        self._total = 0
        self._nonfinite = 0
        self._in_a_row = 0
        self._buffers: list[tuple[slice, Array]] = []

    @property
    def metrics(self) -> dict[str, float]:
        """The values for metrics.jsonl; none if the run cannot skip an update."""
        metrics: dict[str, float] = {}
        if self._step.scaler.dynamic:
            metrics["loss_scale"] = self._step.scaler.scale
        if self._step.scaler.dynamic or self._limit:
            metrics["skipped_steps"] = self._total
        return metrics

    def before_step(self) -> None:
        """Copy the model's buffers, since a NaN would stay in the statistics of batch norm."""
        if self._limit:
            state = self._step.model.parameters.state
            ranges = self._step.shared.python.constants.ranges(constant=False)
            self._buffers = [(slice(a, b), state[a:b].copy()) for a, b in ranges]

    def after_step(self, number: int, sums: StepScalars) -> None:
        """Record whether step `number` has updated the parameters.

        Raises:
            NumericsError: The run has skipped too many steps; on all ranks.
        """
        scaler = self._step.scaler
        is_rejected = scaler.has_rejected
        scaler.has_rejected = False
        if self._limit and not math.isfinite(sums.loss):
            self._undo(f"the loss is not finite at step {number}")
        elif not is_rejected:
            self._in_a_row = 0
            return
        elif not scaler.dynamic:
            self._undo(f"a gradient is not finite at step {number}")
        self._total += 1
        self._in_a_row += 1
        if self._in_a_row == MANY_IN_A_ROW and self._is_root:
            logger.warning(self._describe_streak(number))

    def _undo(self, what: str) -> None:
        if self._nonfinite >= self._limit:
            raise NumericsError(
                f"{what}, and the run has already skipped {self._nonfinite} step(s)",
                setting=SETTING,
                remedy="check the inputs and the loss, lower optim.lr, or resume with a higher "
                "limit; the last checkpoint is intact",
                agreed=True,
            )
        self._nonfinite += 1
        for place, values in self._buffers:
            self._step.model.parameters.state[place] = values
        if self._is_root:
            count = f"{self._nonfinite} of {SETTING} = {self._limit}"
            logger.warning(f"{what}: skipping its update ({count})")

    def _describe_streak(self, number: int) -> str:
        text = f"the {self._in_a_row} updates up to step {number} were all skipped"
        if not self._step.scaler.dynamic:
            return f"{text}, so the training has probably diverged"
        return (
            f"{text}: float16 overflows even at the loss scale {self._step.scaler.scale:g}. "
            'Normalize the inputs and targets, or set train.precision = "bfloat16"'
        )

    def state(self) -> RunState:
        """Return the counts, if an update was ever skipped."""
        state = RunState()
        if self._total:
            state.set_numbers(own=True, total=self._total, nonfinite=self._nonfinite)
        return state

    def load_state(self, state: RunState) -> None:
        """Restore the result of `state`."""
        self._total = int(state.take_number("total", 0))
        self._nonfinite = int(state.take_number("nonfinite", 0))
