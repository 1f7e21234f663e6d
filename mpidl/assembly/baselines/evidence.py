"""Confidence intervals for the difference in error of two predictors on the same samples.

Each sample contributes a few terms, and an error is a function of their means. With one target, the
term is the squared error, and the interval is that of a paired t-test. Macro F1 and the errors of
several targets are linearized (the delta method). Forecasts of h steps overlap, so their variance
includes 2 (h - 1) lags, with the weights of Newey and West (1987).

To bound the memory, the terms are summed in groups: of consecutive times for forecasts, and
otherwise of every G-th sample, which spreads sorted data evenly. If a split has kept groups such as
patients together, these are the groups, and the interval is that of a jackknife over them.
"""

from __future__ import annotations

import math

import msgspec
import numpy as np

from mpidl.assembly.baselines.timeline import Floats, SampleTimeline, count_steps_ahead
from mpidl.backend import Array
from mpidl.comm.context import Context
from mpidl.comm.transport import array_module
from mpidl.task import Scored, Task, regrid
from mpidl.task.classification import ClassTask, Multilabel
from mpidl.task.metrics import LOG_PREFIX, MultilabelF1, ratio, to_host
from mpidl.task.rollout import Rollout
from mpidl.task.variables import list_quantities

CONFIDENCE = 0.95
MAX_GROUPS = 2048
MAX_VALUES = 1 << 16  # of all groups together, unless that leaves fewer than `MIN_GROUPS`
MIN_GROUPS = 32
FEWEST = 5  # groups that give an interval
DIGITS = 6  # the order of sums, and thus the number of ranks, changes later digits
BY_CLASS = ("macro_f1", "mean_iou")


class PairedInterval(msgspec.Struct, frozen=True):
    """The model's error minus a baseline's: negative if the model is better.

    Attributes:
        error: What is compared, such as "squared error".
        low: The lower limit; infinite, like `high`, if there are too few samples.
        scale: The baseline's own error, or 1 if the difference is already relative.
        groups: The number of the split's groups, if these are the independent units; otherwise 0.
    """

    error: str
    low: float
    high: float
    scale: float
    groups: int = 0


def student_quantile(degrees: int) -> float:
    """Return the factor of a two-sided t interval. SciPy is not a dependency."""
    # With t = sqrt(degrees) tan(angle), the density is proportional to cos(angle)^(degrees - 1).
    edges = np.linspace(0, min(math.pi / 2, 10 / math.sqrt(degrees)), 20_001)
    mass = np.cumsum(np.cos((edges[:-1] + edges[1:]) / 2) ** (degrees - 1))
    return math.sqrt(degrees) * math.tan(np.interp(CONFIDENCE * mass[-1], mass, edges[1:]))


def find_half_width(sums: Floats, counts: Floats, lags: int) -> float:
    """Return half the interval of a mean, given the sum and the size of each group."""
    groups = len(sums)
    if groups < max(FEWEST, 2 * (lags + 1)):
        return math.inf
    residuals = sums - counts * (sums.sum() / counts.sum())
    variance = residuals @ residuals
    for lag in range(1, lags + 1):
        variance += 2 * (1 - lag / (lags + 1)) * (residuals[lag:] @ residuals[:-lag])
    deviation = math.sqrt(max(variance, 0) * groups / (groups - 1)) / counts.sum()
    return float(student_quantile(groups - 1) * deviation)


def find_jackknife_half_width(sums: Floats, counts: Floats) -> float:
    """Return half the interval of a mean over independent groups, whose sizes may differ widely."""
    groups = len(sums)
    if groups < FEWEST:
        return math.inf
    means = (sums.sum() - sums) / (counts.sum() - counts)
    return student_quantile(groups - 1) * math.sqrt((groups - 1) * means.var())


class PairedTest:
    """Sums the terms of one dataset's samples, and compares the sums of two predictors.

    The sums are (groups, 1 + terms). Their first column counts the samples.

    Args:
        metric: The metric that decides. It selects the error that is compared.
    """

    def __init__(self, task: Task, metric: str, samples: int, timeline: SampleTimeline) -> None:
        self.task = task
        self.timeline = timeline
        if task._target_log:
            metric = metric.removeprefix(LOG_PREFIX)
        self._metric = metric
        self._samples = samples
        self._has_classes = isinstance(task, ClassTask | Multilabel)
        self._by_class = self._has_classes and metric in BY_CLASS
        if self._by_class:
            self._terms = 2 * (task.spec.target.classes or math.prod(task.spec.target.shape))
        elif self._has_classes:
            self._terms = 1
        else:
            self._terms = len(list_quantities(task.locate_variables(), task.spec.plan))
        self._is_relative = metric == "relative_l2" and self._terms == 1
        self._ahead = count_steps_ahead(task)
        self._times = (
            samples if timeline.time_indices is None else int(timeline.time_indices.max()) + 1
        )
        self._split_groups = 0 if timeline.groups is None else int(timeline.groups.max()) + 1
        units = self._split_groups or self._times
        self._groups = min(units, MAX_GROUPS, max(MIN_GROUPS, MAX_VALUES // self._terms))

    def create_sums(self) -> Floats:
        """Return the sums of no samples."""
        return np.zeros((self._groups, 1 + self._terms))

    def add(self, sums: Floats, start: int, scored: Scored) -> None:
        """Add a batch that begins with the sample `start`."""
        samples = np.arange(start, start + scored.count)
        if self.timeline.groups is not None:
            groups = self.timeline.groups[samples].astype(np.int64) % self._groups
        elif not self._ahead:
            groups = samples % self._groups
        elif self.timeline.time_indices is None:
            groups = samples * self._groups // self._times
        else:
            groups = self.timeline.time_indices[samples] * self._groups // self._times
        if self._has_classes:
            terms = self._count_classes(scored)
        elif self._is_relative:
            terms = self._measure_relative_errors(scored)
        else:
            terms = self._measure_errors(scored)
        np.add.at(sums, groups, np.c_[np.ones(scored.count), terms])

    def combine(self, sums: Floats, context: Context) -> Floats | None:
        """Return the sums of all ranks, or None if they do not cover each sample. Collective."""
        totals = np.empty_like(sums)
        context.comm.Allreduce(sums, totals)
        # With model parallelism, several ranks have added the same samples.
        copies, rest = divmod(totals[:, 0].sum(), self._samples)
        if rest or not copies or not np.isfinite(totals).all():
            return None
        return np.asarray(totals / copies)

    def _measure_errors(self, scored: Scored) -> Floats:
        """Return each sample's mean squared or absolute error, for each quantity."""
        task = self.task
        if task.spec.tiles:  # the samples may differ in size
            task = regrid(task, {name: array.shape[1:] for name, array in scored.arrays.items()})
        weights = task.spec.target.weights
        variables = task.locate_variables()
        columns = [np.zeros((scored.count, variable.levels)) for variable in variables]
        for block in scored._blocks():
            xp = array_module(block.outputs)
            error = abs(block.outputs - block.targets)
            if self._metric != "mae":
                error *= error
            error = xp.where(xp.isnan(block.targets), 0.0, error)
            if weights:
                error *= block.select_weights(weights.values)
            for variable, column in zip(variables, columns, strict=True):
                part = variable.select(error, block.place)
                means = column[:, variable.select_levels(block.place)]
                before = math.prod(part.shape[1 : 1 + (variable.level_axis or 0)])
                totals = part.reshape(len(part), before, means.shape[1], -1).sum(axis=(1, 3))
                means += to_host(totals) * variable.levels / math.prod(variable.shape)
        return np.concatenate(columns, axis=1)

    def _measure_relative_errors(self, scored: Scored) -> Floats:
        """Return each sample's relative L2 error; for a rollout, the mean over its frames."""
        weights = self.task.spec.target.weights
        leading = 2 if isinstance(self.task, Rollout) else 1
        totals = np.zeros(())
        for block in scored._blocks(first_axis=leading):
            xp = array_module(block.outputs)
            sums = []
            for values in (block.outputs - block.targets, block.targets):
                squares = xp.where(xp.isnan(block.targets), 0.0, values * values)
                if weights:
                    squares *= block.select_weights(weights.values)
                sums.append(to_host(squares.reshape(*squares.shape[:leading], -1).sum(axis=-1)))
            totals = totals + sums
        errors, norms = np.sqrt(totals).reshape(2, scored.count, -1)
        return np.asarray(ratio(errors, norms).mean(axis=1))

    def _count_classes(self, scored: Scored) -> Floats:
        """Return each sample's error rate; or its hits, then its true plus predicted, by class."""
        outputs = scored._logits()[0]
        count = scored.count
        if isinstance(self.task, Multilabel):
            metric = next(each for each in self.task.metrics if isinstance(each, MultilabelF1))
            predicted = to_host(outputs).reshape(count, -1) > metric.threshold
            predicted &= ~np.isnan(scored.targets.reshape(count, -1))
            true = scored.targets.reshape(count, -1) > 0.5
            if self._by_class:
                return np.asarray(np.c_[predicted & true, 1.0 * predicted + true])
            return np.asarray((predicted != true).mean(axis=1))
        predicted = to_host(outputs.argmax(axis=-1)).reshape(count, -1)
        true = scored.targets.reshape(count, -1)
        if not self._by_class:
            return np.asarray(((predicted != true) & (true >= 0)).mean(axis=1))
        classes = self._terms // 2
        offsets = classes * np.arange(count)[:, None]

        def tally(values: Array, mask: Array) -> Floats:
            counts = np.bincount((values + offsets)[mask], minlength=count * classes)
            return counts.reshape(count, classes).astype(np.float64)

        both = tally(true, true >= 0) + tally(predicted, true >= 0)
        return np.asarray(np.c_[tally(true, predicted == true), both])

    def _linearize(self, sums: Floats) -> tuple[float, Floats]:
        """Return a predictor's error, and each group's linear share of it."""
        terms = sums[:, 1:]
        means = terms.sum(axis=0) / self._samples
        if len(means) == 1:
            return float(means[0]), terms[:, 0]
        if not self._by_class:  # the logarithm removes each quantity's units
            means = np.maximum(means, np.finfo(np.float32).tiny)
            return float(np.log(means).mean()), (terms / means).mean(axis=1)
        hits, both = np.split(terms, 2, axis=1)
        whole = both - hits if self._metric == "mean_iou" else both / 2
        size = whole.sum(axis=0) / self._samples
        scores = ratio(hits.sum(axis=0) / self._samples, size)
        present = np.count_nonzero(size) or 1
        return 1 - scores.sum() / present, ratio(scores * whole - hits, size).sum(axis=1) / present

    def compare(self, model: Floats, baseline: Floats) -> PairedInterval:
        """Return the interval for the combined sums of the model and of a baseline."""
        name = "absolute error" if self._metric == "mae" else "squared error"
        if self._by_class:
            name = f"1 - {self._metric.replace('_', ' ')}"
        elif self._has_classes:
            name = "error rate"
        elif self._is_relative:
            name = "relative L2 error"
        elif model.shape[1] > 2:
            # A quantity that the baseline knows exactly, such as a constant, has no ratio.
            columns = baseline.sum(axis=0) > 0
            if columns[1:].any():
                model = model[:, columns]
                baseline = baseline[:, columns]
        error, shares = self._linearize(baseline)
        if model.shape[1] > 2 and not self._has_classes:
            return self._bound(f"mean log {name}", model, error, shares, 1.0)
        return self._bound(name, model, error, shares, error)

    def compare_with_chance(
        self, model: Floats, metrics: dict[str, float]
    ) -> PairedInterval | None:
        """Return the interval against a baseline of classes that has only an expected score."""
        if self._metric not in metrics or self._metric not in ("accuracy", *BY_CLASS):
            return None
        error = 1 - metrics[self._metric]
        name = f"1 - {self._metric.replace('_', ' ')}"
        return self._bound(name, model, error, np.zeros(len(model)), error)

    def _bound(
        self, name: str, model: Floats, error: float, shares: Floats, scale: float
    ) -> PairedInterval:
        own_error, own_shares = self._linearize(model)
        if self._split_groups:
            half = find_jackknife_half_width(own_shares - shares, model[:, 0])
        else:
            lags = math.ceil(2 * max(self._ahead - 1, 0) * self._groups / self._times)
            half = find_half_width(own_shares - shares, model[:, 0], lags)
        values = own_error - error - half, own_error - error + half, scale
        low, high, scale = (float(f"{value:.{DIGITS}g}") for value in values)
        return PairedInterval(name, low, high, scale, self._split_groups)


class ModelErrors:
    """Sums the terms of a model's evaluations on one rank. A failure only omits the intervals."""

    def __init__(self, test: PairedTest) -> None:
        self.test = test
        self._sums = test.create_sums()

    def add(self, start: int, scored: Scored) -> None:
        """Add a batch that begins with the sample `start`."""
        try:
            with np.errstate(all="ignore"):
                self.test.add(self._sums, start, scored)
        except Exception:
            self._sums[0, 1] = np.nan

    def take(self) -> Floats:
        """Return the sums of the latest evaluation, and begin the next."""
        sums = self._sums
        self._sums = self.test.create_sums()
        return sums


class StoredErrors(msgspec.Struct, frozen=True):
    """The combined sums of a run's best evaluation, for a later job that finishes the run.

    Attributes:
        source: Identifies the validation set and the metric.
    """

    step: int
    source: str
    sums: np.ndarray
