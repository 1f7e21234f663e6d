"""Builds and runs training steps on the mock GPU."""

from __future__ import annotations

import weakref
from typing import Any

import numpy as np

from mpidl.models import build_layers
from mpidl.nn import CrossEntropy, Model
from mpidl.optim import OPTIMIZERS
from mpidl.sync import STRATEGIES
from mpidl.train.step.engine import StepBatch, StepOptions, TrainingStep

MODELS: dict[str, tuple[tuple[int, ...], dict[str, Any]]] = {
    "cnn": ((8, 8, 1), {"size": "tiny"}),
    "fno": ((8, 8, 1), {"width": 8, "modes": 3, "depth": 2}),
    "gpt": ((6,), {"width": 16, "depth": 2, "heads": 2, "dropout": 0.2}),
    "mlp": ((6,), {"size": "tiny"}),
}


class Spaces(weakref.WeakKeyDictionary[Model, Any]):
    """Memory for the samples of each model."""

    def of(self, model: Model) -> Any:
        return self.setdefault(model, model.ops.workspace())


SPACES = Spaces()


def make(
    kind: Any, ops: Any, context: Any, name: str = "mlp", rule: str = "adam", **options: Any
) -> TrainingStep:
    shape, given = MODELS[name]
    model = Model(build_layers(name, shape, 10, given), shape, ops)
    model.parameters.initialize(1)
    strategy = STRATEGIES["allreduce"](model.parameters, context)
    optimizer = OPTIMIZERS[rule](strategy.shard, ops)
    step = kind(model, CrossEntropy(ops), strategy, optimizer, context, StepOptions(**options))
    strategy.start()
    return step


def batch(step: TrainingStep, number: int, count: int = 4, break_off: bool = False) -> StepBatch:
    """The same samples whoever asks; a last micro-batch may have none."""
    model, parts = step.model, step.micro_batches
    rng = np.random.default_rng(number)

    def staged() -> Any:
        for _ in range(parts):
            shape = (count, *model.input_shape)
            tokens = model.takes_ids
            x = rng.integers(0, 10, shape) if tokens else rng.standard_normal(shape).astype("f4")
            y = rng.integers(0, model.output_shape[-1], (count, *model.output_shape[:-1]))
            if getattr(step.loss, "lacks_labels", False):
                y[y > 5] = -1
            if break_off:
                raise OSError("disk failure")
            held = []
            for name, array in (("x", x), ("y", y)):  # in the same memory each time, as `Inputs`
                held.append(SPACES.of(model).get(name, array.shape, array.dtype))
                held[-1][...] = model.ops.stage(array, name)
            yield held[0], held[1]

    return StepBatch(staged(), count * parts, count * parts)


def train(step: TrainingStep, steps: int = 6, rate: float = 0.01) -> tuple[list[float], Any]:
    """Losses, read as late as `lag` allows, and the parameters."""
    losses, waiting = [], []
    for number in range(steps):
        count = 2 if number == 3 else 4  # a last, smaller batch
        given = iter([batch(step, number, count)])
        waiting.append(step.take(given, rate / (number + 1), step=number))
        while len(waiting) > step.lag:
            losses.append(waiting.pop(0)().loss)
    losses += [taken().loss for taken in waiting]
    return losses, np.array(step.model.ops.to_host(step.model.parameters.values))
