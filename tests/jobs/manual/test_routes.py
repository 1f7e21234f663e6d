"""The README, and the other commands that run in a copy of examples/routes."""

import pandas as pd
import pytest

from tests.jobs.helpers import has_line
from tests.jobs.manual.pages import checks, find_block, shows
from tests.support.manual.routes import copy_files
from tests.support.requirements import needs_torch


def accuracy(terminal, name):
    predicted = pd.read_csv(terminal.folder / name)["class"]
    return (predicted == pd.read_csv(terminal.folder / "plants.csv")["species"]).mean()


@pytest.mark.slow
@pytest.mark.timeout(600)
@needs_torch
@checks("examples/README.md", commands="mpidl launch")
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
    lines = find_block("examples/README.md", "mpidl launch").text.splitlines()
    output = terminal.run(next(line for line in lines if line.startswith("mpidl launch")))
    assert "epoch 7:" in output and "warning" not in output
    assert any(terminal.folder.glob("checkpoints/*"))


@pytest.mark.slow
@pytest.mark.timeout(600)
@needs_torch
@checks("docs/guide/script.md", shown="FAILED")
def test_script_with_a_bug(terminal, shown):
    copy_files(terminal)
    output = terminal.run("mpidl check faulty.py", status=1)
    terminal.assert_shown(shown, output)
    assert "EMA" not in output


@needs_torch
@checks("docs/reference/export.md", commands="train net.toml")
def test_model(terminal, commands):
    copy_files(terminal)
    assert "warning" not in terminal.run_pooled(commands)
    terminal.prepare("predict runs/net plants.csv --out net.csv")
    assert accuracy(terminal, "net.csv") > 0.9


HAS_LEARNED = """
assert np.mean(model.forward(x)[0].argmax(axis=1) == x.argmax(axis=1)) > 0.8
assert len(reader) == 4000 and len(set(job.comm.allgather(model.parameters.values.tobytes()))) == 1
"""


IMPORTS_ONLY_THE_CORE = """
import sys, mpidl
assert "mpidl.adapter" not in sys.modules
scaling = mpidl.Normalization.from_dataset(model, "shards")
mpidl.load_model(mpidl.save_model("model.h5", model, scaling, loss=loss, comm=job)).gradient(x[:2])
for name in "train report generation importers models.pretrained".split():
    assert f"mpidl.{name}" not in sys.modules, f"python -X importtime shows what imports {name}"
"""


@pytest.mark.core
@shows("README.md", "step 30")
@checks("README.md", program="ShardWriter")
def test_core(terminal, program):
    terminal.python(program, HAS_LEARNED + IMPORTS_ONLY_THE_CORE, ranks=2)


EQUAL_TO_PREDICT = """
import sys, numpy as np
expected = np.load("net.npz")["probability"]
exported = torch.export.load("whole.pt2").module()
for actual in (probability, torch.jit.load("whole.pt")(x), exported(x)):
    np.testing.assert_allclose(actual.detach(), expected, atol=1e-5)
assert np.mean(pd.read_csv("plants.csv")["species"] == species) > 0.9 and "mpidl" not in sys.modules
"""


@pytest.mark.slow
@needs_torch
@checks("docs/reference/export.md", whole="to_torch", export="--names module", plain="safe_open")
def test_exports_equal_predict_without_mpidl(terminal, whole, export, plain):
    copy_files(terminal)
    terminal.run_pooled(find_block("docs/reference/export.md", "train net.toml"))
    terminal.prepare("predict runs/net plants.csv --out net.npz")
    terminal.python(whole)
    assert "normalization" in terminal.run_pooled(export)
    terminal.python(plain, EQUAL_TO_PREDICT)


@shows("examples/README.md", "predictions written")
@checks("examples/README.md", commands="mpidl init")
def test_data(terminal, commands):
    copy_files(terminal)
    assert "warning" not in terminal.run(commands)
    assert accuracy(terminal, "predictions.csv") > 0.9
