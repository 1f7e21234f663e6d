"""The three routes of the README, in a copy of examples/routes."""

import pandas as pd
import pytest

from tests.jobs.helpers import has_line
from tests.jobs.manual.pages import checks, find_block
from tests.support.manual.routes import copy_files
from tests.support.requirements import needs_torch


def accuracy(terminal, name):
    predicted = pd.read_csv(terminal.folder / name)["class"]
    return (predicted == pd.read_csv(terminal.folder / "plants.csv")["species"]).mean()


@pytest.mark.timeout(600)
@needs_torch
@checks("README.md", commands="mpidl launch")
def test_script(terminal, slurm, commands):
    copy_files(terminal)
    output = terminal.run(commands)
    assert has_line(output, "signal", "passed") and has_line(output, "kill", "passed")
    assert "epoch 7:" in output and "warning" not in output
    assert "epoch 0:" not in slurm.wait(slurm.jobs[0])  # it finds the run finished


@needs_torch
def test_script_under_launch(terminal):
    """Only one line of the block, because `mpidl check` runs the script many times."""
    copy_files(terminal)
    lines = find_block("README.md", "mpidl launch").text.splitlines()
    output = terminal.run(next(line for line in lines if line.startswith("mpidl launch")))
    assert "epoch 7:" in output and "warning" not in output
    assert any(terminal.folder.glob("checkpoints/*"))


@pytest.mark.timeout(600)
@needs_torch
@checks("README.md", shown="FAILED")
def test_script_with_a_bug(terminal, shown):
    copy_files(terminal)
    output = terminal.run("mpidl check faulty.py", status=1)
    terminal.assert_shown(shown, output)
    assert "EMA" not in output


@needs_torch
@checks("README.md", commands="train net.toml")
def test_model(terminal, commands):
    copy_files(terminal)
    assert "warning" not in terminal.run_pooled(commands)
    terminal.prepare("predict runs/net plants.csv --out net.csv")
    assert accuracy(terminal, "net.csv") > 0.9


@checks("README.md", commands="mpidl init")
def test_data(terminal, commands):
    copy_files(terminal)
    assert "warning" not in terminal.run(commands)
    assert accuracy(terminal, "predictions.csv") > 0.9
