"""Writes the report of a run at its end, see `mpidl.report`. It is made on rank 0."""

from __future__ import annotations

from pathlib import Path

from mpidl.errors import MpidlError, wrap
from mpidl.log import logger
from mpidl.train.observers.events import Observer, RunResult


class ReportObserver(Observer):
    """Writes report.html.

    Args:
        folder: The output folder of the run.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def run_finished(self, result: RunResult) -> None:
        """Write it. The run is done and saved: a page is no reason to call it failed."""
        from mpidl.report.facts import read_facts
        from mpidl.report.page import FILE, write_report

        try:
            facts = read_facts(self._folder, "stopped" if result.stopped else "finished")
            write_report([facts], self._folder / FILE)
        except (OSError, MpidlError) as error:
            logger.info(f"there is no report: {wrap(error, 'writing the report')}")
