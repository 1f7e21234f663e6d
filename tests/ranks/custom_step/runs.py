"""Trains the modules of `modules` with mpidl, and in plain PyTorch on the same global batches."""

from pathlib import Path

import numpy as np
import torch

from mpidl import checkpoint as ckpt
from mpidl.adapter.device import PROCESSORS
from mpidl.config import build_config
from mpidl.data import LaneSampler
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import Source
from mpidl.train.observers.events import Observer
from mpidl.train.trainer import Trainer
from tests.ranks.custom_step import modules
from tests.support.data.lanes import lane_order

SAMPLES, BATCH, EPOCHS = 18, 8, 2  # the last batch of an epoch leaves some ranks without samples
STEPS = -(-SAMPLES // BATCH)
OPTIM = {"lr": 0.1, "momentum": 0.9, "weight_decay": 0.01}
X = np.random.default_rng(0).normal(size=(SAMPLES, 3)).astype("f4")
FIELDS = {"x": X, "y": np.sin(X), "id": np.arange(SAMPLES)}


class Run(Observer):
    """A finished run, with its records."""

    def __init__(self, context, folder, module, output="run", resume=False, **sections):
        self.steps, self.evaluations, self._name = [], [], module
        data = folder / "data"
        tree = {
            "data": {"train": str(data), "validation": str(data)},
            "model": {"name": f"{modules.__file__}:{module}"},
            "optim": OPTIM | {"schedule": "constant"},
            "train": {"epochs": EPOCHS, "global_batch": BATCH, "output": str(folder / output)},
        }
        for name, section in sections.items():
            tree[name] = tree.get(name, {}) | section
        trainer = Trainer(build_config(tree, "test"), context, observers=[self])
        try:
            trainer.prepare(resume=resume)
            self.result = trainer.run()
        finally:
            trainer.close()
        self.layer = trainer.parts.model.layers[0]
        self.checkpoint = ckpt.read_checkpoint(Path(self.result.checkpoint))

    def step_finished(self, record):
        self.steps.append((record.loss, dict(record.metrics)))

    def evaluated(self, record):
        self.evaluations.append(record.result.record())

    def check_same_bits(self, other):
        assert self.checkpoint.buffers.keys() == other.checkpoint.buffers.keys()
        for name, array in self.checkpoint.buffers.items():
            np.testing.assert_array_equal(array, other.checkpoint.buffers[name], name)
        assert self.steps[-len(other.steps) :] == other.steps
        assert self.evaluations[-1:] == other.evaluations[-1:]

    def check_against_pytorch(self):
        """Compare the loss of each step and the final weights."""
        with PROCESSORS.seeded(0):
            module = getattr(modules, self._name)()
        optimizer = torch.optim.SGD(module.parameters(), **OPTIM)
        losses = []
        for rows in global_batches():
            optimizer.zero_grad()
            loss = module.whole(batch_of(rows))
            loss.backward()
            optimizer.step()
            losses.append(loss.item())
        is_double = loss.dtype == torch.float64
        tolerance = {"rtol": 1e-10, "atol": 1e-12} if is_double else {"rtol": 1e-4, "atol": 1e-5}
        np.testing.assert_allclose([loss for loss, _ in self.steps], losses, **tolerance)
        values = self.checkpoint.buffers["parameters"]
        for name, expected in module.named_parameters():
            start, shape = self.checkpoint.meta.parameters[f"torch1.{name}"]
            actual = values[start : start + expected.numel()].reshape(shape)
            np.testing.assert_allclose(actual, expected.detach(), **tolerance, err_msg=name)
        return module


def write_data(context, folder):
    source = Source(SAMPLES, lambda a, b: {name: array[a:b] for name, array in FIELDS.items()})
    write_dataset(source, folder / "data", WriteOptions(1), context, lambda count: None)


def batch_of(rows):
    return {name: torch.tensor(array[rows]) for name, array in FIELDS.items()}


def global_batches():
    """Yield the sample indices of each step."""
    sampler = LaneSampler(SAMPLES, BATCH, seed=0, order="blocks")
    for epoch in range(EPOCHS):
        lanes = [lane_order(sampler, epoch, lane) for lane in range(BATCH)]
        for index in range(STEPS):
            yield [int(lane[index]) for lane in lanes if index < len(lane)]
