"""Gives each test a copy of a tiny stopped run, with 3 steps per epoch, and starts its jobs."""

import shutil
from contextlib import chdir, closing, contextmanager
from pathlib import Path

import numpy as np
import pytest

from mpidl import checkpoint as ckpt
from mpidl.config import build_config
from mpidl.config.load import override
from mpidl.data import ShardWriter
from mpidl.storage import sealed
from mpidl.train.trainer import Trainer
from tests.support.training.trainer import Recorder

BASE = (
    "data.train=data data.validation=validation model.name=mlp model.hidden=[3] task.best=accuracy "
    "train.output=run train.epochs=9 train.global_batch=8 checkpoint.mode=sync checkpoint.keep=9 "
    "optim.lr=1e-6 optim.schedule=plateau optim.warmup_epochs=0"
)
FOLDER = Path("run/checkpoints")


def write_data(name, seed, **options):
    x = np.random.default_rng(seed).random((22, 3), "f4")
    with ShardWriter(name, **options) as writer:
        writer.append(x=x, y=x.argmax(axis=1))


@contextmanager
def prepared(settings="", observers=(), callbacks=(), **how):
    tree = {}
    for text in f"{BASE} {settings}".split():
        override(tree, text)
    said = []
    config = build_config(tree, "test")
    trainer = Trainer(config, say=said.append, observers=[*observers], callbacks=callbacks)
    with closing(trainer):
        trainer.prepare(**how or {"auto_resume": True})
        trainer.said = "\n".join(said)
        yield trainer
        trainer.said = "\n".join(said)


def train(settings, *observers, **how):
    """Run a job, and return the arrays of its last checkpoint."""
    with prepared(settings, observers, **how) as trainer:
        return ckpt.read_checkpoint(Path(trainer.run().checkpoint)).buffers


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    """Return a run that was stopped at step 7, after equal accuracies at steps 3 and 6."""
    sealed._inputs.clear()  # conftest.py does that only after the fixtures of a module
    with chdir(folder := tmp_path_factory.mktemp("restoring")):
        for seed, name in enumerate(["data", "validation", "other"]):
            write_data(name, seed, append=name == "data")
        with prepared("data.order=uniform", [Recorder(stop_after=6)]) as trainer:
            trainer.run()
    return folder, trainer.position


@pytest.fixture(autouse=True)
def saved(original, tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(original[0], tmp_path / "copy"))
    return original[1]


def list_steps(folder=FOLDER):
    return sorted(map(ckpt.step_in_name, ckpt.list_checkpoints(folder)))


def read_meta(step):
    return ckpt.read_checkpoint(ckpt.checkpoint_path(FOLDER, step)).meta


def failing(error):
    """Return a function that raises `error`."""

    def fail(*arguments, **options):
        raise error

    return fail
