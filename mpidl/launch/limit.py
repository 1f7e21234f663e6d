"""Stops a script that has no handler for the warning signal, before its job's time limit."""

from __future__ import annotations

import signal
import sys
import time
from typing import Any

from mpidl.errors import STOPPED
from mpidl.launch.checkpoints import CheckpointTracker
from mpidl.launch.ending import JobEnding
from mpidl.launch.observer import POLL, ScriptObserver
from mpidl.launch.supervisor.notes import JobNotes
from mpidl.log import logger
from mpidl.patches.untraced import untraced

PATIENT = 0.4  # fraction of the notice in which the script may write its next checkpoint
LATEST = 0.8  # fraction after which a job without a supervisor ends wherever it is


class TimeLimit:
    """Ends the job between two steps, so that no checkpoint is cut off. Runs on rank 0.

    Rank 0 halts at its next forward pass with gradients. The other ranks then finish the same step,
    including its checkpoint, and block in their next collective.

    Args:
        notes: The note "limit" appears with the warning signal, and holds the notice in seconds.
        notice: The notice of a batch script of 0.5.0, which has no supervisor; otherwise 0. Its
            note is empty unless an earlier attempt of the job has written a checkpoint.
    """

    def __init__(
        self,
        observer: ScriptObserver,
        checkpoints: CheckpointTracker,
        notes: JobNotes,
        notice: float,
    ) -> None:
        self._observer = observer
        self._checkpoints = checkpoints
        self._notes = notes
        self._notice = notice
        self._warned: tuple[float, int] | None = None  # the time, and the checkpoints until then
        self._is_halting = False
        self._progress = checkpoints.latest.progress

    def poll(self) -> None:
        """Act on the warning, if it has come. The monitor thread calls this method regularly."""
        note = self._notes.read("limit")
        if note is None:
            return
        notice = self._notice or (float(note) if note.isdecimal() else 0) or POLL
        has_saved = self._checkpoints.latest.progress != self._progress
        has_saved |= bool(self._notice and note)
        if self._warned is None:
            self._warned = time.monotonic(), self._checkpoints.latest.count
            if not has_saved:
                logger.warning(
                    "the time limit is near, but the script has written no new file that matches "
                    "--checkpoints; without one, the work of this attempt is lost"
                )
        if not has_saved:
            return
        used = (time.monotonic() - self._warned[0]) / notice
        if self._notice and used > LATEST:
            self._stop_when_written()
        is_due = used > PATIENT or self._checkpoints.latest.count > self._warned[1]
        modules = sys.modules.get("torch.nn.modules.module")
        is_handled = self._is_halting or callable(signal.getsignal(signal.SIGUSR1))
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
