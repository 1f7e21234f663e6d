"""The progress engine advances transfers while its rank computes, and loses no error."""

import threading
from dataclasses import replace

import numpy as np
import pytest

from mpidl.collectives import Group
from mpidl.errors import SecurityError
from mpidl.sync.asynchronous import progress
from mpidl.sync.asynchronous.memory import MessageMemory, WindowMemory, open_parameter_memory
from mpidl.sync.asynchronous.progress import ProgressEngine
from mpidl.sync.asynchronous.tickets import MAX_PREFETCH, Tickets
from tests.support.raising import raises
from tests.support.thread_nodes import on_nodes
from tests.support.turns import TICK


@pytest.mark.parametrize("threads", [False, True])
@pytest.mark.parametrize("reason", ["none", "nodes", "overlap", "encrypted", "encrypted memory"])
def test_a_thread_runs_only_where_it_is_needed_and_allowed(reason, threads, monkeypatch):
    def run(context):
        group, job = Group(context), context.comm.job
        group.protected = "encrypted" in reason
        exposes = {} if reason == "encrypted" else {"exposes_memory": True}
        engine = ProgressEngine(context, group, overlap=reason == "overlap", **exposes)
        is_threaded = threads and reason not in ("none", "encrypted")
        if group.protected and not is_threaded:
            with raises(SecurityError, setting="security.channel"):
                open_parameter_memory(engine, 1, "f4")
        else:
            memory = open_parameter_memory(engine, 1, "f4")
            assert isinstance(memory, MessageMemory if is_threaded else WindowMemory)
        engine.open()
        job.sleep(0.01)
        running = engine.start(iter([lambda: job.now > 0.02]))
        job.sleep(0.03)
        assert running.is_done == is_threaded == (engine in progress._open_engines())
        assert not group.is_lockstep
        group.free()
        assert not engine.is_open and engine not in progress._open_engines()

    notes = []
    monkeypatch.setattr(progress, "_report_missing_threads", lambda: notes.append(1))
    on_nodes((0, int(reason == "nodes")), run, threads=threads)
    assert len(notes) == (not threads and reason in ("nodes", "overlap"))


@pytest.mark.parametrize("is_open", [False, True])
def test_the_first_error_is_raised_by_all_later_calls(is_open):
    def fail(job):
        yield lambda: job.now > 0.005
        raise ValueError("broken")

    def run(context):
        engine = ProgressEngine(context, Group(context), overlap=is_open)
        engine.open()
        running = engine.start(fail(context.comm.job))
        context.comm.job.sleep(0.02)
        for call in (
            lambda: engine.result(running, ""),
            engine.poll,
            lambda: engine.start(iter(())),
        ):
            with pytest.raises(ValueError, match="broken"):
                call()
        engine.close()

    on_nodes((0,), run)


def test_a_remote_rank_hides_the_latency_by_a_few_claims_in_advance():
    def run(context):
        engine, job = ProgressEngine(context, Group(context)), context.comm.job
        tickets = Tickets(engine)
        tickets.open(99)
        engine.open()
        if context.rank:
            numbers = [tickets.take() for _ in range(30)]
            job.sleep(0.1)
            before = job.now
            numbers.append(tickets.take())
            assert job.now == before and len(set(numbers)) == 31
        engine.finish()
        assert context.rank or 32 < tickets.taken() <= 31 + MAX_PREFETCH

    on_nodes((0, 1), run, latency=0.01)


@pytest.mark.parametrize("ranks", [4, 5])
def test_only_the_waiting_thread_polls_and_it_backs_off_on_a_crowded_node(ranks):
    def run(context):
        def has_waited():
            times.append(job.now)
            return len(times) == 8

        def is_done():
            pollers.append(threading.get_ident())
            return False

        job, times, pollers = context.comm.job, [], []
        engine = ProgressEngine(replace(context, local_size=ranks), Group(context), overlap=True)
        progress.drive_mpi = lambda: driven.append(1)  # `on_nodes` restores it
        engine.open()
        engine.start(iter([is_done]))
        job.sleep(10 * progress.LONG_SLEEP)
        assert 9 <= len(pollers) <= 12
        pollers.clear()
        engine.wait(has_waited)
        assert pollers == [threading.get_ident()] * 7 and len(driven) == 7
        job.sleep(2 * progress.LONG_SLEEP)
        assert len(pollers) > 7
        engine.close()
        return np.diff(times)

    driven = []
    doubling = np.minimum(progress.LONG_SLEEP * 2 ** np.arange(7), progress.CROWDED_SLEEP)
    (pauses,) = on_nodes((0,), run)
    assert pauses == pytest.approx(doubling if ranks == 5 else TICK)  # on 2 simulated cores


@pytest.mark.parametrize("late", [0, 3])
def test_no_rank_ends_an_epoch_before_the_transfers_of_all_have_ended(late):
    def run(context):
        engine, job = ProgressEngine(context, Group(context), overlap=True), context.comm.job
        engine.cleanups.append(lambda: cleaned.append(context.rank))
        engine.open()
        engine.start(iter([lambda: context.rank != late or job.now > 0.004]))
        engine.finish()
        assert job.now > 0.004 and not engine.is_open
        engine.group.free()

    cleaned = []
    on_nodes((0,) * 5, run, latency=0)
    assert sorted(cleaned) == [*range(5)]
