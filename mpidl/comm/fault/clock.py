"""The time for which this process has run."""

from __future__ import annotations

import math
import time


class RunningTime:
    """A clock that stands still while the job is suspended, if some thread keeps calling `tick`."""

    LONGEST_GAP = 5.0  # seconds between two ticks of a process that runs

    def __init__(self) -> None:
        # Seconds suspended, and the wall and CPU time of the last tick; replaced as a whole
        self._state = (0.0, math.inf, 0.0)

    def __call__(self) -> float:
        """Return `time.monotonic()` without the suspensions."""
        now = time.monotonic()
        return now - self._count_suspended(now)

    def _count_suspended(self, now: float) -> float:
        suspended, ticked, cpu = self._state
        if now - ticked <= self.LONGEST_GAP:
            return suspended
        # A long call that holds the GIL delays the ticks too, but it uses CPU time.
        return suspended + max(now - ticked - (time.process_time() - cpu), 0.0)

    def tick(self) -> None:
        """Record that the process runs."""
        now = time.monotonic()
        self._state = (self._count_suspended(now), now, time.process_time())

    def stop(self) -> None:
        """Record that no further tick will come."""
        self._state = (self._state[0], math.inf, 0.0)


RUNNING_TIME = RunningTime()  # the heartbeat of the flight recorder drives it
