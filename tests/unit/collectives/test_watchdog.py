"""The watchdog thread never acts on a state that the watched rank has already left."""

from __future__ import annotations

import pytest

from mpidl.collectives import watchdog
from mpidl.comm import mpi
from mpidl.comm.activity import Activity, CollectiveCall

CALL = CollectiveCall("all_reduce")


@pytest.fixture
def watched(context, monkeypatch):
    """Return a watchdog that is not started, and the only activity that it sees."""
    comm = mpi.load().COMM_SELF.Clone()
    activity = Activity(comm, "test")
    monkeypatch.setattr(watchdog, "activities", lambda: [activity])
    yield watchdog.Watchdog(comm, 0.01, lambda: 0.0), activity
    activity.forget()
    comm.Free()


def test_a_collective_that_ends_at_its_deadline_is_not_reported(watched, monkeypatch):
    thread, activity = watched
    activity.count, activity.in_progress = 1, CALL
    aborts = []

    def limit():  # evaluated just after the watchdog has seen the first collective
        activity.count = 2
        thread._stopped.set()
        return 0.0

    monkeypatch.setattr(thread, "limit", limit)
    monkeypatch.setattr(thread, "_abort", lambda: aborts.append(True))
    thread._poll()
    assert aborts == []


def test_a_late_answer_to_an_earlier_query_is_ignored(watched):
    thread, activity = watched
    thread.rank = 1  # it now queries rank 0, which is this process
    thread._stopped.set()
    assert thread._ask(activity) == {}
    thread._stopped.clear()
    thread._answer()
    activity.count, activity.in_progress = 5, CALL
    assert thread._ask(activity)[0].begun == 5
