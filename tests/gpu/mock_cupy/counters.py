"""Counts what a program asks of the device, and where in mpidl it waits for it."""

from __future__ import annotations

import os
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, fields


@dataclass
class Counters:
    """What was asked since the start.

    Attributes:
        launches: Kernels of kernels/cuda.
        products: Matrix products by a library.
        operations: Element-wise operations, reductions and other functions of CuPy.
        graphs: Launches of graphs; what is in them is not counted again.
        to_device: Copies from the host.
        to_host: Copies to the host.
        copies: Copies within the device.
        allocations: Blocks of device memory that were given out.
        waits: Where the host waited for the device ("mpidl/train/step/engine.py:40 get"), and how
            often.
    """

    launches: int = 0
    products: int = 0
    operations: int = 0
    graphs: int = 0
    to_device: int = 0
    to_host: int = 0
    copies: int = 0
    allocations: int = 0
    waits: Counter[str] = field(default_factory=Counter)

    @property
    def calls(self) -> int:
        """Everything that is queued on the device."""
        queued = self.launches + self.products + self.operations + self.graphs
        return queued + self.to_device + self.to_host + self.copies

    def copy(self) -> Counters:
        """The numbers of now."""
        values = {known.name: getattr(self, known.name) for known in fields(self)}
        return Counters(**(values | {"waits": Counter(self.waits)}))

    def since(self, before: Counters) -> Counters:
        """What was added after `before`."""
        numbers = {
            known.name: getattr(self, known.name) - getattr(before, known.name)
            for known in fields(self)
            if known.name != "waits"
        }
        return Counters(**numbers, waits=self.waits - before.waits)


counters = Counters()


def is_in_mpidl(frame):
    """Decide by the module, because the folder of a checkout is usually named "mpidl" too."""
    return frame.f_globals.get("__name__", "").startswith("mpidl.")


def waited(how: str) -> None:
    """Note that the host waits for the device here."""
    frame = sys._getframe(1)
    while frame.f_back is not None and "/tests/gpu/mock_cupy/" in frame.f_code.co_filename:
        frame = frame.f_back
    place = frame
    while place is not None and not is_in_mpidl(place):
        place = place.f_back  # type: ignore[assignment]
    place = place or frame
    name = place.f_code.co_filename
    short = name[name.rfind("/mpidl/") + 1 :] if "/mpidl/" in name else name
    counters.waits[f"{short}:{place.f_lineno} {how}"] += 1


@contextmanager
def counted() -> Iterator[Counters]:
    """What is asked of the device within the block; complete when it has ended."""
    if os.environ.get("MPIDL_TEST_GPU") == "1":
        import pytest

        pytest.skip("counted on the stand-in only")
    before, result = counters.copy(), Counters()
    try:
        yield result
    finally:
        vars(result).update(vars(counters.since(before)))
