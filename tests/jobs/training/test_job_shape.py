"""Fresh processes: the job keeps its ranks, and its errors stand out above the launcher's."""

import re
import subprocess

import pytest

from tests.jobs.helpers import environment, finish, mpidl, start
from tests.support.raising import REMEDY

pytestmark = pytest.mark.slow

PREDICT_FIRST = """
import os, sys, numpy as np, mpidl
from mpidl.comm import context
cores = os.sched_getaffinity(0)
run = mpidl.load(sys.argv[1])
x = np.zeros((2, *run.predictor.spec.features[0].shape), np.uint8)
before = run.predict_proba(x)
copy = mpidl.load(run.save(sys.argv[1] + "-copy"))
np.testing.assert_array_equal(copy.predict_proba(x), before)
assert context.current() is None and os.sched_getaffinity(0) == cores
assert mpidl.init().size == 2
np.testing.assert_array_equal(run.predict_proba(x), before)
run.fit(epochs=1, verbose=False)
"""
FAILING_COMMAND = """
import sys
from mpidl.cli import main
from mpidl.comm.context import init
from mpidl.errors import DataError
def fail(name, command):
    context = init()
    if sys.argv[1] == "all" or context.rank == 1:
        raise DataError("bad-input", remedy="correct it")
    context.barrier()
main.perform = fail
sys.exit(main.main(["look", "data"]))
"""
UNCAUGHT = "import mpidl; mpidl.fit([[1.0]], [1], model='no such model')"
FRAMED = re.compile(r"^={70,}\n(?:[^=\n].*\n)+={70,}$", re.MULTILINE)


def test_a_prediction_does_not_split_the_job(run_folder):
    assert mpidl(2, "train", str(run_folder / "run.toml"), "--set", "train.epochs=1").status == 0
    job = finish(start(2, "python", "-c", PREDICT_FIRST, str(run_folder / "run")))
    assert job.status == 0, job.err
    assert [path.name for path in run_folder.glob("*copy*")] == ["run-copy"]


def test_only_parallel_commands_warn_without_a_launcher(run_folder):
    def run(*arguments):
        variables = environment(SLURM_JOB_ID="7", SLURM_NTASKS="16", SLURM_PROCID="0")
        command = ["mpidl", *map(str, arguments)]
        return subprocess.run(command, env=variables, capture_output=True, text=True, check=True)

    trained = run("train", run_folder / "run.toml", "--set", "train.max_steps=1")
    assert sum("mpirun" in line for line in trained.stderr.splitlines()) == 1, trained.stderr
    exported = run("export", run_folder / "run", run_folder / "model.safetensors")
    assert "mpirun" not in exported.stderr


@pytest.mark.ci("on one rank")
@pytest.mark.parametrize(
    ("program", "status", "term"),
    [
        (("mpidl", "train", "missing.toml", "--json"), 1, REMEDY),
        (("mpidl", "why", "missing-run"), 1, REMEDY),
        (("mpidl", "train", "--no-such-option"), 2, "error:"),
        (("python", "-c", FAILING_COMMAND, "all"), 1, "error: bad-input"),
        (("python", "-c", FAILING_COMMAND, "one"), 1, "rank 1: bad-input"),
        (("python", "-c", UNCAUGHT), 1, REMEDY),
    ],
    ids=["agreed", "without MPI", "command line", "same on all", "on one rank", "script"],
)
def test_an_error_is_framed_and_printed_once(program, status, term, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    job = finish(start(2, *program))
    assert job.status == status and job.out == "", job.err
    (frame,) = FRAMED.findall(job.err)
    assert term in frame, job.err
