"""Scores the baselines on a dataset, with the metric code that scores the model."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any

import msgspec
import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from mpidl.assembly.baselines.evidence import PairedInterval, PairedTest
from mpidl.assembly.baselines.fitting import FittedBaselines, flatten_features, list_points
from mpidl.assembly.baselines.persistence import Forecast, find_persistence
from mpidl.assembly.baselines.ridge import LinearModel
from mpidl.assembly.baselines.timeline import Floats, SampleTimeline
from mpidl.assembly.baselines.user_metrics import isolate_metrics
from mpidl.assembly.evaluate import CheckedSamples
from mpidl.assembly.fields.survey import READ_VALUES, cut_pieces, join_pieces
from mpidl.assembly.transforms.skip import LINEAR_PATH, predict_with_skip
from mpidl.base.files.outages import ignoring_all_but_outages
from mpidl.base.log import logger
from mpidl.comm.context import Context
from mpidl.data.loading.sampler import contiguous_batches
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.ranges import Ranges
from mpidl.errors import DataError, MpidlError, wrap
from mpidl.nn import LossResult
from mpidl.task import Evaluation, Scored, Task, regrid
from mpidl.task.blocks import map_rows
from mpidl.task.classification import Classification, ClassTask, Multilabel
from mpidl.task.device import is_built_in
from mpidl.task.metrics import LOG_PREFIX, ConfusionMatrix, Sums
from mpidl.task.regression import Regression
from mpidl.task.rollout import Rollout

BATCH_VALUES = 1 << 19
CERTAIN = 100.0  # a logit beyond any `task.threshold`
DIGITS = 10  # the order of sums, and thus the number of ranks, changes later digits
AT_CHANCE = 0.9  # of the error of the mean
LINEAR = "linear"
START = "linear_path"
SEASON = "season"
PAST_CLASS = "past_class"
# Only the key "result" of the JSON record includes these.
LATER_KINDS = (START, SEASON, PAST_CLASS, "all_labels", "median", "channel_mean")
TITLES = {
    "all_labels": "predicting every label",
    "median": "the training median",
    "channel_mean": "the mean of each channel",
    START: "its own linear path (step 0)",
    SEASON: "the seasonal mean",
    PAST_CLASS: "persistence of the class",
    "majority": "the majority class",
    "random": "random guessing",
    "mean": "the training mean",
    "persistence": "persistence",
    LINEAR: "a linear model",
    "held_out_majority": "the majority class of these samples",
    "held_out_mean": "the mean of these samples",
}


class Baseline(msgspec.Struct, frozen=True):
    """The scores of one baseline.

    Attributes:
        name: A key of `TITLES`.
        curves: For a rollout, the errors by lead time.
        interval: How the model differs from it. A stored result may lack it.
        unbeaten: The indices of the quantities for which the model shows no gain.
    """

    name: str
    metrics: dict[str, float]
    curves: dict[str, list[float]] = {}
    interval: PairedInterval | None = None
    unbeaten: tuple[int, ...] = ()

    @staticmethod
    def of(name: str, metrics: Mapping[str, float], details: Mapping[str, Any] = {}) -> Baseline:
        """Return the baseline with the finite values among `metrics`."""
        finite = {key: value for key, value in metrics.items() if math.isfinite(value)}
        rounded = {key: float(f"{value:.{DIGITS}g}") for key, value in finite.items()}
        curves = {
            key: values
            for key, values in details.items()
            if key.removeprefix(LOG_PREFIX).startswith("rmse_by_frame")
            and all(map(math.isfinite, values))
        }
        return Baseline(name, rounded, curves)

    @property
    def title(self) -> str:
        return TITLES.get(self.name, self.name)


@contextmanager
def failing_together(context: Context, activity: str) -> Iterator[None]:
    """Turn any rank's exception into a `DataError` on all ranks, without a traceback."""
    with context.fail_together(activity), np.errstate(all="ignore"):
        try:
            yield
        except Exception as error:
            cause = wrap(error, activity)
            raise DataError(cause.what, where=cause.where, file=cause.file) from None


def share_timeline(read: Callable[[], SampleTimeline], context: Context) -> SampleTimeline:
    """Return the timeline that rank 0 reads, or an empty one if that fails. Collective."""

    def try_read() -> SampleTimeline:
        with ignoring_all_but_outages(MpidlError, OSError):  # the evaluation reports bad data
            return read()
        return SampleTimeline()

    return context.on_root(try_read, "reading the times of the samples", SampleTimeline)


class BaselineScorer:
    """Accumulates the metrics of all baselines over this rank's batches.

    Args:

    Attributes:
        problem: The first failure, which only `finish` raises.
    """

    def __init__(self, test: PairedTest, fitted: FittedBaselines) -> None:
        self._task = task = isolate_metrics(test.task)
        if len(task.metrics) < len(test.task.metrics):
            logger.info(
                "the baselines omit a custom metric; if it can be copied, and changes no global "
                "or class state, declare scores_baselines = True in its class"
            )
        self._test = test
        self._fitted = fitted
        self._predictors: dict[str, Forecast] = {}
        self._dated: dict[str, Callable[[slice], NDArray[Any]]] = {}
        self.problem: Exception | None = None
        with self.noting_failure():
            self._predictors = _list_predictors(task, fitted)
            self._dated = _list_dated(task, fitted, test.timeline)
        self._terms = {name: test.create_sums() for name in (*self._predictors, *self._dated)}
        self._sums = np.zeros((len(self._terms), task.sums))

    @contextmanager
    def noting_failure(self) -> Iterator[None]:
        """Store an exception of the block in `problem`, instead of raising it."""
        try:
            with np.errstate(all="ignore"):
                yield
        except Exception as error:
            self.problem = self.problem or error

    def add(self, start: int, arrays: Arrays) -> None:
        """Add a batch that begins with the sample `start`."""
        task = self._task
        if self.problem or not self._terms:
            return
        with self.noting_failure():
            predictors = self._predictors
            if task.spec.tiles:  # the samples may differ in size
                shapes = {name: array.shape[1:] for name, array in arrays.items()}
                task = isolate_metrics(regrid(task, shapes))
                predictors = _list_predictors(task, self._fitted)
            targets = task._stored_targets(arrays)
            for sums, (name, terms) in zip(self._sums, self._terms.items(), strict=True):
                if name in predictors:
                    outputs = predictors[name](arrays)
                else:
                    outputs = self._dated[name](slice(start, start + len(targets)))
                scored = _pair(task, outputs, targets, arrays)
                task.add(sums, scored)
                self._test.add(terms, start, scored)
                del outputs, scored  # before the next baseline allocates its field

    def add_all(
        self, samples: CheckedSamples, context: Context, should_stop: Callable[[], bool]
    ) -> None:
        """Read and add this rank's share of the samples."""
        spec = self._task.spec
        logits = spec.target.classes or 1
        size = sum(math.prod(field.shape) for field in spec.features)
        size += logits * sum(math.prod(field.shape) for field in spec.target.fields)
        batch = 1 if spec.tiles else max(1, BATCH_VALUES // size)
        efficient = batch // 8  # takes a few milliseconds
        cut = contiguous_batches(len(samples), context.rank, context.size, batch, efficient)
        pieces = list(cut)
        with self.noting_failure():
            pieces = pieces if self._terms else []
            most = 1 if spec.tiles else READ_VALUES // size
            for (start, _), arrays in _read_joined(samples, pieces, most):
                if should_stop():
                    raise DataError("the job was asked to stop")
                self.add(start, arrays)
                if self.problem:
                    return

    def finish(self, context: Context, samples: int, model: Floats | None) -> list[Baseline]:
        """Return the scores over all ranks. Collective.

        Args:
            model: The model's combined sums; without them, there are no intervals.

        Raises:
            DataError: A rank has failed, or the ranks have not added exactly `samples` samples.
        """
        with failing_together(context, "scoring the baselines"):
            if self.problem:
                raise self.problem
        totals = np.empty_like(self._sums)
        context.comm.Allreduce(self._sums, totals)
        terms = {name: self._test.combine(sums, context) for name, sums in self._terms.items()}
        baselines = []
        with failing_together(context, "scoring the baselines"):
            for name, sums in zip(terms, totals, strict=True):
                if sums[1] != samples:
                    raise DataError("this job has resumed, or has skipped or repeated some samples")
                result = self._task.evaluation(sums)
                baselines.append(Baseline.of(name, result.metrics, result.details))
                if name == "majority" and (expected := _guess(self._task, sums)):
                    baselines.append(Baseline.of("random", expected))
            return [with_evidence(b, self._test, model, terms.get(b.name)) for b in baselines]


def _read_joined(
    samples: CheckedSamples, pieces: Ranges, max_samples: int
) -> Iterator[tuple[tuple[int, int], Arrays]]:
    """Yield consecutive ranges with their samples. Without prefetching, which would double them."""
    for group in join_pieces(pieces, max_samples):
        yield from cut_pieces(samples.read(group[0][0], group[-1][1]), group)


def with_evidence(
    baseline: Baseline, test: PairedTest, model: Floats | None, terms: Floats | None = None
) -> Baseline:
    """Return the baseline with its interval, given the combined sums of the model and its own."""
    if model is None:
        return baseline
    if terms is None:
        return replace(baseline, interval=test.compare_with_chance(model, baseline.metrics))
    unbeaten = []
    if baseline.name == "mean" and model.shape[1] > 2:
        for column in range(1, model.shape[1]):
            interval = test.compare(model[:, [0, column]], terms[:, [0, column]])
            is_close = model[:, column].sum() > AT_CHANCE * terms[:, column].sum() > 0
            if is_close and interval.high >= 0:
                unbeaten.append(column - 1)
    return replace(baseline, interval=test.compare(model, terms), unbeaten=tuple(unbeaten))


def derive_baselines(task: Task, result: Evaluation) -> list[Baseline]:
    """Return the baselines that follow from a model's own evaluation, without reading samples."""
    if isinstance(task, Regression):
        r2 = "log_r2" if task._target_log else "r2"
        return [Baseline.of("held_out_mean", {r2: 0.0})] if r2 in result.record() else []
    matrix = next((metric for metric in task.metrics if isinstance(metric, ConfusionMatrix)), None)
    if matrix is None:
        return []
    true = np.sum(result.details["confusion_matrix"], axis=1)
    is_largest = np.arange(len(true)) == true.argmax()
    return [
        Baseline.of("held_out_majority", matrix.values_of_guess(true, is_largest)),
        Baseline.of("random", matrix.values_of_guess(true, true / true.sum())),
    ]


def _guess(task: Task, sums: Sums) -> dict[str, float]:
    expected: dict[str, float] = {}
    for metric, metric_sums in task._split_sums(sums):
        expected |= metric._expect_by_chance(metric_sums)
    return expected


def _list_predictors(task: Task, fitted: FittedBaselines) -> dict[str, Forecast]:
    """Return functions that give a batch's outputs, or the outputs that all samples share."""
    predictors: dict[str, Forecast] = {}
    constant = fitted.constant
    if constant is not None and isinstance(task, Multilabel):
        predictors["majority"] = lambda arrays: np.where(constant > 0.5, CERTAIN, -CERTAIN)
    elif constant is not None and isinstance(task, ClassTask):
        predictors["majority"] = lambda arrays: constant
    elif constant is not None:
        mean = _fit_to_grid(task, constant)
        predictors["mean"] = lambda arrays: mean
    if persistence := find_persistence(task):
        predictors["persistence"] = persistence
    inputs = sum(math.prod(field.shape) for field in task.spec.features)
    if fitted.linear is not None and fitted.is_pointwise:
        predictors[LINEAR] = partial(_predict_points, task, fitted.linear)
    elif fitted.linear is not None and len(fitted.linear.center) == inputs:
        predictors[LINEAR] = partial(_predict_linear, task, fitted.linear)
    if fitted.constant is not None and LINEAR_PATH in task.spec.fitted.settings:
        predictors[START] = partial(predict_with_skip, task)
    return predictors | _list_other_constants(task, fitted)


def _list_other_constants(task: Task, fitted: FittedBaselines) -> dict[str, Forecast]:
    """Return the constants with which a model that ignores its inputs could beat the others."""
    if fitted.constant is None:
        return {}
    if isinstance(task, Multilabel):  # no guess has a higher F1
        return {"all_labels": lambda arrays: np.array(CERTAIN)}
    if (median := fitted.median) is not None:
        return {"median": lambda arrays: median}
    if fitted.linear is None and fitted.constant.ndim > 1:  # few samples give a noisy mean field
        means = _average_points(task, fitted.constant)
        return {"channel_mean": lambda arrays: means}
    return {}


def _list_dated(
    task: Task, fitted: FittedBaselines, timeline: SampleTimeline
) -> dict[str, Callable[[slice], NDArray[Any]]]:
    """Return functions that give the outputs for a range of samples."""
    dated: dict[str, Callable[[slice], NDArray[Any]]] = {}
    season = fitted.season
    seconds = timeline.seconds
    past = timeline.past_classes
    shape = task.shape if isinstance(task, Regression) else (task.spec.target.classes or 1,)
    if season and seconds is not None and season.means.shape[1] == math.prod(shape):
        calendar = timeline.calendar
        dated[SEASON] = lambda rows: season.predict(seconds[rows], calendar).reshape(-1, *shape)
    if past is not None and not find_persistence(task):
        # The frequencies decide only where the past class is not known.
        frequencies = 0.0 if fitted.constant is None else fitted.constant
        dated[PAST_CLASS] = lambda rows: 2 * (past[rows, None] == np.arange(*shape)) + frequencies
    return dated


def _fit_to_grid(task: Task, mean: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the mean at each point; for data on another grid, the mean of each channel."""
    assert isinstance(task, Regression | Rollout)
    if mean.shape == (task.frame if isinstance(task, Rollout) else task.shape):
        return mean
    return _average_points(task, mean)


def _average_points(task: Task, mean: NDArray[np.float64]) -> NDArray[np.float64]:
    assert isinstance(task, Regression | Rollout)
    channels = task.frame[-1] if isinstance(task, Rollout) else task.channels
    return np.asarray(mean.reshape(-1, channels).mean(axis=0, dtype=np.float64))


def _predict_points(task: Task, model: LinearModel, arrays: Arrays) -> NDArray[Any]:
    return map_rows(model.predict, list_points(task, arrays)).reshape(-1, *task.spec.target.shape)


def _predict_linear(task: Task, model: LinearModel, arrays: Arrays) -> NDArray[Any]:
    outputs = model.predict(flatten_features(task, arrays))
    if isinstance(task, Multilabel):
        return np.where(outputs > 0, CERTAIN, -CERTAIN)
    if isinstance(task, Regression):
        return outputs.reshape(len(outputs), *task.shape)
    return outputs


def _pair(task: Task, outputs: NDArray[Any], targets: NDArray[Any], arrays: Arrays) -> Scored:
    """Return the input of the metrics. The loss may be the user's code, so it is left at 0."""
    count, correct = len(targets), None
    if isinstance(task, Regression | Rollout) and not is_built_in(task):
        outputs = np.asarray(outputs, np.float64)  # built-in metrics convert each block
        targets = targets.astype(np.float64, order="C")
    if isinstance(task, Classification):
        outputs = np.broadcast_to(outputs.reshape(-1, task.classes), (count, task.classes))
        correct = outputs.argmax(axis=1) == targets.reshape(-1)
    elif isinstance(task, ClassTask):
        outputs = np.broadcast_to(outputs, (*targets.shape, task.classes))
    else:
        outputs = np.broadcast_to(outputs, targets.shape)
    nothing: Any = np.zeros(1)
    mask: Any = correct
    return Scored(outputs, targets, LossResult(nothing, count, nothing, 1, mask), arrays)
