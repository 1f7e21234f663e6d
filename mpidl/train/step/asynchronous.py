"""Steps whose ranks or devices do not wait: results that are read later, ranks that go on alone."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from mpidl.comm import phases
from mpidl.sync import AsynchronousStrategy, StepScalars
from mpidl.train.assemble import Parts
from mpidl.train.step.engine import Taken

Report = Callable[[int, StepScalars, float, int], None]


def take_steps(
    parts: Parts,
    strategy: AsynchronousStrategy,
    first: int,
    epochs: int,
    report: Report,
    stops: Callable[[], bool],
) -> tuple[StepScalars, int]:
    """Take steps until the budget of the strategy is used up, or this rank is asked to stop.

    Args:
        parts: The model, its batches and its learning rate.
        strategy: Gives out the steps; its `begin_epoch` has been called.
        first: Finished steps of the run.
        epochs: How many epochs the run has.
        report: Told of each step: number of finished steps, scalars, learning rate, samples.
        stops: Whether this rank is asked to stop.

    Returns:
        The sums over this rank's steps, and how many they were.
    """
    sums, done = StepScalars(), 0
    batches = parts.feed.endless(first, epochs)
    if strategy.context.rank >= strategy.workers:
        if phases.current()[0] == "setup":  # is over, for those who limit the time of each phase
            phases.enter("read", first + 1)
        phases.enter("reduce", first + 1)
    strategy.serve()
    while not stops() and (ticket := strategy.next_step()) is not None:
        step = first + ticket // strategy.workers
        lr = parts.rate.at(step)
        own = parts.step.run(batches, lr, step=step)
        sums.add(own)
        done += 1
        report(step + 1, own, lr, int(own.count) * strategy.workers)
    return sums, done


class PendingSteps:
    """Reads the scalars of steps, in their order and as late as it may.

    Args:
        report: Told of each step: its number from 1, sums over the ranks, learning rate, samples.
        lag: See `mpidl.train.step.engine.TrainingStep`.
    """

    def __init__(self, report: Report, lag: int) -> None:
        self._report = report
        self._lag = lag
        self._waiting: deque[tuple[int, Taken, float, int]] = deque()

    def add(self, step: int, taken: Taken, lr: float, samples: int) -> StepScalars:
        """Take up a step.

        Args:
            step: Its number from 1.
            samples: How many samples all ranks together had.

        Returns:
            What the ranks have told each other in the steps that are read now.
        """
        self._waiting.append((step, taken, lr, samples))
        return self.read(self._lag)

    def read(self, left: int = 0) -> StepScalars:
        """Wait for all steps but the last `left`; the sum of what the ranks told each other."""
        told = StepScalars()
        while len(self._waiting) > left:
            step, taken, lr, samples = self._waiting.popleft()
            sums = taken()
            self._report(step, sums, lr, samples)
            told.add(sums)
        return told
