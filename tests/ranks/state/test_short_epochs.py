"""Runs of many short epochs evaluate and save rarely, under every training engine."""

from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from mpidl import checkpoint as ckpt
from mpidl.config import build_config, plan
from mpidl.sync import STRATEGIES, AsynchronousStrategy
from mpidl.train.observers.events import Observer
from mpidl.train.trainer import Trainer
from tests.ranks.counts import on_ranks
from tests.support.custom_runs import FILE
from tests.support.training.final_test import SETTINGS, folder  # noqa: F401

pytestmark = pytest.mark.mpi
ENGINES = SETTINGS | {
    "ema": {"optim": {"lr": 0.01, "ema": 0.5, "schedule": "constant"}},
    "full batch": {"train": {"global_batch": 96}},
    "custom step": {"data": {"train": 96}, "model": {"name": f"{FILE}:Drift"}},
    "local batch norm": {"model": {"name": "resnet", "size": "tiny", "synchronized": False}},
}
MODULES = """
import torch

class Steps(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(64, 2)

    def training_step(self, batch):
        return self.layer(batch["image"].flatten(1)).square().mean()

class Validates(Steps):
    def validation_step(self, batch):
        return self.training_step(batch)

class Schedules(Steps):
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)
"""


@pytest.fixture(autouse=True)
def few_validations(monkeypatch):
    monkeypatch.setattr(plan, "MAX_VALIDATIONS", 3)


class Job(Observer):
    """Runs 7 epochs, and records after which of them it has evaluated and saved."""

    def __init__(self, context, folder, output, *, stop_at=0):
        self.context, self.folder, self.stop_at = context, folder, stop_at
        self.output = f"{folder}/short/{context.size}/{output}"
        self.evaluations, self.saves, self.step = [], [], 0

    def run(self, engine, *, resume=False, callbacks=(), saving=(), lag=0, **train):
        tree = {
            "data": {split: f"{self.folder}/{split}" for split in ("train", "validation")},
            "model": {"name": "mlp", "hidden": [8, 8]},
            "optim": {"lr": 0.01, "schedule": "constant"},
            "checkpoint": dict(saving),
            **engine,
        }
        length = {"epochs": 7, "global_batch": 32, "output": self.output}
        tree["train"] = length | tree.get("train", {}) | train
        config = build_config(tree, "test")
        trainer = Trainer(config, self.context, observers=[self], callbacks=callbacks)
        trainer.prepare(resume=resume)
        self.epoch = trainer.parts.steps
        trainer.parts.step.lag = lag
        self.result = trainer.run()
        trainer.close()
        self.buffers = ckpt.read_checkpoint(trainer.saver.files.saved).buffers
        return self

    @property
    def stop_requested(self):
        return 0 < self.stop_at * self.epoch <= self.step + 1  # the flag is sent with the next step

    def step_finished(self, record):
        self.step = record.step

    def evaluated(self, record):
        self.evaluations.append(record.step / self.epoch)

    def saved(self, record):
        self.saves.append(record.step / self.epoch)


@pytest.mark.core("allreduce")
@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [on_ranks(name, *([2] if "parallel" in ENGINES[name] else [2, 3])) for name in ENGINES],
)
def test_the_timetable_changes_no_weights(context, folder, name):
    engine = ENGINES[name]

    def job(output, **options):
        return Job(context, folder, f"{name}/{output}", **options)

    rare = job("rare").run(engine)
    assert rare.saves == [3, 6, 7]
    assert rare.evaluations == ([] if name == "custom step" else [3, 6, 7])
    timed = job("timed").run(engine, saving={"every_minutes": 1e-9})
    assert timed.evaluations == rare.evaluations and len(timed.saves) > 3
    if name not in ("local_sgd", "gossip"):  # their flags travel only every few steps
        assert set(range(1, 8)) <= set(timed.saves)
    counted = job("counted").run(engine, saving={"every_steps": 2 * rare.epoch})
    assert counted.saves == [2, 3, 4, 6, 7]
    stopped = job("parts", stop_at=2).run(engine)
    assert stopped.result.stopped and stopped.saves == [stopped.result.steps / rare.epoch]
    longer = job("parts").run(engine, resume=True, epochs=5)
    assert longer.saves[-2:] == [4, 5]
    resumed = job("parts").run(engine, resume=True)
    assert resumed.saves == [6, 7]
    if name in STRATEGIES and issubclass(STRATEGIES[name], AsynchronousStrategy):
        return
    every = job("every").run(engine, validate_epochs=1)
    assert every.saves == [1, 2, 3, 4, 5, 6, 7]
    for other in rare, timed, counted, resumed:
        for key, values in every.buffers.items():
            np.testing.assert_array_equal(other.buffers[key], values, f"{key}, {other.output}")


@pytest.mark.ci
def test_flags_that_are_read_late_still_act(context, folder):
    """On a GPU, the results of a short epoch's steps are read only at its end."""
    engine, timed = ENGINES["full batch"], {"every_minutes": 1e-9}
    job = Job(context, folder, "late").run(engine, saving=timed, lag=2)
    assert job.saves == [1, 2, 3, 4, 5, 6, 7]


@pytest.mark.ci
@pytest.mark.parametrize(
    "hook", ["on_step_end", "on_validation_end", "on_epoch_end", "on_checkpoint"]
)
def test_callbacks_keep_what_they_count(context, folder, hook):
    calls = []
    callback = SimpleNamespace(**{hook: lambda run: calls.append(run.step)})
    job = Job(context, folder, hook).run({}, callbacks=[callback])
    if hook == "on_step_end":
        assert job.evaluations == [3, 6, 7]
    elif context.is_root:
        assert calls == list(range(3, 22, 3))


@pytest.mark.ci
@pytest.mark.parametrize(("name", "count"), [("Steps", 3), ("Validates", 7), ("Schedules", 7)])
def test_modules_keep_what_they_count(context, folder, name, count):
    pytest.importorskip("torch")
    path = f"{folder}/counting_{name}.py"
    context.on_root(lambda: Path(path).write_text(MODULES), "writing the module", int)
    engine = {"model": {"name": f"{path}:{name}"}} | ({"optim": {}} if name == "Schedules" else {})
    assert len(Job(context, folder, name).run(engine).evaluations) == count
