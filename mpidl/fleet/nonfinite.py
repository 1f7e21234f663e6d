"""Stops a custom loop at a loss that is not finite, unless the program allows skipped steps."""

from __future__ import annotations

import math

from mpidl.backend import Array
from mpidl.base.log import logger
from mpidl.errors import ConfigError, NumericsError
from mpidl.nn import Model
from mpidl.sync import AnyStrategy, StepScalars

OPTION = "skip_nonfinite"
_REMEDY = (
    "check the samples for NaN, or lower the learning rate. To mask missing targets, pass the loss "
    "to Normalization.from_dataset, or omit these samples"
)


class LossWatch:
    """Checks the loss of each step. A strategy that sums it has omitted the update of a bad one.

    Args:
        limit: The number of steps that this job may skip.
    """

    def __init__(self, model: Model, strategy: AnyStrategy, limit: int) -> None:
        if limit < 0 or (limit and strategy.averages_locally):
            what = f"must be 0, or positive if the strategy sums each step's loss; got {limit}"
            remedy = "pass 0, or choose a strategy such as allreduce"
            raise ConfigError(what, option=OPTION, remedy=remedy, agreed=True)
        self._model = model
        self._strategy = strategy
        self._limit = limit
        self._skipped = 0
        self._state: Array | None = None

    def begin_step(self) -> None:
        """Copy the running statistics, in which a NaN would outlast a skipped step."""
        if self._limit:
            self._state = self._model.parameters.state.copy()

    def check_local(self, local: StepScalars, step: int) -> None:
        """Raise on this rank, before an update that the other ranks would not omit."""
        if self._strategy.averages_locally and not math.isfinite(local.loss):
            raise NumericsError(f"the loss is not finite at step {step + 1}", remedy=_REMEDY)

    def check_sums(self, sums: StepScalars, local: StepScalars, step: int) -> None:
        """Count a skipped step, or raise on all ranks. Collective if the loss is not finite."""
        if math.isfinite(sums.loss):
            return
        context, what = self._strategy.context, f"the loss is not finite at step {step + 1}"
        if self._skipped == self._limit:
            what += f", after {self._skipped} skipped step(s)" if self._skipped else ""
            remedy = f"{_REMEDY}; to skip such steps, raise {OPTION} of the distributed optimizer"
            error = NumericsError(what, remedy=remedy)
            context.raise_on_all(None if math.isfinite(local.loss) else error, "training")
            raise error.replace(agreed=True)  # only the sum is not finite
        self._skipped += 1
        state, xp = self._model.parameters.state, self._model.ops.xp
        state[...] = xp.where(xp.isfinite(state), state, self._state)
        if context.is_root:
            count = f"{self._skipped} of {OPTION}={self._limit}"
            logger.warning(f"{what}: skipping its update ({count})")
