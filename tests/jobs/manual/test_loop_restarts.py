"""Loops with several networks under real kills, under `mpidl launch`, and under SLURM."""

import re
from pathlib import Path

import numpy as np
import pytest

from mpidl.data import ShardWriter
from mpidl.errors import LOST
from tests.jobs.helpers import finish, start
from tests.jobs.manual.pages import checks, find_block
from tests.paths import ROOT
from tests.support.cluster.slurm import (
    local_slurm,
    pass_time_limit,
    reach_time_limit,
    wait,
)
from tests.support.strategies.fine_tuning import FineTuning, read_arrays

pytestmark = pytest.mark.slow
PAGE = "docs/reference/fleet.md"
LOOP = 'others={"head": second}'
IN_STEP = "        code, through_encoder ="
PAUSE = """\
        import os, pathlib, time
        pause = {"0": 20, "1": 95}.get(os.getenv("SLURM_RESTART_COUNT", "0"))
        while step == pause and not fleet.stopping.stops.requested:
            pathlib.Path("paused").touch()
            time.sleep(0.1)
"""
RESULTS = "tuned", "tuned/head", "lowest.h5", "lowest.head.h5"


def write_waves(folder):
    x = np.random.default_rng(5).normal(size=(450, 3))
    with ShardWriter(folder / "data/waves", labels="y") as writer:
        writer.append(x=x, y=np.sin(x[:, :1]))


@pytest.mark.parametrize("seed", [n for n in range(18) if FineTuning(n).is_synchronous])
def test_a_killed_loop_keeps_its_bits(seed, tmp_path):
    def run(folder, event):
        program = "python", "-m", "tests.support.strategies.fine_tuning"
        command = "env", "-C", str(tmp_path), f"PYTHONPATH={ROOT}", f"KILL_AT={event}", *program
        return finish(start(3, *command, str(seed), folder))

    killed = run("run", np.random.default_rng(seed).integers(8, 16))
    assert killed.status == 128 + 9, killed.err
    for folder in ("run", "whole"):
        assert (job := run(folder, -1)).status == 0, job.err
    loop = FineTuning(seed)
    assert loop.read_results(tmp_path / "run") == loop.read_results(tmp_path / "whole")


@checks(PAGE, loop=LOOP)
def test_a_loop_that_has_stopped_early_stays_stopped(terminal, loop):
    write_waves(terminal.folder)
    terminal.save("tune.py", loop)
    output = terminal.run("mpirun -n 2 python tune.py")
    assert output.startswith("lowest error 0.0") and output in terminal.run("python tune.py")


@pytest.mark.slurm
def test_a_failed_launch_is_repeated(terminal, tmp_path_factory):
    (terminal.folder / "once.py").write_text("open('starts', 'a').write('x')")
    with local_slurm(tmp_path_factory.mktemp("slurm"), port=27947) as conf:
        terminal.env["SLURM_CONF"] = str(conf)
        if "pmix" not in terminal.run("srun --mpi=list"):
            pytest.skip("this SLURM has no PMIx")
        # The PMIx plugin fails if its folder for step 1 of job 1 exists.
        for spool in conf.parent.glob("spool-*"):
            (spool / "spmix_appdir_0_1.1").mkdir()
        terminal.run("mpidl submit once.py --ranks-per-node 2 --time 10")
        ended = wait(terminal.env, 1, terminal.folder)
    assert "srun has not started the ranks" in Path(ended["StdOut"]).read_text()
    assert ended["JobState"] == "COMPLETED" and (terminal.folder / "starts").read_text() == "xx"


@pytest.mark.slurm
def test_two_requeues_change_nothing(terminal, tmp_path_factory):
    folder, text = terminal.folder, find_block(PAGE, LOOP).text
    write_waves(folder)
    submit = "mpidl submit {} --ranks-per-node 2 --time 10"
    (folder / "whole.py").write_text(text.replace("runs/", "whole/"))
    (folder / "tune.py").write_text(text.replace(IN_STEP, PAUSE + IN_STEP))
    with local_slurm(tmp_path_factory.mktemp("slurm"), port=27937) as conf:
        terminal.env["SLURM_CONF"] = str(conf)
        whole = re.search(r"job (\d+)", terminal.run(submit.format("whole.py")))[1]
        assert wait(terminal.env, whole, folder)["JobState"] == "COMPLETED"
        job = re.search(r"job (\d+)", terminal.run(submit.format("tune.py")))[1]
        reach_time_limit(terminal, job)
        (folder / "paused").unlink()
        ended = pass_time_limit(terminal, job)
    log = Path(ended["StdOut"]).read_text()
    print(log)
    assert ended["JobState"] == "COMPLETED" and "PyTorch" not in log
    assert re.findall(r"resuming at step (\d+)", log) == ["21", "96"]
    for name in RESULTS:
        assert read_arrays(folder / "runs" / name) == read_arrays(folder / "whole" / name)


SERVED = """
import signal, sys, time
from mpidl import fleet, nn, optim
fleet.init(sys.argv[1])
model = nn.Model([nn.Dense(1)], (3,), fleet.create_ops("numpy"))
optimizer = fleet.distributed_optimizer(optim.Adam(model.parameters, model.ops), model)
for epoch in optimizer.iterate_epochs("data/waves", 1, steps=300, folder="saved"):
    for step, batch in epoch:
        optimizer.step(0.1, count=0)
        time.sleep(0.1)
signal.pause()
"""


@pytest.mark.parametrize("strategy", ["parameter_server", "one_sided_server"])
def test_the_hang_timeout_ends_a_server_only_after_its_steps(strategy, terminal):
    write_waves(terminal.folder)
    (terminal.folder / "loop.py").write_text(SERVED)
    launch = "mpidl launch --nproc-per-node 2 --hang-timeout 20 --run-dir run loop.py"
    log = terminal.run(f"{launch} {strategy} || echo status $?")
    assert f"status {LOST}" in log and set(re.findall(r"at step (\d+)", log)) == {"301"}, log
    assert "step-00000300.h5, at step 300" in terminal.run("mpidl why run")
