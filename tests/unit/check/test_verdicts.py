"""`mpidl check` fails wrong jobs, passes correct ones, and never passes what it did not compare."""

import json
from pathlib import Path

import pytest

from mpidl.cli.main import main

pytestmark = pytest.mark.slow

pytest.importorskip("torch")
JOBS = Path(__file__).with_name("jobs.py")
CONFIG = f"""
[data]
train = "{JOBS}:Sorted"
validation = "{JOBS}:Sorted"
trust_held_out = true
[model]
name = "{JOBS}:Job"
[train]
global_batch = 16
micro_batches = 4
"""


@pytest.fixture
def command(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("run.toml").write_text(CONFIG)
    return lambda name, loss, *more: main([name, "run.toml", f"--set=model.loss={loss!r}", *more])


@pytest.mark.ci("masked sum")
@pytest.mark.parametrize(
    ("loss", "failed", "inconclusive"),
    [
        pytest.param(loss, failed, inconclusive, id=loss)
        for loss, failed, inconclusive in [
            ("masked pair", [], []),
            ("masked sum", ["batch"], []),
            ("rare sum", ["batch"], []),
            ("sum", ["batch"], []),
            ("undefined metric", ["reload", "evaluation"], []),
            ("zero", [], ["pytorch", "batch"]),
            ("small batches only", [], ["batch"]),
        ]
    ],
)
def test_verdict_and_exit_status(command, capsys, loss, failed, inconclusive):
    status = command("check", loss, "--json")
    result = json.loads(capsys.readouterr().out.splitlines()[-1])
    assert (result["failed"], result["inconclusive"]) == (failed, inconclusive)
    assert status == bool(failed or inconclusive)


def test_collate_function_that_drops_samples_passes(command):
    settings = f"--set=data.collate={JOBS}:dropping_collate", "--set=train.global_batch=20"
    assert command("check", "mean", *settings) == 0


def test_mask_without_a_sample_axis_is_not_shown_as_passed(command, capsys):
    assert command("check", "masked rows", "--json") == 0
    finding = json.loads(capsys.readouterr().out.splitlines()[-1])["checks"]["batch"]
    assert finding["status"] == "not checked" and "torch.rand" in finding["detail"]


@pytest.mark.parametrize(
    ("loss", "setting", "stops"),
    [
        ("contrastive", "data.train_args.noise=0.1", True),
        ("neighbors", "data.train_args.noise=0.0", True),
        ("mean", "data.train_args.noise=0.1", False),
        ("masked pair", "data.train_args.noise=0.1", False),
        ("mean", f"data.collate={JOBS}:noisy_collate", False),
    ],
    ids=["random transform", "order", "mean", "random step", "random collation"],
)
def test_only_a_loss_that_depends_on_the_split_stops_a_run(command, capsys, loss, setting, stops):
    assert command("train", loss, f"--set={setting}") == stops
    assert ("a mean" in capsys.readouterr().err) == stops
