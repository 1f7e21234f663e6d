"""Scores a run's baselines and keeps samples for pictures, in the pass of `mpidl evaluate`."""

from __future__ import annotations

from contextlib import suppress

import msgspec

from mpidl.comm import objects
from mpidl.comm.context import Context
from mpidl.errors import DataError, MpidlError
from mpidl.inference.jobs.arrays import ArrayWork
from mpidl.inference.jobs.work import ChunkWork
from mpidl.inference.predict import Predictor
from mpidl.log import logger
from mpidl.modeling.baselines.fitting import FittedBaselines
from mpidl.modeling.baselines.scoring import BaselineScorer
from mpidl.observe.chart import Pictures
from mpidl.report.comparison import BaselineComparison
from mpidl.report.pictures.compose import compose_pictures, draw_lead_times
from mpidl.report.pictures.keeper import KeptRows, SampleKeeper
from mpidl.report.stored import FITTED
from mpidl.task import Evaluation, Scored


class Assessment:
    """Follows the batches of one evaluation job. All methods are collective.

    Args:
        draws: Whether `draw` will be called.
    """

    def __init__(self, predictor: Predictor, context: Context, *, draws: bool) -> None:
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
        if fitted is not None:
            self._scorer = BaselineScorer(task, fitted)
        if self._draws:
            self._keeper = SampleKeeper(task, work.layout.samples)
        self._work = work
        work.on_batch = self._add

    def _read_fit(self) -> FittedBaselines | None:
        return FITTED.read_beside(self._predictor.path)

    def _add(self, start: int, scored: Scored) -> None:
        if self._scorer is not None:
            self._scorer.add(scored.arrays)
        if self._keeper is not None:
            self._keeper.add(start, scored)

    def compare(self, result: Evaluation) -> BaselineComparison:
        """Return the model's result beside the baselines, if its run has stored them."""
        predictor, baselines = self._predictor, []
        if self._work is None:
            return BaselineComparison()
        try:
            if self._scorer is not None:
                baselines = self._scorer.finish(self._context, result.samples)
        except DataError as error:
            if self._context.is_root:
                logger.notice(f"there is no baseline: {error.what}")
        config = predictor.config
        best = predictor.task.best if config.task.best == "auto" else config.task.best
        comparison = BaselineComparison.of(
            predictor.task, result, baselines, config.loss.name, best
        )
        return msgspec.structs.replace(comparison, step=predictor.meta.step)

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
