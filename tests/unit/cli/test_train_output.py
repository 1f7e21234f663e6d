"""The last lines of `mpidl train` describe the model that `mpidl predict` uses."""

from __future__ import annotations

import json
import re
import shlex
import signal
from pathlib import Path

import pytest

import mpidl
from mpidl.cli.main import main
from mpidl.errors import STOPPED
from mpidl.train.observers.metrics import MetricsObserver
from tests.support.training.validation import cross_entropy, splits  # noqa: F401

pytestmark = pytest.mark.ci

RUN = """
data = {train = "data/train"%s}
model = {name = "mlp", hidden = [8]}
task = {best = "loss"}
train = {epochs = 4, global_batch = 16, output = "run", log_every = 5}
"""


@pytest.mark.parametrize("validation", [', validation = "data/validation"', ""])
def test_the_model_the_next_command_and_the_throughput(validation, capsys, monkeypatch):
    monkeypatch.setattr("mpidl.train.observers.metrics.plot_run", lambda *args: None)
    Path("run.toml").write_text(RUN % validation)
    assert main(["train", "run.toml", "--json"]) == 0
    out, err = capsys.readouterr()
    model, command = (line for line in err.splitlines() if line.startswith(("model:", "next:")))
    assert err.splitlines()[-1] == command
    path, kind, step = re.match(r"model: (\S+) \((\w+), step (\d+)\)", model).groups()
    predictor = mpidl.Predictor("run")
    assert Path(path) == predictor.path and int(step) == predictor.meta.step
    assert (kind, step) == (("best", "6") if validation else ("last", "24"))
    if validation:  # the last epoch is the worst
        assert float(model.split()[-1]) == pytest.approx(
            cross_entropy("run", "validation"), abs=1e-4
        )
    assert main(shlex.split(command.replace("NEW_DATA", "test.npz"))[2:]) == 0

    rate = re.search(r"done after .* (\S+) samples/s", err)[1]
    assert f"<b>{rate}</b><span>samples/s" in Path("run/report.html").read_text()
    assert rate == f"{json.loads(out.splitlines()[-1])['samples_per_second']:,.0f}"
    assert main(["top", "run", "--once"]) == 0
    assert f" {rate} samples/s" in capsys.readouterr().out


def test_a_stopped_run_prints_the_command_that_resumes_it(capsys, monkeypatch):
    monkeypatch.setattr("mpidl.train.observers.metrics.plot_run", lambda *args: None)
    Path("run.toml").write_text(RUN % "")
    assert (
        main(["train", "run.toml", "--set", "train.output=first", "--set", "train.epochs=1"]) == 0
    )
    start = next(Path("first/checkpoints").glob("step-*.h5"))
    monkeypatch.setattr("sys.argv", ["mpidl", "train", "run.toml", "--resume-from", str(start)])
    with monkeypatch.context() as patch:
        patch.setattr(
            MetricsObserver, "step_finished", lambda *_: signal.raise_signal(signal.SIGUSR1)
        )
        assert main() == STOPPED
    command = capsys.readouterr().err.splitlines()[-1]
    assert command == "next: mpirun -n 1 mpidl train run.toml --auto-resume"
    assert main(command.split()[5:]) == 0
