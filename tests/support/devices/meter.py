"""Measures the cost of training steps on the emulated GPU."""

from contextlib import ExitStack

import pytest

from tests.gpu import mock_torch

pytest.importorskip("torch")

from mpidl.comm import activity
from mpidl.train.observers.events import Observer


class Meter(Observer):
    """Records the cost from the start of each step's passes to the start of the next."""

    def __init__(self):
        self.costs, self.is_late, self._counting = [], [], ExitStack()
        self._groups = {}

    def count_collectives(self):
        """Add the host's collectives: all calls of groups, except for those of NCCL."""
        calls = sum(group.count - before for group, before in self._groups.items())
        if self.costs:
            counted = self.costs[-1].collectives
            waits = self.costs[-1].waits.total()  # a group also records these, for the watchdog
            counted["host arrays"] = calls - counted["allreduce"] - waits
        self._groups = {group: group.count for group in activity.activities()}

    def pass_started(self):
        self._counting.close()
        self.count_collectives()
        self.costs.append(self._counting.enter_context(mock_torch.counting()))

    def step_finished(self, record):
        self.is_late.append(len(self.costs) == record.step + 1)
