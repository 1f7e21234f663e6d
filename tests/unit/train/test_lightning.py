"""LightningModules against Lightning's own Trainer, and the features that are rejected."""

from __future__ import annotations

import importlib
import runpy
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import mpidl
from mpidl.base.usercode.code import Code
from mpidl.checkpoint import list_checkpoints
from mpidl.cli.main import main
from mpidl.errors import ConfigError
from mpidl.report.metrics import read_metrics
from tests.support.raising import raises
from tests.support.training.callbacks import (  # noqa: F401
    Hooks,
    assert_same_weights,
    project,
    train,
)
from tests.unit.adapter.lightning_modules import CLASSIFIER

pytestmark = [pytest.mark.peer, pytest.mark.slow]
BATCH = 12  # the last batch is smaller
PLAIN = """
import torch
import torchmetrics
import lightning

class Base(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(3, 1)
        self.error = torchmetrics.MeanSquaredError()

    def training_step(self, batch, batch_idx):
        self.more(batch)
        return self.net(batch["x"]).square().mean()

    def more(self, batch):
        pass

class Job(Base):
    {}
"""


@pytest.fixture(autouse=True)
def _needs_lightning() -> None:
    for package in ("lightning", "pytorch_lightning", "torchmetrics"):
        pytest.importorskip(package)


def fit_in_lightning(package: str, module: Any) -> tuple[dict[tuple[str, int], float], Any]:
    """Return what a logger receives, by name and number of finished steps, and the test result."""
    import torch

    library, logged = importlib.import_module(package), {}

    environments = importlib.import_module(f"{package}.plugins.environments")  # not that of MPI

    class Memory(library.loggers.logger.DummyLogger):
        def log_metrics(self, metrics: dict[str, float], step: int) -> None:
            logged.update({(name, step + 1): metrics[name] for name in metrics if name != "epoch"})

    samples = runpy.run_path("job.py")["samples"]()
    loader = torch.utils.data.DataLoader(samples, BATCH)
    off = ("enable_checkpointing", "enable_progress_bar", "enable_model_summary")
    trainer = library.Trainer(
        accelerator="cpu",
        devices=1,
        plugins=[environments.LightningEnvironment()],
        max_epochs=4,
        logger=Memory(),
        log_every_n_steps=1,
        num_sanity_val_steps=0,
        **dict.fromkeys(off, False),
    )
    # Without shuffling, batch b has the b-th sample of each contiguous lane.
    edges = [lane * len(samples) // BATCH for lane in range(BATCH + 1)]
    batches = [[low + b for low, high in pairwise(edges) if low + b < high] for b in range(3)]
    trainer.fit(module, torch.utils.data.DataLoader(samples, batch_sampler=batches), loader)
    return dict(logged), trainer.test(module, loader, verbose=False)[0]


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("package", "schedule"),
    [
        ("lightning.pytorch", "cycle"),
        ("pytorch_lightning", "val/loss"),
        ("lightning.pytorch", "train_loss"),
    ],
)
def test_training_equals_that_of_lightning(package: str, schedule: str, capsys: Any) -> None:
    import torch

    Path("job.py").write_text(CLASSIFIER.format(package=package))
    module = runpy.run_path("job.py")["Classifier"](width=5, schedule=schedule)
    expected, test = fit_in_lightning(package, module)
    capsys.readouterr()
    trained = {}
    result = train(
        Hooks(on_train_end=lambda run: trained.update(run.module.state_dict())),
        epochs=4,
        model={"name": "job.py:Classifier", "width": 5, "schedule": schedule},
        data={
            "train": "job.py:samples",
            "validation": "job.py:samples",
            "test": "job.py:copies",
            "trust_held_out": True,
            "shuffle": False,
        },
        train={"global_batch": BATCH, "log_every": 1},
    )
    assert "mpidl: warning" not in capsys.readouterr().err
    records = read_metrics(Path("run/metrics.jsonl"))
    logged = {(name, r["step"]): r[name] for r in records for name in r if name != "loss"}
    assert len({name for name, _ in expected}) == 14
    for (name, step), value in expected.items():
        key = "logged_loss" if name == "loss" else name
        assert logged[key, step] == pytest.approx(value, rel=1e-4, abs=1e-6), (name, step)
    assert result.quality.loss == pytest.approx(expected["val/loss", 12])
    assert result.test.quality.metrics == pytest.approx(test)
    assert len({record["lr"] for record in records if "lr" in record}) > 1
    torch.testing.assert_close(trained, dict(module.state_dict()))


def test_a_resumed_run_has_the_same_bits_and_epoch_means() -> None:
    Path("job.py").write_text(CLASSIFIER.format(package="lightning"))
    settings = {"model": {"name": "job.py:Classifier", "schedule": "train_loss"}}
    train(output="unbroken", **settings)
    train(train={"max_steps": 6}, **settings)
    train(**settings)
    assert_same_weights("run", "unbroken")
    means = [
        [r for r in read_metrics(Path(run, "metrics.jsonl")) if r["kind"] == "callback"]
        for run in ("run", "unbroken")
    ]
    assert len(means[0]) == 3 and means[0] == means[1]


@pytest.mark.parametrize(
    ("body", "term"),
    [
        ("def on_validation_epoch_end(self): pass", "on_validation_epoch_end"),
        ("def train_dataloader(self): pass", "train_dataloader"),
        ("def optimizer_step(self, *args): pass", "optimizer_step"),
        ("def log(self, *args): pass", "hook log"),
        ("automatic_optimization = False", "automatic_optimization"),
        ("def training_step(self, batch, batch_idx, optimizer_idx): pass", "optimizer_idx"),
        ("def more(self, batch): self.current_epoch > 1 and self.logger", "self.logger"),
        ("def late(self): return [self.trainer.strategy for _ in 'a']", "trainer.strategy"),
        ("def more(self, batch): self.all_gather(batch)", "all_gather"),
        ("def more(self, batch): getattr(self.trainer, 'datamodule')", "datamodule"),
        ("def more(self, batch): self.log('a', 1, reduce_fx=torch.std)", "reduce_fx"),
        ("def more(self, batch): self.log('a', self.error, on_epoch=True)", "torchmetrics"),
        ("def validation_step(self, batch): self.log('a', 1, on_epoch=False)", "on_epoch"),
        (
            "def configure_optimizers(self): "
            "return [torch.optim.SGD([p]) for p in self.parameters()]",
            "several optimizers",
        ),
    ],
)
def test_what_is_unsupported_is_rejected_by_name(body: str, term: str) -> None:
    Path("job.py").write_text(PLAIN.format(body))
    with raises(ConfigError, setting="model.name", match=term):
        train(model={"name": "job.py:Job"})
    assert not list_checkpoints(Path("run/checkpoints"))


def test_one_error_lists_all_objections_and_names_the_callback() -> None:
    body = """def on_train_start(self): pass
    def configure_optimizers(self): return self.trainer.model, self.logger
    def training_step(self, batch, batch_idx, extra):
        self.log("error", self.error, on_step=False, on_epoch=True)"""
    Path("job.py").write_text(PLAIN.format(body))
    with pytest.raises(ConfigError) as caught:
        train(model={"name": "job.py:Job"})
    for term in ("on_train_start", "trainer.model", "self.logger", "extra", "self.error"):
        assert term in caught.value.what
    assert "lightning_callback" in caught.value.remedy


def test_a_hook_of_a_later_release_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    from lightning.pytorch.core.hooks import ModelHooks

    monkeypatch.setattr(ModelHooks, "on_full_moon", lambda self: None, raising=False)
    Path("job.py").write_text(PLAIN.format("def on_full_moon(self): pass"))
    with raises(ConfigError, match="on_full_moon"):
        train(model={"name": "job.py:Job"})


def test_fit_takes_an_instance_and_a_dataset() -> None:
    import torch

    Path("job.py").write_text(CLASSIFIER.format(package="lightning"))
    module = Code("job.py:Classifier", Path("job.py"), Path("job.py").read_bytes()).load()(width=4)
    samples = [{"x": torch.rand(3), "y": index % 3} for index in range(24)]
    run = mpidl.fit(
        samples,
        model=module,
        epochs=1,
        batch_size=12,
        validation=samples,
        test=None,
        data={"trust_held_out": True},
    )
    assert run.metrics["val/loss"] == run.metrics["loss"]
    assert run.module.hparams.width == 4 and run.module.global_step == 0


def test_the_commands_take_a_lightning_module() -> None:
    import torch

    Path("job.py").write_text(CLASSIFIER.format(package="lightning"))
    Path("run.toml").write_text(
        '[data]\ntrain = "job.py:samples"\nvalidation = "job.py:copies"\n'
        "trust_held_out = true\n[model]\n"
        'name = "job.py:Classifier"\n[train]\nepochs = 2\nglobal_batch = 8\noutput = "run"\n'
    )
    assert main(["train", "run.toml"]) == main(["evaluate", "run"]) == 0
    assert main(["predict", "run", "job.py:samples", "--out", "p.npz"]) == 0
    expected = mpidl.load("run").module(torch.from_numpy(np.load("a.npz")["x"])).softmax(1)
    np.testing.assert_allclose(np.load("p.npz")["value"], expected.detach(), rtol=1e-5)
    assert main(["check", "run.toml"]) == 0


def test_stubs_and_disabled_hooks_do_not_count() -> None:
    hook = "def on_fit_start(self): self.logger\nclass Quiet(Job): on_fit_start = None"
    Path("job.py").write_text(PLAIN.format(hook))
    train(model={"name": "job.py:Quiet"}, optim={"name": "adam", "lr": 0.1})
    first, *_, last = (r for r in read_metrics(Path("run/metrics.jsonl")) if r["kind"] == "step")
    assert first["lr"] == pytest.approx(0.1) and 0 < last["loss"] < first["loss"]


@pytest.mark.parametrize(
    "body", ["pass", "def validation_step(self, batch): self.log('size', batch['x'].mean())"]
)
def test_training_step_never_sees_validation_data(body: str, capsys: Any) -> None:
    guard = "def more(self, batch): assert len(batch['x']) > 1"
    Path("job.py").write_text(PLAIN.format(f"{body}\n    {guard}"))
    np.savez("b.npz", x=np.ones((1, 3), "f4"), y=[0])
    assert main(["shard", "b.npz", "--out", "one"]) == 0
    Path("run.toml").write_text(
        'data = {train = "data", validation = "one"}\nmodel.name = "job.py:Job"\n'
        'train = {global_batch = 8, micro_batches = 1, output = "run"}'
    )
    assert main(["train", "run.toml"]) == 0
    assert "no validation" in capsys.readouterr().err
    assert mpidl.load("run").module.net.in_features == 3
    with raises(ConfigError, setting="task.best"):
        data = {"train": "data", "validation": "one"}
        train(model={"name": "job.py:Job"}, data=data, train={"patience": 1}, output="other")


def test_validation_loss_may_be_a_metric_object() -> None:
    body = "def validation_step(self, batch): self.error(*batch['x'].T[:2]); "
    Path("job.py").write_text(PLAIN.format(body + "self.log('val_loss', self.error)"))
    x = np.load("a.npz")["x"]
    result = train(model={"name": "job.py:Job"}, data={"train": "data", "validation": "data"})
    expected = np.square(x[:, 0] - x[:, 1]).mean()
    assert result.quality.loss == result.quality.metrics["val_loss"] == pytest.approx(expected)
