"""`make test-gpu` and `make bench-gpu` work where neither mpidl nor what it needs is installed."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.gpu.mock_cupy import fake_cupy
from tests.paths import ROOT

# As on a machine that is lent for an hour: found by all modules that are imported after it
BARE = """
import sys

class Missing:
    names = ("mpi4py", "msgspec", "h5py", "threadpoolctl", "hypothesis", "torch")

    def find_spec(self, name, path=None, target=None):
        if name.partition(".")[0] in self.names:
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)

sys.meta_path.insert(0, Missing())
"""


def run(script: str, *args: str, folder: Path) -> subprocess.CompletedProcess[str]:
    (folder / "sitecustomize.py").write_text(BARE)
    clean = {key: value for key, value in os.environ.items() if not key.startswith("MPIDL_")}
    environment = clean | {"PYTHONPATH": str(folder), "XDG_CACHE_HOME": str(folder)}
    command = [sys.executable, str(ROOT / "scripts" / script), *args]
    return subprocess.run(
        command, env=environment, cwd=folder, capture_output=True, text=True, timeout=100
    )


@pytest.mark.slow
def test_counts_of_a_step_without_a_gpu(tmp_path: Path) -> None:
    done = run("bench/gpu/run.py", "--dry", "--models", "fno", folder=tmp_path)
    assert done.returncode == 0, done.stderr
    name, *counts = done.stdout.splitlines()[-1].split()
    assert name == "FNO" and int(counts[0]) > 10 and counts[-1] == "-"


@pytest.mark.ci
@pytest.mark.parametrize("script", ["bench/gpu/run.py", "test_gpu.py"])
def test_one_line_where_no_gpu_answers(script: str, tmp_path: Path) -> None:
    done = run(script, folder=tmp_path)
    assert done.returncode == 1 and done.stderr.count("\n") == 1
    assert done.stderr.startswith("no GPU to ") and "Traceback" not in done.stderr


@pytest.mark.slow
def test_all_tables_have_their_numbers(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The stand-in plays the GPU, at sizes that it can do."""
    fake_cupy.install()
    from scripts.bench.gpu import rates as gpu_rates
    from scripts.bench.gpu import run as gpu
    from scripts.bench.gpu.steps import SMALL

    monkeypatch.setattr(gpu_rates, "COPIED", 1 << 10)
    monkeypatch.setattr(gpu_rates, "PRODUCTS", {"square": (8, 8, 8)})
    monkeypatch.setattr(gpu_rates, "REAL", {"FNO": SMALL["FNO"]})
    monkeypatch.setattr(gpu_rates, "EPOCH_STEPS", 2)
    small = {name: (4, 64, third) for name, (_, _, third) in gpu_rates.MOVING.items()}
    monkeypatch.setattr(gpu_rates, "MOVING", small)
    args = argparse.Namespace(models="", no_compile=False)
    gpu_rates.measure_all(gpu.chosen, args, time.monotonic() + 60)
    lines = capsys.readouterr().out.splitlines()
    rows = {line[:24].strip(): line[24:].split() for line in lines if line}
    assert float(rows["square"][0]) > 0 and float(rows["FNO"][1]) > 0 and float(rows["FNO"][4]) > 0
    assert all(float(rows[name][1]) > 0 for name in small)


SUMS = """
import time
from scripts.bench.gpu import run as gpu
from scripts.bench.gpu import exchange as gpu_exchange
from tests.gpu.mock_cupy import fake_cupy

fake_cupy.install()
gpu_exchange.measure(gpu.row, time.monotonic() + 60, (1 << 16, 1 << 18))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bare", "words", "ways"),
    [
        (False, "NCCL 2.27 over 2 GPUs; messages through host memory", 2),
        (True, "NCCL 2.27; no MPI for messages", 1),
    ],
)
def test_gpus_exchange_with_and_without_mpi(
    tmp_path: Path, bare: bool, words: str, ways: int
) -> None:
    if bare:
        (tmp_path / "sitecustomize.py").write_text(BARE)
    environment = os.environ | {
        "PYTHONPATH": f"{tmp_path}:{ROOT}",
        "MPIDL_STANDIN": "devices=2",
        "MPIDL_GPU_AWARE": "0",
    }
    done = subprocess.run(
        [sys.executable, "-c", "from scripts.bench.gpu.bare import prepare; prepare()" + SUMS],
        env=environment,
        capture_output=True,
        text=True,
        timeout=100,
    )
    first, _, *rows = done.stdout.strip().splitlines()
    assert first == f"all-reduce between 2 GPUs: {words}", done.stderr
    assert [line[:8].strip() for line in rows] == ["64 KiB", "256 KiB"]
    assert all(float(cell) > 0 for line in rows for cell in line[24:].split()[:ways])


@pytest.mark.ci
def test_one_gpu_has_nothing_to_exchange(capsys: pytest.CaptureFixture[str]) -> None:
    fake_cupy.install()
    from scripts.bench.gpu import exchange as gpu_exchange
    from scripts.bench.gpu import run as gpu

    gpu_exchange.measure(gpu.row, time.monotonic() + 60)
    assert "nothing" in capsys.readouterr().out


@pytest.mark.slow
def test_whole_steps_are_compared_with_the_cpu(tmp_path):
    done = run("test_gpu.py", "--dry", "--steps", "FNO", folder=tmp_path)
    assert done.returncode == 0 and done.stdout.count("ok ") == 2, done.stdout + done.stderr


@pytest.mark.ci
def test_an_incomplete_run_does_not_pass(tmp_path, monkeypatch, capsys):
    from scripts import test_gpu

    def run_pytest(text, seconds):
        (tmp_path / "test_sample.py").write_text(text)
        code = (
            "import sys, time, pytest; from scripts.test_gpu import BareMachine as Plugin; "
            "pytest.hookimpl(hookwrapper=True)(Plugin.pytest_make_collect_report); "
            f"plugin = Plugin(time.monotonic() + {seconds}); "
            "sys.exit(plugin.judge(pytest.main(['-q', '.'], plugins=[plugin])))"
        )
        variables = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        command = [sys.executable, "-B", "-c", code]
        return subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True).returncode

    passing = "def test_a(): pass\ndef test_b(): pass\n"
    assert run_pytest(passing, 1000) == test_gpu.PASSED
    assert run_pytest(passing, -1) == test_gpu.INCOMPLETE
    assert run_pytest("def test_a(): assert 0\n" + passing[19:], -1) == test_gpu.FAILED
    (tmp_path / "test_other.py").write_text("import a_missing_package")
    assert run_pytest(passing, 1000) == test_gpu.INCOMPLETE
    monkeypatch.setattr(test_gpu, "has", lambda name: name != "hypothesis")
    assert test_gpu.run_tests("", 0) == test_gpu.INCOMPLETE
    assert "hypothesis" in capsys.readouterr().out
