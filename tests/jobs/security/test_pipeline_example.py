"""examples/pipeline runs as it is, without PyTorch, under mpirun and under SLURM on two hosts."""

import re
import shutil
import subprocess

import numpy as np
import pytest

from tests.jobs.helpers import LIMIT, environment, require
from tests.jobs.manual.shown import find_difference
from tests.paths import ROOT
from tests.support.hosts import LOGIN, Hosts

pytestmark = [pytest.mark.slow, pytest.mark.timeout(LIMIT + 100)]

# The scores of asynchronous training decide which checkpoints are written.
ASYNCHRONOUS = r"accuracy \S+", r"step-\d+", r"\d+ record"


@pytest.fixture
def variables(tmp_path):
    """Copy the example, and return the variables of an account without PyTorch."""
    for package in ("cryptography", "sklearn", "tritonclient"):
        require(package)
    earlier = shutil.ignore_patterns("work")
    shutil.copytree(ROOT / "examples/pipeline", tmp_path, ignore=earlier, dirs_exist_ok=True)
    home = tmp_path / "account"
    home.mkdir()
    (home / "torch.py").write_text("raise ModuleNotFoundError(name='torch')")
    return {"HOME": str(home), "PYTHONPATH": str(home)}


def check_results(folder, output):
    from sklearn.datasets import load_digits

    work = folder / "work"
    batch = np.load(work / "predictions.npz")
    assert (batch["label"] == load_digits().target[:100]).mean() > 0.85
    served = np.load(work / "rest.npz")
    np.testing.assert_allclose(served["probability"], batch["probability"], atol=1e-5)
    assert "all messages encrypted" in output and "warning" not in output, output
    readme = (folder / "README.md").read_text()
    for line in "".join(re.findall(r"```console\n(.*?)```", readme, re.DOTALL)).splitlines():
        differences = [find_difference(line, each, ASYNCHRONOUS) for each in output.splitlines()]
        assert not all(differences), f"{line}\n{output}"
    files = [*work.rglob("*.h5")]
    assert files and not any(b"\x89HDF" in file.read_bytes() for file in files)
    assert not [*(folder / "account").rglob("*.pem")]


@pytest.mark.parametrize("strategy", ["gossip", "async_gossip", "one_sided_server"])
def test_under_mpirun(tmp_path, tmp_path_factory, variables, strategy):
    job = subprocess.run(
        ["timeout", "--kill-after=10", str(LIMIT), "bash", "pipeline.sh", strategy],
        cwd=tmp_path,
        env=environment(**variables, TMPDIR=str(tmp_path_factory.mktemp("node"))),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    assert job.returncode == 0, job.stdout
    check_results(tmp_path, job.stdout)


@pytest.mark.needs("cluster")
def test_under_slurm(tmp_path, variables):
    with Hosts(tmp_path, 2) as hosts:
        hosts.start_slurm()
        job = hosts.on(LOGIN, "sbatch", "--wait", "pipeline.sh", **variables)
        output = "".join(log.read_text() for log in tmp_path.glob("slurm-*.out"))
        assert job.status == 0, job.err + output
        for host in (1, 2):
            assert [*hosts.local_tmp(host).glob("mpidl-copies-*/*/*.h5")]
    assert "2 node(s)" in output and "1 server(s)" in output, output
    check_results(tmp_path, output)
