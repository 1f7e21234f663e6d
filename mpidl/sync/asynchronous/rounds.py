"""The arithmetic of rounds, for `mpidl train` and for custom loops.

Asynchronous ranks have a consistent state only when they synchronize. An epoch is therefore split
into rounds, each of which ends when a checkpoint is due.
"""

from __future__ import annotations

import time

from mpidl.sync.asynchronous.strategy import AsynchronousStrategy
from mpidl.sync.strategy import StepScalars

FIRST_TIMED_ROUND = 8  # steps that measure the speed, for checkpoints that are due by time


def steps_until_multiple(step: int, *intervals: int) -> int:
    """Return the steps until the next multiple of any interval. An interval of 0 is ignored."""
    return min(every - step % every for every in intervals if every)


class StepRound:
    """The steps [first, first + steps) of a schedule, each of which has one ticket per worker.

    Attributes:
        budget: The number of tickets.
        reached: After `finish`, the number of steps of the run that are complete.
    """

    def __init__(self, strategy: AsynchronousStrategy, first: int, steps: int) -> None:
        self._strategy = strategy
        self._first = first
        self._steps = steps
        self._started = time.monotonic()
        self._speed = 0.0
        self.budget = steps * strategy.workers
        self.reached = first

    def step_of(self, ticket: int) -> int:
        """Return the step of the schedule for a result of `next_step`."""
        return self._first + ticket // self._strategy.workers

    def finish(self, sums: StepScalars, done: int) -> StepScalars:
        """Set `reached`, and return the sums over all ranks. Collective.

        Args:
            sums: This rank's scalars. If any rank sets `stop`, only the used tickets count.
            done: The number of tickets that this rank has used.
        """
        strategy = self._strategy
        total = strategy.meet(sums)
        used = sum(strategy.context.allgather_object(done, int))
        self.reached = self.step_of(min(used, self.budget) if total.stop else self.budget)
        self._speed = self._steps / (time.monotonic() - self._started)
        return total

    def steps_within(self, seconds: float, limit: int) -> int:
        """Return the length of a next round that lasts `seconds`, by rank 0's clock. Collective."""
        steps = min(max(seconds, 0) * self._speed, limit)
        return self._strategy.context.bcast_object(1 + int(steps), int)
