"""Who ended or held up a job, from the records of its ranks."""

from __future__ import annotations

import signal
from dataclasses import replace
from typing import Any

import pytest

from mpidl.comm.fault.diagnosis import Verdict, diagnose, state
from mpidl.comm.fault.flight import Collective, Event, Flight
from mpidl.comm.phases import ALL_ARRIVED

NOW = 1000.0
TERM = (int(signal.SIGTERM),)


def rank(number: int, phase: str = "reduce", step: int = 9, **more: Any) -> Flight:
    """A rank that began a phase 10 s ago and has lived to the end."""
    made = Flight(number, 4, f"node{number}", 1, 900.0, NOW, (Event(NOW - 10, step, phase),))
    return replace(made, **more)


def waiting(number: int, **more: Any) -> Flight:
    call = Collective("all_reduce", "running", NOW - 10, nbytes=40, peer=2)
    return rank(number, collectives=(call,), **more)


def verdict(flights: list[Flight], **more: Any) -> Verdict:
    return diagnose(flights, **more)


def test_the_rank_without_a_last_word_was_killed() -> None:
    flights = [waiting(each, signals=TERM) for each in (0, 1, 3)]
    found = verdict([*flights, rank(2, "backward")])
    assert (found.what, found.ranks, found.phase, found.step) == ("killed", (2,), "backward", 9)
    assert found.nodes == ("node2",) and "ranks 0, 1, 3" in found.sentence
    assert all(term in state(flights[0], found) for term in ("all_reduce", "40 B", "rank 2"))


@pytest.mark.parametrize(
    "first",
    [{}, {"signals": TERM}, {"end": "error", "reason": "BrokenPipeError", "ended": NOW}],
    ids=["killed", "terminated", "without mpirun"],
)
def test_only_the_lost_node_is_blamed(first: dict[str, Any]) -> None:
    """The batch system ends the healthy nodes later, one after another, and not always gently."""
    lost = [rank(each, node="lost", alive=NOW - 30, events=()) for each in (2, 3)]
    found = verdict([waiting(0, **first), waiting(1, alive=NOW - 9), *lost])
    assert (found.what, found.ranks, found.nodes) == ("killed", (2, 3), ("lost",))


def test_the_first_of_several_errors_is_named():
    ends = {0: NOW, 1: NOW - 2, 2: NOW - 1}
    found = verdict(
        [rank(n, end="error", reason=f"E{n}", ended=at, causes=(n,)) for n, at in ends.items()]
    )
    assert found.ranks == (1,) and "E1" in found.sentence


def test_lost_ranks_are_the_cause_of_the_errors_of_others() -> None:
    lost = {"end": "error", "reason": "Exception: MPI_ERR_PROC_FAILED", "ended": NOW}
    found = verdict([rank(0, causes=(0,), **lost), rank(1, causes=(1,), **lost), rank(3)])
    assert (found.what, found.ranks) == ("killed", (3,))


def test_ranks_that_cannot_print_any_more_were_ended_from_outside() -> None:
    """scancel ends mpirun first, and with it the pipes of its ranks."""
    piped = {"end": "error", "reason": "BrokenPipeError: [Errno 32] Broken pipe", "ended": NOW}
    found = verdict([rank(0, causes=(0,), **piped), rank(1, signals=TERM)])
    assert found.what == "ended" and "scancel" in found.sentence


@pytest.mark.parametrize(("alive", "what"), [(NOW, "hung"), (NOW - 9, "frozen")])
def test_the_watchdog_knows_who_is_missing(alive: float, what: str) -> None:
    reporter = waiting(0, end="watchdog", ended=NOW, causes=(2,), reason="...")
    absent = rank(2, "evaluate", alive=alive)
    # which runs again, since the launcher lets it, before it ends it
    absent = replace(absent, events=(*absent.events, Event(NOW + 1, 10, "read")))
    found = verdict([reporter, waiting(1, signals=TERM), absent, waiting(3)])
    assert (found.what, found.ranks, found.phase) == (what, (2,), "evaluate")


@pytest.mark.parametrize("skew", [-0.5, -0.03, 0.0, 0.5])
@pytest.mark.parametrize("has_heartbeat", [False, True])
@pytest.mark.parametrize(
    "end",
    [
        {"end": "watchdog", "ended": NOW, "causes": (2,), "reason": "..."},
        {"end": "watchdog", "ended": NOW, "reason": "the other ranks cannot be asked"},
        {"signals": TERM},
    ],
    ids=["named", "not named", "time limit"],
)
def test_a_stopped_rank_is_reported_where_it_stopped(end, has_heartbeat, skew):
    # The launcher continues the rank before ending it, and the ranks' clocks differ.
    resumed = NOW + 0.02 + skew
    events = Event(NOW - 10, 9, "backward"), Event(resumed, 9, "reduce")
    stopped = rank(2, events=events, alive=NOW - 10, signals=TERM)
    if has_heartbeat:
        stopped = replace(stopped, alive=resumed, frozen=(NOW - 10, resumed))
    found = verdict([waiting(0, **end), stopped])
    assert (found.what, found.ranks, found.phase) == ("frozen", (2,), "backward")


def test_ranks_that_wait_for_each_other_have_no_network() -> None:
    reporter = waiting(0, end="watchdog", ended=NOW, causes=(1,), reason="...")
    found = verdict([reporter, waiting(1)])
    assert (found.what, found.ranks, found.nodes) == ("network", (1,), ("node1",))


@pytest.mark.parametrize(
    ("reason", "other", "what", "ranks"),
    [
        (ALL_ARRIVED, waiting(1), "network", (0, 1)),
        (ALL_ARRIVED, waiting(1, signals=TERM), "network", (0, 1)),
        ("this is a deadlock", waiting(1, signals=TERM), "hung", (0, 1)),
        ("the other ranks cannot be asked", rank(1, "read"), "hung", (1,)),
        ("the other ranks cannot be asked", waiting(1, alive=NOW - 30), "frozen", (1,)),
    ],
    ids=["aborted", "terminated", "deadlock", "absent", "frozen"],
)
def test_a_timeout_without_names_is_not_blamed_on_the_scheduler(reason, other, what, ranks):
    found = verdict([waiting(0, end="watchdog", ended=NOW, reason=reason), other])
    assert (found.what, found.ranks) == (what, ranks)


def test_a_message_of_a_rank_that_has_gone_on_was_lost() -> None:
    reporter = waiting(0, end="watchdog", ended=NOW, causes=(1,), reason="...")
    call = reporter.collectives[0]
    done = replace(call, state="done", ended=NOW - 9)
    following = replace(call, what="barrier", begun=NOW - 9)
    assert verdict([reporter, rank(1, collectives=(done, following))]).what == "network"
    twice = replace(reporter, collectives=(done, call))  # the other is not in the second one
    assert verdict([twice, rank(1, collectives=(done,))]).what == "hung"


@pytest.mark.parametrize(
    ("name", "has_entered", "what"),
    [
        ("all_reduce (sum), gradients", True, "network"),
        ("Allreduce", True, "network"),
        ("all_reduce (sum), gradients", False, "hung"),
        ("ShardWriter (commit)", True, "hung"),
    ],
)
def test_a_rank_falls_behind_if_its_last_message_is_lost(name, has_entered, what) -> None:
    call = Collective(name, "running", NOW - 10, nbytes=40)
    ahead = replace(call, state="done", ended=NOW - 9), replace(call, what="barrier")
    reporter = rank(0, collectives=ahead, end="watchdog", ended=NOW, causes=(1,), reason="...")
    third = rank(2, collectives=ahead if has_entered else ())
    found = verdict([reporter, rank(1, collectives=(call,)), third])
    assert (found.what, found.ranks) == (what, (1,))


def test_a_hang_is_seen_while_it_lasts() -> None:
    found = verdict([waiting(0), waiting(1), rank(2, "read"), waiting(3)], runs=True)
    assert (found.what, found.ranks, found.phase) == ("awaited", (2,), "read")
    assert "rank 2 on node2" in found.sentence and not found.nodes
    assert verdict([waiting(0), waiting(1), rank(2, "read"), waiting(3)]).what == "hung"
    stopped = rank(2, "read", alive=NOW - 9)
    found = verdict([waiting(0), waiting(1), stopped, waiting(3)], runs=True)
    assert (found.what, found.ranks) == ("frozen", (2,))


def test_a_job_that_runs_is_left_alone() -> None:
    flights = [rank(each, events=(Event(NOW - 0.1, 9, "read"),)) for each in range(4)]
    assert verdict(flights, runs=True).what == "running"
    assert verdict(flights).what == "killed"
    ended = [replace(flight, signals=TERM) for flight in flights]
    assert verdict(ended).what == "ended" and verdict(ended).ranks == ()


def test_an_error_is_of_the_phase_in_which_it_came() -> None:
    raised = rank(1, end="error", ended=NOW, causes=(1,), reason="DataError: is damaged")
    events = (Event(NOW - 2, 9, "read"), Event(NOW - 1, 9, "reduce"))
    found = verdict([replace(raised, events=events), waiting(0, signals=TERM)])
    assert (found.what, found.ranks, found.phase) == ("error", (1,), "read")
    assert "is damaged" in found.sentence


@pytest.mark.parametrize("end", ["finished", "stopped"])
def test_a_good_end_is_said(end: str) -> None:
    assert verdict([rank(each, end=end) for each in range(4)]).what == end
