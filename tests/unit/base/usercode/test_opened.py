"""The files that a model's code reads are compared with those that its run has recorded."""

import builtins
import io
import shutil
from pathlib import Path

import numpy as np
import pytest

from mpidl import checkpoint as ckpt
from mpidl.base.usercode import opened
from mpidl.base.usercode.opened import project_files, record_files
from mpidl.cli.main import main

JOB = """
import json, numpy, torch, helper
from pathlib import Path

rows = torch.linspace(-1, 1, 48).reshape(16, 3)
OFFSET = float(Path("offset.txt").read_text())

class Job(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.body = torch.nn.Linear(3, 1)
        self.scale = helper.load()["scale"] * numpy.loadtxt("table.txt").item()

    def forward(self, x):
        return self.body(x) * self.scale + OFFSET

    def training_step(self, x):
        return self(x).square().mean()
"""
FILES = {"settings.json": '{"scale": 1.2345}', "offset.txt": "1", "table.txt": "2"}


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")


def test_only_the_inputs_in_the_project_are_recorded(monkeypatch):
    monkeypatch.setattr(opened, "END_BYTES", 4)
    names = "read", "large", "written", "run/own", ".cache/file", "../outside"
    for name in names:
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text("0123456789")

    def record():
        hashes = {}
        with record_files(hashes):
            Path("written").write_text("log")
            for name in names:
                Path(name).read_bytes()
        return project_files(hashes, Path(), Path("run"))

    originals = builtins.open, io.open, np.lib._datasource.open
    before = record()
    assert (builtins.open, io.open, np.lib._datasource.open) == originals
    Path("large").write_text("012345678!")
    assert [name for name, digest in record().items() if digest == before[name]] == ["read"]
    assert list(before) == ["large", "read"]


@pytest.mark.slow
def test_a_changed_file_stops_a_resume_and_a_prediction(capfd, monkeypatch):
    pytest.importorskip("torch")
    helper = "import json\ndef load():\n    with open('settings.json') as file:\n"
    code = {"job.py": JOB, "helper.py": helper + "        return json.load(file)\n"}
    toml = '[data]\ntrain = "job.py:rows"\n[model]\nname = "job.py:Job"\n[train]\nepochs = 1\n'
    for name, text in (FILES | code | {"run.toml": toml + "global_batch = 8\n"}).items():
        Path(name).write_text(text)
    training = ["train", "run.toml", "--set", "train.output=run"]
    assert main(training) == 0
    path = ckpt.find(Path("run"))
    assert ckpt.read_checkpoint(path).meta.opened_files.keys() == FILES.keys()
    assert b"1.2345" not in path.read_bytes()
    monkeypatch.chdir(shutil.move(Path.cwd(), Path.cwd().with_name("moved")))
    predicting = ["predict", "run", "job.py:rows", "--out", "out.csv", "--overwrite"]
    assert main(predicting) == 0 and "warning" not in capfd.readouterr().err
    Path("settings.json").write_text('{"scale": 5}')
    for command in predicting, [*training, "--resume", "--set", "train.epochs=2"]:
        assert main(command) == 1
        assert "MPIDL_ACCEPT_FILES=1" in capfd.readouterr().err
        with monkeypatch.context() as patch:
            patch.setenv("MPIDL_ACCEPT_FILES", "1")
            assert main(command) == 0
        assert capfd.readouterr().err.count("reads settings.json") == 1
