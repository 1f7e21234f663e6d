"""Stored settings run no code without consent, and what runs is the content that was checked."""

from __future__ import annotations

import json
import shutil
import sys
from contextlib import suppress
from itertools import count
from pathlib import Path

import msgspec
import numpy as np
import pytest

import mpidl
from mpidl import checkpoint as ckpt
from mpidl.base.usercode.allowed import distrust, find_code
from mpidl.checkpoint.settings import stored_settings
from mpidl.cli.main import main
from mpidl.config import ModelConfig, load_config
from mpidl.errors import ConfigError, MpidlError
from mpidl.inference.predict import Predictor
from mpidl.models.weights import save_tensors
from mpidl.options import Place

pytestmark = pytest.mark.ci

NET = """
from mpidl.nn import Dense, Flatten, {activation}

open("ran", "a").write("{activation} ")


def net(input_shape, outputs, *, hidden: int = 8):
    return [Flatten(), Dense(hidden), {activation}(), Dense(outputs)]


net.sizes = {{"tiny": {{"hidden": 4}}}}
"""
X = np.random.default_rng(0).normal(size=(40, 3)).astype("f4")
_numbers = count()


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch, context):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.delenv("MPIDL_CODE", raising=False)
    monkeypatch.syspath_prepend(tmp_path)


def write(path="net.py", activation="ReLU"):
    """Write a model with unique content: each content is executed once in a process."""
    Path(path).parent.mkdir(exist_ok=True)
    Path(path).write_text(NET.format(activation=activation) + f"# {next(_numbers)}\n")


def train(name="net.py:net", output="runs/mine"):
    run = mpidl.fit(X, X[:, 0] > 0, model=name, epochs=1, output=output, verbose=False)
    Path("ran").unlink()
    return run.predict_proba(X)


def package():
    name = f"package{next(_numbers)}"
    write(f"{name}/net.py")
    Path(name, "__init__.py").write_text('open("ran", "a").write("init ")\nfrom . import net\n')
    return name


def forget(package):
    for name in [name for name in sys.modules if name.partition(".")[0] == package]:
        del sys.modules[name]


def forge(model):
    """Write a copy of the trained checkpoint with another section [model]."""
    saved = ckpt.read_checkpoint(ckpt.find(Path("runs/mine")), inference=True)
    config = saved.meta.config | {"model": model}
    meta = msgspec.structs.replace(saved.meta, config=config, parts=(), ranks=0, shared={}, own={})
    ckpt.save_file(Path("forged.h5"), meta, saved.buffers, mpidl.init())


@pytest.mark.ci("{'name': 'other.py:net'}", "{'name': 'mlp', 'code': 'other.py:net'}")
@pytest.mark.slow
@pytest.mark.parametrize(
    "model",
    [
        {"name": "other.py:net"},
        {"name": "other.py:net", "code": ""},
        {"name": "other.py:net", "size": "tiny"},
        {"name": "other.py:net", "size": "tiny", "code": "0" * 64},
        {"name": "other.py:net", "code": "0" * 64, "options": {"code": ""}},
        {"name": "mlp", "code": "other.py:net"},
        {"name": "mlp", "options": {"name": "other.py:net"}},
    ],
    ids=str,
)
def test_a_checkpoint_cannot_name_new_code(model):
    write()
    train()
    write("other.py")
    forge(model)
    for open_model in (Predictor, lambda path: mpidl.load(path).fit(X, X[:, 0] > 0)):
        with suppress(MpidlError):
            open_model("forged.h5")
        assert not Path("ran").exists()
    assert len(list(Path("config/mpidl/code").iterdir())) == 1


def test_code_without_a_checksum_runs_once_the_user_lists_it(monkeypatch):
    write()
    train()
    forge({"name": "net.py:net"})
    with pytest.raises(ConfigError, match=r"MPIDL_CODE=net\.py"):
        Predictor("forged.h5")
    monkeypatch.setenv("MPIDL_CODE", "net.py")
    assert Predictor("forged.h5").shape == (2,)


@pytest.mark.core
def test_a_weights_file_cannot_name_new_code():
    write()
    about = {"format": "mpidl", "model": json.dumps({"name": "net.py:net"})}
    save_tensors({"dense1.weight": np.zeros(1, "f4")}, "w.safetensors", about)
    Path("run.toml").write_text('data.train = "data"\nmodel.weights = "w.safetensors"\n')
    with pytest.raises(ConfigError, match="MPIDL_CODE"):
        load_config("run.toml")
    assert not Path("ran").exists()
    assert len(load_config("run.toml", ["model.name=net.py:net"]).model.code) == 64


@pytest.mark.parametrize("section", ["model", "loss"])
def test_a_report_runs_no_code(section):
    write()
    train()
    write("other.py")
    settings = json.loads(Path("runs/mine/config.json").read_text())
    settings[section] = {"name": "other.py:net"}
    Path("runs/mine/config.json").write_text(json.dumps(settings))
    assert main(["report", "runs/mine"]) == 0
    assert "other.py:net" in Path("runs/mine/report.html").read_text()
    assert not Path("ran").exists()


def test_no_package_is_imported_before_consent():
    write()
    train()
    trusted = Predictor("runs/mine").config.model.code
    name = package()
    Path(name, "net.py").write_bytes(Path("net.py").read_bytes())
    for code in ("", "0" * 64, trusted):
        tree = distrust({"model": {"name": f"{name}.net:net", "code": code}})
        with pytest.raises(ConfigError):
            ModelConfig.read(tree["model"], Place(("model",)))
    assert not Path("ran").exists()


@pytest.mark.ci("True-False")
@pytest.mark.slow
@pytest.mark.parametrize("imported", [False, True])
@pytest.mark.parametrize("listed", [False, True])
def test_the_checked_copy_of_a_module_runs_and_not_its_edited_file(imported, listed, monkeypatch):
    name = package()
    expected = train(f"{name}.net:net")
    write(f"{name}/net.py", "Softmax")
    if not imported:
        forget(name)
    if listed:
        monkeypatch.setenv("XDG_CONFIG_HOME", "another-account")
        monkeypatch.setenv("MPIDL_CODE", "runs/mine/code/net.py")
    np.testing.assert_array_equal(mpidl.load("runs/mine").predict_proba(X), expected)
    assert "Softmax" not in Path("ran").read_text()


def test_the_copy_in_a_run_needs_consent_too(monkeypatch):
    write()
    train()
    write(activation="Softmax")
    monkeypatch.setenv("XDG_CONFIG_HOME", "another-account")
    with pytest.raises(ConfigError, match="MPIDL_CODE"):
        mpidl.load("runs/mine")
    assert not Path("ran").exists()


def test_two_versions_of_one_file_stay_apart():
    write()
    expected = train()
    write(activation="Softmax")
    train(output="runs/edited")
    first, second = Predictor("runs/mine"), Predictor("runs/edited")
    kinds = [[layer.kind for layer in p.config.model.chosen((3,), 2)] for p in (first, second)]
    assert "relu" in kinds[0] and "softmax" in kinds[1]
    saved = mpidl.load("runs/mine").save("kept")
    Path("runs/mine/code/net.py").unlink()
    np.testing.assert_array_equal(mpidl.load(saved).predict_proba(X), expected)


def write_project(folder, activation):
    """Write projects that have the same net.py, and their own module for it to import."""
    Path(folder).mkdir()
    Path(folder, "net.py").write_text(
        "from mpidl.nn import Dense\nimport blocks\n\n\n"
        "def net(input_shape, outputs):\n    return [Dense(4), blocks.Layer(), Dense(outputs)]\n"
    )
    Path(folder, "blocks.py").write_text(f"from mpidl.nn import {activation} as Layer\n")


def import_folder(run):
    """Return the folder that the model's code imports from, without executing that code."""
    file = ckpt.find(Path(run))
    model = stored_settings(ckpt.read_checkpoint(file).meta, file)["model"]
    code = find_code(model["name"], model["code"], "model.name")
    return (code.original or code.path).parent.resolve().name


def test_imports_come_from_the_runs_own_project_and_never_from_a_foreign_one(monkeypatch, tmp_path):
    monkeypatch.setattr(sys, "path", [*sys.path])
    for project in ("a", "b", "foreign"):
        write_project(project, "ReLU")
    monkeypatch.chdir("a")
    mpidl.fit(X, X[:, 0] > 0, model="net.py:net", epochs=1, output="run", verbose=False)
    shutil.copytree("run", "../foreign/run")
    assert import_folder("../foreign/run") == "a"
    monkeypatch.chdir("../b")
    find_code("net.py:net", "", "model.name")  # as training here does
    assert import_folder("../a/run") == "a"
    with pytest.raises(ConfigError, match="several folders"):
        import_folder("../foreign/run")
    (tmp_path / "a").rename(tmp_path / "moved")
    monkeypatch.chdir("../moved")
    assert import_folder("run") == "moved"
