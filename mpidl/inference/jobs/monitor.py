"""Runs a batch job under the watchdog and the flight recorder, as training does."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from mpidl.base.files import remove_tree
from mpidl.base.files.outages import retrying
from mpidl.comm import phases
from mpidl.comm.context import Context
from mpidl.comm.fault.flight import FOLDER, batch_folder, prune_jobs
from mpidl.comm.fault.limits import start_watchdog
from mpidl.comm.fault.recorder import Recorder, open_recorder
from mpidl.errors import ConfigError, DataError, SecurityError, outage_code


class JobMonitor:
    """Reports a hanging rank, and keeps flight records beside an output until it is complete.

    Attributes:
        is_complete: Set it when the job has written its output.
    """

    def __init__(self, out: Path | None, context: Context) -> None:
        self.is_complete = False
        self._context = context
        self._folder = None if out is None else batch_folder(out)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Monitor the job in a `with` block. Collective."""
        context = self._context
        folder = self._folder
        phases.enter("setup", 0)
        start_watchdog("auto", None, context)
        has_place = folder and context.on_root(
            retrying(folder.parent.is_dir), "checking --out", bool
        )
        recorder = open_recorder(folder, context) if folder and has_place else None
        if folder is None or recorder is None:
            if folder and context.is_root:
                _remove_if_empty(folder)
            yield
            return
        try:
            yield
        except BaseException as error:
            recorder.close(error)
            is_bad_input = (
                isinstance(error, ConfigError | DataError | SecurityError) and error.agreed
            )
            if is_bad_input and not outage_code(error):
                self._remove(recorder.path.parent, folder)  # the message tells more
            raise
        self._finish(recorder, folder)

    def _finish(self, recorder: Recorder, folder: Path) -> None:
        recorder.end("finished" if self.is_complete else "stopped")
        recorder.close()
        if self.is_complete:
            self._remove(folder / FOLDER, folder)
        elif self._context.is_root:
            prune_jobs(folder)

    def _remove(self, records: Path, folder: Path) -> None:
        self._context.barrier()
        if self._context.is_root:
            remove_tree(records)
            _remove_if_empty(folder)


def _remove_if_empty(folder: Path) -> None:
    for path in (folder / FOLDER, folder):
        with suppress(OSError):
            path.rmdir()
