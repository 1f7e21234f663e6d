"""docs/guide/tutorial.md, with a real SLURM."""

import re

import numpy as np
import pytest

from mpidl.checkpoint import list_checkpoints, read_checkpoint
from mpidl.data.storage.hdf5 import h5py
from tests.jobs.manual.clone import make_clone
from tests.jobs.manual.pages import checks
from tests.jobs.manual.slurm import IDENTICAL_NODES
from tests.paths import ROOT
from tests.support.cluster.slurm import local_slurm, until, wait_until_dequeued

PAGE = "docs/guide/tutorial.md"
PORT = 16917  # the section of the other SLURM tests may run at the same time
MOMENTS = r"step[ -]\d+", r"epoch \d+"  # at which the reader looks, and sends the signal
# The submitted run waits for its signal, so that it cannot end before it
PAUSE = f"""
if sys.orig_argv[1].endswith("/mpidl") and "--auto-resume" in sys.orig_argv:
    import pathlib, runpy
    steps = runpy.run_path({str(ROOT / "tests/unit/cluster/slow_steps.py")!r})

    def pause(observer, record):
        if record.step == 35:
            steps["wait_for_signal"](pathlib.Path("paused"))
        steps["step_finished"](observer, record)

    steps["MetricsObserver"].step_finished = pause
"""


@pytest.fixture
def login_node(terminal, tmp_path_factory):
    with local_slurm(tmp_path_factory.mktemp("slurm"), PORT) as configuration:
        terminal.env |= {"SLURM_CONF": str(configuration), "OMP_NUM_THREADS": "1"}
        terminal.customize_python(IDENTICAL_NODES + PAUSE)
        make_clone(terminal)
        yield


def final_weights(run):
    newest = list_checkpoints(run / "checkpoints")[0]
    return read_checkpoint(newest).buffers["parameters"]


@pytest.mark.slow
@pytest.mark.usefixtures("login_node")
@checks(PAGE, look="make_data.py", looked="120 samples", index="mpidl index", indexed="in place;")
@checks(PAGE, trial="mpidl init", tried="fno:", doctor="doctor --cluster", examined="batch system")
@checks(PAGE, submit="--nodes 2", submitted="submitted:", jobs="# the state", status="RUNNING")
@checks(PAGE, warn="scancel", log="resuming at", predict="mpidl predict", predicted="written to")
def test_from_login_to_results(
    *, terminal, look, looked, index, indexed, trial, tried, doctor, examined, submit, submitted,
    jobs, status, warn, log, predict, predicted,
):  # fmt: skip
    def run(block):
        output = terminal.run(block)
        assert "warning:" not in output
        return output

    terminal.assert_shown(looked, run(look))
    terminal.folder = folder = terminal.folder / "flow"
    terminal.assert_shown(indexed, run(index))
    terminal.assert_shown(tried, run(trial))
    terminal.assert_shown(examined, terminal.run(doctor))

    output = run(submit)
    terminal.assert_shown(submitted, output)
    job = re.search(r"submitted: job (\d+)", output)[1]
    until((folder / "paused").exists, "the job trains")
    terminal.assert_shown(status, terminal.run(jobs), *MOMENTS)
    terminal.run(terminal.text(warn).replace("4711", job))
    wait_until_dequeued(terminal.env, job)
    terminal.assert_shown(log, (folder / f"run-{job}.out").read_text(), *MOMENTS)
    assert "done" in terminal.run(jobs)
    whole = run("mpirun -n 2 mpidl train run.toml --set train.output=runs/whole")
    assert len(re.findall(r"epoch \d+/", whole)) <= 30
    assert np.array_equal(final_weights(folder / "runs/flow"), final_weights(folder / "runs/whole"))

    terminal.assert_shown(predicted, run(predict))
    with h5py.File(folder / "forecast.h5") as forecast, h5py.File(folder / "raw/test.h5") as source:
        truth = source["vorticity"][:][forecast["source_row"][:], forecast["source_step"][:] + 2]
        assert (forecast["value"][:] - truth).std() < 0.3 * truth.std()
