"""Learning rate schedulers: constant, cosine, step, one-cycle and reduce-on-plateau."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any

from msgspec import Meta
from numpy.typing import NDArray

from mpidl.optim.optimizer import Arrays, RunState
from mpidl.options import Fraction, NotNegative, Rate, Section, Share


@dataclass
class ReusableState(RunState):
    """A state that a loop can still save or load after `load_state` has taken its entries."""

    taken: Arrays = field(default_factory=dict, repr=False)

    def take(self, name: str) -> NDArray[Any] | None:
        if (array := super().take(name)) is not None:
            self.taken[name] = array
        return self.taken.get(name)


class Schedule:
    """Base class of learning rate schedulers."""

    def at(self, step: int) -> float:
        """Return the learning rate to use after `step` completed steps."""
        raise NotImplementedError

    def momentum(self, step: int) -> float | None:
        """Return the momentum to use after `step` steps, or None for the optimizer's own."""
        return None

    def observe(self, value: float, *, maximize: bool = False) -> None:
        """Record the validation result of an epoch, which must be the same on all ranks.

        Args:
            value: Value of the monitored metric.
            maximize: Whether larger values are better.
        """

    def state(self) -> RunState:
        """Return the scheduler state to save in a checkpoint."""
        return RunState()

    def load_state(self, state: RunState) -> None:
        """Restore the state returned by `state`."""


@dataclass(frozen=True)
class LearningRate(Schedule):
    """Constant, cosine or step learning rate schedule with linear warm-up.

    Attributes:
        peak: Learning rate at the end of warm-up.
        steps: Total number of training steps.
        kind: "constant", "cosine" (Loshchilov and Hutter, 2017) or "step".
        warmup_steps: Number of steps of linear warm-up (Goyal et al., 2017).
        floor: Final learning rate of "cosine", as a fraction of `peak`.
        milestones: Steps at which "step" multiplies the learning rate by `gamma`.
        gamma: Decay factor at each milestone.
    """

    peak: float
    steps: int
    kind: str = "constant"
    warmup_steps: int = 0
    floor: float = 0.0
    milestones: Sequence[int] = ()
    gamma: float = 0.1

    def at(self, step: int) -> float:
        """Return the learning rate to use after `step` completed steps."""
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
    """One-cycle schedule of learning rate and momentum (Smith and Topin, 2019).

    Matches PyTorch's `OneCycleLR` with cosine annealing: the learning rate rises to its peak while
    the momentum falls, and then both reverse.

    Args:
        peak: Maximum learning rate.
        steps: Total number of training steps.
        options: Shape of the cycle, or None for the defaults.
    """

    class Options(Section, frozen=True):
        """Options of the one_cycle schedule.

        Attributes:
            pct_start: Fraction of the steps during which the learning rate rises to lr.
            div_factor: The initial learning rate is lr / div_factor.
            final_div_factor: The final learning rate is the initial learning rate /
                final_div_factor.
            cycle_momentum: Also cycle the momentum (beta1 for Adam and LAMB), overriding its value
                in `[optim]`. It falls from max_momentum to base_momentum while the learning rate
                rises, and then returns.
            base_momentum: Minimum momentum of the cycle.
            max_momentum: Maximum momentum of the cycle.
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
        """Interpolate with half cosines from `first` to `middle` (at the peak) to `last`."""
        top = self.options.pct_start * self.steps - 1
        if step <= top:
            return _cosine(first, middle, step / top if top else 1.0)
        return _cosine(middle, last, min((step - top) / (self.steps - 1 - top), 1.0))

    def at(self, step: int) -> float:
        """Return the learning rate to use after `step` completed steps."""
        first = self.peak / self.options.div_factor
        return self._between(step, first, self.peak, first / self.options.final_div_factor)

    def momentum(self, step: int) -> float | None:
        """Return the momentum to use after `step` steps, or None if it is not cycled."""
        if not self.options.cycle_momentum:
            return None
        low, high = self.options.base_momentum, self.options.max_momentum
        return self._between(step, high, low, high)


def _cosine(start: float, end: float, progress: float) -> float:
    return end + (start - end) / 2 * (1 + math.cos(math.pi * progress))


class Plateau(Schedule):
    """Reduces the learning rate when a validation metric stops improving.

    Matches PyTorch's `ReduceLROnPlateau` with the same factor, patience, relative threshold and
    cooldown.

    Args:
        rate: Underlying schedule whose learning rate is scaled.
        options: Reduction options, or None for the defaults.

    Attributes:
        scale: Cumulative factor of all reductions so far.
    """

    class Options(Section, frozen=True):
        """Options of the plateau schedule.

        Attributes:
            metric: Validation metric to monitor: "loss", or a metric of the task, such as
                "accuracy" or "rmse".
            factor: Factor by which each reduction multiplies the learning rate.
            patience: Number of consecutive evaluations without improvement to tolerate before
                reducing the learning rate.
            threshold: Minimum relative improvement over the best value that counts as an
                improvement.
            cooldown: Number of evaluations to ignore after a reduction.
            floor: Minimum learning rate, as a fraction of lr.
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
        """Return the learning rate to use after `step` completed steps."""
        return self.rate.at(step) * self.scale

    def _is_better(self, value: float, *, maximize: bool) -> bool:
        if math.isnan(self._best):
            return not math.isnan(value)
        margin = self.options.threshold
        if maximize:
            return value > self._best * (1 + margin)
        return value < self._best * (1 - margin)

    def observe(self, value: float, *, maximize: bool = False) -> None:
        """Record a validation result, and reduce the learning rate if patience is exceeded."""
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
        """Return the cumulative scale, the best value and the counters."""
        state = ReusableState()
        state.set_numbers(
            scale=self.scale, best=self._best, worse=self._worse, resting=self._resting
        )
        return state

    def load_state(self, state: RunState) -> None:
        """Restore the state returned by `state`."""
        self.scale = max(state.take_number("scale", 1.0), self.options.floor)
        self._best = state.take_number("best", math.nan)
        self._worse = int(state.take_number("worse", 0))
        self._resting = int(state.take_number("resting", 0))
