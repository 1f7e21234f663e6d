"""The step loop of asynchronous strategies, and a queue for the results of GPU steps."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from mpidl.comm import phases
from mpidl.sync import AsynchronousStrategy, StepScalars
from mpidl.train.assemble import Parts
from mpidl.train.step.engine import PendingResult

Report = Callable[[int, StepScalars, float, int], None]


def take_steps(
    parts: Parts,
    strategy: AsynchronousStrategy,
    first: int,
    epochs: int,
    report: Report,
    stops: Callable[[], bool],
) -> tuple[StepScalars, int]:
    """Run asynchronous training steps until the round is finished or this rank must stop.

    Args:
        strategy: Hands out the steps. `begin_epoch` must have been called.
        first: Number of steps that the run has finished.
        epochs: Total number of epochs of the run.
        report: Called after each step with (step number, scalars, learning rate, samples).
        stops: Returns whether this rank has received a stop request.

    Returns:
        The scalars summed over this rank's steps, and the number of these steps.
    """
    sums, done = StepScalars(), 0
    batches = parts.feed.endless(first, epochs)
    if strategy.context.rank >= strategy.workers:
        if phases.current()[0] == "setup":  # end this phase, whose duration the watchdog limits
            phases.enter("read", first + 1)
        phases.enter("reduce", first + 1)
    strategy.serve()
    while not stops() and (ticket := strategy.next_step()) is not None:
        step = first + ticket // strategy.workers
        lr = parts.rate.at(step)
        scalars = parts.step.run(batches, lr, step=step)
        sums.add(scalars)
        done += 1
        report(step + 1, scalars, lr, int(scalars.count) * strategy.workers)
    return sums, done


class PendingSteps:
    """A queue of training steps whose results the host has not yet read from the GPU.

    Args:
        report: Called for each step read, with (step number, scalars, learning rate, samples).
        lag: Number of steps that may stay unread.
    """

    def __init__(self, report: Report, lag: int) -> None:
        self._report = report
        self._lag = lag
        self._waiting: deque[tuple[int, PendingResult, float, int]] = deque()

    def add(self, step: int, result: PendingResult, lr: float, samples: int) -> StepScalars:
        """Append a step, and read all but the last `lag` steps.

        Args:
            step: One-based number of the step.
            samples: Size of its global batch.

        Returns:
            The sum of the scalars of the steps that were read.
        """
        self._waiting.append((step, result, lr, samples))
        return self.read(self._lag)

    def read(self, left: int = 0) -> StepScalars:
        """Wait for all but the last `left` steps, and return the sum of their scalars."""
        total = StepScalars()
        while len(self._waiting) > left:
            step, result, lr, samples = self._waiting.popleft()
            sums = result()
            self._report(step, sums, lr, samples)
            total.add(sums)
        return total
