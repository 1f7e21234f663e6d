"""Passes the divisor of a loop's loss to the layers that add an auxiliary loss.

The loop states that divisor when it calls the loss, which does not know the model. A pass therefore
records the calls of its thread until its backward pass begins.
"""

from __future__ import annotations

import threading
import weakref

# Without such a pass, a loss only tests that this set is empty.
open_records: set[weakref.ref[LossScales]] = set()


class LossScales:
    """The factors of the losses that this thread computes while the object exists."""

    def __init__(self) -> None:
        self.thread = threading.get_ident()
        self.values: set[float] = set()
        open_records.add(weakref.ref(self, open_records.discard))


def record_scale(scale: float) -> None:
    """Record the factor by which a loss multiplies the gradient of each sample."""
    for reference in open_records.copy():
        if (record := reference()) is not None and record.thread == threading.get_ident():
            record.values.add(scale)
