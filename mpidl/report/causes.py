"""Explains a poor verdict from the learning curves. A run and its report share this diagnosis."""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import cast

from mpidl.assembly.preprocessing_notes import doubt_classes, is_scaled
from mpidl.report.comparison import BaselineComparison
from mpidl.task import InputSpec
from mpidl.task.metrics import POOLED

MANY_STEPS = 10_000  # from here on, the length of a run is no likely cause of a failure
IMBALANCED = 0.8  # fraction of the samples in the largest class
STRETCHES = 24  # the loss curve is smoothed by averaging over this many equal windows
FEW = 8  # minimum number of windows to judge a trend
SUSTAINED_RISE, SUDDEN_RISE = 4, 16  # in units of the noise: about 1 % false alarms
FALLEN = 0.7  # fraction of the initial training loss below which a model has learned
GAP = 1.25  # ratio of the held-out loss to the training loss that counts as a generalization gap
GUIDE = "docs/guide/troubleshooting.md"


def smooth_curve(values: Sequence[float]) -> list[float]:
    """Return the means of up to `STRETCHES` equal ranges of a curve."""
    count = min(STRETCHES, len(values))
    edges = [number * len(values) // count for number in range(count + 1)] if count else []
    return [statistics.fmean(values[start:stop]) for start, stop in pairwise(edges)]


def has_diverged(losses: Sequence[float]) -> bool:
    """Return whether smoothed losses end further above their minimum than batch noise explains."""
    if len(losses) < FEW:
        return False
    least = min(losses)
    last = losses[-1]
    if last <= max(0, 1.5 * least, least + 0.3 * abs(losses[0] - least)):
        return False
    # Second differences remove the trend, and their median ignores a jump
    steps = [after - before for before, after in pairwise(losses)]
    noise = statistics.median(abs(after - before) for before, after in pairwise(steps))
    sustained = statistics.median(losses[-3:]) - least > SUSTAINED_RISE * noise
    return sustained or last - least > SUDDEN_RISE * noise


def is_past_minimum(losses: Sequence[float]) -> bool:
    """Return whether validation losses have risen by 10 % from an earlier minimum."""
    if len(losses) < 4:
        return False
    return losses.index(min(losses)) <= len(losses) - 3 and losses[-1] >= 1.1 * min(losses)


@dataclass(frozen=True)
class LearningCurves:
    """The records of a run's metrics.jsonl.

    Attributes:
        loss: The name of the loss.
        starts_fitted: Whether the initial model is a linear fit to the training data.
    """

    records: Sequence[Mapping[str, object]]
    loss: str
    starts_fitted: bool

    def select(self, kind: str, name: str = "loss") -> list[float]:
        """Return the finite values of a metric in the records of one kind."""
        return [value for _, value in self.select_points(kind, name)]

    def select_points(self, kind: str, name: str = "loss") -> list[tuple[int, float]]:
        """Return the values of `select`, each after its step."""
        records = (record for record in self.records if record["kind"] == kind)
        points = ((cast(int, record.get("step", 0)), record.get(name)) for record in records)
        return [(at, y) for at, y in points if isinstance(y, int | float) and abs(y) < 1e300]

    def average_end(self, name: str = "loss") -> float:
        """Return the mean over the last quarter of the logged batches; NaN if there are none."""
        values = self.select("step", name)
        return statistics.fmean(values[3 * len(values) // 4 :]) if values else math.nan

    @property
    def has_learned(self) -> bool:
        """Whether the model fits the training data better than an untrained model."""
        if self.starts_fitted:
            return True
        held_out = self.select("evaluation")
        if len(held_out) > 1 and math.isclose(min(held_out), max(held_out), rel_tol=0.01):
            return False  # the weights have hardly moved, so the batches differ only by chance
        losses = smooth_curve(self.select("step"))
        return bool(losses) and self.average_end() < FALLEN * losses[0]

    def describe_gap(self, scores: BaselineComparison) -> str:
        """Return the evidence that the model fails only on held-out data, or ""."""
        training = self.average_end()
        validation = self.select("evaluation")
        held_out = (scores.split == "test" and self.select("test")) or validation
        start = f"the training loss is {training:.3g}, but"
        if held_out and self._would_win_on_training_data(scores, held_out[-1]):
            return f"{start} the {scores.split} loss is {held_out[-1]:.3g}"
        if is_past_minimum(validation) and training < min(validation):
            rise = f"from {min(validation):.3g} to {validation[-1]:.3g}"
            return f"{start} the validation loss has risen {rise}"
        return ""

    def _would_win_on_training_data(self, scores: BaselineComparison, held_out: float) -> bool:
        """Return whether the gap to the `held_out` loss is large, and explains the verdict."""
        training = self.average_end()
        if not (self.has_learned and 0 <= GAP * training < held_out):
            return False
        best = scores.ranked[0].metrics
        if "accuracy" in best and self.select("step", "accuracy"):
            return self.average_end("accuracy") >= best["accuracy"]
        ratio = training / held_out
        if scores.metric in POOLED and self.loss not in POOLED:
            ratio = math.sqrt(ratio)  # the loss is a squared error, and the metric is not
        return ratio * scores.error(scores.model) < scores.error(best)


def list_likely_causes(
    curves: LearningCurves,
    steps: int,
    rate: str,
    spec: InputSpec | None,
    scores: BaselineComparison,
    *,
    has_code: bool,
) -> str:
    """Return the causes that can explain a poor verdict, the most likely first.

    Args:
        rate: The name and value of the learning rate.
        has_code: Whether the model or the loss is the user's.
    """
    if not scores.is_poor:
        return ""
    doubt = doubt_classes(spec) if spec else ""
    first = doubt and f"{doubt}; otherwise, "
    if has_diverged(smooth_curve(curves.select("step"))):
        return f"{first}the training loss rises, so lower the learning rate, {rate} ({GUIDE})"
    if gap := curves.describe_gap(scores):
        return (
            f"{first}{gap}, so check for: overfitting (more data, a smaller model, "
            "optim.weight_decay); splits that differ; inputs that identify samples or groups, or "
            f"that do not determine the label ({GUIDE})"
        )
    causes = []
    features = spec.features if spec else ()
    if spec and has_code and any(map(is_scaled, spec.target.fields)):
        causes.append("a loss or last layer that needs unscaled targets (task.normalize)")
    if spec and any(field.log for field in spec.target.fields):
        causes.append("a logarithmic scale of targets whose tiny values do not matter (data.log)")
    for baseline in scores.baselines:
        if baseline.name == "majority" and baseline.metrics.get("accuracy", 0) >= IMBALANCED:
            share = baseline.metrics["accuracy"]
            causes.append(f"class imbalance ({100 * share:.4g} % in one class; data.balance)")
    if curves.starts_fitted and scores.verdict == "ties":  # the linear fit has found nothing either
        causes.append("inputs that do not determine the label")
    if steps < MANY_STEPS:
        causes.append(f"too few steps ({steps:,}; raise train.epochs)")
    if any(len(field.shape) > 1 and not field.columns for field in features):
        causes.append("axes of inputs and labels that do not match ('mpidl look', data.layout)")
    if any(len(field.std) < math.prod(field.model_shape[-1:]) for field in features):
        causes.append("inputs of different scales (data.normalize, data.mean, data.std)")
    causes.append(f"the learning rate, {rate}")
    return f"{first}check, in this order: {'; '.join(causes)} ({GUIDE})"
