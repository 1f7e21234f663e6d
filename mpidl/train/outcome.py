"""Checks the outcome of a finished run: compares it with baselines, and stores its pictures."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec

from mpidl.assembly.baselines.evidence import ModelErrors, PairedTest, StoredErrors
from mpidl.assembly.baselines.fitting import (
    FittedBaselines,
    fit_baselines,
    fit_median,
    has_baselines,
)
from mpidl.assembly.baselines.scoring import (
    Baseline,
    BaselineScorer,
    derive_baselines,
    failing_together,
    share_timeline,
    with_evidence,
)
from mpidl.assembly.baselines.timeline import NO_TIMELINE, Floats, count_steps_ahead, read_timeline
from mpidl.assembly.evaluate import CheckedReader
from mpidl.assembly.history.leaks import Leak, list_leaks
from mpidl.base.log import logger
from mpidl.base.messages import list_names
from mpidl.base.usercode.code import is_code
from mpidl.comm import objects
from mpidl.comm.context import Context
from mpidl.config import Config
from mpidl.data.admission import readers_of
from mpidl.data.storage.described.origins_file import find_origins
from mpidl.errors import DataError, MpidlError
from mpidl.options import full_names
from mpidl.report.causes import LearningCurves, list_likely_causes
from mpidl.report.chart import Pictures
from mpidl.report.comparison import ONLY_LINEAR, ONLY_START, BaselineComparison, choose_metric
from mpidl.report.diagnosis import WriteNextRun, diagnose_curves, write_train_options
from mpidl.report.metrics import read_metrics
from mpidl.report.pictures.compose import compose_pictures, draw_lead_times
from mpidl.report.pictures.keeper import KeptRows, SampleKeeper
from mpidl.report.stored import COMPARISON, ERRORS, FITTED, PICTURES
from mpidl.storage import current_operation
from mpidl.task import Evaluation, Scored, Task
from mpidl.task.device import is_built_in
from mpidl.task.regression import Regression
from mpidl.task.spec import CUSTOM
from mpidl.train.assemble import Parts
from mpidl.train.evaluator import Evaluator
from mpidl.train.final_test import evaluate_best, find_best
from mpidl.train.observers.events import EvaluationRecord, Observer, RunResult, SavedRecord
from mpidl.train.observers.metrics import METRICS
from mpidl.train.state.saver import Saver


class _Evaluated(NamedTuple):
    """An evaluation of this job, with the values that this rank has kept."""

    step: int
    result: Evaluation
    rows: list[KeptRows]
    errors: Floats | None


class OutcomeObserver(Observer):
    """Follows the evaluations on every rank, and judges the model when the run has finished.

    Judging runs neither the model nor a user's dataset. Any failure of it ends in one note.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._keeper: SampleKeeper | None = None
        self._errors: dict[str, ModelErrors] = {}  # by split
        self._omission = ""  # why the pictures show no samples
        self._unsaved: list[_Evaluated] = []  # checkpoints are written in the background
        self._best: _Evaluated | None = None
        self._latest: _Evaluated | None = None

    def follow(self, config: Config, parts: Parts) -> None:
        """Begin to keep samples of the evaluations of these components."""
        self._config = config
        self._parts = parts
        self._folder = Path(config.train.output)
        evaluator = parts.evaluator
        if evaluator is None or not has_baselines(parts.task):
            return
        if not config.train.report_samples:
            self._omission = "train.report_samples is false"
        elif config.privacy.is_on:
            self._omission = "the run is differentially private"
        elif current_operation().encrypted_inputs or config.security.seal_for:
            self._omission = "the data or the results are encrypted"
        elif evaluator.inputs.rows is not None:
            self._omission = "no rank has a whole sample"
        else:
            self._keeper = SampleKeeper(evaluator.inputs.task, len(evaluator.reader))
        if self._keeper is not None or config.train.baselines:
            evaluator.on_batch = self._add
        if config.train.baselines:
            self._metric = choose_metric(parts.task, config.loss.name, parts.task.best)
            self._follow_errors(self._split, evaluator)
            if evaluator.final_test is not None:
                self._follow_errors("test", evaluator.final_test)
                evaluator.final_test.on_batch = self._errors["test"].add

    @property
    def _split(self) -> str:
        return self._config.data.selection_split

    def _follow_errors(self, split: str, evaluator: Evaluator) -> None:
        task = self._task_of(evaluator)
        timeline = NO_TIMELINE
        data = self._config.data
        if (data.use_groups or count_steps_ahead(task)) and split not in data.custom_splits:
            read = partial(read_timeline, task, evaluator.reader, use_groups=bool(data.use_groups))
            timeline = share_timeline(read, self._context)
        test = PairedTest(task, self._metric, len(evaluator.reader), timeline)
        self._errors[split] = ModelErrors(test)
        evaluator.on_start = self._errors[split].take  # a program may evaluate in between

    def _add(self, start: int, scored: Scored) -> None:
        if self._keeper is not None:
            self._keeper.add(start, scored)
        if self._errors:
            self._errors[self._split].add(start, scored)

    def evaluated(self, record: EvaluationRecord) -> None:
        self._latest = self._take_evaluation(record.step, record.result)
        self._unsaved.append(self._latest)

    def _take_evaluation(self, step: int, result: Evaluation) -> _Evaluated:
        rows = self._keeper.take() if self._keeper else []
        errors = None
        if summed := self._errors.get(self._split):
            errors = summed.test.combine(summed.take(), self._context)
        return _Evaluated(step, result, rows, errors)

    def saved(self, record: SavedRecord) -> None:
        if record.best:
            self._best = next((e for e in self._unsaved if e.step == record.step), self._best)
            self._store_errors()
        self._unsaved = [each for each in self._unsaved if each.step > record.step]

    def _store_errors(self) -> None:
        """Keep the errors of the best evaluation, in case another job finishes the run."""
        best = self._best
        may_store = self._config.train.report_samples and not self._config.privacy.is_on
        if self._context.is_root and may_store and best is not None and best.errors is not None:
            with suppress(Exception):  # that job then evaluates the checkpoint again
                ERRORS.write(self._folder, StoredErrors(best.step, self._identify(""), best.errors))

    def _find_errors(self, step: int) -> Floats | None:
        for evaluated in (self._latest, self._best):
            if evaluated is not None and evaluated.step == step:
                return evaluated.errors
        stored = ERRORS.read(self._folder)
        if stored is not None and (stored.step, stored.source) == (step, self._identify("")):
            return stored.sums
        return None

    def recover_errors(self, result: RunResult, saver: Saver) -> None:
        """Evaluate the best checkpoint again if an earlier job has left no errors. Collective."""
        evaluator = self._parts.evaluator
        if not self._errors or evaluator is None or self._config.privacy.is_on:
            return
        if self._split in self._config.data.custom_splits or not is_built_in(self._parts.task):
            return  # a user's dataset or metric gets no extra call

        def are_missing() -> bool:
            step, _ = self._find_best(result)
            evaluated = [each.step for each in (self._latest, self._best) if each]
            return step not in evaluated and self._find_errors(step) is None

        if not self._context.on_root(are_missing, f"reading {ERRORS.name}", bool):
            return
        if best := evaluate_best(saver, result.steps, evaluator, self._split):
            self._best = self._take_evaluation(best.checkpoint_step, best.quality)
            self._store_errors()

    def judge(
        self, result: RunResult, should_stop: Callable[[], bool]
    ) -> BaselineComparison | None:
        """Compare the best checkpoint with the baselines, and store the results. Collective."""
        context = self._context
        if objects.largest(context.comm, int(should_stop())):
            return None
        comparison = BaselineComparison(reason=self._find_obstacle())
        problem = ""
        try:
            if not comparison.reason:
                comparison = self._compare(result, should_stop)
        except DataError as error:
            problem = str(error.what)
            comparison = BaselineComparison(reason=problem)
        try:
            with failing_together(context, f"writing {COMPARISON.name}"):
                if context.is_root:
                    COMPARISON.write(self._folder, comparison)
                    if not comparison.source:
                        FITTED.write(self._folder, None)
            self._store_pictures(comparison)
        except DataError as error:
            logger.info(f"the report lacks baselines or pictures: {problem or error.what}")
            return comparison
        if problem:
            logger.info(f"there is no baseline: {problem}")
        return comparison

    def _find_obstacle(self) -> str:
        if not self._config.train.baselines:
            return "train.baselines is false"
        if self._parts.task.spec.task == CUSTOM:
            return "a module with its own training_step defines its own targets and metrics"
        if not has_baselines(self._parts.task):
            return f"none is defined for the task {self._parts.task.spec.task!r}"
        if self._parts.evaluator is None:
            return "the run has no validation data (data.validation)"
        return ""

    @property
    def _task(self) -> Task:
        return self._task_of(self._parts.evaluator)

    def _task_of(self, evaluator: Evaluator | None) -> Task:
        """Return the task for whole held-out samples, whose grid may differ from training's."""
        if evaluator is None or evaluator.inputs.rows is not None:
            return self._parts.task
        return evaluator.inputs.task

    def _compare(self, result: RunResult, should_stop: Callable[[], bool]) -> BaselineComparison:
        context, data = self._context, self._config.data
        reason = ""
        if self._config.privacy.is_on:
            reason = "differential privacy rules out those that read training data"
        elif "train" in data.custom_splits:
            reason = "the training data come from your code, which gets no extra call"
        if self._split in data.custom_splits:
            reason = "the held-out data come from your code, which gets no extra call"
        step, quality = result.steps, result.quality
        stored = fitted = errors = None
        with failing_together(context, "fitting the baselines"):
            if context.is_root:
                step, quality = self._find_best(result)
                errors = self._find_errors(step)
                stored = COMPARISON.read(self._folder)
                fitted = self._fit(stored, reason)
        (fitted,) = context.bcast_object((fitted,), tuple[FittedBaselines | None])
        assert self._parts.evaluator is not None
        baselines = self._score(self._split, self._parts.evaluator, fitted, errors, should_stop)
        test = None
        if result.test is not None and (evaluator := self._parts.evaluator.final_test):
            summed = self._errors["test"]
            tested = summed.test.combine(summed.take(), context)
            scores = self._score("test", evaluator, fitted, tested, should_stop)
            scores = scores or self._derive("test", result.test.quality, tested)
            test = self._describe("test", step, result.test.quality, scores) if scores else None
        comparison = None
        with failing_together(context, "comparing the model with the baselines"):
            if context.is_root:
                if not baselines and self._latest is not None:
                    baselines = self._derive(self._split, self._latest.result, errors)
                elif not baselines and stored:  # this job had nothing left to do
                    baselines = stored.baselines
                comparison = msgspec.structs.replace(
                    self._describe(self._split, step, quality, baselines),
                    reason=reason,
                    source=self._identify(reason) if fitted else "",
                    test=test,
                    limits=fitted.limits if fitted else (),
                    leaks=[] if reason else self._list_leaks(),
                )
        return context.bcast_object(comparison, BaselineComparison)

    def _identify(self, reason: str) -> str:
        assert self._parts.evaluator is not None
        readers = (*readers_of(self._parts.data.train), self._parts.evaluator.reader)
        digests = [reader.digest for reader in readers]
        about = [digests, self._task.spec, self._task.options, self._metric, reason]
        if self._config.data.use_groups:  # a dataset loses its groups with its origins
            about.append(self._errors[self._split].test.timeline.groups is None)
        return hashlib.sha256(msgspec.json.encode(about)).hexdigest()

    def _find_best(self, result: RunResult) -> tuple[int, Evaluation]:
        """Return the step and the scores of the checkpoint that `mpidl predict` loads."""
        step, quality = result.steps, result.quality
        with suppress(MpidlError, OSError):  # a job may lack the key for its own checkpoints
            best = find_best(Path(result.checkpoint or ""), step)[1]
            for record in read_metrics(self._folder / METRICS):
                if record["kind"] == "evaluation" and record["step"] == best != result.steps:
                    metrics = {name: record.get(name, math.nan) for name in quality.metrics}
                    step, quality = best, replace(quality, metrics=metrics)
        return step, quality

    def _fit(self, stored: BaselineComparison | None, reason: str) -> FittedBaselines | None:
        """Return the fitted baselines, which an earlier job of the run may have stored."""
        if self._split in self._config.data.custom_splits:
            return None
        is_current = stored is not None and stored.source == self._identify(reason)
        if is_current and (fitted := FITTED.read(self._folder)):
            return fitted
        fitted = FittedBaselines()
        if not reason:
            use_groups = bool(self._config.data.use_groups)
            fitted = fit_baselines(
                self._parts.task,
                self._parts.data.train,
                use_groups=use_groups,
            )
            is_absolute = self._metric == ("log_mae" if self._parts.task._target_log else "mae")
            if is_absolute and isinstance(self._parts.task, Regression):
                median = fit_median(self._parts.task, self._parts.data.train)
                fitted = msgspec.structs.replace(fitted, median=median)
        FITTED.write(self._folder, fitted)
        return fitted

    def _score(
        self,
        split: str,
        evaluator: Evaluator,
        fitted: FittedBaselines | None,
        errors: Floats | None,
        should_stop: Callable[[], bool],
    ) -> list[Baseline]:
        """Return the scores of the baselines on a split. Collective."""
        if fitted is None or split in self._config.data.custom_splits:
            return []
        test = self._errors[split].test
        scorer = BaselineScorer(test, fitted)
        names = test.task.spec.field_names
        with scorer.noting_failure(), closing(evaluator.reader.reopen(names)) as reader:
            samples = CheckedReader(reader, test.task.missing_in(reader.fields), self._context)
            scorer.add_all(samples, self._context, should_stop)
        return scorer.finish(self._context, len(evaluator.reader), errors)

    def _derive(self, split: str, result: Evaluation, errors: Floats | None) -> list[Baseline]:
        if self._config.privacy.is_on:
            return []
        test = self._errors[split].test
        return [with_evidence(each, test, errors) for each in derive_baselines(test.task, result)]

    def _describe(
        self, split: str, step: int, quality: Evaluation, baselines: list[Baseline]
    ) -> BaselineComparison:
        task = self._errors[split].test.task
        comparison = BaselineComparison.of(task, quality, baselines, self._metric)
        ignores_rounding = self._config.train.precision != "float64"
        return msgspec.structs.replace(
            comparison, split=split, step=step, ignores_rounding=ignores_rounding
        )

    def _list_leaks(self) -> list[Leak]:
        data = self._config.data
        if len(data.folders) > 1:
            return []
        held_out = {str(split): place for split, place in data.held_out.items()}
        used = self._task.spec.field_names
        return list_leaks(Path(data.folders[0]), held_out, used, Path(self._config.train.output))

    def _store_pictures(self, comparison: BaselineComparison) -> None:
        """Write the pictures of this job's best evaluation. Collective."""
        context, shown = self._context, self._best or self._latest
        if self._latest is not None and self._latest.step == comparison.step:
            shown = self._latest
        if not has_baselines(self._parts.task):
            return
        kept = objects.gather_to_root(context.comm, shown.rows if shown else [], list[KeptRows])
        with failing_together(context, "drawing the pictures"):
            if self._keeper is not None and self._keeper.problem:
                raise DataError(self._keeper.problem)
            if context.is_root and shown is not None:
                rows = [part for rank_rows in kept for part in rank_rows]
                PICTURES.write(self._folder, self._draw(shown, rows, comparison))
            elif context.is_root and self._omission:
                PICTURES.write(self._folder, None)

    def _draw(
        self, shown: _Evaluated, rows: list[KeptRows], judged: BaselineComparison
    ) -> Pictures | None:
        task = self._task
        if not task.locate_variables():
            return None
        pictures = Pictures(note=f"No samples are shown, because {self._omission}.")
        if self._keeper is not None:
            assert self._parts.evaluator is not None
            origins = find_origins(self._parts.evaluator.reader)
            pictures = compose_pictures(task, self._keeper.views, rows, origins)
        lead_times = draw_lead_times(task, shown.result.details, judged.ranked)
        return replace(pictures, step=shown.step, charts=[*lead_times, *pictures.charts])


def _note_missed_classes(result: RunResult, task: Task) -> None:
    """Name the classes of a segmentation that the model never finds, which a mean IoU hides."""
    details = result.quality.details
    if result.stopped or task.spec.task != "segmentation" or "iou" not in details:
        return
    names = dict(enumerate(task.spec.target.class_names or ()))
    rows = enumerate(details["confusion_matrix"])
    if missed := [names.get(n, str(n)) for n, row in rows if any(row) and not row[n]]:
        logger.info(f"classes with an IoU of 0 in the last evaluation: {list_names(missed)}")


def log_verdict(
    result: RunResult, config: Config, parts: Parts, write_next: WriteNextRun | None = None
) -> None:
    """Log how the model compares with the baselines, and what limits the run.

    Args:
        write_next: Returns the command that repeats the run with other settings.
    """
    comparison = result.comparison
    is_stated = comparison is not None and comparison.final.is_linear_path
    if parts.starts_fitted and result.checkpoint and not (result.stopped or is_stated):
        with suppress(MpidlError, OSError):  # a job may lack the key for its own checkpoints
            if find_best(Path(result.checkpoint), result.steps)[1] == 0:
                logger.status(f"note: {ONLY_START if config.model.weights else ONLY_LINEAR}")
    _note_missed_classes(result, parts.task)
    if comparison is None:
        return
    records = []
    if parts.data.context.is_root:
        with suppress(MpidlError, OSError):
            records = read_metrics(Path(config.train.output, METRICS))
    curves = LearningCurves(records, config.loss.name, bool(config.task.linear_path))
    rate = f"optim.lr ({config.optim.lr})" if parts.has_schedule else "in configure_optimizers"
    has_code = is_code(config.model.name) or is_code(config.loss.name)
    causes = list_likely_causes(
        curves, result.steps, rate, parts.task.spec, comparison.final, has_code=has_code
    )
    for line in comparison.list_lines(causes):
        logger.status(line)
    settings = dict(full_names(config.to_tree()))
    if diagnosis := diagnose_curves(curves, settings, has_schedule=parts.has_schedule):
        write_next = write_next or partial(write_train_options, Path(config.train.output))
        remedy = (
            f"try: {write_next(diagnosis.settings)}" if diagnosis.settings else diagnosis.remedy
        )
        logger.status(f"note: {diagnosis.what}; {remedy}")
