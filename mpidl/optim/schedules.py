"""A learning rate that falls when evaluations no longer get better."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated

from msgspec import Meta

from mpidl.optim.state import RunState
from mpidl.options import Fraction, NotNegative, Rate, Section, Share


class Schedule:
    """Base of schedules, which say what the next step is taken with."""

    def at(self, step: int) -> float:
        """The learning rate for the step that follows `step` finished steps."""
        raise NotImplementedError

    def momentum(self, step: int) -> float | None:
        """The momentum for that step; None: that of the optimizer's options."""
        return None

    def observe(self, value: float, *, maximize: bool = False) -> None:
        """Take note of an evaluation at the end of an epoch; the same on all ranks.

        Args:
            value: The metric that the schedule goes by.
            maximize: Whether a larger one is better.
        """

    def state(self) -> RunState:
        """What `at` depends on besides the step."""
        return RunState()

    def load_state(self, state: RunState) -> None:
        """Resume from what `state` returned."""


@dataclass(frozen=True)
class LearningRate(Schedule):
    """A learning rate that only the step decides.

    Attributes:
        peak: The rate after warm-up.
        steps: Steps of the whole run.
        kind: "constant", "cosine" (Loshchilov and Hutter, 2017) or "step".
        warmup_steps: Linear rise from 0 to the peak (Goyal et al., 2017).
        floor: The cosine ends at `floor` x peak.
        milestones: Steps at which "step" multiplies the rate by `gamma`.
        gamma: Factor of the rate at each milestone.
    """

    peak: float
    steps: int
    kind: str = "constant"
    warmup_steps: int = 0
    floor: float = 0.0
    milestones: Sequence[int] = ()
    gamma: float = 0.1

    def at(self, step: int) -> float:
        """The rate for the step that follows `step` finished steps."""
        if step < self.warmup_steps:
            return self.peak * (step + 1) / self.warmup_steps
        if self.kind == "step":
            return self.peak * self.gamma ** sum(step >= milestone for milestone in self.milestones)
        if self.kind == "cosine":
            progress = (step - self.warmup_steps) / max(1, self.steps - self.warmup_steps)
            return self.peak * (
                self.floor + (1 - self.floor) * 0.5 * (1 + math.cos(math.pi * min(1.0, progress)))
            )
        return self.peak


class OneCycle(Schedule):
    """One cycle of learning rate and momentum over the whole run (Smith and Topin, 2019).

    Both follow half cosines, as those of PyTorch's `OneCycleLR` with the same options: the rate
    rises to its peak while the momentum falls, then the other way round.

    Args:
        peak: The largest rate.
        steps: Steps of the whole run.
        options: Shape of the cycle; None: the defaults.
    """

    class Options(Section, frozen=True):
        """Options of the one_cycle schedule.

        Attributes:
            pct_start: Share of the steps in which the rate rises to lr.
            div_factor: The first rate is lr / div_factor.
            final_div_factor: The last one is the first / final_div_factor.
            cycle_momentum: The momentum (beta1 of Adam and LAMB) changes too, in place of the one
                in `[optim]`: from max_momentum to base_momentum while the rate rises, and back.
            base_momentum: The smallest.
            max_momentum: The largest.
        """

        pct_start: Share = 0.3
        div_factor: Rate = 25.0
        final_div_factor: Rate = 1e4
        cycle_momentum: bool = True
        base_momentum: Share = 0.85
        max_momentum: Share = 0.95

    def __init__(self, peak: float, steps: int, options: Options | None = None) -> None:
        self.peak = peak
        self.steps = steps
        self.options = options or self.Options()

    def _between(self, step: int, first: float, middle: float, last: float) -> float:
        """On half cosines from `first` over `middle`, where the rate is largest, to `last`."""
        top = self.options.pct_start * self.steps - 1
        if step <= top:
            return _cosine(first, middle, step / top if top else 1.0)
        return _cosine(middle, last, min((step - top) / (self.steps - 1 - top), 1.0))

    def at(self, step: int) -> float:
        """The rate for the step that follows `step` finished steps."""
        first = self.peak / self.options.div_factor
        return self._between(step, first, self.peak, first / self.options.final_div_factor)

    def momentum(self, step: int) -> float | None:
        """The momentum for that step."""
        if not self.options.cycle_momentum:
            return None
        low, high = self.options.base_momentum, self.options.max_momentum
        return self._between(step, high, low, high)


def _cosine(start: float, end: float, progress: float) -> float:
    return end + (start - end) / 2 * (1 + math.cos(math.pi * progress))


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
