"""How far a run has come, and which metric says what its best checkpoint is."""

from __future__ import annotations

import math
from dataclasses import dataclass

from mpidl.comm.context import Context
from mpidl.data.loading.training import UNEVEN, count_class_samples
from mpidl.data.storage.reader import Reader
from mpidl.errors import ConfigError, DataError, nearest
from mpidl.log import logger
from mpidl.task import AUTO, Evaluation
from mpidl.train.assemble import Parts

RARE = "macro_f1"  # which counts each class alike


@dataclass
class Position:
    """How far a run has come.

    Attributes:
        best_score: The best score at the end of an epoch; None before the first.
        last: The newest evaluation.
        evaluated: Its step; -1 before the first.
        highest: The same at once: `best_score` waits until that checkpoint is written.
        stalled: Evaluations since then.
        warming: The newest evaluation is of a model whose learning rate still rose: it is neither
            the best nor a reason to stop.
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
        """Whether a score is the best so far; NaN, of outputs that have diverged, never is."""
        return score > (-math.inf if best is None else best)

    def add(
        self, found: Evaluation, step: int, *, warming: bool = False, mid_epoch: bool = False
    ) -> None:
        """Record an evaluation; during warm-up or mid-epoch it does not count for patience."""
        self.last, self.evaluated, self.warming = found, step, warming
        if warming or mid_epoch:
            return
        better = self.is_better(found.score, self.highest)
        self.highest = found.score if better else self.highest
        self.stalled = 0 if better else self.stalled + 1

    def forget_best(self) -> None:
        """Restart model selection and early stopping."""
        self.best_score, self.highest, self.stalled = None, None, 0

    def has_stalled(self, patience: int) -> bool:
        """Whether no evaluation was better for as long as `patience`; 0: for ever."""
        return 0 < patience <= self.stalled


def choose_best_metric(
    wanted: str,
    parts: Parts,
    context: Context,
    *,
    is_open: bool = False,
) -> None:
    """Let a task choose the best checkpoint as `task.best` says. Collective.

    If some classes of the validation set are rare, the accuracy is high for a model that never
    finds them: the macro F1 takes its place, unless the setting names a metric.

    Args:
        wanted: The setting.
        parts: Task and data. Without a validation set there is the loss of training batches only.
        is_open: Callbacks may add metrics, so the name is checked after the first evaluation.

    Raises:
        ConfigError: There is no such metric; on all ranks.
    """
    task, evaluator = parts.task, parts.evaluator
    known = ["loss", *task.metric_names]
    if task.declares_metrics and task.maximized is not None and not is_open:
        what = "task.maximize names metrics of a custom step or a callback, but the run has neither"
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
        if task.declares_metrics and wanted not in known and task.maximized is None:
            direction = "larger" if task.maximize else "smaller"
            logger.info(f"a {direction} {wanted!r} counts as better (see task.maximize)")
    elif evaluator is not None and task.best == "accuracy" and RARE in known:
        label = task.spec.target.names
        reader, split = evaluator.reader, parts.data.config.selection_split
        spread = context.on_root(lambda: _spread(reader, label), "counting classes", float)
        if spread >= UNEVEN:
            task.choose_best(RARE)
            logger.info(
                f"the largest class of the {split} data has {spread:.0f} times the samples "
                "of the smallest: best.h5 is the model of the highest macro F1 (see task.best)"
            )


def _spread(reader: Reader, label: str) -> float:
    """Samples of the largest class for each one of the smallest that has any."""
    try:
        counts = count_class_samples([reader], label)
    except DataError:
        return 1.0  # evaluations refuse such labels, and say where they are
    known = counts[counts > 0]
    return float(known.max() / known.min()) if len(known) else 1.0
