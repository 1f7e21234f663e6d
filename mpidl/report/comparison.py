"""Compares a model with its baselines, and puts the verdict into words."""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from typing import Any, Literal

import msgspec

from mpidl.modeling.baselines.scoring import LINEAR, Baseline
from mpidl.task import Evaluation, Task, format_metric, is_larger_better
from mpidl.task.classification import Classification
from mpidl.task.variables import Quantity, list_quantities

Verdict = Literal["beats", "ties", "loses"]
MARGIN = 0.02  # errors that differ by less than this fraction are a tie
STANDARD_ERRORS = 2  # scores of classes that differ by fewer are a tie too
MAX_LISTED = 8  # quantities in a line of text
POOLED = ("rmse", "mae", "relative_l2")  # regression metrics over all quantities together
_DEFAULT_METRICS = ("accuracy", "mean_iou", "macro_f1", "rmse", "r2")


class BaselineComparison(msgspec.Struct, frozen=True):
    """The scores of a model and of its baselines on the same samples.

    Attributes:
        split: The name of the data, such as "validation".
        step: The training step of the model.
        model: The metrics of the model.
        metric: The metric that decides. With several quantities, their errors replace a pooled one.
        is_sampled: Whether the metric counts correct samples, and so has a known sampling error.
        reason: Why all or some baselines are missing.
        source: A digest of the datasets and settings that the baselines depend on.
    """

    split: str = ""
    step: int = 0
    samples: int = 0
    model: dict[str, float] = {}
    baselines: list[Baseline] = []
    metric: str = "loss"
    quantities: list[Quantity] = []
    is_sampled: bool = False
    reason: str = ""
    source: str = ""

    @staticmethod
    def of(
        task: Task, result: Evaluation, baselines: list[Baseline], loss: str, best: str
    ) -> BaselineComparison:
        """Compare by the metric `best` if the baselines have it, or else by a usual one.

        Args:
            loss: The name of the run's loss.
            best: The metric that selects the best checkpoint.
        """
        wanted = [best, *[loss] * (loss in POOLED), *_DEFAULT_METRICS]
        known = [name for name in wanted if any(name in each.metrics for each in baselines)]
        return BaselineComparison(
            samples=result.samples,
            model=Baseline.of("", result.metrics).metrics,
            baselines=baselines,
            metric=known[0] if known else best,
            quantities=list_quantities(task.locate_variables(), task.spec.plan),
            is_sampled=isinstance(task, Classification),
        )

    @property
    def compared(self) -> list[Quantity]:
        """The quantities whose errors decide; empty if `metric` itself decides."""
        if self.metric not in POOLED or len(self.quantities) < 2:
            return []
        # An error of 0, as of a constant level, has no ratio.
        return [q for q in self.quantities if all(b.metrics.get(q.key) for b in self.baselines)]

    @property
    def pools_units(self) -> bool:
        """Whether a metric over all quantities would add numbers of different or unknown units."""
        units = {quantity.units for quantity in self.quantities}
        return len(self.quantities) > 1 and (len(units) > 1 or "" in units)

    def error(self, metrics: Mapping[str, float]) -> float:
        """Return the deciding error. Its ratios do not depend on the units of any quantity."""
        if compared := self.compared:
            errors = [metrics.get(quantity.key, math.inf) for quantity in compared]
            return statistics.geometric_mean(errors) if min(errors) > 0 else 0.0
        if self.metric not in metrics:  # it was not finite
            return math.inf
        value = metrics[self.metric]
        return 1 - value if is_larger_better(self.metric) else value

    def judge(self, baseline: Baseline) -> Verdict:
        """Return how the model compares with one baseline."""
        ours, theirs = self.error(self.model), self.error(baseline.metrics)
        if (ours == 0 and theirs > 0) or (math.isinf(theirs) and not math.isinf(ours)):
            return "beats"
        margin = MARGIN * theirs
        if self.is_sampled and self.samples and 0 <= theirs <= 1:
            margin = max(margin, STANDARD_ERRORS * math.sqrt(theirs * (1 - theirs) / self.samples))
        if abs(ours - theirs) <= margin:
            return "ties"
        return "beats" if ours < theirs else "loses"

    @property
    def ranked(self) -> list[Baseline]:
        """The baselines, best first."""
        return sorted(self.baselines, key=lambda baseline: self.error(baseline.metrics))

    @property
    def rival(self) -> Baseline:
        """The baseline that the verdict names: the best, unless the model ties a naive one too."""
        best = self.ranked[0]
        if self.judge(best) == "loses":
            return best
        naive = (baseline for baseline in self.ranked if baseline.name != LINEAR)
        return next((baseline for baseline in naive if self.judge(baseline) != "beats"), best)

    @property
    def has_failed(self) -> bool:
        """Whether the model loses to a baseline, or only ties a naive one."""
        if not self.baselines:
            return False
        verdict = self.judge(self.rival)
        return verdict == "loses" or (verdict == "ties" and self.rival.name != LINEAR)

    def record(self) -> dict[str, Any]:
        """Return the comparison for --json and `Run.baselines`; empty if there are no baselines."""
        if not self.baselines:
            return {}
        return {
            "verdict": self.judge(self.rival),
            "warning": self.has_failed,
            "best": self.ranked[0].name,
            "metric": self.metric,
            "split": self.split,
            "step": self.step,
            "samples": self.samples,
            "model": dict(self.model),
            "scores": {baseline.name: dict(baseline.metrics) for baseline in self.ranked},
        }

    def describe(self) -> str:
        """Return a sentence such as "the model beats persistence: validation rmse 0.5 K ..."."""
        rival = self.rival
        verb = {"beats": "beats", "ties": "only ties", "loses": "loses to"}[self.judge(rival)]
        role = "the best baseline" if rival == self.ranked[0] else "a naive baseline"
        text = f"the model {verb} {role}, {rival.title}: {self.split} ".rstrip()
        if not (compared := self.compared):
            score, other = self.format_score(self.model), self.format_score(rival.metrics)
            text += f" {self.metric.replace('_', ' ')} {score} against {other}"
            others = [each for each in self.ranked if each != rival and self.metric in each.metrics]
            listed = ", ".join(f"{each.title} {self.format_score(each.metrics)}" for each in others)
            return f"{text} ({listed})" if others else text
        ratio = self.error(self.model) / self.error(rival.metrics)
        text += f" rmse is {ratio:.3g} times as large (geometric mean over {len(compared)} targets)"
        worse = [
            quantity.name
            for quantity in compared
            if self.model.get(quantity.key, math.inf) > (1 + MARGIN) * rival.metrics[quantity.key]
        ]
        if 0 < len(worse) < len(compared):
            text += f"; it is worse for {_list_some(worse)}"
        return text

    def format_score(self, metrics: Mapping[str, float]) -> str:
        """Return the value of `metric`, with its units if it has any."""
        value = format_metric(self.metric, metrics.get(self.metric, math.nan))
        if self.metric in ("rmse", "mae") and self.quantities and not self.pools_units:
            return f"{value} {self.quantities[0].units}".rstrip()
        return value

    def describe_briefly(self) -> str:
        """Return the verdict for a table cell, such as "beats persistence (rmse 0.84)"."""
        rival = self.rival
        verb = {"beats": "beats", "ties": "ties", "loses": "LOSES to"}[self.judge(rival)]
        if self.compared:
            ratio = self.error(self.model) / self.error(rival.metrics)
            return f"{verb} {rival.name} ({ratio:.3g} times its rmse)"
        metric = self.metric.replace("_", " ")
        return f"{verb} {rival.name} ({metric} {self.format_score(rival.metrics)})"

    def list_lines(self, causes: str = "") -> list[str]:
        """Return the lines that end a command: the errors by name, and then the verdict."""
        lines = []
        if len(self.quantities) > 1:
            errors = [
                f"{quantity.name} {self.model[quantity.key]:.4g} {quantity.units}".rstrip()
                for quantity in self.quantities
                if quantity.key in self.model
            ]
            lines += [f"rmse by target: {_list_some(errors)}"] * bool(errors)
        if self.has_failed:
            lines.append(f"warning: {self.describe()}" + f"\n  what to do: {causes}" * bool(causes))
        elif self.baselines and self.judge(self.rival) == "ties":
            lines.append(f"note: {self.describe()}")
        elif self.baselines:
            lines.append(f"baseline: {self.describe()}")
        return [_printable(line) for line in lines]


def list_likely_causes(steps: int, rate: str) -> str:
    """Return the likely causes of a model that has not learned, the most likely first.

    Args:
        rate: The name and value of the learning rate.
    """
    return (
        f"check, in this order: too few steps ({steps:,}; raise train.epochs); axes of inputs and "
        "labels that do not match ('mpidl look', data.layout); scales of inputs and targets "
        f"(data.normalize, data.mean, data.std); the learning rate, {rate} "
        "(docs/how-to/not-learning.md)"
    )


def _list_some(items: Sequence[str]) -> str:
    more = f"; and {len(items) - MAX_LISTED} more" if len(items) > MAX_LISTED else ""
    return "; ".join(items[:MAX_LISTED]) + more


def _printable(text: str) -> str:
    """Replace the control characters that names from a user's files may have."""
    return "".join(letter if letter.isprintable() or letter == "\n" else "?" for letter in text)
