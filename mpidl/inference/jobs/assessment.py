"""Scores a run's baselines and keeps samples for pictures, in the pass of `mpidl evaluate`."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from mpidl.assembly.baselines.evidence import ModelErrors, PairedTest
from mpidl.assembly.baselines.fitting import FittedBaselines
from mpidl.assembly.baselines.scoring import BaselineScorer, share_timeline
from mpidl.assembly.baselines.timeline import (
    NO_TIMELINE,
    SampleTimeline,
    count_steps_ahead,
    read_timeline,
)
from mpidl.base.log import logger
from mpidl.comm import objects
from mpidl.comm.context import Context
from mpidl.data.schema.manifest import NAME
from mpidl.data.storage.reader import SurveyReader
from mpidl.errors import DataError, MpidlError
from mpidl.inference.jobs.arrays import ArrayWork
from mpidl.inference.jobs.work import ChunkWork
from mpidl.inference.predict import Predictor
from mpidl.report.chart import Pictures
from mpidl.report.comparison import BaselineComparison, choose_metric
from mpidl.report.pictures.compose import compose_pictures, draw_lead_times
from mpidl.report.pictures.keeper import KeptRows, SampleKeeper
from mpidl.report.stored import COMPARISON, FITTED
from mpidl.task import Evaluation, Scored


class Assessment:
    """Follows the batches of one evaluation job. All methods are collective.

    Args:
        data: The name of the evaluated data.
        draws: Whether `draw` will be called.
    """

    def __init__(self, predictor: Predictor, context: Context, data: str, *, draws: bool) -> None:
        self._data = Path(data)
        self._errors: ModelErrors | None = None
        self._stored = BaselineComparison()
        self._predictor = predictor
        self._context = context
        self._draws = draws
        self._work: ArrayWork | None = None
        self._scorer: BaselineScorer | None = None
        self._keeper: SampleKeeper | None = None

    def follow(self, work: ChunkWork) -> None:
        """Receive the batches of the job. Its task may have adapted to the grid of the data."""
        if not isinstance(work, ArrayWork):
            return
        context, task = self._context, self._predictor.task
        fitted = context.on_root(self._read_fit, "reading the baselines", FittedBaselines | None)
        read = partial(COMPARISON.read_beside, self._predictor.path)
        stored = context.on_root(read, "reading the result", BaselineComparison | None)
        self._stored = stored or self._stored
        if fitted is not None:
            timeline = share_timeline(self._read_timeline, context)
            test = PairedTest(task, self._metric, work.layout.samples, timeline)
            self._errors = ModelErrors(test)
            self._scorer = BaselineScorer(test, fitted)
        if self._draws:
            self._keeper = SampleKeeper(task, work.layout.samples)
        self._work = work
        work.on_batch = self._add

    def _read_fit(self) -> FittedBaselines | None:
        return FITTED.read_beside(self._predictor.path)

    @property
    def _metric(self) -> str:
        """The metric of the run's own verdict."""
        if self._stored.baselines:
            return self._stored.metric
        config = self._predictor.config
        return choose_metric(self._predictor.task, config.loss.name, config.task.best)

    def _read_timeline(self) -> SampleTimeline:
        task = self._predictor.task
        use_groups = bool(self._predictor.config.data.use_groups)
        if not ((use_groups or count_steps_ahead(task)) and (self._data / NAME).is_file()):
            return NO_TIMELINE
        with SurveyReader(self._data, verify=False) as reader:
            return read_timeline(task, reader, use_groups=use_groups)

    def _name_split(self) -> str:
        """Return the run's name for the evaluated data, or "" for other data."""
        splits = self._predictor.config.data.held_out.items()
        return next((name for name, at in splits if Path(at).resolve() == self._data.resolve()), "")

    def _add(self, start: int, scored: Scored) -> None:
        if self._scorer is not None and self._errors is not None:
            self._errors.add(start, scored)
            self._scorer.add(start, scored.arrays)
        if self._keeper is not None:
            self._keeper.add(start, scored)

    def compare(self, result: Evaluation) -> BaselineComparison:
        """Return the model's result beside the baselines, if its run has stored them."""
        predictor, baselines = self._predictor, []
        if self._work is None:
            return BaselineComparison()
        try:
            if self._scorer is not None and self._errors is not None:
                errors = self._errors.test.combine(self._errors.take(), self._context)
                baselines = self._scorer.finish(self._context, result.samples, errors)
        except DataError as error:
            if self._context.is_root:
                logger.notice(f"there is no baseline: {error.what}")
        comparison = BaselineComparison.of(predictor.task, result, baselines, self._metric)
        splits = ("", self._name_split())
        leaks = [
            leak._replace(split="") for leak in self._stored.leaks or () if leak.split in splits
        ]
        return msgspec.structs.replace(
            comparison,
            step=predictor.meta.step,
            leaks=leaks,
            ignores_rounding=predictor.config.train.precision != "float64",
            limits=self._stored.limits,
        )

    def draw(self, result: Evaluation, comparison: BaselineComparison) -> Pictures:
        """Return the pictures on rank 0."""
        if self._work is None or self._keeper is None:
            return Pictures()
        task, keeper = self._predictor.task, self._keeper
        kept = objects.gather_to_root(self._context.comm, keeper.take(), list[KeptRows])
        with self._context.fail_together("drawing"):
            if keeper.problem:
                raise DataError(keeper.problem, option="--plot", remedy="omit --plot")
            origins = None
            if self._context.is_root and self._work.read_origins:
                with suppress(MpidlError):  # the axes then show indices
                    origins = self._work.read_origins()
            rows = [part for rank_rows in kept for part in rank_rows]
            pictures = compose_pictures(task, keeper.views, rows, origins)
            charts = [*draw_lead_times(task, result.details, comparison.ranked), *pictures.charts]
        return Pictures(charts=charts, maps=pictures.maps)
