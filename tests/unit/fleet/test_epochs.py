"""The tests of `test_fleet_epochs.py`, on thread ranks."""

from tests.support.thread_programs import repeat_on_threads

# pytest collects the copies from this module. The keywords select the cases of the core.
globals().update(
    repeat_on_threads(
        "test_fleet_epochs",
        the_steps_count=["hogwild", "parameter_server-options10"],
        a_stopped_loop=["gossip-True", "zero-False"],
        the_signal_of_one_rank=["one_sided_server-2-numpy"],
        break_ends=["allreduce", "async_gossip"],
        it_saves_within=["allreduce-*", "parameter_server-*"],
        a_loop_stops=["parameter_server", "hogwild"],
        a_change_of_the_weights=["zero-*", "async_gossip-*", "parameter_server-*"],
    )
)
