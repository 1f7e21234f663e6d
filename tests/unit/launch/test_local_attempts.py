"""`mpidl launch` restarts, signals and kills its ranks at the right times of a simulated clock."""

import errno
import math
import random
from collections import deque
from contextlib import nullcontext
from itertools import pairwise
from signal import SIGHUP, SIGINT, SIGKILL, SIGTERM, SIGUSR1
from types import SimpleNamespace

import pytest

from mpidl.comm.fault import flight
from mpidl.launch import ending
from mpidl.launch.checkpoints import CheckpointTracker
from mpidl.launch.settings import ScriptLaunch
from mpidl.launch.supervisor import local
from mpidl.launch.supervisor.nodes import NodeRendezvous
from mpidl.launch.supervisor.rule import AttemptHistory, AttemptResult, decide_restart

FATES = {
    "bug": ("exception", 3, {}),
    "unreadable": ("exception", 1, {"errno": errno.EACCES}),
    "outage": ("exception", 1, {"is_outage": True}),
    "final": ("exception", 1, {"is_final": True}),
    "timeout": ("killed", 76, {}),
    "crash": ("killed", 139, None),
    "stop": ("stopped", 75, {}),
    "finish": ("finished", 0, None),
}


class Machine:
    """The clock and the lifelines of two ranks. Rank 1 meets a fate; rank 0 hangs if that fails."""

    address = "simulated"
    count = 2

    def __init__(self, folder, patch, fates, seconds=2):
        self.now = 0
        self.events = {}
        self.received = []
        self.starts = []
        self.is_handled = False
        self._folder = folder
        self._fates = iter(fates)
        self._seconds = seconds
        self._signals = deque()
        patch.setattr(local, "time", self)
        patch.setattr(local, "Lifelines", self._begin)
        patch.setattr(local, "_rank_commands", lambda settings, ranks: ranks)
        patch.setattr(local, "_spawn", self._spawn)
        patch.setattr(local, "collect_signals", lambda: nullcontext(self._signals))

    def launch(self, timeout=None, **options):
        settings = ScriptLaunch("train.py", run_dir=str(self._folder), per_node=2, **options)
        CheckpointTracker(self._folder).watch([f"{self._folder}/*.pt"])
        return local.run_locally(settings, NodeRendezvous(), timeout)[0]

    def _begin(self):
        fate, works = next(self._fates)
        rejected = CheckpointTracker(self._folder).latest.rejected
        self.starts.append((self.now, len(list(self._folder.glob("*.pt"))) - len(rejected)))
        job = flight.create_job(self._folder)
        _, self._status, facts = FATES[fate]
        if facts is not None:
            ending.claim(job / ending.NAME, ending.JobEnding(self._status, 1, fate, **facts))
        if works:
            (self._folder / f"{self.now}.pt").write_text("weights")
        return self

    def _spawn(self, rank, environment):
        end = self.now + self._seconds if rank or not self._status else math.inf
        code = -11 if self._status == 139 else self._status
        return SimpleNamespace(
            poll=lambda: code if self.now >= end else None, wait=self.close, kill=self.close
        )

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += 1
        self._signals.extend(self.events.get(self.now, ()))
        assert self.now < 5000

    def send(self, number):
        self.received.append((self.now, number))

    def has_handler(self, number):
        return self.is_handled

    def close(self, *arguments):
        pass

    accept = sleep
    release = close


@pytest.mark.parametrize("seed", range(24))
def test_drawn_attempts_are_followed_by_what_the_rule_says(seed, tmp_path, monkeypatch):
    rng = random.Random(seed)
    names = rng.choices([list(FATES)[seed % 8], "bug"], [2, 1], k=5)
    fates = [("crash", True)] * 2 + [(name, rng.random() < 0.3) for name in names]
    most = rng.choice([1, 5, 6, 6])
    arguments = rng.choice(["--resume", *["{checkpoint}"] * 3])
    machine = Machine(tmp_path, monkeypatch, fates)
    status = machine.launch(max_restarts=most, restart_args=arguments)
    history = AttemptHistory()
    signals = []
    for index, ((start, usable), following) in enumerate(pairwise([*machine.starts, None])):
        fate, works = fates[index]
        truth = AttemptResult(
            *FATES[fate][:2],
            cause=fate,
            has_progressed=works,
            can_fall_back=usable > 1 and fate != "unreadable" and arguments != "--resume",
            is_final=fate == "final",
            is_outage=fate == "outage",
        )
        decision = decide_restart(history, truth, most)
        history = decision.history
        end = start + 2 + (30 if fate == "stop" else 5)
        signals += [(start + 2, SIGTERM), (end, SIGKILL)] * (fate != "finish")
        expected = end + decision.pause, usable + works - decision.falls_back
        assert following == (None if decision.action == "end" else expected)
    assert (status, machine.received) == (truth.status, signals)


@pytest.mark.parametrize(
    ("events", "is_handled", "timeout", "killed"),
    [
        ({3: [SIGTERM, SIGTERM]}, False, None, 33),
        ({3: [SIGHUP]}, True, None, 603),
        ({3: [SIGTERM]}, True, 7, 10),
        ({3: [SIGTERM]}, False, 0, 3),
        ({3: [SIGINT], 700: [SIGINT]}, False, None, 700),
    ],
)
def test_a_canceled_job_gets_its_time_and_no_restart(
    events, is_handled, timeout, killed, tmp_path, monkeypatch
):
    machine = Machine(tmp_path, monkeypatch, [("finish", False)], seconds=900)
    machine.events = {1: [SIGUSR1]} | events
    machine.is_handled = is_handled
    assert machine.launch(timeout, max_restarts=3) == 128 + events[3][0]
    assert machine.received == [(1, SIGUSR1), (3, events[3][0]), (killed, SIGKILL)]


@pytest.mark.parametrize(("number", "status"), [(SIGTERM, 1), (SIGUSR1, 0)])
def test_only_a_cancellation_ends_a_pause(number, status, tmp_path, monkeypatch):
    machine = Machine(tmp_path, monkeypatch, [("outage", False), ("finish", False)])
    machine.events = {9: [number]}
    assert (machine.launch(max_restarts=3), len(machine.starts)) == (status, 2 - status)
