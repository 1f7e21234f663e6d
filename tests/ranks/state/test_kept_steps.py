"""A run keeps its finished steps after a failed read, and can skip steps that are not finite."""

from __future__ import annotations

import errno
from pathlib import Path

import numpy as np
import pytest

from mpidl.base.files import read_error
from mpidl.config import build_config
from mpidl.data import Loader
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import source_from_arrays
from mpidl.errors import ConfigError, DataError, NumericsError
from mpidl.train.observers.events import Observer
from mpidl.train.trainer import Trainer
from tests.support.raising import raises
from tests.support.training.callbacks import assert_same_weights, newest

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.mpi
X = np.random.default_rng(0).normal(size=(240, 4)).astype("f4")
Y = (X[:, 0] > 0).astype(int)
NET = """
import torch

class Net(torch.nn.Sequential):
    def __init__(self):
        super().__init__(torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 2))
        self[1].weight.data.copy_(torch.eye(2, 4))
        self[1].bias.data.zero_()

class Faulty(Net):
    def forward(self, x):
        bad = x[:, :1] * self.training
        outputs = super().forward(x / (bad < 2.2))  # a NaN loss
        return outputs + ((outputs * 0) + (bad > -2.2)).sqrt() * 0  # only NaN gradients

class Job(Faulty):
    def training_step(self, batch):
        loss = torch.nn.functional.cross_entropy(self(batch["x"]), batch["y"].long())
        return {"loss": loss, "twice": 2 * loss.detach()}

class Optimizing(Job):
    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 0.01)
"""


@pytest.fixture(autouse=True)
def folder(context, tmp_path, monkeypatch):
    (tmp_path / "net.py").write_text(NET)
    monkeypatch.chdir(context.bcast_object(tmp_path, Path))
    source = source_from_arrays({"x": X, "y": Y}, "test")
    write_dataset(source, Path("data"), WriteOptions(shards=2), context, lambda count: None)
    yield
    context.barrier()


def train(output, *observers, limit=0, **sections):
    data = {"train": "data", "window_bytes": 2048, "read_bytes": 0}
    length = {"global_batch": 12, "micro_batches": 1, "output": output, "skip_nonfinite": limit}
    tree = {"data": data, "model": {"name": "mlp", "hidden": [4]}, "train": length} | sections
    trainer = Trainer(build_config(tree, "test"), observers=list(observers))
    try:
        trainer.prepare(auto_resume=True)
        return trainer, trainer.run()
    finally:
        trainer.close()


def fail_late_reads(patch, context, code):
    read = Loader._read

    def fail(loader, window, memory):
        if context.rank == 0 and 10 <= window.first_step < 18:
            raise read_error(OSError(code, "failed"), "shard")
        return read(loader, window, memory)

    patch.setattr(Loader, "_read", fail)


@pytest.mark.slow
@pytest.mark.ci("sections2", "sections3", on="ranks2")
@pytest.mark.ci("sections1", "sections2", "sections3", "sections4", on="ranks1")
@pytest.mark.ranks(1, 2, 3)
@pytest.mark.parametrize(
    "sections",
    [
        {"model": {"name": "net.py:Net"}},
        {"sync": {"compression": {"name": "topk", "ratio": 0.3}}},
        {"sync": {"strategy": "local_sgd", "steps": 7}},
        {"sync": {"strategy": "gossip"}},
        {"sync": {"strategy": "zero", "stage": 3}},
    ],
)
def test_a_resume_after_a_missing_file_equals_the_whole_run(context, monkeypatch, sections):
    train("whole", **sections)
    with monkeypatch.context() as patch:
        fail_late_reads(patch, context, errno.ENOENT)
        with raises(DataError, file="shard"):
            train("run", **sections)
    assert 10 <= newest().meta.step < 18
    train("run", **sections)
    assert_same_weights("run", "whole")


@pytest.mark.ci(on="ranks2")
@pytest.mark.ranks(2, 3)
def test_an_asynchronous_run_saves_after_a_missing_file(context, monkeypatch):
    fail_late_reads(monkeypatch, context, errno.ENOENT)
    with raises(DataError, file="shard"):
        train("run", sync={"strategy": "parameter_server", "staleness": 0})
    assert newest().meta.step >= 10


@pytest.mark.ci
def test_a_stop_request_during_an_outage_stops_the_run(context, monkeypatch):
    class StopOnceSaved(Observer):
        stop_requested = False

        def saved(self, record):
            self.stop_requested = True

    fail_late_reads(monkeypatch, context, errno.ESTALE)
    _, result = train("run", StopOnceSaved())
    assert result.stopped and result.steps == newest().meta.step


@pytest.mark.slow
@pytest.mark.ci("Job-*", on="ranks2")
@pytest.mark.ci("Job-*", on="ranks1")
@pytest.mark.ranks(1, 2, 3)
@pytest.mark.parametrize(
    ("name", "strategy"), [("Job", "allreduce"), ("Job", "zero"), ("Optimizing", "allreduce")]
)
def test_skipped_steps_equal_a_loop_without_their_batches(context, name, strategy):
    sections = {"model": {"name": f"net.py:{name}"}, "sync": {"strategy": strategy}}
    sections["checkpoint"] = {"every_steps": 1}
    if name == "Job":
        sections["optim"] = {"name": "adam", "lr": 0.01, "schedule": "constant"}
    records = []
    observer = Observer()
    observer.step_finished = records.append
    with raises(NumericsError, setting="train.skip_nonfinite"):
        train("run", limit=2, **sections)
    trainer, result = train("run", observer, limit=20, **sections)
    code = {}
    exec(NET, code)
    plain = code["Optimizing"]()
    optimizer = plain.configure_optimizers()
    skipped = 0
    for window in trainer.parts.feed.sampler.windows(0):
        numbers = np.concatenate([np.arange(*piece) for piece in window.pieces])
        for rows in window.rows:
            batch = np.concatenate(context.allgather_object(numbers[rows].tolist(), list[int]))
            if abs(X[batch, 0]).max() >= 2.2:
                skipped += 1
                continue
            optimizer.zero_grad()
            tensors = {"x": torch.tensor(X[batch]), "y": torch.tensor(Y[batch])}
            plain.training_step(tensors)["loss"].backward()
            optimizer.step()
    assert records[-1].updates == {"skipped_steps": skipped}
    assert np.isfinite([result.quality.loss, result.quality.metrics["twice"]]).all()
    for key in ("0.running_var", "1.weight"):
        value = trainer.parts.model.parameters.value(f"torch1.{key}")
        np.testing.assert_allclose(value, plain.state_dict()[key], atol=1e-5)


@pytest.mark.ci
@pytest.mark.parametrize(
    "sections", [{"privacy": {"clip": 1, "noise": 1}}, {"sync": {"strategy": "gossip"}}]
)
def test_skipping_has_conflicts(sections):
    with raises(ConfigError, setting="train.skip_nonfinite"):
        train("run", limit=1, **sections)
