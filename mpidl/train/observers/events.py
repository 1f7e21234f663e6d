"""The events of the training loop, and the `Observer` base class that receives them.

The loop itself writes no metrics, shows no progress and handles no signals. Observers do; see
`mpidl.train.observers.defaults`.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from mpidl.config.sections import Split
from mpidl.data import Reader
from mpidl.sync import StepScalars
from mpidl.task import Evaluation

if TYPE_CHECKING:
    from mpidl.report.comparison import BaselineComparison
    from mpidl.train.privacy.steps import PrivateSteps


@dataclass(frozen=True)
class RunTotals:
    """Cumulative totals of a run.

    Attributes:
        seconds: Time since the start of this job.
        seen: Samples processed by all ranks since the first step of the run.
        sent_bytes: Bytes that this rank has sent.
    """

    seconds: float
    seen: int
    sent_bytes: int


@dataclass(frozen=True)
class RunStart:
    """The start of a job.

    Attributes:
        step: Steps that earlier jobs of this run have finished.
        total_samples: Samples over all ranks at the end of the run.
        seen: Samples over all ranks in the finished steps.
        readers: The datasets: training, then validation and test, if they are set.
        resumed: The checkpoint that the job resumes from, if any.
        privacy: The differential privacy mechanism, if any.
        quarantined: Ranks that the strategy has excluded. The list grows during the run.
        sources: The folder or URL of each of `readers`; for a staged copy, of its original.
    """

    step: int
    ranks: int
    total_samples: int
    seen: int
    readers: Sequence[Reader] = ()
    resumed: Path | None = None
    privacy: PrivateSteps | None = None
    quarantined: Sequence[int] = ()
    sources: Sequence[str] = ()


@dataclass(frozen=True)
class StepRecord:
    """A finished step.

    Attributes:
        step: Number of finished steps.
        epoch: The epoch of this step, from 0.
        epochs: How many epochs the run has.
        loss: Mean loss over the samples of the ranks that took part in this step.
        metrics: Metrics of the batch by name, without the loss.
        lr: Learning rate.
        samples: Size of the global batch; an estimate with asynchronous strategies.
        totals: The totals at the end of this step.
        updates: "loss_scale" and "skipped_steps", if the run can skip updates.
    """

    step: int
    epoch: int
    epochs: int
    loss: float
    metrics: Mapping[str, float]
    lr: float
    samples: int
    totals: RunTotals
    updates: Mapping[str, float] = field(default_factory=dict)


@dataclass(frozen=True)
class EvaluationRecord:
    """An evaluation on the validation set.

    Attributes:
        epoch: Number of epochs begun.
        epochs: How many epochs the run has.
        totals: The totals at the end of this evaluation.
        split: The `[data]` setting that names the evaluated dataset: "validation", or "test" if
            `data.validation` is not set.
        mid_epoch: Whether `train.validate_every` has scheduled the evaluation within an epoch.
    """

    step: int
    epoch: int
    epochs: int
    result: Evaluation
    totals: RunTotals
    split: Split = "test"
    mid_epoch: bool = False


@dataclass(frozen=True)
class FinalTest:
    """The evaluation of the best checkpoint on the test set, after training.

    Attributes:
        checkpoint: The file that was evaluated.
        checkpoint_step: The step at which that file was written.
    """

    quality: Evaluation
    checkpoint: str
    checkpoint_step: int

    def record(self) -> dict[str, Any]:
        """Return plain values, for --json and metrics.jsonl."""
        source = {"checkpoint": self.checkpoint, "checkpoint_step": self.checkpoint_step}
        return self.quality.record() | source

    def describe(self) -> str:
        """Return the result as one line."""
        return (
            f"test {self.quality.describe()} on {self.quality.samples:,} samples, with "
            f"{Path(self.checkpoint).name} (step {self.checkpoint_step})"
        )


@dataclass(frozen=True)
class SavedRecord:
    """A checkpoint that was written.

    Attributes:
        best: Whether it is the best checkpoint so far, and thus also best.h5.
    """

    step: int
    path: Path
    best: bool


@dataclass(frozen=True)
class Recovery:
    """A recovery from rank failures.

    Attributes:
        lost: Description of the failed ranks.
        since: Time at which the failure was detected (`time.monotonic`).
        step: The first step that finished after the failure.
        ranks: Number of ranks that train now.
        seconds: Time from the detection to the end of that step.
    """

    lost: str
    since: float
    step: int = 0
    ranks: int = 0
    seconds: float = 0.0

    def finished(self, step: int, ranks: int) -> Recovery:
        """Return a copy with the results of the first step that finished after the failure."""
        return replace(self, step=step, ranks=ranks, seconds=time.monotonic() - self.since)

    def __str__(self) -> str:
        return (
            f"lost {self.lost}: continuing with {self.ranks} rank(s) after {self.seconds:.2f} s, "
            f"step {self.step} is done"
        )


@dataclass(frozen=True)
class RunResult:
    """Outcome of a run.

    Attributes:
        quality: The last evaluation on the validation set. Without a validation set, the training
            loss and metrics averaged over the last epoch.
        metric: The metric that selects the best checkpoint.
        evaluated_on: The split that `quality` was measured on.
        epochs: Epochs begun.
        steps: Steps finished.
        seconds: Duration of the training loop.
        samples_per_second: Throughput of all ranks together.
        checkpoint: Path of the newest checkpoint.
        stopped: Whether a signal has ended the run.
        epsilon: Privacy budget spent; None if the run has no differential privacy guarantee.
        delta: The probability with which that guarantee may fail.
        test: The final test, if the run finished and has both a validation and a test set.
        comparison: The best checkpoint beside the baselines, if the run finished.
    """

    quality: Evaluation
    metric: str
    evaluated_on: Literal["validation", "test", "training"]
    epochs: int
    steps: int
    seconds: float
    samples_per_second: float
    ranks: int
    checkpoint: str | None
    stopped: bool
    epsilon: float | None = None
    delta: float | None = None
    test: FinalTest | None = None
    comparison: BaselineComparison | None = None

    @property
    def _role(self) -> str:
        """The name of `evaluated_on` in messages: a set that selects the model is no test set."""
        return "training" if self.evaluated_on == "training" else "validation"

    def record(self) -> dict[str, Any]:
        """Return the result as plain values, for --json."""
        nested = ("quality", "test", "comparison")
        record = self.quality.record()
        record |= {key: value for key, value in vars(self).items() if key not in nested}
        if self.test is not None:
            record["test"] = self.test.record()
        if self.comparison is not None and self.comparison.baselines:
            record.setdefault("baselines", self.comparison.record())
        return record


class Observer:
    """Base class of training loop observers. Override the methods for the events that you need.

    Events occur on every rank. An exception in an observer aborts the job.
    """

    @property
    def _step_interval(self) -> int | None:
        """The steps of a burst that `step_finished` needs: multiples of this number; 0 for none.

        It also gets the last step of each burst. None prevents bursts, for an observer that reads
        the state after each step.
        """
        return None

    @property
    def stop_requested(self) -> bool:
        """Whether this rank requests a stop. All ranks then stop at the same step."""
        return False

    def run_started(self, start: RunStart) -> None:
        """Handle the start of this job, before its first step."""

    def epoch_started(self) -> None:
        """Handle the start of an epoch, or its continuation after a resume."""

    def pass_started(self) -> None:
        """Handle the start of a step's forward passes."""

    def pass_finished(self, own: StepScalars) -> None:
        """Handle the end of a step's backward passes. `own` has this rank's loss and counts."""

    def step_finished(self, record: StepRecord) -> None:
        """Handle a finished step, after the parameter update."""

    def recovered(self, record: Recovery) -> None:
        """Handle the first finished step after a rank failure."""

    def epoch_finished(self) -> None:
        """Handle the end of an epoch, before the ranks synchronize."""

    def ranks_met(self) -> None:
        """Handle the synchronization of all ranks after a round of asynchronous steps."""

    def evaluated(self, record: EvaluationRecord) -> None:
        """Handle an evaluation on the validation set."""

    def metrics_added(self, step: int, epoch: int, metrics: Mapping[str, float]) -> None:
        """Handle extra metrics from a callback or a LightningModule, such as epoch means."""

    def saved(self, record: SavedRecord) -> None:
        """Handle a completed checkpoint. Called on all ranks at the same point."""

    def stopping(self, step: int) -> None:
        """Handle the decision of all ranks to stop after `step` steps."""

    def run_finished(self, result: RunResult) -> None:
        """Handle the end of a run without errors, after its last checkpoint."""

    def close(self) -> None:
        """Release resources. Also called after an error."""


Observers = Sequence[Observer]
