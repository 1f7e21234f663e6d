"""The supervisor of a submitted job: its deadlines, its state, and the fallback."""

import signal
from collections import deque

import msgspec
import pytest

from mpidl.checkpoint.retention import checkpoint_path, list_checkpoints
from mpidl.cluster import allocation
from mpidl.cluster.allocation import AllocationClock, AllocationOptions, SubmittedJob
from mpidl.cluster.schedulers.slurm import Slurm, parse_allocation
from mpidl.launch.supervisor.notes import JobNotes
from mpidl.launch.supervisor.rule import MAX_IDLE, AttemptHistory


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def options(code="", scheduler="pbs", notice=120, **more):
    return AllocationOptions(scheduler, "srun", "job", notice, ":", ["sh", "-c", code], **more)


@pytest.mark.parametrize(
    ("number", "state", "expected"),
    [
        (signal.SIGUSR1, "RUNNING PreemptTime=None EndTime=1150", (110, False, False)),
        (signal.SIGUSR1, "RUNNING PreemptTime=1000 EndTime=1020", (16, True, False)),
        (signal.SIGTERM, "COMPLETING PreemptTime=1000 EndTime=1000", (0.5, True, False)),
        (signal.SIGTERM, "COMPLETING PreemptTime=990 EndTime=1000", (30, False, True)),
        (signal.SIGTERM, "COMPLETING EndTime=1000", (30, False, True)),
        (signal.SIGTERM, "RUNNING PreemptTime=990 EndTime=1020", (30, False, True)),
        (signal.SIGINT, "", (30, False, True)),
    ],
)
def test_a_preemption_is_told_from_scancel(number, state, expected, monkeypatch):
    answer = parse_allocation(f"JobId=1 JobState={state}", 1000)
    monkeypatch.setattr(Slurm, "inspect_allocation", lambda *_: answer)
    monkeypatch.setattr(allocation, "SUSPENDED_SECONDS", 0)  # stops the time
    clock = AllocationClock(options(scheduler="slurm"), deque([number]))
    clock.tick()
    assert (clock.deadline, clock.is_preempted, clock.is_canceled) == expected


def test_ranks_that_ignore_all_signals_do_not_delay_the_requeue(monkeypatch):
    monkeypatch.setattr(allocation, "POLL_SECONDS", 0.02)
    stuck = options("trap '' TERM USR1; exec sleep 600", notice=1, seconds=1)
    assert SubmittedJob(stuck, deque()).run() == (75, "time limit")


@pytest.mark.parametrize(("progress", "status"), [("", 76), ("chunk", 0)])
def test_an_attempt_that_has_died_with_its_supervisor_counts(progress, status):
    state = allocation.SupervisorState(AttemptHistory(9, MAX_IDLE - 1), running_from="")
    JobNotes("job").write("attempts", msgspec.json.encode(state).decode())
    JobNotes("job").write("progress", progress)
    assert SubmittedJob(options("echo {}"), deque()).run() == (status, "")


def test_a_lost_attempt_counts_toward_the_limit_of_later_ones(tmp_path):
    state = allocation.SupervisorState(AttemptHistory(9, MAX_IDLE - 3), running_from="chunk")
    JobNotes("job").write("attempts", msgspec.json.encode(state).decode())
    JobNotes("job").write("progress", "chunk")
    assert SubmittedJob(options("echo >>starts; exit 137"), deque()).run() == (137, "")
    assert len((tmp_path / "starts").read_text()) == 2


@pytest.mark.parametrize("helps", [True, False])
def test_the_newest_checkpoint_stays_aside_only_if_that_helps(helps, tmp_path):
    newest = checkpoint_path(tmp_path, 2)
    for path in checkpoint_path(tmp_path, 1), newest:
        path.touch()
    code = (
        f"echo >>starts; echo 2 {newest} >job.saved; [ ! -e {newest} ] && echo && exit {1 - helps}"
    )
    assert SubmittedJob(options(code), deque()).run() == (1 - helps, "")
    assert len((tmp_path / "starts").read_text()) == 3 and len(list(tmp_path.glob("step-*"))) == 2
    assert (newest in list_checkpoints(tmp_path)) != helps


def run_script(code, **more):
    job = options(code, run="run", **{"rank_command": "launch"} | more)
    return SubmittedJob(job, deque()).run()


@pytest.mark.parametrize("probes", [[], ["true", "true"]])
@pytest.mark.parametrize(("srun", "status"), [(0, 76), (137, 137), (143, 137), (16, 16)])
def test_a_script_that_srun_has_not_started_is_tried_again(probes, srun, status, tmp_path):
    assert run_script(f"echo >>starts; exit {srun}", probes=probes) == (status, "")
    assert len((tmp_path / "starts").read_text()) == MAX_IDLE


@pytest.mark.parametrize("number", [signal.SIGSEGV, signal.SIGILL, signal.SIGABRT])
def test_a_crash_at_the_start_is_not_blamed_on_srun(number, capsys):
    assert run_script(f"exit {128 + number}") == (128 + number, "")
    log = capsys.readouterr().err
    assert signal.strsignal(number) in log and "srun" not in log


@pytest.mark.parametrize(
    ("code", "more", "status"),
    [(": >job.leader", {}, 137), (":", {"wrapper": "container"}, 137), (":", {}, 1)],
)
def test_other_failures_of_a_script_without_checkpoints_end_the_job(code, more, status, tmp_path):
    assert run_script(f"{code}; echo >>starts; exit {status}", **more) == (status, "")
    assert len((tmp_path / "starts").read_text()) == 1


@pytest.mark.parametrize(
    ("code", "more"),
    [
        (": >job.leader", {}),  # the script ends with os._exit
        (": >job.end", {}),
        ("rm job.request", {}),  # as if the notes could not be written
        (":", {"rank_command": ""}),
        (":", {"wrapper": "container"}),
    ],
)
def test_a_script_that_may_have_run_is_not_repeated(code, more, capsys):
    assert run_script(code, **more) == (0, "")
    assert ("no rank has reported" in capsys.readouterr().err) == ("wrapper" in more)


def test_a_script_is_not_repeated_if_the_disk_has_filled_up(tmp_path, monkeypatch, capsys):
    write = JobNotes.write
    is_full = (tmp_path / "full").exists
    monkeypatch.setattr(JobNotes, "write", lambda *args: OSError() if is_full() else write(*args))
    assert run_script(": >full") == (0, "")
    assert "no rank has reported" in capsys.readouterr().err
