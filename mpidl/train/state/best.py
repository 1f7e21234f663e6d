"""Decides which checkpoint of a run is best.h5."""

from __future__ import annotations

from functools import partial

from mpidl import checkpoint as ckpt
from mpidl.base.files.outages import retrying
from mpidl.checkpoint.retention import (
    link_final_as_best,
    warn_if_best_is_lost,
)
from mpidl.checkpoint.stores.file import FileStore
from mpidl.comm.context import Context
from mpidl.config import TrainConfig
from mpidl.train.assemble import Parts
from mpidl.train.state.position import Position


class BestCheckpoint:
    """Selects best.h5 by the validation score, and by the loss if two scores are equal."""

    def __init__(
        self,
        train: TrainConfig,
        context: Context,
        parts: Parts,
        files: FileStore,
        *,
        validates: bool,
    ) -> None:
        self._train = train
        self._validates = validates
        self.context = context
        self.files = files
        self._parts = parts
        self._has_lost_best = False

    def is_beaten(self, at: Position) -> bool:
        """Return whether a checkpoint at this position replaces best.h5. Collective."""
        last = at.last
        if last is None or not self._is_eligible(at):
            return False
        if last.score == at.best_score:
            return self.context.on_root(partial(self._wins_tie, last.loss), "reading best.h5", bool)
        return at.is_better(last.score, at.best_score)

    def complete(self, at: Position) -> None:
        """Link the resumed checkpoint as best.h5 if the previous job ended before linking it."""
        last, saved = at.last, self.files.saved
        if last is None or saved is None or last.score != at.best_score or at.evaluated != at.step:
            return
        if ckpt.read_best_score(self.files.folder) != at.best_score or (
            self._is_eligible(at) and self._wins_tie(last.loss)
        ):
            ckpt.link_best(saved)

    def warn_if_lost(self, at: Position) -> None:
        """Log one warning if best.h5 has been deleted. Not collective."""
        if self.context.is_root and self.files.saved and not self._has_lost_best:
            self._has_lost_best = warn_if_best_is_lost(self.files.saved, at.best_score)

    def select_final(self, at: Position) -> None:
        """Link the last checkpoint as best.h5 if its unscheduled evaluation is the best."""
        last = at.last
        saved = self.files.saved
        is_unscheduled = at.evaluated == at.step and not self._parts.plan.validates_at(at.step)
        if last is None or saved is None or not is_unscheduled:
            return

        @retrying
        def link() -> None:
            if at.best_score is None and not self._train.steps:
                return  # without best.h5, commands use the last checkpoint
            is_tied = last.score == at.best_score
            if at.is_better(last.score, at.best_score) or (is_tied and self._wins_tie(last.loss)):
                link_final_as_best(saved)

        self.context.on_root(link, "selecting best.h5")

    def _is_eligible(self, at: Position) -> bool:
        """Check whether a checkpoint at this position may become best.h5."""
        return at.evaluated == at.step and not at.warming and self._parts.plan.validates_at(at.step)

    def _wins_tie(self, loss: float) -> bool:
        """Return whether a checkpoint with the same score as best.h5 wins by a lower loss.

        On a small validation set the accuracy saturates long before the model has converged. Not
        collective.
        """
        if not self._validates:
            return False
        best_loss = ckpt.read_best_score(self.files.folder, lambda loss, metrics: loss)
        return best_loss is not None and loss < best_loss
