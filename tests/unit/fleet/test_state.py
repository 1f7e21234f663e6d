"""The tests of `test_loop_state.py`, on thread ranks."""

import pytest

from tests.support.strategies.fine_tuning import FineTuning
from tests.support.thread_programs import repeat_on_threads

# pytest collects the copies from this module. The keywords select the cases of the core.
globals().update(
    repeat_on_threads(
        "test_loop_state",
        a_drawn_loop=["4"],
        a_loop_gets_the_recipe=["options1"],
        device_arrays=None,
    )
)


@pytest.fixture(autouse=True)
def _short_loops(monkeypatch):
    monkeypatch.setattr(FineTuning, "epochs", 3)
