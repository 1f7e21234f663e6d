"""The usual observers of a run: metrics, progress, curves. They are made on rank 0."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mpidl.checkpoint.lock.file import has_lost_lock
from mpidl.comm import losses
from mpidl.errors import PlatformError, wrap
from mpidl.log import logger
from mpidl.observe.metrics import MetricsLog, read_metrics
from mpidl.observe.plot import plot_run
from mpidl.observe.progress import Progress
from mpidl.task import format_metric, is_share
from mpidl.train.observers.events import (
    EvaluationRecord,
    Observer,
    Recovery,
    RunResult,
    RunStart,
    StepRecord,
)

if TYPE_CHECKING:
    from mpidl.privacy.steps import PrivateSteps

METRICS = "metrics.jsonl"


class MetricsObserver(Observer):
    """Writes metrics.jsonl and TensorBoard events.

    Args:
        folder: The output folder of the run.
        log_every: Steps between records.
    """

    def __init__(self, folder: Path, log_every: int) -> None:
        self._folder = folder
        self._every = log_every
        self._log: MetricsLog | None = None
        self._last: StepRecord | None = None  # the last step, where it is not written
        self._privacy: PrivateSteps | None = None

    def _add(self, kind: str, step: int, values: dict[str, Any]) -> None:
        if self._log is not None:
            self._log.add(kind, step, values)

    def _spent(self, step: int, *, often: bool = False) -> dict[str, float | None]:
        """The epsilon of a differentially private run; `often`: only where that takes no time."""
        private = self._privacy
        if private is None or (often and private.mechanism.accountant == "pld"):
            return {}
        return {"epsilon": private.mechanism.epsilon(step)}

    def run_started(self, start: RunStart) -> None:
        """Open the files; a resumed run says so, since its next steps replace earlier records."""
        # a run that goes on without lost ranks must not wait for an import on its new rank 0
        self._log = MetricsLog(self._folder, wait=not losses.survivable())
        self._privacy = start.privacy
        if start.step:
            self._add("resume", start.step, {"ranks": start.ranks})

    def step_finished(self, record: StepRecord) -> None:
        """Write the first step, every few, and the last before an evaluation or the end."""
        self._last = record
        if record.step % self._every == 0 or record.step == 1:
            self._write_step()

    def _write_step(self) -> None:
        """Write the last step, unless that was done."""
        record, self._last = self._last, None
        if record is not None:
            values = {"epoch": record.epoch, "loss": record.loss, **record.metrics}
            values["lr"] = record.lr
            spent = self._spent(record.step, often=True)
            self._add("step", record.step, values | spent | asdict(record.totals))

    def recovered(self, record: Recovery) -> None:
        """Write who was lost."""
        values = {"lost": record.lost, "ranks": record.ranks, "seconds": record.seconds}
        self._add("recovery", record.step, values)

    def evaluated(self, record: EvaluationRecord) -> None:
        """Write every evaluation."""
        self._write_step()
        values = {"epoch": record.epoch, **record.result.record(), **asdict(record.totals)}
        if record.split != "test":  # records without the key are of data.test
            values["split"] = record.split
        self._add("evaluation", record.step, values | self._spent(record.step))

    def metrics_added(self, step: int, epoch: int, metrics: Mapping[str, float]) -> None:
        """Write the metrics of callbacks."""
        self._add("callback", step, {"epoch": epoch, **metrics})

    def run_finished(self, result: RunResult) -> None:
        """Write the final test."""
        if result.test is not None:
            self._add("test", result.steps, result.test.record())

    def close(self) -> None:
        """Close the files."""
        if not has_lost_lock(self._folder):
            self._write_step()
        if self._log is not None:
            self._log.close()


class ProgressObserver(Observer):
    """Shows a bar on a terminal, else a line now and then, and says what happens."""

    def __init__(self) -> None:
        self._bar: Progress | None = None

    def run_started(self, start: RunStart) -> None:
        """Show the bar."""
        self._bar = Progress(start.total_samples, "samples", initial=start.seen)

    def step_finished(self, record: StepRecord) -> None:
        """Move the bar."""
        if self._bar is not None:
            note = f"epoch {record.epoch + 1}/{record.epochs} loss {record.loss:.4f}"
            terms = (f"{key} {format_metric(key, value)}" for key, value in record.metrics.items())
            self._bar.advance(record.samples, ", ".join([note, *terms]))

    def recovered(self, record: Recovery) -> None:
        """Say who was lost."""
        self._say(str(record))

    def evaluated(self, record: EvaluationRecord) -> None:
        """Say the result."""
        epoch = f"epoch {record.epoch}/{record.epochs}"
        self._say(f"{epoch}: {record.split} {record.result.describe()}")

    def stopping(self, step: int) -> None:
        """Say that the run ends early."""
        self._say(f"asked to stop by a signal: saving at step {step}")

    def _say(self, text: str) -> None:
        if self._bar is not None:
            self._bar.say(text)

    def close(self) -> None:
        """Finish the bar."""
        if self._bar is not None:
            self._bar.close()


class CurvesObserver(Observer):
    """Draws training.png from the metrics of the whole run at its end.

    Args:
        folder: The output folder of the run.
    """

    def __init__(self, folder: Path, title: str) -> None:
        self._folder = folder
        self._title = title

    def run_finished(self, result: RunResult) -> None:
        """Draw. The run is done and saved: a picture is no reason to call it failed."""
        try:
            records = read_metrics(self._folder / METRICS)
            path, percent = self._folder / "training.png", is_share(result.metric)
            plot_run(records, path, self._title, result.metric, percent=percent)
        except (OSError, PlatformError) as error:
            logger.info(f"the curves could not be drawn: {wrap(error, 'drawing')}")
