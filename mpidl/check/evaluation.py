"""Checks that a job can evaluate its model."""

from __future__ import annotations

import copy
import math
from typing import Any

from mpidl.assembly.evaluate import CheckedReader
from mpidl.check.findings import CheckResult
from mpidl.check.trials import Trial
from mpidl.comm import phases
from mpidl.data.storage.reader import Reader
from mpidl.task import Task

BATCHES = 2  # global batches of held-out samples that are evaluated


class FirstSamples(CheckedReader):
    """The first samples of a dataset, at most `limit`."""

    def __init__(self, reader: Reader, task: Task, limit: int) -> None:
        super().__init__(reader, task.missing_in(reader.fields))
        self._limit = limit

    def __len__(self) -> int:
        return min(super().__len__(), self._limit)


def limit_evaluator(evaluator: Any, limit: int) -> Any:
    """Return a copy of an evaluator that takes at most `limit` samples."""
    shortened = copy.copy(evaluator)
    if hasattr(evaluator, "source"):
        shortened.source = evaluator.source.first(limit)
    else:
        shortened.reader = FirstSamples(evaluator.reader, evaluator.inputs.task, limit)
    return shortened


def check_evaluation(trial: Trial) -> CheckResult:
    """Evaluate the first samples of each held-out dataset. Collective."""
    validation = trial.trainer.parts.evaluator
    if validation is None:
        return CheckResult(
            "not checked", "the job has no held-out data", remedy="set data.validation"
        )
    limit = BATCHES * trial.trainer.config.train.global_batch
    phases.enter("evaluate")
    results = []
    for evaluator in filter(None, (validation, validation.final_test)):
        shortened = limit_evaluator(evaluator, limit)
        results.append(shortened.run(trial.trainer.at.step))
        # A custom step rejects terms that are not finite itself, and need not return a loss.
        if not (hasattr(evaluator, "source") or math.isfinite(results[-1].loss)):
            return CheckResult(
                "failed",
                f"the loss on {evaluator.reader.folder} is {results[-1].loss}",
                cause="the model's outputs or the loss are not finite in evaluation mode",
                remedy="look at the code that runs only in evaluation, and at 'mpidl look DATA'",
            )
    return CheckResult("passed", f"{results[0].describe()} on {results[0].samples:,} samples")
