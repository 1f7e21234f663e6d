"""What happens in a run, for those who watch it: observers of the training loop.

The loop knows no metrics, no progress bar, no signals and no pictures; it tells observers
(mpidl.train.observers.metrics has the usual ones) what has happened.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from mpidl.config.sections import Split
from mpidl.data import Reader
from mpidl.sync import StepScalars
from mpidl.task import Evaluation

if TYPE_CHECKING:
    from mpidl.privacy.steps import PrivateSteps


@dataclass(frozen=True)
class RunTotals:
    """What a run has done so far, for comparisons.

    Attributes:
        seconds: Since the start of this job.
        seen: Samples over all ranks, since the first step of the run.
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
        readers: The data sets: training, then validation and test, if they are set.
        resumed: The checkpoint that it resumes from.
        privacy: What makes the run differentially private; None: nothing does.
        quarantined: See `Strategy`; it grows during the run.
    """

    step: int
    ranks: int
    total_samples: int
    seen: int
    readers: Sequence[Reader] = ()
    resumed: Path | None = None
    privacy: PrivateSteps | None = None
    quarantined: Sequence[int] = ()


@dataclass(frozen=True)
class StepRecord:
    """A finished step.

    Attributes:
        step: Number of finished steps.
        epoch: The epoch of this step, from 0.
        epochs: How many epochs the run has.
        loss: Mean over the samples of the ranks that have met in this step.
        metrics: Metrics of the batch by name, without the loss.
        lr: Learning rate.
        samples: Samples of all ranks in this step, about.
        totals: At its end.
    """

    step: int
    epoch: int
    epochs: int
    loss: float
    metrics: Mapping[str, float]
    lr: float
    samples: int
    totals: RunTotals


@dataclass(frozen=True)
class EvaluationRecord:
    """An evaluation on the validation set.

    Attributes:
        epoch: Number of epochs begun.
        epochs: How many epochs the run has.
        totals: At its end.
        split: The setting that names the dataset: "test" if `data.validation` is not set.
    """

    step: int
    epoch: int
    epochs: int
    result: Evaluation
    totals: RunTotals
    split: Split = "test"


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
        best: Whether it is the best so far, and best.h5 too.
    """

    step: int
    path: Path
    best: bool


@dataclass(frozen=True)
class Recovery:
    """Lost ranks, without which the run has gone on.

    Attributes:
        lost: Who, in words.
        since: When the others noticed (`time.monotonic`).
        step: The first one finished since then.
        ranks: That train now.
        seconds: From the notice to the end of that step.
    """

    lost: str
    since: float
    step: int = 0
    ranks: int = 0
    seconds: float = 0.0

    def finished(self, step: int, ranks: int) -> Recovery:
        """A copy, after the first step."""
        return replace(self, step=step, ranks=ranks, seconds=time.monotonic() - self.since)

    def __str__(self) -> str:
        """In one line."""
        return (
            f"lost {self.lost}: going on with {self.ranks} rank(s) after {self.seconds:.2f} s, "
            f"step {self.step} is done"
        )


@dataclass(frozen=True)
class RunResult:
    """Outcome of a run.

    Attributes:
        quality: The last evaluation on the validation set; without one, the averages over the
            last epoch's batches as they were trained on.
        metric: What the task chooses the best checkpoint by.
        evaluated_on: The split that `quality` was measured on.
        epochs: Epochs begun.
        steps: Steps finished.
        seconds: Time of the loop.
        samples_per_second: Over all ranks.
        checkpoint: The newest one.
        stopped: Whether a signal has ended the run.
        epsilon: What a differentially private run has spent; None: it promises nothing.
        delta: The probability with which that guarantee may fail.
        test: The final test, if the run finished and has both a validation and a test set.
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

    def record(self) -> dict[str, Any]:
        """Plain values, for --json."""
        plain = {key: value for key, value in vars(self).items() if key not in ("quality", "test")}
        return self.quality.record() | plain | ({"test": self.test.record()} if self.test else {})


class Observer:
    """Base of observers: every event does nothing unless it is overridden.

    Events occur on every rank. An error in one ends the job.
    """

    @property
    def stop_requested(self) -> bool:
        """Whether this rank asks for the run to stop; all ranks stop at the same step."""
        return False

    def run_started(self, start: RunStart) -> None:
        """Before the first step of this job."""

    def epoch_started(self) -> None:
        """Before the first step of an epoch in this job."""

    def pass_started(self) -> None:
        """Before the forward pass of a step."""

    def pass_finished(self, own: StepScalars) -> None:
        """After the backward pass, before the exchange; `own`: this rank's scalars."""

    def step_finished(self, record: StepRecord) -> None:
        """After the update."""

    def recovered(self, record: Recovery) -> None:
        """After the first step without ranks that were lost."""

    def epoch_finished(self) -> None:
        """After the last step of an epoch, before the ranks wait for each other."""

    def ranks_met(self) -> None:
        """After steps of an asynchronous strategy: no rank is in one, and all know how many."""

    def evaluated(self, record: EvaluationRecord) -> None:
        """After an evaluation on the validation set."""

    def metrics_added(self, step: int, epoch: int, metrics: Mapping[str, float]) -> None:
        """After a callback or a LightningModule has logged metrics outside a step's record."""

    def saved(self, record: SavedRecord) -> None:
        """After a checkpoint was written; on all ranks together."""

    def stopping(self, step: int) -> None:
        """All ranks have agreed to stop after `step` steps."""

    def run_finished(self, result: RunResult) -> None:
        """After the last checkpoint of a run that ended without an error."""

    def close(self) -> None:
        """At the end, also after an error."""


Observers = Sequence[Observer]
