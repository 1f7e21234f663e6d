"""The job on one rank, as a reference for the job on several."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from itertools import count

import numpy as np

from mpidl.assembly.build import fill_model
from mpidl.check.steps import StepCapture, StepInput, TakenStep, Tensors, split_flat
from mpidl.check.trials import random_numbers, with_settings
from mpidl.comm.context import Context
from mpidl.config import Config
from mpidl.train.assemble import Parts, assemble
from mpidl.train.step.engine import StepBatch


@contextmanager
def open_on_one_rank(config: Config, context: Context) -> Iterator[Parts]:
    """Build and initialize a job on this rank alone. It writes no files."""
    config = with_settings(config, {"sync": {}, "parallel": {}, "train.shares": "even"})
    alone = context.alone()
    parts = assemble(config, alone, ())
    with closing(parts.data), closing(parts.feed.loader):
        parts.strategy.initialize(config.train.seed)
        fill_model(parts.model, config.model.weights, parts.data.gate, alone)
        parts.strategy.start()
        yield parts


def read_batches(parts: Parts) -> Iterator[StepBatch]:
    """Yield the batches of a job from its first step on, across epochs."""
    for epoch in count():
        yield from parts.feed.epoch(epoch)


class OneRank:
    """A `Reference` that takes the steps with mpidl on one rank.

    Args:
        constant: Replace the random numbers of a PyTorch module by constants.
    """

    def __init__(self, config: Config, context: Context, *, constant: bool) -> None:
        self._config = config
        self._context = context
        self._constant = constant

    def replay(self, inputs: Sequence[StepInput]) -> list[TakenStep]:
        """Take the job's first steps; see `Reference`."""
        steps = []
        with open_on_one_rank(self._config, self._context) as parts:
            capture, batches = StepCapture(parts, self._config.optim.clip_norm), read_batches(parts)
            for number, start in enumerate(inputs):
                _load_parameters(parts, start.parameters)
                parts.rate.at(number)  # sets the momentum of a one-cycle schedule
                with random_numbers(disabled=self._constant):
                    sums = parts.step.run(batches, start.lr, step=number)
                steps.append(capture.finish(start, sums.mean_loss))
        return steps


def _load_parameters(parts: Parts, parameters: Tensors) -> None:
    model = parts.model
    flat = np.zeros(model.parameters.length, model.parameters.dtype)
    for name, view in split_flat(model, flat, model.parameters.slots).items():
        view[...] = parameters[name]
    parts.strategy.load_values(model.ops.to_device(flat))
