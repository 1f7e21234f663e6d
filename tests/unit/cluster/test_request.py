"""Ranks check their job against its request, and learn of the time limit without a signal."""

from __future__ import annotations

import shlex
import sys
import threading
from collections import Counter, deque
from pathlib import Path

import pytest

from mpidl.cluster import allocation
from mpidl.cluster.allocation import AllocationClock, AllocationOptions, SubmittedJob
from mpidl.cluster.schedulers.base import AllocationState
from mpidl.cluster.schedulers.slurm import Slurm
from mpidl.launch.process import warning
from mpidl.launch.supervisor.notes import JobNotes
from tests.support.cluster.slurm import until

RANK = f"{shlex.quote(sys.executable)} -m mpidl launch --run-dir=run --job-notes=job train.py"
# Both the script and a forked worker have a handler.
WARNED = """
import os, signal, sys, time
calls = []
signal.signal(signal.SIGUSR1, lambda *_: calls.append(1))
if worker := os.fork():
    open("job.warning", "w").close()
while not calls:
    time.sleep(0.05)
time.sleep(1)
os.write(1, f"calls: {len(calls)}\\n".encode())
os.wait() if worker else os._exit(0)
sys.exit(75)
"""


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def supervise(script, code=RANK, **request):
    Path("train.py").write_text(script)
    common = "pbs", "unknown", "job", 120, "touch signaled", ["sh", "-c", code]
    options = AllocationOptions(*common, run="run", rank_command="launch", **request)
    return SubmittedJob(options, deque()).run()


def test_each_handler_runs_once_without_a_signal_from_outside(capfd):
    assert supervise(WARNED) == (75, "time limit")
    assert capfd.readouterr().out == 2 * "calls: 1\n" and not Path("signaled").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    "call",
    [
        "os.execv(sys.executable, [sys.executable, 'inner.py'])",
        "os.execlp('sh', 'sh', '-c', '\"$0\" inner.py; exit', sys.executable)",
    ],
    ids=["python", "shell"],
)
def test_the_warning_reaches_a_script_after_exec(call, capfd):
    Path("inner.py").write_text(WARNED)
    supervise(f"import os, sys; {call}")
    assert capfd.readouterr().out == 2 * "calls: 1\n" and not Path("signaled").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("wrapper", "expected"),
    [
        ('MPIDL_WATCHDOG=900 exec "$@"', "900"),
        ('exec env -i "$@"', "600"),
        (f'shift; exec {shlex.quote(sys.executable)} "$@"', "600"),
    ],
    ids=["sets", "clears", "replaces python"],
)
def test_variables_pass_a_wrapper_unless_it_sets_them(wrapper, expected, monkeypatch, capfd):
    monkeypatch.setenv("MPIDL_WATCHDOG", "600")
    Path("wrapper.sh").write_text(wrapper)
    Path("train.py").write_text(
        "import os, sys; print(os.environ['MPIDL_WATCHDOG'], *sys.argv[1:])"
    )
    rank = shlex.split(RANK.replace("train.py", "-- train.py a"))
    common = "pbs", "unknown", "job", 120, ":", ["sh", "wrapper.sh", *rank]
    options = AllocationOptions(*common, run="run", rank_command="launch", rank_words=len(rank))
    assert SubmittedJob(options, deque()).run() == (0, "")
    assert capfd.readouterr().out == f"{expected} a\n"


def test_independent_copies_do_not_train(capfd):
    code = f"{RANK} & a=$!; {RANK} & trap 'kill $a $!' TERM; wait"
    assert supervise("open('trained', 'w')", code, ranks=2, wrapper="launcher") == (1, "")
    assert "one job" in capfd.readouterr().err and not Path("trained").exists()


@pytest.mark.slow
def test_a_wrapper_may_repeat_the_command():
    assert supervise("", f"{RANK}; {RANK}", wrapper="launcher") == (0, "")


@pytest.mark.ci
def test_fewer_ranks_than_requested_are_a_warning(capfd):
    assert supervise("", ranks=4, nodes=2) == (0, "")
    assert "4 rank(s) on 2 node(s)" in capfd.readouterr().err


def test_one_rank_of_a_node_polls_for_all(monkeypatch, tmp_path):
    reads = Counter()

    class CountedNotes(JobNotes):
        def read(self, kind):
            reads[threading.get_ident()] += 1
            return super().read(kind)

    monkeypatch.setattr(warning, "POLL_SECONDS", 0.01)
    notes = CountedNotes("job")
    watches = [warning.WarningWatch(notes, str(tmp_path), 1) for _ in range(32)]
    threads = [threading.Thread(target=watch.wait, daemon=True) for watch in watches]
    for thread in threads:
        thread.start()
    until(lambda: max(reads.copy().values(), default=0) > 50, "a rank polls")
    notes.write("limit")
    for thread in threads:
        thread.join()
    assert sum(count > 25 for count in reads.values()) == 1


@pytest.mark.parametrize(
    ("command", "remaining", "has_notice"),
    [("train", 100, True), ("train", 4000, False), ("", 100, False)],
    ids=["due", "extended", "batch script of 0.7.0"],
)
def test_the_supervisor_keeps_the_time(command, remaining, has_notice, monkeypatch):
    answers = iter([AllocationState(remaining=1000), AllocationState(remaining=remaining)])
    monkeypatch.setattr(Slurm, "inspect_allocation", lambda *_: next(answers))
    monkeypatch.setattr(allocation, "SUSPENDED_SECONDS", 0)  # stops the time
    options = AllocationOptions("slurm", "srun", "job", 120, ":", [], rank_command=command)
    clock = AllocationClock(options, deque())
    clock.read_end_time()
    clock.now = 900
    clock.tick()
    assert clock.has_notice == has_notice
