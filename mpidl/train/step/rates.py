"""What the steps of a run are taken with: learning rate and momentum."""

from __future__ import annotations

import math

from mpidl.config import OptimConfig, TrainConfig
from mpidl.errors import ConfigError, nearest
from mpidl.optim import LearningRate, OneCycle, Optimizer, Plateau, RunState, Schedule
from mpidl.task import Evaluation, Task


class Rates:
    """The learning rate of a run.

    Args:
        optim: The schedule, its settings and the peak.
        train: The number of epochs, and the global batch that the peak is scaled by.
        steps: The steps of an epoch.
        optimizer: Told the momentum, where the schedule changes it.
        task: Has the metrics that a schedule may go by.

    Attributes:
        warmup: Steps in which the rate rises to its peak.

    Raises:
        ConfigError: There is no such metric; on all ranks.
    """

    def __init__(
        self,
        optim: OptimConfig,
        train: TrainConfig,
        steps: int,
        optimizer: Optimizer,
        task: Task,
    ) -> None:
        self.schedule = _build(optim, optim.peak_rate(train.global_batch), train.epochs, steps)
        rises = optim.schedule != "one_cycle"
        self.warmup = int(optim.warmup_epochs * steps) if rises else 0
        self._steps = steps
        self._optimizer = optimizer
        self._metric = optim.plateau.metric
        self._maximize = task.is_larger_better(self._metric)
        known = ("loss", *task.metric_names)
        if (
            isinstance(self.schedule, Plateau)
            and task.declares_metrics
            and self._metric not in known
        ):
            raise ConfigError(
                f"the task {task.spec.task!r} has no metric {self._metric!r}",
                setting="optim.plateau.metric",
                remedy=nearest(self._metric, known),
                agreed=True,
            )

    def at(self, step: int) -> float:
        """The rate for the step that follows `step` finished steps, which is taken next."""
        momentum = self.schedule.momentum(step)
        if momentum is not None:
            self._optimizer.use_momentum(momentum)
        return self.schedule.at(step)

    def observe(self, found: Evaluation, step: int) -> None:
        """Take note of an evaluation; only those at the ends of epochs are part of every run."""
        if step % self._steps == 0:
            value = {**found.metrics, "loss": found.loss}.get(self._metric, math.nan)
            self.schedule.observe(value, maximize=self._maximize)

    def state(self) -> RunState:
        """What the schedule has seen."""
        return self.schedule.state()

    def load_state(self, state: RunState) -> None:
        """Resume from what `state` returned."""
        self.schedule.load_state(state)


def _build(config: OptimConfig, peak: float, epochs: int, steps: int) -> Schedule:
    """The schedule, whose settings in epochs become steps."""
    if config.schedule == "one_cycle":
        return OneCycle(peak, epochs * steps, config.one_cycle)
    plateau = config.schedule == "plateau"
    rate = LearningRate(
        peak,
        epochs * steps,
        "constant" if plateau else config.schedule,
        int(config.warmup_epochs * steps),
        config.floor,
        [int(epoch * steps) for epoch in config.milestones],
        config.gamma,
    )
    return Plateau(rate, config.plateau) if plateau else rate
