"""Displays progress and notes for the Python API.

Progress is a bar in a terminal, and an output that updates in place in a notebook.
"""

from __future__ import annotations

import sys
import time
from contextlib import AbstractContextManager
from importlib import import_module
from typing import Any

from mpidl.api.rendering import render_note
from mpidl.base.log import route_messages, write_to_log
from mpidl.task.metrics import format_loss
from mpidl.train.observers.events import EvaluationRecord, Observer, RunResult, RunStart, StepRecord
from mpidl.train.observers.metrics import ProgressObserver

SECONDS = 0.3  # minimum time between updates of a notebook's output
WIDTH = 20  # characters of the bar


def notebook() -> Any:
    """Return the `IPython.display` module when running in a notebook, else None."""
    shell = sys.modules.get("IPython")
    running = shell.get_ipython() if shell is not None else None
    if running is None or not hasattr(running, "kernel"):
        return None
    return import_module("IPython.display")


def show_messages(*, enabled: bool, verbose: bool) -> AbstractContextManager[None]:
    """Print each distinct message of a `with` block once; without `verbose`, only the warnings."""
    printed = {""}  # render_note returns "" for notes that apply only to commands

    def write(text: str) -> None:
        if not (verbose or text.startswith("warning: ")):
            return
        if (rendered := render_note(text)) not in printed:
            printed.add(rendered)
            # in a notebook, stderr looks like an error
            write_to_log(f"{rendered}\n", sys.stderr if notebook() is None else sys.stdout)

    return route_messages(write if enabled else None)


def progress_observers(*, enabled: bool) -> list[Observer]:
    """Return the observers that show progress in this notebook or terminal."""
    if not enabled:
        return []
    display = notebook()
    return [ProgressObserver() if display is None else NotebookProgress(display)]


class NotebookProgress(Observer):
    """Shows one line per epoch and a live progress bar in a single notebook output.

    Args:
        display: The module IPython.display.
    """

    def __init__(self, display: Any) -> None:
        self._display = display
        self._lines: list[str] = []
        self._handle: Any = None
        self._shown = 0.0
        self._total = self._seen = 0

    def _show(self, last: str = "") -> None:
        """Rewrite the output."""
        text = "\n".join([*self._lines, *([last] if last else [])])
        data = {"text/plain": text}
        if self._handle is None:
            self._handle = self._display.display(data, raw=True, display_id=True)
        else:
            self._handle.update(data, raw=True)
        self._shown = time.monotonic()

    def run_started(self, start: RunStart) -> None:
        self._total, self._seen = start.total_samples, start.seen

    @property
    def _step_interval(self) -> int:
        return 0

    def step_finished(self, record: StepRecord) -> None:
        """Update the progress bar, at most once every `SECONDS`."""
        self._seen = max(self._seen, record.totals.seen)
        if time.monotonic() - self._shown < SECONDS:
            return
        share = min(1.0, self._seen / max(1, self._total))
        done = round(WIDTH * share)
        bar = "#" * done + "." * (WIDTH - done)
        epoch = f"epoch {record.epoch + 1}/{record.epochs}"
        self._show(f"[{bar}] {100 * share:3.0f} %  {epoch}, loss {format_loss(record.loss)}")

    def evaluated(self, record: EvaluationRecord) -> None:
        text = record.result.describe()
        self._lines.append(f"epoch {record.epoch}/{record.epochs}: validation {text}")
        self._show()

    def stopping(self, step: int) -> None:
        self._lines.append(f"interrupted: saving at step {step}")
        self._show()

    def run_finished(self, result: RunResult) -> None:
        """Remove the progress bar and keep the epoch lines."""
        if self._lines:
            self._show()
