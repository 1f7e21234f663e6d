"""The same jobs under each MPI library, and on two nodes under each of `STACKS`.

MPIDL_TEST_MPIS names the libraries for the jobs on one node; tests/suite/README.md has the list.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl import checkpoint as ckpt
from tests.jobs.exchange.stacks.launch import ISOLATED, STACKS, find_environment
from tests.jobs.faults.scripts import LATE_RANK
from tests.jobs.helpers import Job, environment, has_line, resumed_step, wait_until
from tests.paths import ROOT
from tests.support.jobs.small_run import CONFIG, blobs

WANTED = os.environ.get("MPIDL_TEST_MPIS", "mpich@5.0.2").split()
pytestmark = [
    pytest.mark.needs(*(f"mpi {name}" for name in WANTED if name != "openmpi5")),
    pytest.mark.slow,
]

NAMES = {"openmpi": "Open MPI", "mpich": "MPICH", "impi": "Intel MPI"}
LIMIT = 300  # seconds of a job, which may start ranks several times
EPOCHS = 12
STEPS = 20 * EPOCHS


@dataclass(frozen=True)
class Mpi:
    """An MPI with its launcher and its Python.

    Attributes:
        name: Name as in MPIDL_TEST_MPIS.
        folder: Python environment that has it.
        run: Folder of the data and the runs.
    """

    name: str
    folder: Path
    run: Path

    @property
    def env(self) -> dict[str, str]:
        """Its commands come first, and those of the system are there."""
        tools = f"{self.run}:{self.folder}/bin:/usr/bin:/bin"
        # Old releases of Intel MPI look for networks for 20 s
        return environment(PATH=tools, MPIDL_VENV=str(self.folder), I_MPI_FABRICS="shm")

    def start(self, *command: str, **extra: str) -> subprocess.Popen[str]:
        """Start a command in the folder of the project."""
        return subprocess.Popen(
            ["timeout", "--kill-after=10", str(LIMIT), *command],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env=self.env | extra,
            cwd=ROOT,
            start_new_session=True,
        )

    def mpidl(self, *args: str) -> Job:
        """Run a command of mpidl on two ranks."""
        job = finish(self.start("mpirun", "-n", "2", "mpidl", *args))
        assert job.status == 0, job.err
        return job

    def one_rank(self, *command: str) -> Job:
        """Run a command on a single rank, whatever its exit status."""
        return finish(self.start("mpirun", "-n", "1", *command))

    def batch(self, output: str, *options: str, **extra: str) -> subprocess.Popen[str]:
        """Start the batch script of a training as SLURM does."""
        script = str(ROOT / "scripts" / "slurm" / "train.sbatch")
        given = {"SLURM_NTASKS": "2", "SLURM_JOB_ID": "12", "MPIRUN": "mpirun"} | extra
        return self.start(
            "bash", script, str(self.run / "run.toml"), *self.settings(output), *options, **given
        )

    def settings(self, output: str) -> list[str]:
        """Of a training of STEPS steps into a folder."""
        return ["--set", f"train.output={self.run / output}", "--set", f"train.epochs={EPOCHS}"]


@pytest.fixture(scope="module", params=WANTED)
def mpi(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Mpi:
    """An MPI, a data set that was made under it, and a stand-in for SLURM."""
    name = request.param
    folder = find_environment(name)
    if not (folder / "bin" / "python").exists():
        pytest.skip(f"scripts/setup.sh mpi {name} has not installed it")
    run = tmp_path_factory.mktemp(name)
    found = Mpi(name, folder, run)
    arrays: dict[str, Any] = blobs(600, 0)
    np.savez(run / "all.npz", **arrays)
    found.mpidl("shard", str(run / "all.npz"), "--out", str(run / "data"), "--split", "0.8,0.2")
    (run / "run.toml").write_text(CONFIG.format(folder=run / "data"))
    note = f'#!/bin/sh\n[ "$1" != requeue ] || echo scontrol "$@" >>{run}/calls\n'
    (run / "scontrol").write_text(note)
    (run / "scontrol").chmod(0o755)
    return found


def finish(process: subprocess.Popen[str]) -> Job:
    """Wait for a started job; a hang is an error."""
    out, err = process.communicate(timeout=LIMIT + 20)
    assert process.returncode != 124, f"the job hung\n{out}\n{err}"
    return Job(process.returncode, out, err)


def ranks_of(output: Path) -> list[int]:
    """The processes that train into a folder."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            words = (process / "cmdline").read_bytes().split(b"\0")
        except OSError:  # it has ended
            continue
        is_rank = b"python" in words[0] and b"mpidl.cluster.allocation" not in words
        if f"train.output={output}".encode() in words and is_rank:
            found.append(int(process.name))
    return found


def final(output: Path) -> Any:
    """The last checkpoint of a run."""
    found = ckpt.read_checkpoint(ckpt.list_checkpoints(output / "checkpoints")[0])
    assert found.meta.step == STEPS
    return found


def test_a_job_that_loses_a_rank_and_is_stopped_ends_with_the_same_bits(mpi: Mpi) -> None:
    straight = mpi.mpidl("train", str(mpi.run / "run.toml"), *mpi.settings("straight"), "--json")
    assert straight.result["accuracy"] > 0.9
    output = mpi.run / "disturbed"
    metrics = output / "metrics.jsonl"

    def reached(step: int) -> bool:
        return metrics.exists() and f'"step": {step},' in metrics.read_text()

    job = mpi.batch("disturbed", "--simulate", "slow:0x10@step=45")  # leaves time to interrupt it
    wait_until(lambda: reached(50), lambda: job.poll() is not None)
    os.kill(max(ranks_of(output)), signal.SIGKILL)
    wait_until(lambda: reached(120), lambda: job.poll() is not None)
    (script,) = children(job.pid)
    os.kill(script, signal.SIGUSR1)
    stopped = finish(job)
    assert stopped.status == 0, stopped.err
    assert has_line(stopped.err, "rank", "lost"), stopped.err
    assert (mpi.run / "calls").read_text() == "scontrol requeue 12\n", stopped.err
    assert not ranks_of(output)
    ended = finish(mpi.batch("disturbed", SLURM_RESTART_COUNT="1"))
    assert ended.status == 0 and resumed_step(ended.err), ended.err
    one, other = final(mpi.run / "straight"), final(output)
    assert one.meta.metrics == other.meta.metrics
    for name, array in one.buffers.items():
        np.testing.assert_array_equal(array, other.buffers[name], err_msg=name)


def children(process: int) -> list[int]:
    """The processes that a process has started."""
    return [
        int(one) for one in Path(f"/proc/{process}/task/{process}/children").read_text().split()
    ]


def test_replicas_that_drift_apart_learn_too(mpi: Mpi) -> None:
    settings = *mpi.settings("gossip"), "--set", "sync.strategy=async_gossip"
    assert (
        mpi.mpidl("train", str(mpi.run / "run.toml"), *settings, "--json").result["accuracy"] > 0.9
    )


def test_a_signal_before_the_training_ends_the_job(mpi: Mpi) -> None:
    """And does not get lost: a job that has trained before is started again then."""
    code = "import os, time; from mpidl.comm.context import init; init(); os.kill(os.getpid(), 10)"
    job = mpi.one_rank("python", "-c", f"{code}; print('goes on')")
    assert job.status in (10, 138, 255) and "goes on" not in job.out, job.err


def test_a_rank_that_does_not_come_is_named(mpi: Mpi) -> None:
    code = f"""{LATE_RANK}
from mpidl.comm import launcher
wait_for_warning(launcher.rank() == 1)
from mpidl.comm.context import init
init(timeout=0.5)
"""
    job = finish(mpi.start("mpirun", "-n", "2", "python", "-c", code, str(mpi.run / "warned")))
    assert job.status == 0 and has_line(job.err, "MPI_Init", "0.5 s", "rank 1;"), job.err


def test_a_rank_can_start_a_job_of_its_own(mpi: Mpi) -> None:
    """As it does to try messages between GPUs."""
    count = "from mpi4py import MPI; print(MPI.COMM_WORLD.size, flush=True)"
    code = "import sys; from mpidl.comm.device import gpu_aware as it; "
    code += "sys.exit(it._run(sys.argv[1:]).stdout)"
    job = mpi.one_rank("python", "-c", code, "mpiexec", "-n", "2", "python", "-c", count)
    assert "".join(job.err.split()).startswith("22"), job.err


def test_the_doctor_names_it(mpi: Mpi) -> None:
    report = json.loads(mpi.one_rank("mpidl", "doctor", "--json").out.splitlines()[-1])
    found = {finding["name"]: finding for finding in report["findings"]}
    ((kind, major),) = re.findall(r"^([a-z]+)@?(\d+)", mpi.name)
    name = f"{NAMES[kind]} {major}"
    assert found["MPI"]["value"].startswith(name) and "tested" in found["MPI"]["value"]
    assert name in found["mpirun"]["value"] and found["mpirun"]["state"] == "ok"
    assert (found["fault tolerance"]["state"] == "ok") == (name == "Open MPI 5")
    assert found["GPU-aware MPI"]["state"] == "note"


def test_2500_optimizers_in_turn_and_a_program_that_finalizes(mpi: Mpi) -> None:
    code = """
from mpi4py import MPI
from mpidl import create_ops, fleet, nn, optim, sync
names = [name for name in sync.STRATEGIES if name != "robust"]
model = nn.Model([nn.Dense(2)], (2,), create_ops("numpy"))
for number in range(2500):
    fleet.init(names[number % len(names)], comm=MPI.COMM_WORLD)
    fleet.distributed_optimizer(optim.SGD(model.parameters, model.ops), model).close()
MPI.Finalize()
"""
    job = finish(mpi.start("mpirun", "-n", "2", "python", "-c", code))
    assert job.status == 0, job.err


def run_on_stack(name: str, folder: Path, parts: list[str], level: str = "") -> Job:
    """Run parts of stacks/program.py, and verify the library and the transport."""
    stack = STACKS[name]
    if not (find_environment(stack.mpi) / "bin" / "python").exists():
        pytest.skip(f"scripts/setup.sh mpi {stack.mpi} has not installed it")
    if subprocess.run([*ISOLATED, "other", "true"], env=stack.env, check=False).returncode:
        pytest.skip("needs a network namespace")
    program = Path(__file__).parent / "stacks" / "program.py"
    command = ["timeout", "--kill-after=10", str(LIMIT), *stack.launcher(folder)]
    command += ["env", f"MPIDL_THREAD_LEVEL={level}", "python", str(program), *parts]
    done = subprocess.run(
        command, input="", capture_output=True, text=True, env=stack.env, cwd=folder, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(stack.logged, done.stdout + done.stderr)
    ((kind, major),) = re.findall(r"^([a-z]+)@?(\d+)", stack.mpi)
    for part in parts:
        assert f"{part} passed under ('{NAMES[kind]}', ({major}," in done.stdout
    return Job(done.returncode, done.stdout, done.stderr)


def stack_case(name: str) -> object:
    library = STACKS[name].mpi
    needs = [] if library == "openmpi5" else [f"mpi {library}"]
    return pytest.param(name, marks=pytest.mark.needs("network", *needs))


on_each_stack = pytest.mark.parametrize("stack", [stack_case(name) for name in STACKS])
WITH_WINDOWS = ["async_gossip", "one_sided_server"]  # if there are no threads
PARTS = ["readme", "solver", "parts", "allreduce", "hogwild", "parameter_server", "predict"]


@pytest.mark.ci("mpich-libfabric")
@on_each_stack
def test_two_nodes(stack: str, tmp_path: Path) -> None:
    run_on_stack(stack, tmp_path, PARTS + WITH_WINDOWS)


@pytest.mark.ci
@pytest.mark.needs("network", "mpi mpich@5.0.2")
def test_waits_keep_mpich_progressing_without_the_watchdog(tmp_path: Path) -> None:
    run_on_stack("mpich-libfabric", tmp_path, ["solver"], "funneled")


@on_each_stack
def test_two_nodes_without_threads(stack: str, tmp_path: Path) -> None:
    # Debian's Open MPI 4.1 has no windows over TCP.
    parts = PARTS if stack == "openmpi4-tcp" else PARTS + WITH_WINDOWS
    job = run_on_stack(stack, tmp_path, parts, "funneled")
    assert job.err.count("MPIDL_THREAD_LEVEL=funneled") == 1


# Its first broadcast is so large that MPI reads it from the other rank's memory.
LOOP = """
import torch, mpidl.torch
torch.manual_seed(0)
model = torch.nn.Linear(256, 256)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
loader = torch.utils.data.DataLoader(torch.randn(32, 256), 8, shuffle=True)
loader = mpidl.torch.use_all_ranks(model, optimizer, loader)
for epoch in mpidl.torch.State("saved", model=model, optimizer=optimizer).loop(range(3)):
    for x in loader:
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
"""


@pytest.mark.skipif(not find_spec("torch"), reason="torch is not installed")
def test_the_confined_ranks_of_a_check_exchange_large_messages(mpi: Mpi) -> None:
    (project := mpi.run / "project").mkdir()
    (project / "train.py").write_text(LOOP)
    command = f"cd {project} && mpidl check --json --steps 12 train.py"
    job = finish(mpi.start("sh", "-c", command))
    assert job.status == 0, job.out + job.err
