"""The progress of a run, and the metric that selects its best checkpoint."""

from __future__ import annotations

import math
from dataclasses import dataclass

from mpidl.base.log import logger
from mpidl.comm.context import Context
from mpidl.data.loading.training import UNEVEN, count_class_samples
from mpidl.data.storage.reader import Reader
from mpidl.errors import ConfigError, DataError, nearest
from mpidl.task import AUTO, Evaluation
from mpidl.train.assemble import Parts
from mpidl.train.evaluator import log_direction

RARE = "macro_f1"  # weights all classes equally


@dataclass
class Position:
    """The progress of a run.

    Attributes:
        step: Number of finished steps.
        best_score: Score of best.h5; None before the first scheduled evaluation.
        last: The latest evaluation.
        evaluated: Step of the latest evaluation; -1 before the first.
        highest: Best validation score so far. `best_score` is set to this value once the
            corresponding checkpoint is on disk.
        stalled: Number of evaluations since `highest` last improved.
        warming: Whether the latest evaluation was during the learning rate warm-up. It then counts
            for neither model selection nor early stopping.
    """

    step: int = 0
    best_score: float | None = None
    last: Evaluation | None = None
    evaluated: int = -1
    highest: float | None = None
    stalled: int = 0
    warming: bool = False

    @staticmethod
    def is_better(score: float, best: float | None) -> bool:
        """Return whether `score` exceeds `best`. A NaN score never does."""
        return score > (-math.inf if best is None else best)

    def add(
        self, result: Evaluation, step: int, *, warming: bool = False, mid_epoch: bool = False
    ) -> None:
        """Record an evaluation. Early stopping ignores those made during warm-up.

        Args:
            mid_epoch: The run ends between two scheduled evaluations, so this one is ignored too.
        """
        self.last, self.evaluated, self.warming = result, step, warming
        if warming or mid_epoch:
            return
        better = self.is_better(result.score, self.highest)
        self.highest = result.score if better else self.highest
        self.stalled = 0 if better else self.stalled + 1

    def forget_best(self) -> None:
        """Restart model selection and early stopping."""
        self.best_score, self.highest, self.stalled = None, None, 0

    def has_stalled(self, patience: int) -> bool:
        """Return whether the last `patience` evaluations brought no improvement; False if 0."""
        return 0 < patience <= self.stalled


def choose_best_metric(
    wanted: str, parts: Parts, context: Context, *, is_open: bool = False
) -> None:
    """Set the metric that selects the best checkpoint, according to `task.best`. Collective.

    With class imbalance, a model that ignores the rare classes still has a high accuracy. "auto"
    then selects macro F1 instead.

    Args:
        wanted: The setting `task.best`.
        is_open: Whether callbacks may add further metrics. If so, the metric name is checked only
            after the first evaluation.

    Raises:
        ConfigError: There is no such metric; on all ranks.
    """
    task, evaluator = parts.task, parts.evaluator
    known = ["loss", *task.metric_names]
    if task.declares_metrics and task.maximized is not None and not is_open:
        what = "task.maximize is set, but the run has no training_step or callback with metrics"
        raise ConfigError(what, setting="task.maximize", remedy="remove it", agreed=True)
    if wanted != AUTO:
        if wanted not in known and task.declares_metrics and not is_open:
            raise ConfigError(
                f"the task {task.spec.task!r} has no metric {wanted!r}",
                setting="task.best",
                remedy=nearest(wanted, known),
                agreed=True,
            )
        if is_open and evaluator is not None:
            evaluator.needed.pop("task.best", None)
        for variant in (task, parts.feed.inputs.task):  # the second may have sample patches only
            variant.choose_best(wanted)
        if task.declares_metrics and wanted not in known:
            log_direction(task, wanted)
    elif evaluator is not None and task.best == "accuracy" and RARE in known:
        label = task.spec.target.names
        reader, split = evaluator.reader, parts.data.config.selection_split
        spread = context.on_root(lambda: _imbalance_ratio(reader, label), "counting classes", float)
        if spread >= UNEVEN:
            task.choose_best(RARE)
            logger.info(
                f"the largest class of the {split} data has {spread:.0f} times the samples "
                "of the smallest: best.h5 is the model of the highest macro F1 (see task.best)"
            )


def _imbalance_ratio(reader: Reader, label: str) -> float:
    """Return the size ratio of the largest class to the smallest nonempty class."""
    try:
        counts = count_class_samples([reader], label)
    except DataError:
        return 1.0  # the evaluation reports invalid labels with their location
    known = counts[counts > 0]
    return float(known.max() / known.min()) if len(known) else 1.0
