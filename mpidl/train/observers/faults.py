"""Observers that inject faults into training steps, for experiments and tests."""

from __future__ import annotations

import math
import time

from mpidl.base.log import logger
from mpidl.comm.fault.injection import LOUD, Injector
from mpidl.sync import StepScalars
from mpidl.train.observers.events import Observer, RunResult


class SlowRank(Observer):
    """Makes this rank's forward and backward passes `factor` times slower, for experiments."""

    def __init__(self, factor: float) -> None:
        self.factor = factor
        self._begun = 0.0

    def pass_started(self) -> None:
        self._begun = time.monotonic()

    def pass_finished(self, own: StepScalars) -> None:
        time.sleep((self.factor - 1) * (time.monotonic() - self._begun))


class SimulatedFaults(Observer):
    """Slow down the passes or make the loss NaN, as scheduled by a fault injector."""

    def __init__(self, injector: Injector) -> None:
        self.injector = injector
        self._slow = SlowRank(1.0)
        self._has_computed = False

    def pass_started(self) -> None:
        self._has_computed = True
        self._slow.pass_started()

    def pass_finished(self, own: StepScalars) -> None:
        self._slow.factor = self.injector.slower
        self._slow.pass_finished(own)
        if self.injector.poisoned:
            self.injector.poisoned = False
            own.loss = math.nan

    def run_finished(self, result: RunResult) -> None:
        """Report the simulated faults whose step or place the run has not reached."""
        for fault in self.injector.waiting:
            logger.notice(f"{fault.text} did not happen: the run has not reached that point", LOUD)
        if not self._has_computed and (self.injector.poisoned or self.injector.slower > 1):
            what = f"slow and nan had no effect on rank {self.injector.rank}"
            logger.notice(f"{what}, which ran no forward pass: choose a worker", LOUD)

    def close(self) -> None:
        self.injector.close()
