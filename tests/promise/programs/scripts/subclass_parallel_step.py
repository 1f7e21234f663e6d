"""A subclass of `DividedStep`, with tensor parallelism and with pipeline parallelism."""

import numpy as np
from _common import context, report

from mpidl import DividedStep, Division, ParallelConfig, StepBatch, TrainingStep, create_ops
from mpidl.models import build_layers
from mpidl.nn import CrossEntropy, Model
from mpidl.optim import SGD
from mpidl.sync import AllReduce


class WarmStep(DividedStep):
    def run(self, batches, lr, *, step=0, flags=None):
        return super().run(batches, lr * (step + 1), step=step, flags=flags)


def train(**layout):
    division = Division.of(ParallelConfig(**layout), context)
    layers, part = division.divide(build_layers("gpt", (8,), 16, {"size": "tiny"}), (8,))
    model = Model(layers, (8,), create_ops("numpy"), part=part)
    model.parameters.initialize(0)
    division.connect(model)
    strategy = AllReduce(model.parameters, division.replicas)
    optimizer = SGD(strategy.shard, model.ops)
    training = WarmStep(model, CrossEntropy(model.ops), strategy, optimizer, division)
    strategy.start()
    text = np.random.RandomState(0).randint(0, 16, (4, 9))
    batches = (StepBatch.whole(text[:, :-1].copy(), text[:, 1:].copy()) for _ in range(3))
    return {
        "losses": [training.take(batches, 0.01, step=step)().mean_loss for step in range(3)],
        "is_step": isinstance(training, TrainingStep),
        "has_division": training.division is division,
        "waits": training.waits_in_passes,
    }


report(tensor=train(tensor=2), pipeline=train(pipeline=2))
