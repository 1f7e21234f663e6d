"""The step loop of asynchronous strategies."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from mpidl.comm import phases
from mpidl.config import Config
from mpidl.sync import AsynchronousStrategy, StepScalars
from mpidl.train.assemble import Parts
from mpidl.train.observers.events import Observer
from mpidl.train.state.position import Position
from mpidl.train.step.parts.results import Report


class RoundCallbacks(Protocol):
    """The part of a run's callbacks that is needed between two rounds."""

    @property
    def is_ending(self) -> bool:
        """Whether a callback has stopped the run or has failed."""

    def agree(self) -> None:
        """Exchange the callbacks' requests and errors between the ranks. Collective."""


@dataclass(frozen=True)
class AsynchronousEpoch:
    """The steps until the next evaluation, with an asynchronous strategy.

    The ranks have a consistent state only when they synchronize. With fault tolerance, the epoch is
    therefore split into rounds of `fault.copy_steps` steps, each followed by a snapshot. An error
    on one rank aborts the job, because no collective could deliver it to the others.

    Attributes:
        position: The position of the run, whose step is advanced after each round.
    """

    parts: Parts
    position: Position
    observers: Sequence[Observer]
    callbacks: RoundCallbacks

    def run(self, strategy: AsynchronousStrategy, config: Config, end: int, report: Report) -> bool:
        """Run the rounds of the epoch. Return True if the ranks agreed to stop. Collective.

        Args:
            end: The step at which to pause, at the latest at the end of the epoch.
            report: Called after each step with (step number, scalars, learning rate, samples).
        """
        position, steps = self.position, self.parts.steps
        most = steps if config.fault.mode == "off" else config.fault.copy_steps
        stopped = False
        while position.step < end and not (stopped or self.callbacks.is_ending):
            count = min(most, end - position.step)
            stopped = self._run_round(strategy, count, config.train.epochs, report)
            for observer in self.observers:
                observer.ranks_met()
        return stopped

    @property
    def _stop_requested(self) -> bool:
        return any(observer.stop_requested for observer in self.observers)

    def _run_round(
        self, strategy: AsynchronousStrategy, steps: int, epochs: int, report: Report
    ) -> bool:
        """Run `steps` steps per worker, then synchronize. Return True if the ranks stop."""
        first = self.position.step
        strategy.begin_epoch(steps * strategy.workers)
        for observer in self.observers:
            observer.epoch_started()
        sums, done = self._take_steps(strategy, epochs, report)
        for observer in self.observers:
            observer.epoch_finished()
        strategy.end_epoch()
        sums.stop = float(self._stop_requested)
        stopped = bool(strategy.meet(sums).stop)
        finished = sum(strategy.context.allgather_object(done, int)) // strategy.workers
        self.position.step = first + (min(finished, steps) if stopped else steps)
        self.callbacks.agree()
        return stopped

    def _take_steps(
        self, strategy: AsynchronousStrategy, epochs: int, report: Report
    ) -> tuple[StepScalars, int]:
        """Run the steps that the strategy hands to this rank; return their sums and their count."""
        parts, first = self.parts, self.position.step
        sums, done = StepScalars(), 0
        batches = parts.feed.endless(first, epochs)
        if strategy.context.rank >= strategy.workers:
            if phases.current()[0] == "setup":  # end this phase, whose duration the watchdog limits
                phases.enter("read", first + 1)
            phases.enter("reduce", first + 1)
        strategy.serve()
        while not self._stop_requested and (ticket := strategy.next_step()) is not None:
            step = first + ticket // strategy.workers
            lr = parts.rate.at(step)
            scalars = parts.step.run(batches, lr, step=step)
            sums.add(scalars)
            done += 1
            report(step + 1, scalars, lr, int(scalars.count) * strategy.workers)
        return sums, done
