"""Trains the user's module on whole batches with PyTorch's autograd and optimizers."""

from __future__ import annotations

import copy
from itertools import islice
from typing import Any

import numpy as np
import torch

from mpidl.check.one_rank import read_batches
from mpidl.check.pytorch.counterparts import make_criterion
from mpidl.check.pytorch.randomness import ConstantRandomness
from mpidl.check.pytorch.tensors import widen
from mpidl.check.pytorch.training import Objective, PlainTraining
from mpidl.config import Config
from mpidl.nn.layers.containers import FieldBatch
from mpidl.nn.torch.tensors import channels_second
from mpidl.step import StepContext
from mpidl.task import AUTO
from mpidl.train.assemble import Parts
from mpidl.train.step.engine import StepBatch

Batch = tuple[Any, Any]  # inputs in PyTorch's layout, targets with channels last


def _list_arrays(x: Any) -> list[Any]:
    return list(x.arrays.values()) if isinstance(x, FieldBatch) else [x]


class PlainPyTorch(PlainTraining):
    """The reference for `loss(model(x), y)`, with constant random numbers.

    Args:
        steps: Number of batches to read.

    Attributes:
        batches: The global batches of the first steps.
    """

    def __init__(self, config: Config, parts: Parts, steps: int) -> None:
        super().__init__(config, parts)
        self._loss = parts.step.loss
        self._loss_name = parts.task.losses[0] if config.loss.name == AUTO else config.loss.name
        self.batches = [self._join(batch, parts) for batch in islice(read_batches(parts), steps)]

    def _join(self, batch: StepBatch, parts: Parts) -> Batch:
        pieces = [  # copies: the next micro-batch reuses the memory
            [np.array(parts.model.ops.to_host(array)) for array in (*_list_arrays(x), targets)]
            for x, targets in filter(None, batch.micro_batches)
        ]
        *fields, targets = (
            torch.from_numpy(np.concatenate(arrays)).to(self._device)
            for arrays in zip(*pieces, strict=True)
        )
        arguments, dtype = self._layer.arguments, self._layer.input_dtype
        if arguments.fields:
            named = dict(zip(arguments.fields, fields, strict=True))
            return FieldBatch(arguments.convert(named, dtype)), targets
        inputs = fields[0].to(dtype)
        return channels_second(inputs) if inputs.is_floating_point() else inputs, targets

    def new_criterion(self) -> Any:
        """Return a new instance of the loss, or None if PyTorch has no counterpart."""
        return make_criterion(self._config.loss, self._loss_name, self._loss)

    def forward(self, module: Any, inputs: Any) -> Any:
        """Return the outputs of a module in the job's precision."""
        with self.autocast():
            given = inputs.arrays if isinstance(inputs, FieldBatch) else inputs
            return widen(self._layer.arguments.call(module, copy.deepcopy(given)))

    def objective(self, module: Any) -> tuple[Objective, dict[str, Any]]:
        """See `PlainTraining`."""
        criterion = self.new_criterion()

        def loss(position: StepContext) -> Any:
            inputs, targets = self.batches[position.step]
            with ConstantRandomness():
                return criterion(self.forward(module, inputs), targets)

        return loss, dict(module.named_parameters()) | getattr(criterion, "parameters", {})

    def backward(self, loss: Any) -> None:
        """See `PlainTraining`. Recomputed passes must draw what the forward pass drew."""
        with ConstantRandomness():
            loss.backward()
