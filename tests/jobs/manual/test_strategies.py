"""The guide's chapter on strategies: one loop that is stopped, killed and resumed under each."""

import re
import shutil
from pathlib import Path

import numpy as np
import pytest

from mpidl.checkpoint import list_checkpoints, read_checkpoint
from mpidl.data import ShardWriter
from mpidl.errors import STOPPED
from mpidl.sync import STRATEGIES
from tests.gpu.mock_cupy.compiler import require_compiler
from tests.jobs.helpers import finish, start
from tests.jobs.manual.pages import checks, find_block, shows
from tests.paths import ROOT
from tests.support.cluster.slurm import local_slurm, pass_time_limit
from tests.support.hosts import Hosts

pytestmark = pytest.mark.slow
PAGE = "docs/guide/strategies.md"
# These results depend on the order in which the ranks happen to run.
ASYNCHRONOUS = r": accuracy \S+", r"(hogwild|async_gossip): validation accuracy \S+"
LOOP = "optimizer.iterate_epochs("
IN_STEP = "        outputs, backward ="
# The first worker that reaches a step gets a signal. Arguments would make this another experiment.
FAULT = """\
        import os, signal
        if "FAULT" in os.environ and step >= int(os.environ["FAULT_STEP"]):
            signal.raise_signal(getattr(signal, os.environ["FAULT"]))
"""
PAUSE = """\
        import os, pathlib, time
        stops = fleet.stopping.stops
        while step == 70 and not (os.getenv("SLURM_RESTART_COUNT") or stops.requested):
            pathlib.Path("paused").touch()
            time.sleep(0.1)
"""
MOCK_GPU = f"""\
import mpidl, os, sys
sys.path.append({str(ROOT)!r})
os.environ["MPIDL_STANDIN"] = "devices=4"
from tests.gpu.mock_cupy import fake_cupy
fake_cupy.install()
"""


def write_project(folder, inserted=FAULT):
    """Write the guide's program with some more lines in its step, and digits sorted by class."""
    digits = pytest.importorskip("sklearn.datasets").load_digits()
    order = np.argsort(digits.target, kind="stable")
    for name, rows in {"test": order[::5], "train": np.delete(order, np.s_[::5])}.items():
        with ShardWriter(folder / "data/digits" / name) as writer:
            images = (digits.images[rows] * 255 / 16).astype(np.uint8)
            writer.append(image=images, label=digits.target[rows])
    text = find_block(PAGE, LOOP).text
    assert len(text.splitlines()) <= 26
    (folder / "train.py").write_text(text.replace(IN_STEP, inserted + IN_STEP))


def runner(folder):
    return lambda ranks, *command: finish(start(ranks, "env", "-C", str(folder), *command))


def read_accuracy(output):
    return float(re.search(r"epoch 20: accuracy ([\d.]+)%", output)[1])


def read_weights(folder):
    newest = list_checkpoints(folder / "runs/allreduce")[0]
    return read_checkpoint(newest).buffers["parameters"]


@pytest.fixture(scope="module")
def uninterrupted(tmp_path_factory):
    """Return the accuracy and the weights of the all-reduce on 3 ranks."""
    folder = tmp_path_factory.mktemp("uninterrupted")
    write_project(folder)
    job = runner(folder)(3, "python", "train.py", "allreduce")
    assert job.status == 0 and read_accuracy(job.out) > 95, job.err
    return read_accuracy(job.out), read_weights(folder)


def train_with_faults(run, strategy, ranks):
    """Stop the loop, kill it, and return the accuracy with which it ends on `ranks` ranks."""
    command = "python", "train.py", strategy
    stopped = run(3, "env", "FAULT=SIGUSR1", "FAULT_STEP=70", *command)
    assert stopped.status == STOPPED, stopped.err
    saved = int(re.search(r"saved step (\d+)", stopped.err)[1])
    assert 60 < saved <= 80
    killed = run(3, "env", "FAULT=SIGKILL", "FAULT_STEP=200", *command)
    assert killed.status not in (0, STOPPED) and f"at step {saved} of" in killed.err, killed.err
    ended = run(ranks, *command)
    assert ended.status == 0 and "at step 180 of" in ended.err, ended.err
    print(strategy, "stops at", saved, "and reaches", read_accuracy(ended.out))
    return read_accuracy(ended.out)


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_the_loop_survives_under_each_strategy(strategy, uninterrupted, tmp_path):
    write_project(tmp_path)
    assert train_with_faults(runner(tmp_path), strategy, 4) >= uninterrupted[0] - 3


def test_the_all_reduce_keeps_its_bits(uninterrupted, tmp_path):
    write_project(tmp_path)
    train_with_faults(runner(tmp_path), "allreduce", 3)
    np.testing.assert_array_equal(read_weights(tmp_path), uninterrupted[1])


@pytest.mark.needs("cluster")
@pytest.mark.parametrize(
    "strategy", ["allreduce", "hogwild", "async_gossip", "parameter_server", "one_sided_server"]
)
def test_the_loop_on_two_hosts(strategy, uninterrupted, tmp_path):
    write_project(tmp_path)
    with Hosts(tmp_path, file_system="nfs", locks="global") as hosts:
        assert train_with_faults(hosts.run, strategy, 2) >= uninterrupted[0] - 3


@pytest.mark.parametrize("strategy", ["hogwild", "parameter_server"])
def test_the_loop_on_mock_gpus(strategy, uninterrupted, tmp_path):
    require_compiler()
    write_project(tmp_path)
    program = tmp_path / "train.py"
    program.write_text(f"{MOCK_GPU}{program.read_text()}assert ops.name == 'cupy'")
    assert train_with_faults(runner(tmp_path), strategy, 2) >= uninterrupted[0] - 3


@pytest.mark.slurm
@checks(PAGE, submit="mpidl submit train.py")
def test_a_submitted_server_passes_the_time_limit(
    terminal, submit, uninterrupted, tmp_path_factory
):
    write_project(terminal.folder, PAUSE)
    with local_slurm(tmp_path_factory.mktemp("slurm"), port=27917) as conf:
        terminal.env["SLURM_CONF"] = str(conf)
        ended = pass_time_limit(terminal, re.search(r"job (\d+)", terminal.run(submit))[1])
    output = Path(ended["StdOut"]).read_text()
    print(output)
    assert ended["JobState"] == "COMPLETED" and "resuming at step 71 of" in output
    assert read_accuracy(output) >= uninterrupted[0] - 3


def test_a_loop_without_should_stop_ends_on_sigterm(tmp_path):
    """Only the server gets the signal, which it defers until it knows that no worker listens."""
    write_project(tmp_path)
    program = tmp_path / "train.py"
    setup = program.read_text().partition("folder =")[0]
    loop = "for _ in optimizer.iterate_steps(3): optimizer.step(0.1, count=0)\n"
    end = "import os\nif fleet.is_server(): os.kill(os.getpid(), 15)\noptimizer.save('saved.h5')"
    program.write_text(setup + loop + end)
    assert runner(tmp_path)(2, "python", "train.py", "parameter_server").status == 128 + 15
    assert not (tmp_path / "saved.h5").exists()


@shows(PAGE, "epoch 10: accuracy", "others keep", varying=ASYNCHRONOUS)
@checks(PAGE, data="make_data.py", loop=LOOP, train="-n 3 python", compare="mpidl compare")
def test_the_chapter(terminal, data, loop, train, compare):
    pytest.importorskip("sklearn")
    shutil.copytree(ROOT / "examples/digits", terminal.folder, dirs_exist_ok=True)
    terminal.run(data)
    terminal.save("train.py", loop)
    before = terminal.run(train).partition("epoch 20")[0]
    assert before.count("mpidl:") == 1 and "note: parameter_server: each gradient" in before
    output = terminal.run("mpirun -n 2 python train.py gossip")
    assert output.count("mpidl:") == 1 and "note: gossip: in local steps" in output
    terminal.run("mpidl evaluate runs/gossip --data data/digits/test")
    terminal.run(compare)
