"""Decides when a loop or a Trainer writes its next periodic checkpoint."""

from __future__ import annotations

import time

from mpidl.base.environment import COMMIT_STEPS
from mpidl.errors import ConfigError


class CommitInterval:
    """An interval in minutes and in optimizer steps, each of which is disabled by 0.

    Attributes:
        start: The optimizer step at which the current interval began.
    """

    def __init__(self, minutes: float, steps: int) -> None:
        if not COMMIT_STEPS.value.isdecimal():
            raise ConfigError("the value must be an integer", where=COMMIT_STEPS.name)
        if min(minutes, steps) < 0:
            raise ConfigError("every_minutes and every_steps must not be negative")
        self._seconds, self._steps = 60 * minutes, int(COMMIT_STEPS.value) or steps
        self.restart(0)

    def restart(self, step: int) -> None:
        """Begin a new interval after an optimizer step."""
        self.start, self._began = step, time.monotonic()

    def has_passed(self, step: int) -> bool:
        """Return whether a checkpoint is due on this rank after an optimizer step."""
        is_late = 0 < self._seconds <= time.monotonic() - self._began
        return is_late or 0 < self._steps <= step - self.start
