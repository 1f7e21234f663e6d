"""The flight recorder of a training run: made on every rank, on by default."""

from __future__ import annotations

import shutil
import sys
import time
from contextlib import suppress
from pathlib import Path

from mpidl.checkpoint.lock.job import RunLock
from mpidl.comm.context import Context
from mpidl.errors import (
    CheckpointError,
    ConfigError,
    DataError,
    MpidlError,
    SecurityError,
    ShapeError,
)
from mpidl.fault.flight import FOLDER, jobs
from mpidl.fault.recorder import Recorder
from mpidl.log import logger
from mpidl.train.observers.events import Observer, RunResult, RunStart

KEPT = 5  # jobs of a run
BAD_INPUT = (CheckpointError, ConfigError, DataError, SecurityError, ShapeError)


class FlightObserver(Observer):
    """Records what each rank does, and how the job ends. Collective.

    Raises:
        RunLockError: Another job is training in the run directory; on all ranks.
    """

    def __init__(self, run: Path, context: Context) -> None:
        self._run = run
        self._is_root = context.is_root
        self._recorder: Recorder | None = None
        self._has_started = False
        # Observers are created before their trainer, so this is a job's first write.
        self._lock = RunLock(run)
        self._lock.acquire(context)
        try:
            folder = context.on_root(lambda: _prepare(run), "the flight recorder", str)
            wall = context.bcast_object(time.time(), float)  # all ranks have just met
            with context.fail_together("the flight recorder"):
                self._recorder = Recorder(
                    Path(folder), context.rank, context.size, wall=wall, nodes=context.nodes
                )
        except MpidlError as error:  # training needs no recorder; what else needs the disk will say
            self.close()
            if context.is_root:
                logger.notice(f"no flight recorder, so 'mpidl why' will know nothing: {error.what}")

    def run_started(self, start: RunStart) -> None:
        """Delete the records of the oldest jobs."""
        self._has_started = True
        self._prune()

    def _prune(self) -> None:
        for old in jobs(self._run)[:-KEPT] if self._is_root else ():
            shutil.rmtree(old, ignore_errors=True)

    def run_finished(self, result: RunResult) -> None:
        """Write that all went well."""
        if self._recorder is not None:
            self._recorder.end("stopped" if result.stopped else "finished")

    def close(self) -> None:
        """Stop recording. Called while an error is on its way, that is the reason."""
        error = sys.exc_info()[1]
        if self._recorder is not None:
            self._recorder.close(error)
            is_bad_input = isinstance(error, BAD_INPUT) and error.agreed
            if is_bad_input and not self._has_started:
                self._discard(self._recorder.path)
            elif not self._has_started:
                self._prune()
            self._recorder = None
        self._lock.release()

    def _discard(self, record: Path) -> None:
        """Remove the records of a job whose input was rejected: it must change nothing on disk."""
        if self._is_root:
            shutil.rmtree(record.parent, ignore_errors=True)
            with suppress(OSError):
                record.parent.parent.rmdir()


def _prepare(run: Path) -> str:
    """Create a directory for the records of this job, and return its path."""
    stamp = time.strftime("%Y%m%d-%H%M%S")
    taken = len(list((run / FOLDER).glob(f"{stamp}*")))
    made = run / FOLDER / (f"{stamp}-{taken}" if taken else stamp)
    made.mkdir(parents=True)
    return str(made)
