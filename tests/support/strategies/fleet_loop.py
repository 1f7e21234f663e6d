"""Builds and trains a small `fleet` loop."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from mpidl import fleet
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.nn import BatchNorm, CrossEntropy, Dense, Dropout, Model
from mpidl.optim import Adam


def make(own_statistics: bool = True, kind: Any = Adam) -> fleet.DistributedOptimizer:
    layers = [Dense(8), BatchNorm(synchronized=False), Dropout(0.2), Dense(3)]
    model = Model(layers if own_statistics else [layers[0], layers[3]], (6,), NumpyOps())
    model.parameters.initialize(3)
    return fleet.distributed_optimizer(kind(model.parameters, model.ops), model)


def train(optimizer: fleet.DistributedOptimizer, steps: Sequence[int], rank: int) -> None:
    model, loss = optimizer.model, CrossEntropy(optimizer.model.ops)
    numbers = iter(steps)
    for _ in optimizer.iterate_steps(len(steps)):
        rng = np.random.default_rng([next(numbers, 0), rank])
        x, y = rng.standard_normal((4, 6)).astype(np.float32), rng.integers(0, 3, 4)
        outputs, backward = model.forward(x, train=True)
        result = loss(outputs, y, optimizer.loss_divisor(len(x)))
        backward(result.gradient, optimizer.on_gradients_ready)
        optimizer.step(0.02, loss=result.total, count=len(x))
