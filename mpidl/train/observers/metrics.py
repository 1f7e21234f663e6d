"""Observers that write metrics, show progress and plot curves. They run on rank 0."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mpidl.base.files.lock import has_lost_lock
from mpidl.base.log import logger
from mpidl.comm import losses
from mpidl.errors import PlatformError, wrap
from mpidl.report.charts import plot_run
from mpidl.report.metrics import MetricsLog, read_metrics
from mpidl.report.progress import Progress
from mpidl.task import format_metric
from mpidl.task.metrics import format_loss
from mpidl.train.observers.events import (
    EvaluationRecord,
    Observer,
    Recovery,
    RunResult,
    RunStart,
    StepRecord,
)

if TYPE_CHECKING:
    from mpidl.train.privacy.steps import PrivateSteps

METRICS = "metrics.jsonl"
LOGGED_EVALUATIONS = 20  # a run with more prints only some of them to a log file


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
        self._last: StepRecord | None = None  # the latest step, if it is not written yet
        self._privacy: PrivateSteps | None = None

    def _add(self, kind: str, step: int, values: dict[str, Any]) -> None:
        if self._log is not None:
            self._log.add(kind, step, values)

    def _spent(self, step: int, *, often: bool = False) -> dict[str, float | None]:
        """Return the privacy budget spent. With `often`, return nothing if computing it is slow."""
        private = self._privacy
        if private is None or (often and private.mechanism.accountant == "pld"):
            return {}
        return {"epsilon": private.mechanism.epsilon(step)}

    def run_started(self, start: RunStart) -> None:
        """Open the files, and write a "resume" record if the run is resumed."""
        # After a rank failure, the new rank 0 must not delay the recovery with an import.
        self._log = MetricsLog(self._folder, wait=not losses.survivable())
        self._privacy = start.privacy
        if start.step:
            self._add("resume", start.step, {"ranks": start.ranks})

    @property
    def _step_interval(self) -> int:
        return self._every

    def step_finished(self, record: StepRecord) -> None:
        """Write the first step and every `log_every`-th step."""
        if not math.isfinite(record.loss):  # JSON has no NaN; the next record counts the skip
            return
        self._last = record
        if record.step % self._every == 0 or record.step == 1:
            self._write_step()

    def _write_step(self) -> None:
        """Write the latest step, unless it has been written already."""
        record, self._last = self._last, None
        if record is None:
            return
        values = {"epoch": record.epoch, "loss": record.loss, **record.updates, **record.metrics}
        values["lr"] = record.lr
        values.setdefault("samples", record.samples)  # a custom step may log that name
        spent = self._spent(record.step, often=True)
        self._add("step", record.step, values | spent | vars(record.totals))

    def recovered(self, record: Recovery) -> None:
        values = {"lost": record.lost, "ranks": record.ranks, "seconds": record.seconds}
        self._add("recovery", record.step, values)

    def evaluated(self, record: EvaluationRecord) -> None:
        self._write_step()
        values = {"epoch": record.epoch, **record.result.record(), **asdict(record.totals)}
        if record.split != "test":  # records without the key are of data.test
            values["split"] = record.split
        self._add("evaluation", record.step, values | self._spent(record.step))

    def metrics_added(self, step: int, epoch: int, metrics: Mapping[str, float]) -> None:
        """Write the metrics of callbacks."""
        self._add("callback", step, {"epoch": epoch, **metrics})

    def run_finished(self, result: RunResult) -> None:
        """Write the last step, which the report needs, and the result on the test set, if any."""
        self._write_step()
        if result.test is not None:
            self._add("test", result.steps, result.test.record())
        if self._log is not None:
            self._log.flush()

    def close(self) -> None:
        if not has_lost_lock(self._folder):
            self._write_step()
        if self._log is not None:
            self._log.close()


class ProgressObserver(Observer):
    """Show a progress bar on a terminal, or else periodic progress lines."""

    def __init__(self) -> None:
        self._bar: Progress | None = None
        self._seen_at_line = -math.inf  # samples, at the last evaluation that was printed
        self._withheld = ""  # the line of the latest evaluation, if it was not printed

    def run_started(self, start: RunStart) -> None:
        self._bar = Progress(start.total_samples, "samples", initial=start.seen)

    @property
    def _step_interval(self) -> int:
        return 0

    def step_finished(self, record: StepRecord) -> None:
        if self._bar is not None and self._bar.shows(record.totals.seen):
            note = f"epoch {record.epoch + 1}/{record.epochs} loss {format_loss(record.loss)}"
            terms = (f"{key} {format_metric(key, value)}" for key, value in record.metrics.items())
            # An asynchronous rank takes more or fewer steps than the run.
            self._bar.advance(
                max(record.totals.seen - self._bar.done, 0), ", ".join([note, *terms])
            )

    def recovered(self, record: Recovery) -> None:
        self._say(str(record))

    def evaluated(self, record: EvaluationRecord) -> None:
        epoch = f"epoch {record.epoch}/{record.epochs}"
        epoch += f", step {record.step}" if record.mid_epoch else ""
        self._withheld = f"{epoch}: validation {record.result.describe()}"
        if (bar := self._bar) is None:
            return
        seen = record.totals.seen
        has_advanced = (LOGGED_EVALUATIONS + 1) * (seen - self._seen_at_line) > bar.total
        if bar.has_terminal or has_advanced or seen >= bar.total:
            self._seen_at_line = seen or -math.inf  # the first one after step 0 is printed too
            if not bar.has_terminal:
                bar.done = seen  # the steps advance it only when it shows them
            self._say_withheld()

    def run_finished(self, result: RunResult) -> None:
        """Print the last evaluation, as after early stopping."""
        self._say_withheld()

    def _say_withheld(self) -> None:
        if self._withheld:
            self._say(self._withheld)
            self._withheld = ""

    def stopping(self, step: int) -> None:
        self._say_withheld()
        self._say(f"asked to stop by a signal: saving at step {step}")

    def _say(self, text: str) -> None:
        if self._bar is not None:
            self._bar.say(text)

    def close(self) -> None:
        if self._bar is not None:
            self._bar.close()


class CurvesObserver(Observer):
    """Plot the loss and metric curves to training.png at the end of a run.

    Args:
        folder: The output folder of the run.
    """

    def __init__(self, folder: Path, title: str) -> None:
        self._folder = folder
        self._title = title

    def run_finished(self, result: RunResult) -> None:
        """Plot the curves. A failure is only logged, because the run is already saved."""
        try:
            records = read_metrics(self._folder / METRICS)
            path = self._folder / "training.png"
            plot_run(records, path, self._title, result.metric, result.comparison, self._folder)
        except (OSError, PlatformError) as error:
            logger.info(f"the curves could not be drawn: {wrap(error, 'drawing')}")
