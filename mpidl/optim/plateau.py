"""A learning rate that falls when evaluations no longer get better."""

from __future__ import annotations

import math
from typing import Annotated

from msgspec import Meta

from mpidl.optim.schedules import Schedule
from mpidl.optim.state import RunState
from mpidl.options import Fraction, NotNegative, Section


class Plateau(Schedule):
    """Multiplies the rate by `factor` after a number of evaluations that were no better.

    Reductions are those of PyTorch's `ReduceLROnPlateau` with the same factor, patience, threshold
    (relative) and cooldown.

    Args:
        rate: The rate that is reduced.
        options: When, and by how much; None: the defaults.

    Attributes:
        scale: Factor of the rate by all reductions so far.
    """

    class Options(Section, frozen=True):
        """Options of the plateau schedule.

        Attributes:
            metric: Validation metric to monitor: "loss", or a metric of the task, such as
                "accuracy" or "rmse".
            factor: Factor of each reduction.
            patience: Evaluations in a row without a better one that change nothing; the next one
                reduces the rate.
            threshold: By how much an evaluation must be better to count, as a share of the best.
            cooldown: Evaluations after a reduction that do not count.
            floor: The rate does not fall below `floor` x lr.
        """

        metric: str = "loss"
        factor: Annotated[float, Meta(gt=0, lt=1)] = 0.1
        patience: NotNegative = 10
        threshold: Fraction = 1e-4
        cooldown: NotNegative = 0
        floor: Fraction = 0.0

    def __init__(self, rate: Schedule, options: Options | None = None) -> None:
        self.rate = rate
        self.options = options or self.Options()
        self.scale = 1.0
        self._best = math.nan  # there is none yet
        self._worse = 0  # evaluations since then
        self._resting = 0  # evaluations that will not count

    def at(self, step: int) -> float:
        """The rate for the step that follows `step` finished steps."""
        return self.rate.at(step) * self.scale

    def _is_better(self, value: float, *, maximize: bool) -> bool:
        if math.isnan(self._best):
            return not math.isnan(value)
        margin = self.options.threshold
        if maximize:
            return value > self._best * (1 + margin)
        return value < self._best * (1 - margin)

    def observe(self, value: float, *, maximize: bool = False) -> None:
        """Reduce the rate if there was nothing better for long enough."""
        if self._is_better(value, maximize=maximize):
            self._best, self._worse = value, 0
        else:
            self._worse += 1
        if self._resting:
            self._resting -= 1
            self._worse = 0
        if self._worse > self.options.patience:
            self.scale = max(self.scale * self.options.factor, self.options.floor)
            self._worse, self._resting = 0, self.options.cooldown

    def state(self) -> RunState:
        """The rate so far, and what it was reduced by."""
        state = RunState()
        state.set_numbers(
            scale=self.scale, best=self._best, worse=self._worse, resting=self._resting
        )
        return state

    def load_state(self, state: RunState) -> None:
        """Resume from what `state` returned."""
        self.scale = state.take_number("scale", 1.0)
        self._best = state.take_number("best", math.nan)
        self._worse = int(state.take_number("worse", 0))
        self._resting = int(state.take_number("resting", 0))
