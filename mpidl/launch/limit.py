"""Stops a script that has no handler for the warning signal, before its job's time limit."""

from __future__ import annotations

import signal
import sys
import time
from typing import Any

from mpidl.base.log import logger
from mpidl.base.patches.untraced import untraced
from mpidl.comm.signals import is_holding_warning
from mpidl.errors import STOPPED
from mpidl.launch.checkpoints import CheckpointTracker
from mpidl.launch.ending import JobEnding
from mpidl.launch.observer import POLL, ScriptObserver
from mpidl.launch.supervisor.notes import JobNotes

WAITING_FRACTION = 0.4  # of the time from the warning to the limit


class TimeLimit:
    """Ends the job between two steps, so that no checkpoint is cut off. Runs on rank 0.

    Rank 0 halts at its next forward pass with gradients. The other ranks then finish the same step,
    including its checkpoint, and block in their next collective.

    It passes through three states:

    * Not warned: the supervisor has not yet written the file "limit", which holds the seconds from
      the warning to the time limit.
    * Warned (`_warned_at`): the script gets `WAITING_FRACTION` of that time for its next
      checkpoint. One that has saved nothing in this attempt is not stopped, as it may still finish.
    * Halting (`_is_halting`): the hook that ends the job is installed.
    """

    def __init__(
        self, observer: ScriptObserver, checkpoints: CheckpointTracker, notes: JobNotes
    ) -> None:
        self._observer = observer
        self._checkpoints = checkpoints
        self._notes = notes
        self._warned_at: float | None = None
        self._count_at_warning = 0  # of checkpoints
        self._is_halting = False
        self._progress = checkpoints.latest.progress

    def poll(self) -> None:
        """Act on the warning, if it has come. The monitor thread calls this method regularly."""
        text = self._notes.read("limit")
        if text is None:
            return
        self._observer.find_checkpoint()  # on a slow file system, the monitor searches only rarely
        has_saved = self._checkpoints.latest.progress != self._progress
        if self._warned_at is None:
            self._warned_at = time.monotonic()
            self._count_at_warning = self._checkpoints.latest.count
            if not has_saved:
                logger.warning(
                    "the time limit is near, but the script has written no new file that matches "
                    "--checkpoints; without one, the work of this attempt is lost"
                )
        if has_saved:
            seconds = max(float(text), POLL) if text.isdecimal() else POLL
            self._stop_if_due((time.monotonic() - self._warned_at) / seconds)

    def _stop_if_due(self, used_fraction: float) -> None:
        has_new_checkpoint = self._checkpoints.latest.count > self._count_at_warning
        is_due = used_fraction > WAITING_FRACTION or has_new_checkpoint
        modules = sys.modules.get("torch.nn.modules.module")
        # A script with its own handler decides itself when to stop.
        has_handler = callable(signal.getsignal(signal.SIGUSR1)) or is_holding_warning()
        is_handled = self._is_halting or has_handler
        if is_due and modules and self._observer.has_stepped and not is_handled:
            self._is_halting = True
            modules.register_module_forward_pre_hook(self._halt)

    def _halt(self, module: Any, inputs: Any) -> None:
        import torch

        if torch.is_grad_enabled():
            untraced(self._stop_when_written)()

    def _stop_when_written(self) -> None:
        """Wait until other ranks and background threads no longer write checkpoints, and stop."""
        count = -1
        while count != self._checkpoints.latest.count:  # the monitor thread may find them too
            count = self._checkpoints.latest.count
            time.sleep(POLL)
            self._observer.find_checkpoint()
        self._stop()

    def _stop(self) -> None:
        logger.notice(f"the time limit is near: stopping the script at step {self._observer.step}")
        self._observer.end_job(JobEnding(STOPPED, 0))
