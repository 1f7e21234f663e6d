"""After a crash in the first validation, --auto-resume gives the result of the current settings."""

import shutil
import sys
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.cli.main import main
from mpidl.train.evaluator import Evaluator
from tests.support.training.callbacks import assert_same_weights, project  # noqa: F401

pytestmark = pytest.mark.slow

SETTINGS = """
data = {train = "data", validation = "data"}
model = {name = "mlp", hidden = [4]}
train = {epochs = 2, global_batch = 8, output = "run", baselines = false}
"""
CODE = """
from mpidl.nn import Dense, Flatten

def build(input_shape, outputs):
    return [Flatten(), Dense(4), Dense(outputs)]
"""


def train(settings="", start="--auto-resume"):
    assert not main(["train", "run.toml", start, *(f"--set={s}" for s in settings.split())])


@pytest.fixture
def crash(monkeypatch):
    def run(settings="", text=SETTINGS):
        Path("run.toml").write_text(text)
        with monkeypatch.context() as patch, pytest.raises(SystemExit):
            patch.setattr(Evaluator, "run", lambda *_: sys.exit())
            train(settings)

    return run


def check(settings, *, is_new):
    train(settings)
    assert Path("run/interrupted-1").exists() == is_new
    train(f"{settings} train.output=clean")
    assert_same_weights("run", "clean")


@pytest.mark.ci("optim.lr=0.003")
@pytest.mark.parametrize(
    "change",
    [
        "optim.lr=0.003",
        "model.hidden=[3]",
        "train.global_batch=4",
        "train.micro_batches=2",
        "data.share_scales=false",
    ],
)
def test_a_changed_setting_starts_a_new_run(change, crash):
    crash()
    check(change, is_new=True)


@pytest.mark.ci("")
@pytest.mark.parametrize("settings", ["", "data.robust=auto task.linear_path=auto"])
def test_the_same_settings_continue(settings, crash):
    crash(settings)
    check(settings, is_new=False)


@pytest.mark.ci("data.train=copy checkpoint.keep=5")
@pytest.mark.parametrize(
    "change",
    [
        "data.train=copy checkpoint.keep=5",
        "data.validation=copy",
        "data.aligned_axes=[] data.test=data",
        "train.log_every=1 train.patience=3 data.verify=false checkpoint.every_steps=2",
    ],
)
def test_a_change_that_keeps_the_weights_continues(change, crash):
    crash()
    shutil.copytree("data", "copy")
    check(change, is_new=False)


def test_swapped_datasets_start_a_new_run(crash):
    np.savez("b", **{name: array[1:] for name, array in np.load("a.npz").items()})
    assert not main(["shard", "b.npz", "--out", "other"])
    crash("data.validation=other")
    check("data.train=other", is_new=True)


def test_changed_code_starts_a_new_run(crash):
    Path("net.py").write_text(CODE)
    crash(text=SETTINGS.replace('"mlp", hidden = [4]', '"net.py:build"'))
    Path("net.py").write_text(CODE.replace("4", "3"))
    check("", is_new=True)


def test_corrected_data_start_a_new_run(crash):
    crash()
    np.savez("b", **{name: array[1:] for name, array in np.load("a.npz").items()})
    assert not main(["shard", "b.npz", "--overwrite", "--out", "data"])
    check("", is_new=True)


def test_an_explicit_resume_continues_with_a_changed_setting(crash):
    crash()
    train("optim.lr=0.003", "--resume")
    assert not Path("run/interrupted-1").exists()


@pytest.mark.ci
@pytest.mark.parametrize("lr", [0.01, 0.003])
@pytest.mark.parametrize("kind", ["arrays", "stored", "lazy"])
def test_fit_continues_only_the_same_call(kind, lr, monkeypatch):
    x = np.random.default_rng(0).normal(size=(40, 3)).astype("f4")

    class Samples:
        def __len__(self):
            return len(x)

        def __getitem__(self, index):
            return x[index], x[index, :1]

    def fit(lr, output):
        data = (
            {"x": x, "y": x[:, 0]}
            if kind == "arrays"
            else {"x": Samples(), "store": kind == "stored"}
        )
        mpidl.fit(
            **data,
            model="mlp",
            epochs=2,
            batch_size=8,
            optim={"lr": lr},
            output=output,
            resume=True,
        )

    with monkeypatch.context() as patch, pytest.raises(SystemExit):
        patch.setattr(Evaluator, "run", lambda *_: sys.exit())
        fit(0.01, "run")
    fit(lr, "run")
    assert Path("run/interrupted-1").exists() == (lr != 0.01)
    fit(lr, "clean")
    assert_same_weights("run", "clean")
