"""Takes training steps with a given strategy."""

from __future__ import annotations

from typing import Any

import numpy as np

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.models import build_layers
from mpidl.nn import (
    CrossEntropy,
    FlatParameters,
    Model,
    ParameterSpec,
)
from mpidl.optim import Optimizer
from mpidl.sync import (
    AsynchronousStrategy,
    Strategy,
)
from mpidl.train.step.engine import StepBatch, StepOptions, TrainingStep

BATCH = 8


def build(seed: int = 0) -> Model:
    model = Model(build_layers("mlp", (12,), 5, {"hidden": (40, 30, 20)}), (12,), NumpyOps())
    model.parameters.initialize(seed)
    return model


def train(
    context: Any, make: Any, optimizer_of: Any, steps: int, clip: float = 0.0
) -> tuple[Any, Strategy, Optimizer]:
    """The parameters of the whole model after some synchronous steps on a fixed batch."""
    model = build()
    strategy = make(model.parameters)
    optimizer = optimizer_of(strategy.shard, model.ops)
    strategy.initialize(0)
    strategy.start()
    options = StepOptions(clip_norm=clip)
    training = TrainingStep(model, CrossEntropy(model.ops), strategy, optimizer, context, options)
    for step in range(steps):
        rng = np.random.default_rng([step, context.rank])
        x, y = rng.standard_normal((BATCH, 12)).astype(np.float32), rng.integers(0, 5, BATCH)
        sums = training.run(iter([StepBatch.whole(x, y, context.size)]), 0.05, step=step)
        assert sums.count == BATCH * context.size
    return strategy.values(), strategy, optimizer


def flat_of(length: int) -> FlatParameters:
    return FlatParameters([ParameterSpec("p", (length,))], NumpyOps())


def work(strategy: AsynchronousStrategy, gradient: Any, budget: int, pause: Any = None) -> int:
    """One epoch; returns how many steps this rank has done."""
    strategy.begin_epoch(budget)
    done = 0
    strategy.serve()
    while strategy.next_step() is not None:
        strategy.parameters.gradients[...] = gradient
        strategy.apply_gradients(
            0.1, lambda lr: strategy.optimizer.step(lr) if strategy.optimizer else None
        )
        done += 1
        if pause is not None:
            pause(done)
    strategy.end_epoch()
    return done
