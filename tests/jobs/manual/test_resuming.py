"""docs/reference/checkpoints.md."""

from __future__ import annotations

import json

import pytest

from mpidl import checkpoint as ckpt
from tests.jobs.helpers import epochs_done, has_line, resumed_step
from tests.jobs.manual import inputs
from tests.jobs.manual.clone import make_clone
from tests.jobs.manual.pages import checks

PAGE = "docs/reference/checkpoints.md"
KILLED = 128 + 9


def recoveries(run):
    records = map(json.loads, (run / "metrics.jsonl").read_text().splitlines())
    return [record for record in records if record["kind"] == "recovery"]


def last_step(run):
    return ckpt.step_in_name(ckpt.list_checkpoints(run / "checkpoints")[0])


@checks(PAGE, commands="mpidl why")
def test_resume(terminal, commands):
    inputs.prepare_run(terminal)
    terminal.prepare("train run.toml --set train.max_steps=30")
    assert resumed_step(terminal.run_pooled(commands)) == 30
    assert last_step(terminal.folder / "runs/mine") == 40


@pytest.mark.slow
def test_second_job_is_rejected(terminal):
    inputs.prepare_run(terminal, epochs=100_000)
    first = terminal.start("SLURM_JOB_ID=4711 mpidl train run.toml")
    first.wait_for(lambda: " loss " in first.output)
    output = terminal.run("mpidl train run.toml --overwrite", status=1)
    assert has_line(output, "locked", "job 4711")
    assert first.popen.poll() is None


@checks(PAGE, command="kill:2@step=50", shown="ended without a message")
def test_killed_job_is_explained_and_resumes(terminal, command, shown):
    # The kill could interrupt a background write of step 40.
    inputs.prepare_run(terminal, epochs=3, more='checkpoint.mode = "sync"')
    assert "SIMULATED FAULT" in terminal.run(command, status=KILLED)
    terminal.assert_shown(shown, terminal.run("mpidl why runs/mine"))
    assert resumed_step(terminal.run(command)) == 40
    assert (terminal.folder / "runs/mine/simulated-faults-2.txt").is_file()
    assert last_step(terminal.folder / "runs/mine") == 60


@pytest.mark.slow
@checks(PAGE, plain="ulfm -n 4 mpidl train run.toml\n", faults="kill:0@", shown="lost rank 2")
def test_fault_tolerance(terminal, plain, faults, shown):
    inputs.prepare_run(terminal, epochs=3, more='fault.mode = "shrink"')
    assert epochs_done(terminal.run(plain)) == 3
    terminal.assert_shown(shown, terminal.run(faults))
    assert len(recoveries(terminal.folder / "runs/shrink")) == 2
    assert last_step(terminal.folder / "runs/shrink") == 60


@pytest.mark.slow
def test_fault_tolerant_batch_job(terminal, slurm):
    make_clone(terminal)
    inputs.prepare_run(terminal)
    (terminal.folder / "run.toml").rename(terminal.folder / "my-run.toml")
    slurm.hold()
    terminal.run(
        'MPIRUN="mpirun --with-ft ulfm" sbatch --nodes=2 --ntasks-per-node=2 '
        "scripts/slurm/train.sbatch my-run.toml --set fault.mode=shrink"
    )
    (job,) = slurm.jobs
    job["command"] += ["--simulate", "kill:2@step=10"]
    assert "lost rank 2" in slurm.release(job)
    assert len(recoveries(terminal.folder / "runs/mine")) == 1
