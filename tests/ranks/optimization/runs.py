"""Trains the modules of `models` with mpidl, and yields the same batches for plain PyTorch."""

import inspect

import numpy as np
import torch

from mpidl import checkpoint as ckpt
from mpidl.assembly.frozen import read_external
from mpidl.config import build_config
from mpidl.data import LaneSampler
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import source_from_arrays
from mpidl.train.observers.events import Observer
from mpidl.train.trainer import Trainer
from tests.ranks.optimization import models
from tests.support.data.lanes import lane_order

SAMPLES, BATCH, EPOCHS = 26, 8, 3  # the last batch of an epoch leaves some ranks without samples
STEPS = -(-SAMPLES // BATCH)
X = torch.from_numpy(np.random.default_rng(0).normal(size=(SAMPLES, 3)).astype("f4"))
Y = (X[:, :1] * X[:, 1:2] + X[:, 2:]).sin()


class History(Observer):
    """Keeps the records of steps and evaluations."""

    def __init__(self):
        self.steps, self.evaluations = [], []

    def step_finished(self, record):
        self.steps.append(record)

    def evaluated(self, record):
        self.evaluations.append(record.result)


class Job:
    """A run in `folder`; sections of settings are merged into the defaults."""

    def __init__(self, context, folder, module="Net", *, inputs=X, **sections):
        kind = getattr(models, module) if isinstance(module, str) else module
        self.notes = []
        self.context, self.folder, self.history = context, folder, History()
        data = folder / "data"
        if not context.on_root(data.exists, "looking for the dataset", bool):
            source = source_from_arrays(
                {"x": inputs.numpy(), "label": Y[: len(inputs)].numpy()}, "test"
            )
            write_dataset(source, data, WriteOptions(1), context, lambda count: None)
        self.tree = {
            "data": {"train": str(data), "validation": str(data)},
            "model": {"name": f"{inspect.getfile(kind)}:{kind.__name__}"},
            "train": {"epochs": EPOCHS, "global_batch": BATCH, "micro_batches": 4},
        }
        if not hasattr(kind, "training_step"):
            self.tree["data"] |= {"mean": 0.0, "std": 1.0} if inputs.is_floating_point() else {}
            self.tree["task"] = {"name": "regression", "normalize": False}
        for name, section in sections.items():
            self.tree[name] = self.tree.get(name, {}) | section

    def train(self, output="run", *, steps=0, resume=False, context=None):
        """Train, on the ranks of `context` if it is given, and return the newest checkpoint."""
        train = self.tree["train"] | {"max_steps": steps, "output": str(self.folder / output)}
        config = build_config(self.tree | {"train": train}, "test")
        self.trainer = Trainer(
            config, context or self.context, observers=[self.history], say=self.notes.append
        )
        try:
            self.trainer.prepare(resume=resume)
            self.result = self.trainer.run()
        finally:
            self.trainer.close()
        return ckpt.list_checkpoints(self.folder / output / "checkpoints")[0]

    def weights(self, path, *, ema=False):
        """Return the `state_dict` of a checkpoint."""
        saved, layout = ckpt.read_checkpoint(path, ema=ema), self.trainer.parts.model.parameters
        arrays = read_external(saved) | {
            name: slot.view(saved.buffers[key])
            for key, slots in (("parameters", layout.slots), ("state", layout.state_slots))
            for name, slot in slots.items()
            if not slot.spec.external
        }
        return {name.partition(".")[2]: torch.from_numpy(array) for name, array in arrays.items()}

    def check_resume(self, last, *, starts_alone=True):
        """Check that a run that starts on one rank and is resumed twice ends in the same bits."""
        context = self.context
        if starts_alone:
            context.on_root(lambda: self.train("cut", steps=3, context=context.alone()), "training")
        else:
            self.train("cut", steps=3)
        self.train("cut", steps=2 * STEPS, resume=True)
        expected, resumed = map(ckpt.read_checkpoint, (last, self.train("cut", resume=True)))
        assert expected.buffers.keys() == resumed.buffers.keys()
        for name, array in expected.buffers.items():
            np.testing.assert_array_equal(resumed.buffers[name], array, name)


def batches(inputs=X):
    """Yield the step, and the inputs and targets of its global batch."""
    sampler = LaneSampler(len(inputs), BATCH, seed=0, order="blocks")
    steps = -(-len(inputs) // BATCH)
    for epoch in range(EPOCHS):
        lanes = [lane_order(sampler, epoch, lane) for lane in range(BATCH)]
        for index in range(steps):
            rows = [int(lane[index]) for lane in lanes if index < len(lane)]
            yield epoch * steps + index, inputs[rows], Y[rows]


def assert_close(actual, module, tolerance=1e-5):
    torch.testing.assert_close(actual, dict(module.state_dict()), rtol=tolerance, atol=tolerance)
