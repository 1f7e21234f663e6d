"""Faults that are simulated in a training run: what of them happens within the steps."""

from __future__ import annotations

import math
import time

from mpidl.fault.injection import LOUD, Injector
from mpidl.log import logger
from mpidl.sync import StepScalars
from mpidl.train.observers.events import Observer, RunResult


class SlowRank(Observer):
    """Makes the passes of this rank take `factor` times as long, for experiments."""

    def __init__(self, factor: float) -> None:
        self.factor = factor
        self._begun = 0.0

    def pass_started(self) -> None:
        """Start the clock."""
        self._begun = time.monotonic()

    def pass_finished(self, own: StepScalars) -> None:
        """Sleep for the rest."""
        time.sleep((self.factor - 1) * (time.monotonic() - self._begun))


class SimulatedFaults(Observer):
    """Makes the passes slower and the loss not a number, as an injector says.

    Args:
        injector: Says when this rank has which fault.
    """

    def __init__(self, injector: Injector) -> None:
        self.injector = injector
        self._slow = SlowRank(1.0)

    def pass_started(self) -> None:
        """Start the clock."""
        self._slow.pass_started()

    def pass_finished(self, own: StepScalars) -> None:
        """Sleep; spoil the loss."""
        self._slow.factor = self.injector.slower
        self._slow.pass_finished(own)
        if self.injector.poisoned:
            self.injector.poisoned = False
            own.loss = math.nan

    def run_finished(self, result: RunResult) -> None:
        """Say what has not happened: the job has not been tested with it."""
        for fault in self.injector.waiting:
            logger.notice(f"{fault.text} did not happen: the run has ended before", LOUD)

    def close(self) -> None:
        """Let nothing happen after the run."""
        self.injector.close()
