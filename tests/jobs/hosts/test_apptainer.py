"""Jobs in a SIF image with a clean environment, under rootless Apptainer and SLURM on two hosts."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
from glob import glob
from pathlib import Path

import pytest

from tests.jobs.helpers import BEGINNING, require
from tests.jobs.hosts.inputs import read_parameters
from tests.paths import ROOT
from tests.support.cluster.slurm import until
from tests.support.hosts import LOGIN, Hosts

pytestmark = [pytest.mark.timeout(600), pytest.mark.needs("cluster", "apptainer")]
# Rank 1 is killed at step 5. After the restart, both ranks wait at step 10 for the warning.
CALLBACK = """
import os, signal, time
from pathlib import Path

class Faults:
    all_ranks = True
    def on_step_end(self, run):
        if run.step == 5 and os.environ["SLURM_PROCID"] == "1" and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if run.step == 10 and "SLURM_RESTART_COUNT" not in os.environ:
            Path("paused").touch()
            while not signal.getsignal(signal.SIGUSR1).__self__.stop_requested:
                time.sleep(0.05)
"""


@pytest.fixture
def container(tmp_path, monkeypatch):
    """Build an image that holds mpidl's code and mounts the rest; return its cluster.container."""
    require("torch")
    # The link's target may be under /tmp, which the hosts see only if the PATH names it.
    programs = Path(sys.prefix, "apptainer/bin").resolve()
    monkeypatch.setenv("PATH", f"{os.environ['PATH']}:{programs}")
    monkeypatch.setitem(BEGINNING, "PATH", f"{BEGINNING['PATH']}:{programs}")
    if not shutil.which("apptainer"):
        pytest.skip("Apptainer is not installed (scripts/setup.sh apptainer)")
    root = tmp_path / "image"
    mounted = ["/usr", "/etc/alternatives", sys.prefix, sys.base_prefix]
    for folder in (*mounted, "/tmp", "/proc", "/sys", "/dev", "/var/tmp", "/.singularity.d/env"):
        Path(f"{root}{folder}").mkdir(parents=True, exist_ok=True)
    for name in ("bin", "sbin", "lib", "lib64"):
        (root / name).symlink_to(f"usr/{name}")
    for name in ("passwd", "group", "hosts", "resolv.conf"):
        (root / "etc" / name).touch()
    for name in ("mpidl", "kernels"):
        shutil.copytree(ROOT / name, f"{root}{ROOT}/{name}")
    shutil.copy(ROOT / "mpidl_autoload.py", f"{root}{ROOT}")
    (root / ".singularity.d/env/90-environment.sh").write_text(
        f"export PATH={sys.prefix}/bin:$PATH"
    )
    build = ["build", "--mksquashfs-args=-noI -noD -noF", "image.sif", "image"]
    subprocess.run(["apptainer", "--silent", *build], cwd=tmp_path, check=True, timeout=120)
    shutil.rmtree(root)
    return f"apptainer -s exec --userns --cleanenv --no-home -B {','.join(mounted)} image.sif"


def run_on_login(hosts, *words):
    job = hosts.on(LOGIN, *words, PATH=os.environ["PATH"])
    assert job.status == 0, job.err
    return job.out + job.err


def survive(hosts, container, arguments, is_ready):
    """Submit a job, warn it of its time limit once `is_ready(log)`, and return its final log."""

    def read_log():
        return "".join(path.read_text(errors="replace") for path in hosts.folder.glob("*.out"))

    def has_ended():
        # Path.glob fails if the job removes a folder during the search.
        ended = glob("**/.jobs/*.status", root_dir=hosts.folder, recursive=True)  # noqa: PTH207
        return bool(ended) or "cluster.container:" in read_log()

    hosts.start_slurm()
    options = "--nodes=2", "--ranks-per-node=1", "--cores-per-rank=1", "--container", container
    assert "not checked" not in run_on_login(
        hosts, "mpidl", "submit", *options, *shlex.split(arguments)
    )
    until(lambda: is_ready(read_log()) or has_ended(), "the job restarts")
    hosts.on(LOGIN, "scancel", "--batch", "--signal=USR1", "1")
    until(has_ended, "the job ends")
    log = read_log()
    assert "starting again" in log and "limit: asking" in log, log
    assert "are killed" not in log and "has requested" not in log, log
    assert "finished" in run_on_login(hosts, "mpidl", "why", "1", "--json"), log
    return log


@pytest.mark.slow
def test_a_module_survives_a_killed_rank_and_the_time_limit(container, tmp_path):
    for name in ("net.py", "net.toml", "plants.csv"):
        shutil.copy(ROOT / "examples/routes" / name, tmp_path)
    (tmp_path / "faults.py").write_text(CALLBACK)
    shard = "mpidl shard plants.csv --label species --split 0.8,0.2 --out data/net"
    faults = """--set checkpoint.every_steps=3 --set 'train.callbacks=["faults.py:Faults"]'"""
    with Hosts(tmp_path, 2) as hosts:
        run_on_login(hosts, *shard.split())
        survive(hosts, container, f"net.toml {faults}", lambda _: (tmp_path / "paused").exists())
        job = hosts.run(2, "mpidl", "train", "net.toml", "--set=train.output=straight")
        assert job.status == 0, job.err
    assert read_parameters(tmp_path / "runs/net") == read_parameters(tmp_path / "straight")


def test_an_unchanged_script_survives_both(container, tmp_path):
    text = (ROOT / "tests/jobs/launch/plain_script.py").read_text()
    # Only the attempt that gets the warning is slow, so that it cannot finish first.
    pause = '0.3 * bool(args.resume and "SLURM_RESTART_COUNT" not in os.environ)'
    (tmp_path / "train.py").write_text(text.replace("args.pause", pause))
    arguments = "train.py --checkpoints last.pt --restart-args '--resume {checkpoint}' -- "
    arguments += "--epochs=20 --fault=kill"
    with Hosts(tmp_path, 2) as hosts:
        log = survive(hosts, container, arguments, lambda log: "resumed at" in log)
        torchrun = "torchrun", "--standalone", "--nproc-per-node=2", "train.py", "--epochs=20"
        assert run_on_login(hosts, *torchrun).split()[2] in log  # the digest of the weights
