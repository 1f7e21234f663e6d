"""An inquiry proves a deadlock from the calls that the ranks have begun, and never from time."""

import math
import pkgutil
import threading
import weakref

import pytest
from msgspec.structs import replace

from mpidl.comm.hangs import stacks
from mpidl.comm.hangs.deadlocks import find_deadlocked
from mpidl.comm.hangs.inquiry import WaitInquiry
from mpidl.comm.hangs.waits import (
    EVERY_RANK,
    NO_RANK,
    CallKind,
    PendingCall,
    RankWaits,
    describe_waits,
)
from tests.jobs.helpers import wait_until


def waiting(group, begun, *, size=2, seconds=40.0, sent=0, **fields):
    """Return a rank that is in its latest call of `group`, after `begun` calls of b"a" and b"b"."""
    counts = dict(zip((b"a", b"b"), begun, strict=True))
    members = (2**size - 1).to_bytes(size, "little")
    call = PendingCall(group, members, "f", seconds, CallKind.COLLECTIVE, counts[group], EVERY_RANK)
    rank = RankWaits(f"{group.decode()}.py:1", "f", True, calls=[[replace(call, **fields)]])
    return replace(rank, collectives=counts, messages={b"a": {"sent": sent}})


IN_A, IN_B = waiting(b"a", (1, 0)), waiting(b"b", (0, 1))
RECEIVE = waiting(b"a", (1, 0), kind=CallKind.MESSAGE, members=b"\2", needs=1, counter="sent")
# Two ranks, and whether their deadlock is probable (1) or proven (2)
CASES = {
    "crossed": (IN_A, IN_B, 2),
    "one call": (IN_A, IN_A, 0),
    "in flight": (IN_A, waiting(b"b", (1, 1)), 0),
    "own code": (IN_A, replace(IN_B, is_waiting=False), 0),
    "running thread": (IN_A, replace(IN_B, running_threads=["solver"]), 1),
    "thread in flight": (replace(IN_A, calls=IN_A.calls + waiting(b"b", (1, 0)).calls), IN_B, 0),
    "third rank": (waiting(b"a", (1, 0), size=3), IN_B, 0),
    "buffered": (waiting(b"a", (1, 0), needs=NO_RANK), IN_B, 1),
    "root": (waiting(b"a", (1, 0), needs=0), IN_B, 1),
    "unknown call": (waiting(b"a", (1, 0), kind=CallKind.UNKNOWN), IN_B, 0),
    "unknown group": (IN_A, replace(IN_B, collectives={b"b": 1}), 0),
    "first meeting": (
        waiting(b"a", (1, 0), kind=CallKind.MEETING),
        replace(IN_B, collectives={}),
        2,
    ),
    "arguments": (*(waiting(b"a", (1, 0), signature={"size": n}) for n in "12"), 2),
    "algorithms": (*(waiting(b"a", (1, 0), algorithm=name) for name in ("ring", "auto")), 1),
    "unsent": (RECEIVE, IN_B, 2),
    "sent": (RECEIVE, waiting(b"b", (0, 1), sent=1), 0),
}


@pytest.mark.parametrize("case", CASES)
def test_only_unmatched_calls_are_deadlocked(case):
    *ranks, certainty = CASES[case]
    for level in (1, 2):
        deadlocked = find_deadlocked(dict(enumerate(ranks)), needs_proof=level == 2)
        assert deadlocked == ([0, 1] if certainty >= level else [])


def inquiry_of(replies):
    return WaitInquiry(len(replies), lambda: 0.0, lambda: replies)


def test_a_proof_needs_two_equal_inquiries_and_lists_equal_ranks_together():
    replies = dict.fromkeys(range(1024), waiting(b"a", (2, 0), size=1024))
    inquiry = inquiry_of(replies)
    for begun in (0, 1):
        replies[7] = waiting(b"b", (begun, 1), size=1024)
        assert not inquiry.run(math.inf)
    lines = inquiry.run(math.inf).splitlines()[1:-1]
    assert lines == ["  ranks 0-6, 8-1023 wait in f, at a.py:1", "  rank 7 waits in f, at b.py:1"]


@pytest.mark.parametrize(
    ("other", "quiet", "reported"),
    [(replace(IN_B, running_threads=["solver"]), 31, 34), (RankWaits("b.py:1"), 299, 301)],
)
def test_a_wait_without_proof_is_reported_late_and_once(other, quiet, reported, capsys):
    replies = {0: IN_A, 1: other}
    inquiry = inquiry_of(replies)
    for seconds, count in ((quiet, 0), (reported, 1)):
        replies[0] = waiting(b"a", (1, 0), seconds=seconds)
        assert not any(inquiry.run(math.inf) for _ in range(3))
        assert capsys.readouterr().err.count("b.py:1") == count


def test_inquiries_become_rare():
    now, due = [0], []
    inquiry = WaitInquiry(0, lambda: now[0], dict)
    for now[0] in range(1000):
        inquiry.observe([(b"a", 1)])
        due += now * inquiry.take_due([(b"a", 1)])
    assert due == [25, 50, 100, 200, 300, 600]


@pytest.mark.parametrize(("timeout", "state"), [(None, "JOINING"), (500, "IN_PROGRAM")])
def test_a_join_with_a_timeout_can_end_by_itself(timeout, state):
    done = threading.Event()
    first = threading.Thread(target=done.wait, daemon=True)
    second = threading.Thread(target=first.join, args=[timeout], daemon=True)
    first.start(), second.start()
    wait_until(lambda: stacks.read_stacks()[second.ident].innermost.startswith(("join", "_wait_")))
    actual = stacks.read_stacks()[second.ident].state.name
    done.set(), second.join()
    assert actual == state


@pytest.mark.ci
def test_the_listed_functions_exist():
    pytest.importorskip("torch"), pytest.importorskip("tqdm")
    for name in (*stacks.PASSIVE_FUNCTIONS, *stacks.IDLE_FUNCTIONS, stacks.EXIT_FUNCTION):
        function = pkgutil.resolve_name(name)
        assert f"{function.__module__}:{function.__qualname__}" == name


def test_a_reply_keeps_no_variable_of_the_program_alive():
    def solve():
        field = threading.Event()
        thread = threading.Thread(target=describe_waits, args=[{}])
        thread.start(), thread.join()
        return weakref.ref(field)

    assert solve()() is None
