"""The exponential moving average (EMA) of the weights."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np

from mpidl.collectives.schedule import segments
from mpidl.optim import EMA, Optimizer
from mpidl.optim.optimizer import DEVICE_CHUNK, HOST_CHUNK
from mpidl.train.evaluator import Evaluator
from mpidl.train.step.divided import DividedStep
from mpidl.train.step.engine import TrainingStep


class WeightAverage:
    """Averages the weights as `torch.optim.swa_utils.get_ema_multi_avg_fn` does.

    The average is a buffer of the optimizer, so it is sharded, saved and restored like the others.
    Buffers of the model, such as batch norm statistics, are not averaged.

    Args:
        decay: Weight of the previous average in each update.
        evaluator: The evaluator, which is set to use the averaged weights for both validation and
            the final test.
    """

    def __init__(self, decay: float, engine: TrainingStep, evaluator: Evaluator | None) -> None:
        self._decay = decay
        self._engine = engine
        engine.optimizer.state[EMA] = engine.model.ops.xp.zeros_like(engine.strategy.shard.values)
        while evaluator is not None:
            evaluator.weights, evaluator = self.applied, evaluator.final_test

    def _optimizers(self) -> list[Optimizer]:
        return [self._engine.optimizer, *self._engine.dynamic.unfrozen.optimizers.values()]

    def update(self, step: int) -> None:
        """Update the average after `step` steps. After the first step, copy the weights."""
        chunk = HOST_CHUNK if self._engine.model.ops.xp is np else DEVICE_CHUNK
        for optimizer in self._optimizers():
            values, average = optimizer.parameters.values, optimizer.state[EMA]
            if step <= 1:
                average[...] = values
                continue
            for start, stop in segments((0, values.size), chunk):
                part = average[start:stop]
                difference = values[start:stop] - part
                difference *= values.dtype.type(1 - self._decay)
                part += difference

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Swap the averaged weights into the model within a `with` block. Collective."""
        optimizers = self._optimizers()
        originals = [optimizer.parameters.values.copy() for optimizer in optimizers]
        try:
            for optimizer in optimizers:
                optimizer.parameters.values[...] = optimizer.state[EMA]
            self.share()
            yield
        finally:
            for optimizer, values in zip(optimizers, originals, strict=True):
                optimizer.parameters.values[...] = values
        self.share()  # not after an error, which other ranks may not have

    def share(self) -> None:
        """Give all ranks the current values of sharded parameters. Collective."""
        engine = self._engine
        engine.strategy.share_values()
        if isinstance(engine, DividedStep):
            engine.tied_copies.outdated = True
