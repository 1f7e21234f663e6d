"""The watchdog thread never acts on a state that the watched rank has already left."""

from __future__ import annotations

import itertools
from types import SimpleNamespace

import pytest

from mpidl.comm import mpi, phases
from mpidl.comm.activity import Activity, CollectiveCall
from mpidl.comm.hangs import link, watchdog

CALL = CollectiveCall("all_reduce")


@pytest.fixture
def watched(context, monkeypatch):
    """Return a watchdog that is not started, and the only activity that it sees."""
    comm = mpi.load().COMM_SELF.Clone()
    activity = Activity(comm, "test")
    monkeypatch.setattr(watchdog, "activities", lambda: [activity])
    monkeypatch.setattr(watchdog, "_tick", 0.01)
    monkeypatch.setattr(watchdog, "_limit", lambda: 0.0)
    yield watchdog.Watchdog(comm), activity
    activity.forget()
    comm.Free()


def test_a_collective_that_ends_at_its_deadline_is_not_reported(watched, monkeypatch):
    thread, activity = watched
    activity.count, activity.in_progress = 1, CALL
    aborts = []

    def limit():  # evaluated just after the watchdog has seen the first collective
        activity.count = 2
        thread._must_end.set()
        return 0.0

    monkeypatch.setattr(thread, "limit", limit)
    monkeypatch.setattr(thread, "_abort", lambda: aborts.append(True))
    thread._poll()
    assert aborts == []


def test_a_late_answer_to_an_earlier_query_is_ignored(watched):
    thread, activity = watched
    thread.rank = 1  # it now queries rank 0, which is this process
    thread._stopped.set()
    assert thread._ask(activity, 1) == {}
    thread._stopped.clear()
    thread._answer()
    activity.count, activity.in_progress = 5, CALL
    assert thread._ask(activity, 1)[0].begun == 5


def test_a_slow_watchdog_misses_no_reply(watched, monkeypatch):
    """An hour passes between any two readings of the clock, and the reply takes several polls."""
    thread, activity = watched
    hours, polls, answer = itertools.count(10**9, 3600), itertools.count(), thread._answer
    monkeypatch.setattr(link, "time", SimpleNamespace(monotonic=lambda: next(hours)))
    monkeypatch.setattr(thread, "_answer", lambda: next(polls) > 3 and answer())
    thread.limit = lambda: 60.0
    assert not any(thread._stalled(activity, 1, CALL) for _ in range(5))
    thread.rank = 1
    assert list(thread._ask(activity, 1)) == [0]


def test_one_rank_at_a_time_holds_the_lease(watched):
    thread, _ = watched
    topic = b"group", False
    assert [rank for rank in range(1, 4096) if thread._grant(topic, rank)] == [1]
    assert thread._grant(topic, 1) and thread._grant((b"other", False), 2)
    thread._elapsed += 60
    assert thread._grant(topic, 2)


def test_no_lease_is_granted_while_a_rank_makes_progress(watched):
    thread, activity = watched
    thread.limit = lambda: 100.0
    phases.note_progress()
    thread._send_progress()
    thread._answer()
    assert not thread._acquire(activity, is_ending=False)
    thread._elapsed += 101
    assert thread._acquire(activity, is_ending=False)


def test_coordinators_are_few_and_far_apart():
    assert watchdog.list_coordinators(1) == [0] and watchdog.list_coordinators(2) == [0, 1]
    coordinators = watchdog.list_coordinators(4096)
    assert coordinators[0] == 0 and len({rank // 256 for rank in coordinators}) == 13


@pytest.mark.ci
def test_overlapping_exchanges_leave_no_call_in_progress(watched):
    _, activity = watched
    calls = [
        activity.exchanging(0, CollectiveCall(what, None, "", "")) for what in ("send", "recv")
    ]
    for call in calls:
        call.__enter__()
    calls.append(activity.during("barrier"))
    calls[0].__exit__(None, None, None)
    assert (activity.call.what, activity.peer) == ("recv", 0)
    calls[2].__enter__()
    calls[1].__exit__(None, None, None)
    assert (activity.call.what, activity.peer) == ("barrier", None)
    calls[2].__exit__(None, None, None)
    assert activity.in_progress is None
