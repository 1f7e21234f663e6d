"""Jobs in a private instance of a real Flux, if one is installed."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.jobs.helpers import environment
from tests.support.jobs.small_run import run_folder  # noqa: F401

pytestmark = [pytest.mark.timeout(600), pytest.mark.slow]
LAST_RANK = """
import os, time
if os.environ["RANK"] == "0":
    time.sleep(35)
    open("model.pt", "w").close()
"""
# Rank 1 is killed in the first attempt, and the second attempt lasts until the time limit.
RESTARTS = """
import os, signal, sys, time
attempt, rank = os.environ["TORCHELASTIC_RESTART_COUNT"], os.environ["RANK"]
signal.signal(signal.SIGUSR1, lambda *_: (print("warned"), sys.exit(75)))
open(f"{attempt}-{rank}.pt", "w").write("weights")
if (attempt, rank) == ("0", "1"):
    os.kill(os.getpid(), 9)
time.sleep(600 * (attempt != "2"))
"""


@pytest.fixture
def run_jobs(run_folder):
    """Return a function that submits a job to two nodes, and returns its statuses at the end."""
    guard = shutil.which("flux")
    if guard is None:
        pytest.skip("flux is not on PATH")
    # The guard protects the site's instance, which commands within `flux start` do not use.
    commands = run_folder / "bin"
    commands.mkdir()
    (commands / "flux").symlink_to((Path(guard).parent / "real/flux").resolve())
    env = environment(MPIDL_JOBS=str(run_folder / "jobs"), LC_ALL="C.UTF-8")
    env["PATH"] = f"{commands}:{env['PATH']}"

    def run(arguments):
        code = (
            f"mpidl submit --cores-per-rank=1 {arguments} && flux queue drain --timeout=400s && "
            "export LC_ALL=C && mpidl jobs --json $(flux job last)"
        )
        command = ["flux", "start", "--test-size=2", "bash", "-c", code]
        output = subprocess.check_output(command, env=env, cwd=run_folder, timeout=500)
        statuses = json.loads(output.splitlines()[-1])["jobs"]
        for status in statuses:
            log = Path(status["log"]).read_text()
            assert status["state"]["detail"].startswith("COMPLETED"), log
        return statuses

    return run


def test_the_last_rank_may_finish_late(run_jobs, run_folder):
    (run_folder / "train.py").write_text(LAST_RANK)
    run_jobs("train.py --ranks-per-node=2")
    assert (run_folder / "model.pt").exists()


def test_a_script_survives_a_killed_rank_and_the_time_limit(run_jobs, run_folder):
    (run_folder / "train.py").write_text(RESTARTS)
    # Only Flux knows the real limit.
    limit = "--time=10 --notice=20 --scheduler-option=--time-limit=60s"
    run_jobs(f"train.py --nodes=2 --ranks-per-node=1 --checkpoints '*.pt' {limit}")
    log = "".join(path.read_text() for path in run_folder.glob("train-*.out"))
    assert "starting again" in log and "limit: submitting" in log, log
    assert log.count("warned") == 2, log


def test_a_sweep_connects_its_ranks(run_jobs, run_folder):
    (run_folder / "sweep.toml").write_text("train.seed = [0, 1]")
    (status,) = run_jobs("run.toml --array=sweep.toml --ranks-per-node=2")
    assert status["progress"]["epochs"] == 3 and "2 rank(s)" in Path(status["log"]).read_text()
