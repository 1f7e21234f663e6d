"""A module's `training_step` on a GPU, without host synchronization.

The sums and counts of the loss and the metrics stay on the device. They are copied to the host with
the other scalars of the step, and are validated and summed over the ranks a step late.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any

import torch

from mpidl.adapter.step.terms import ReturnedTerm
from mpidl.base.accelerator.array import TensorArray
from mpidl.sync import StepScalars
from mpidl.train.step.components import PendingResult, StepBatch, StepOptions
from mpidl.train.step.custom.engine import CustomPasses
from mpidl.train.step.custom.sums import DeviceTermReducer
from mpidl.train.step.device_step import QueuedExecutor
from mpidl.train.step.device_update import SCALARS


class QueuedCustomExecutor(QueuedExecutor):
    """Enqueues `CustomPasses`, and reads their metrics together with the scalars of the step."""

    def __init__(self, passes: CustomPasses, options: StepOptions) -> None:
        super().__init__(passes, options)
        assert isinstance(passes.reducer, DeviceTermReducer)
        self._reducer = passes.reducer
        self._update_error: Exception | None = None

    def take(
        self, batches: Iterator[StepBatch], lr: float, step: int, flags: StepScalars | None
    ) -> PendingResult:
        device = self.device
        device.upload_state()
        self.passes.begin_step(needs_all_reduce=True)
        self.passes.accumulator.reset()
        self._strategy.begin_step()
        local = self.passes.compute_or_flag(batches, step)
        device.upload_inputs(replace(local, loss=0.0, present=0.0), lr, flags)
        spare = self.step.model.parameters.spare
        spare[0] = local.loss
        spare[1] = 0
        spare[SCALARS - 1] = local.present
        device.enqueue()
        unread = self._reducer.unread
        numbers = [n for terms in unread for term in terms for n in (term.number, term.count)]
        arrays: list[Any] = [
            TensorArray(number[None]) for number in numbers if torch.is_tensor(number)
        ]
        return partial(self._wait_for_terms, device.read_later(*arrays), unread, step)

    def defer_error(self, error: Exception | None, activity: str) -> None:
        """Raise an error of a module's optimizer on all ranks when the next result is read."""
        self._update_error = self._update_error or error

    def _wait_for_terms(
        self, read: Callable[[], Any], unread: list[list[ReturnedTerm]], step: int
    ) -> StepScalars:
        """Wait for a step, validate its terms, and sum its metrics over the ranks. Collective."""
        outcome = self.device.wait(read)
        if not StepScalars(*outcome[SCALARS : 2 * SCALARS]).failed:
            values = iter(outcome[self.device.outcome.size :])
            error = self._reducer.read(unread, values) or self._update_error
            self._update_error = None
            self.step.terms = self._reducer.sum_metrics(error, step)
        return self.device.accept(outcome, step)
