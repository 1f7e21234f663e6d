"""The restart loop, and the signals that it receives."""

from __future__ import annotations

import signal
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol

from mpidl.base.log import logger
from mpidl.launch.supervisor.rule import (
    AttemptHistory,
    AttemptResult,
    RestartDecision,
    decide_restart,
)


class SupervisedJob(Protocol):
    """A job whose ranks can be started several times."""

    def run_attempt(self, history: AttemptHistory) -> AttemptResult:
        """Start the ranks, and wait until they have ended."""

    def fall_back(self) -> None:
        """Make the next attempt skip the newest checkpoint."""

    def pause(self, seconds: float) -> AttemptResult | None:
        """Wait before the next attempt. Return the reason if the job has to end meanwhile."""


def supervise(
    job: SupervisedJob, history: AttemptHistory, max_restarts: int | None = None
) -> tuple[AttemptResult, RestartDecision]:
    """Run attempts until the job ends or needs a new allocation. See `decide_restart`."""
    while True:
        result = job.run_attempt(history)
        decision = decide_restart(history, result, max_restarts)
        if decision.falls_back:
            job.fall_back()
        if decision.action != "restart":
            return result, decision
        history = decision.history
        if decision.pause:
            logger.notice(f"waiting {decision.pause:g} s for the file system")
            if (ended := job.pause(decision.pause)) is not None:
                return ended, decide_restart(history, ended, max_restarts)
        logger.notice(f"{result.cause}: starting again (attempt {history.attempts + 1})")


@contextmanager
def collect_signals() -> Iterator[deque[int]]:
    """Yield a queue of the stop signals that arrive. SIGHUP stays ignored under nohup."""
    received: deque[int] = deque()
    numbers = [signal.SIGUSR1, signal.SIGTERM, signal.SIGINT]
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        numbers.append(signal.SIGHUP)
    previous = {
        number: signal.signal(number, lambda number, _: received.append(number))
        for number in numbers
    }
    try:
        yield received
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


def shell_status(returncode: int) -> int:
    """Return the exit status of a subprocess as a shell reports it: 128 + N after signal N."""
    return 128 - returncode if returncode < 0 else returncode
