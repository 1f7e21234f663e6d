"""Jobs with sparse embedding tables: bad ids, lost ranks, signals, encryption and several hosts."""

import shutil
import subprocess
import sys

import pytest

from mpidl.checkpoint import list_checkpoints, read_checkpoint
from tests.jobs.helpers import finish, has_line, mpidl, mpidl_until, require, resumed_step, start
from tests.paths import ROOT
from tests.support.hosts import Hosts
from tests.support.security.job_site import CHANNEL, job_site, keys  # noqa: F401

pytestmark = [pytest.mark.needs("cluster"), pytest.mark.slow]

SERVER = "sync.strategy=parameter_server"
STEPS = 10  # per epoch
# From its 25th lookup on, the module sees an id outside its table.
LATE = """
from factors import Factors

class Late(Factors):
    passes = 0

    def forward(self, pairs):
        self.passes += self.training
        return super().forward(pairs if self.passes < 25 else pairs * 0 + 4000)
"""


@pytest.fixture(scope="module")
def example(tmp_path_factory):
    require("torch")
    folder = tmp_path_factory.mktemp("ratings")
    shutil.copytree(ROOT / "examples/ratings", folder, dirs_exist_ok=True)
    (folder / "late.py").write_text(LATE)
    make = sys.executable, "make_data.py", "raw.npz", f"--ratings={1024 * STEPS}"
    subprocess.run(make, cwd=folder, check=True)
    assert mpidl(2, "shard", str(folder / "raw.npz"), "--out", str(folder / "data")).status == 0
    return folder


@pytest.fixture
def command(example, tmp_path):
    """Return a function that makes the arguments of a run from its settings."""
    common = [f"data.{split}={example}/data" for split in ("train", "validation")]
    common += [f"train.output={tmp_path}", "train.micro_batches=1"]

    def arguments(*settings):
        sets = [f"--set={setting}" for setting in (*common, *settings)]
        return "train", str(example / "run.toml"), "--json", *sets

    return arguments


def saved_step(folder):
    return read_checkpoint(list_checkpoints(folder / "checkpoints")[0]).meta.step


@pytest.mark.parametrize("strategy", ["hogwild", "parameter_server"])
def test_id_outside_the_table(example, command, tmp_path, strategy):
    arguments = command(f"sync.strategy={strategy}", f"model.name={example}/late.py:Late")
    job = finish(start(2, "mpidl", *arguments))
    assert job.status != 0 and "id 4000 " in job.err, job.err
    if strategy != "hogwild":  # whose ranks take any number of steps, and may fail at once
        assert job.err.count("id 4000 ") == 1 and saved_step(tmp_path) >= STEPS


def test_dead_server(command, tmp_path):
    job = finish(start(3, "mpidl", *command(SERVER), "--simulate", "kill:2@reduce=21"))
    assert job.status != 0 and saved_step(tmp_path) >= STEPS, job.err
    assert has_line(mpidl(1, "why", str(tmp_path)).out, "rank 2", "killed")
    assert mpidl(2, *command(SERVER), "--resume").result["steps"] == 4 * STEPS


@pytest.mark.parametrize("strategy", ["allreduce", "hogwild", "parameter_server"])
def test_stop_signal(command, tmp_path, strategy):
    arguments = command(f"sync.strategy={strategy}", "train.epochs=10000")
    job = mpidl_until(lambda: list(tmp_path.glob("checkpoints/step-*.h5")), 3, *arguments)
    step = saved_step(tmp_path)
    assert job.result["stopped"] and job.result["steps"] == step, job.err
    resumed = mpidl(2, *command("train.epochs=10000", f"train.max_steps={step + 2}"), "--resume")
    assert resumed.status == 0 and resumed_step(resumed.err) == step, resumed.err


@pytest.mark.parametrize(
    ("strategy", "fault"),
    [
        ("allreduce", "kill:1@reduce=12"),
        ("parameter_server", "kill:1@backward=12"),
        ("parameter_server", "kill:2@reduce=11"),
    ],
)
def test_survivors_continue(command, strategy, fault):
    arguments = command(f"sync.strategy={strategy}", "fault.mode=shrink", "fault.copy_steps=5")
    job = finish(start(3, "mpidl", *arguments, "--simulate", fault, launcher=("--with-ft", "ulfm")))
    assert job.status == 0 and job.result["ranks"] == 2 and job.result["r2"] > 0.5, job.err


@pytest.mark.parametrize("settings", [(), (SERVER, "sync.servers=2", "sync.overlap=true")])
def test_encrypted_traffic(command, keys, settings):
    job = finish(start(3, "mpidl", *command(*CHANNEL, *settings), **keys))
    assert job.status == 0 and job.result["r2"] > 0.5, job.err


@pytest.mark.parametrize("settings", [("sync.strategy=hogwild", "sync.average_every=2"), (SERVER,)])
def test_between_hosts(command, tmp_path_factory, settings):
    with Hosts(tmp_path_factory.getbasetemp(), 2) as hosts:
        job = hosts.run(3, "mpidl", *command(*settings))
    assert job.status == 0 and job.result["r2"] > 0.5, job.err
