"""The tests of `test_fleet.py`, on thread ranks."""

from tests.support.thread_programs import repeat_on_threads

# pytest collects the copies from this module. The keywords select the cases of the core.
globals().update(
    repeat_on_threads(
        "test_fleet",
        a_loop_of_ones_own=["hogwild-*-Adam"],
        ranks_are_weighed=["*1-2", "*2-1", "*3-1", "*5-2", "*7-1"],
    )
)
