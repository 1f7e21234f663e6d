"""The phases of a custom step. A separate module, because it imports PyTorch."""

from __future__ import annotations

from collections.abc import Iterator

from mpidl.train.optimization.phases import PhasedStep
from mpidl.train.step.custom.engine import CustomStep
from mpidl.train.step.engine import MicroBatch, StepBatch


class PhasedCustomStep(PhasedStep, CustomStep):
    """Takes the steps of a module with `training_step` and `configure_optimizers`."""

    def _copies(self, batch: StepBatch) -> Iterator[MicroBatch | None]:
        return iter(batch.micro_batches)  # `reuses_batch` gives the module copies
