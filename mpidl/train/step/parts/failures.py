"""Raises the error of one rank's training step on all ranks."""

from __future__ import annotations

import math

from mpidl.errors import NumericsError
from mpidl.sync import StepScalars
from mpidl.train.step.components import StepComponents, StepOptions
from mpidl.train.step.full_memory import explain_memory


class StepFailures:
    """Keeps this rank's error until the all-reduce has delivered its failure flag.

    Attributes:
        error: The first error of this rank.
    """

    def __init__(self, step: StepComponents, options: StepOptions) -> None:
        self.step = step
        self.skips_nonfinite = options.skip_nonfinite
        self._is_private = options.private is not None
        self.error: Exception | None = None

    def record(self, error: Exception) -> StepScalars:
        """Keep `error`, and return the flag that makes all ranks raise it."""
        self.error = self.error or error
        return StepScalars(failed=1.0)

    def raise_if_ranks_wait(self, error: Exception) -> None:
        """Raise `error` at once if other ranks may be blocked in a collective inside the model."""
        if self.step.waits_in_passes:
            explained = explain_memory(error, self.step.model, len(self.step.optimizer.state))
            if explained is None or explained is error:
                raise error
            raise explained from error

    def check(self, sums: StepScalars, local: StepScalars, step: int) -> None:
        """Raise on all ranks if any rank has failed in this step or the loss is not finite."""
        if sums.failed:
            error = explain_memory(self.error, self.step.model, len(self.step.optimizer.state))
            self.step.context.raise_on_all(error, f"training step {step + 1}")
        if self.skips_nonfinite:
            return
        if not math.isfinite(sums.loss) and not self.step.strategy.averages_locally:
            local_error = None if math.isfinite(local.loss) else self.not_finite(step)
            self.step.context.raise_on_all(local_error, "training")
            # The local losses are finite, but their sum is not.
            raise self.not_finite(step, agreed=True)

    def not_finite(self, step: int, *, agreed: bool = False) -> NumericsError:
        """Return the error for a non-finite loss, naming the first non-finite parameter."""
        parameters = self.step.model.parameters
        name = parameters.first_nonfinite(parameters.values)
        what = f"the loss is not finite at step {step + 1}"
        what += f"; parameter {name} is not finite: the training diverged" if name else ""
        remedy = "lower optim.lr or add optim.warmup_epochs; check the inputs"
        if not (name or self._is_private or self.step.strategy.averages_locally):
            remedy += "; or skip such steps with --set train.skip_nonfinite=100"
        return NumericsError(what, remedy=f"{remedy}; the last checkpoint is intact", agreed=agreed)
