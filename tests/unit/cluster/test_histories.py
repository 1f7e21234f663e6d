"""Seeded histories in which each command of SLURM succeeds, is refused, or gets no answer."""

import random
import shlex
import subprocess
import time
from collections import Counter
from pathlib import Path

import pytest

from mpidl.cli.jobs import JobsCommand
from mpidl.cluster import jobs, submit
from mpidl.cluster.records import load_records
from mpidl.cluster.schedulers import JobRequest, base
from mpidl.cluster.schedulers.slurm import Slurm
from mpidl.cluster.sizing import JobOptions
from mpidl.errors import MpidlError
from tests.paths import ROOT

MODEL = Path(__file__).with_name("controller.sh")
FATES = ("succeed", "refuse", "before", "after", "down")


def run_in_model(code):
    script = Path("accepted").read_text() if Path("accepted").exists() else ""
    text = f"source {shlex.quote(str(MODEL))}; SCRIPT={shlex.quote(script)}\n{code}"
    return subprocess.run(["bash", "-c", text], capture_output=True, text=True, check=False)


def answer(command, *_):
    if command[0] == "sbatch" and not read_queue():
        Path("accepted").write_text(command[-1])
    return run_in_model(shlex.join(command))


def read_queue():
    return Path("queue").read_text().split()[1::2]


def set_first_job(before, after):
    first, rest = Path("queue").read_text().split("\n", 1)
    Path("queue").write_text(f"{first.replace(before, after)}\n{rest}")


def repeat_until_queued(rng, command):
    """Be a user who repeats a command, also once after it has taken effect."""
    was_queued = False
    while not was_queued:
        was_queued = "PENDING" in read_queue()
        Path("fates").write_text(" ".join(rng.choices(FATES, (5, 1, 1, 1, 1), k=4)))
        try:
            command()
        except MpidlError as error:
            remedy = error.remedy
        else:
            assert read_queue().count("PENDING") == 1
            return
        assert remedy and read_queue().count("PENDING") <= 1


def run_history(rng):
    task = rng.choice(["", "0"])
    wish = JobOptions("job", sweep=[{}] if task else ())
    outputs = rng.choice([(), ("run",)])
    request = JobRequest("job", array=bool(task))

    def submit_job():
        submission = submit.new_submission(wish, Slurm(), outputs)
        jobs.check_alone(submission)
        submit.submit(submit.PlannedJob(Slurm(), request, submission, "#!/bin/bash\n"), wish)

    Path("queue").touch()
    repeat_until_queued(rng, submit_job)
    (record,) = [one for one in load_records() if one.script == Path("accepted").read_text()]
    record.notes(task).create_folder()
    set_first_job("PENDING", "RUNNING")
    fates = rng.choice([[], ["refuse", "succeed"]]) + rng.choices(FATES, k=rng.randint(1, 12))
    Path("fates").write_text(" ".join(fates))
    state = shlex.quote(record.state)
    ended = run_in_model(
        f"SLURM_JOB_ID=11 SLURM_ARRAY_JOB_ID=11 task={task} state={state} notes={state}\n"
        f"can_resume=yes\n{Slurm().again(shlex.quote(record.script), request)}\nexit 75"
    )
    set_first_job("RUNNING", "FAILED")
    outcome = ended.returncode, *read_queue()
    if ended.returncode:
        name = "11_0" if task else "11"
        assert f"mpidl jobs {name} --continue" in ended.stderr.splitlines()[-1]
        repeat_until_queued(rng, JobsCommand(job=name, resume=True).run)
    assert read_queue().count("PENDING") == 1
    Path("fates").write_text("succeed")
    assert [status.state.phase for status in jobs.find_statuses(load_records())] == ["waiting"]
    return outcome


def run_histories(count, tmp_path, monkeypatch):
    monkeypatch.setattr(base, "answer", answer)
    monkeypatch.setattr(time, "sleep", lambda seconds: None)
    monkeypatch.setenv("MPIDL_JOBS", "a b")
    outcomes = Counter()
    for seed in range(count):
        (tmp_path / str(seed)).mkdir()
        monkeypatch.chdir(tmp_path / str(seed))
        outcomes[run_history(random.Random(seed))] += 1
    return outcomes


@pytest.mark.ci
def test_a_sample_of_histories(tmp_path, monkeypatch):
    assert len(run_histories(25, tmp_path, monkeypatch)) >= 3


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_no_run_is_lost_or_duplicated(tmp_path, monkeypatch):
    outcomes = run_histories(1000, tmp_path, monkeypatch)
    print(outcomes)
    assert len(outcomes) == 5  # requeued or replaced, each with or without an answer; or neither


@pytest.mark.ci
@pytest.mark.parametrize(("phase", "result"), [("RUNNING", "PENDING"), ("CANCELLED", "CANCELLED")])
def test_a_retry_revives_no_canceled_job(phase, result, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("queue").write_text(f"11 {phase}\n")
    Path("fates").write_text("down " * 25 + "succeed")
    run_in_model(f"SLURM_JOB_ID=11 seconds_left=100\n{Slurm().again('job.sh', JobRequest('job'))}")
    assert read_queue() == [result]


@pytest.mark.parametrize("name", ["train", "plume"])
@pytest.mark.parametrize(("last", "result"), [("succeed", "PENDING"), ("refuse", "RUNNING")])
def test_the_examples_ask_until_they_get_an_answer(name, last, result, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data/heat").mkdir(parents=True)
    Path("queue").write_text("11 RUNNING\n")
    Path("fates").write_text(f"down before {last}")
    script = (ROOT / f"examples/toolkit/{name}.sbatch").read_text()
    ended = run_in_model(f"SLURM_JOB_ID=11; mpirun() {{ return 75; }}\n{script}")
    assert read_queue() == [result] and f"sbatch {name}.sbatch" in ended.stdout


def test_a_sample_script_never_requeues_the_task_that_has_submitted_it(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("queue").write_text("11 RUNNING\n")
    Path("fates").write_text("succeed")
    again = Slurm().again("train.sbatch", JobRequest("job"))
    run_in_model(f"SLURM_JOB_ID=11 SLURM_ARRAY_JOB_ID=7 task=3\n{again}")
    assert Path("queue").read_text() == "11 PENDING\n"
