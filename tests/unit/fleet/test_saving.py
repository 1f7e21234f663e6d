"""The tests of `test_fleet_saving.py`, on thread ranks."""

from tests.support.thread_programs import repeat_on_threads

# pytest collects the copies from this module. The keywords select the cases of the core.
globals().update(
    repeat_on_threads(
        "test_fleet_saving",
        a_resumed_loop=["local_sgd-options16", "parameter_server-*"],
        all_ranks_stop=None,
    )
)
