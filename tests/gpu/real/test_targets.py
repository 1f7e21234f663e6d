"""`make test-gpu` and `make bench-gpu` run on the emulators, and without a network."""

import os
import subprocess
import sys

import pytest

from scripts.bench.gpu.workloads import WORKLOADS
from tests.gpu.real.jobs import JOBS, PRELUDE, UNIT_TESTS
from tests.paths import ROOT

# On PYTHONPATH, it takes the place of tests/gpu/emulated/cupy.py.
WRONG_KERNEL = """
from tests.gpu.mock_cupy import fake_cupy

fake_cupy.install()
from mpidl.backend import kernels

source = kernels.cuda_source
kernels.cuda_source = lambda family: source(family).replace("{e * e, ACC(2) * e}", "{e * e, e + 1}")
"""


def run(module, *arguments, **variables):
    clean = {key: value for key, value in os.environ.items() if not key.startswith("MPIDL_")}
    unbound = {"PRTE_MCA_hwloc_default_binding_policy": "none"}
    return subprocess.run(
        [sys.executable, "-m", module, *map(str, arguments)],
        env=clean | unbound | variables,
        cwd=ROOT,
        capture_output=True,
        text=True,
    )


@pytest.mark.parametrize("module", ["tests.gpu.real", "scripts.bench.gpu.run"])
def test_one_line_without_a_gpu(module):
    done = run(module)
    assert done.returncode == 1 and done.stderr.count("\n") == 1
    assert done.stderr.startswith("no GPU to ")


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.needs("torch")
@pytest.mark.parametrize("name", [name for name, job in JOBS.items() if job.runs_emulated])
def test_a_job_passes_on_the_emulators(tmp_path, name):
    done = run("tests.gpu.real", "--emulated", "--minutes=14", "--logs", tmp_path, name)
    assert done.returncode == 0 and done.stdout.endswith("\n1 ok\n"), done.stdout + done.stderr


@pytest.mark.needs("torch")
@pytest.mark.parametrize("name", UNIT_TESTS)
def test_a_job_of_unit_tests_finds_them(tmp_path, name):
    done = subprocess.run(
        ["bash", "-c", PRELUDE + JOBS[name].script],
        env=os.environ | {"ROOT": str(ROOT), "PYTEST_ADDOPTS": "--collect-only"},
        cwd=tmp_path,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0 and "cupy" in done.stdout, done.stdout + done.stderr


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_wrong_kernel_fails_its_job(tmp_path):
    (tmp_path / "cupy.py").write_text(WRONG_KERNEL)
    arguments = "--emulated", "--logs", tmp_path, "fit", "readme"
    done = run("tests.gpu.real", *arguments, PYTHONPATH=str(tmp_path))
    states = {line.split()[1]: line for line in done.stdout.splitlines()[1:-1]}
    assert done.returncode == 1 and states["readme"].startswith("ok")
    assert states["fit"].startswith("FAILED") and "differ by" in states["fit"]


def test_jobs_without_time_are_incomplete(tmp_path):
    done = run("tests.gpu.real", "--emulated", "--minutes=0", "--logs", tmp_path, "readme")
    assert done.returncode == 2 and "out of time" in done.stdout


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.needs("torch")
def test_the_benchmark_fills_its_table(tmp_path):
    done = run("scripts.bench.gpu.run", "--emulated", "--minutes=14", "--out", tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    table = (tmp_path / "table.md").read_text()
    rows = {line.split()[1]: line.split("|") for line in table.splitlines() if line[:1] == "|"}
    assert table.startswith("An emulator, not a GPU") and "all-reduce of 64 KiB" in table
    assert all(rows[name][2].strip() and "x)" in rows[name][3] for name in [*WORKLOADS, "readme"])


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_part_that_fails_loses_no_other(tmp_path):
    arguments = "--emulated", "--no-peers", "--set=model.groups=3", "unet", "fno"  # of 8 channels
    done = run("scripts.bench.gpu.run", *arguments, "--out", tmp_path)
    table = (tmp_path / "table.md").read_text()
    assert done.returncode == 1 and "| fno |" in table and "FAILED unet" in table


def test_wheels_that_a_machine_has_are_spare(tmp_path):
    names = "ml_dtypes-0.5-x.whl", "mpi4py-4.1-x.whl", "msgspec-0.23-x.whl"
    for name in names:
        (tmp_path / name).touch()
    freeze = "ML-Dtypes==0.6\nmpi4py==4.0\ntorch @ file:///torch.whl\n"
    for action, expected in (("spare", names[:1]), ("missing", names[1:])):
        command = [sys.executable, ROOT / "scripts/gpu_wheels.py", action, tmp_path]
        printed = subprocess.check_output(command, input=freeze, text=True)
        assert printed.split() == [str(tmp_path / name) for name in expected]
