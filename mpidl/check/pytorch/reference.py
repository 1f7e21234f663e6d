"""Trains the user's module on whole batches with PyTorch's autograd and optimizers."""

from __future__ import annotations

import copy
import math
from collections.abc import Sequence
from itertools import islice
from typing import Any

import numpy as np
import torch

from mpidl.check.one_rank import read_batches
from mpidl.check.pytorch.counterparts import make_criterion, make_optimizer, set_schedule
from mpidl.check.pytorch.randomness import ConstantRandomness
from mpidl.check.pytorch.tensors import copy_buffers, copy_from_host, copy_to_host, widen
from mpidl.check.steps import StepInput, TakenStep, find_module_layer
from mpidl.config import Config
from mpidl.nn.layers.per_field import FieldBatch
from mpidl.nn.torch.tensors import channels_second
from mpidl.task import AUTO
from mpidl.train.assemble import Parts
from mpidl.train.step.engine import StepBatch

Batch = tuple[Any, Any]  # inputs in PyTorch's layout, targets with channels last


def _list_arrays(x: Any) -> list[Any]:
    return list(x.arrays.values()) if isinstance(x, FieldBatch) else [x]


class PlainPyTorch:
    """A `Reference` in plain PyTorch. mpidl supplies only batches, weights and learning rates.

    Args:
        parts: The initialized job on one rank.
        steps: Number of batches to read.

    Attributes:
        batches: The global batches of the first steps.
    """

    def __init__(self, config: Config, parts: Parts, steps: int) -> None:
        self._config = config
        self._layer = layer = find_module_layer(parts.model)
        self._loss = parts.step.loss
        self._loss_name = parts.task.losses[0] if config.loss.name == AUTO else config.loss.name
        layer.refresh()
        parts.model.ops.synchronize()
        self._state = copy.deepcopy(layer.module.state_dict())
        self._frozen = {n for n, p in layer.module.named_parameters() if not p.requires_grad}
        self._device = next(layer.module.parameters(), torch.empty(0)).device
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

    def new_module(self) -> Any:
        """Return a new instance of the user's module in the job's initial state."""
        module = self._layer.new_module().to(self._device)
        module.load_state_dict(copy.deepcopy(self._state))
        for name, parameter in module.named_parameters():
            if name in self._frozen:
                parameter.requires_grad_(False)
        module.train()
        return module

    def new_criterion(self) -> Any:
        """Return a new instance of the loss, or None if PyTorch has no counterpart."""
        return make_criterion(self._config.loss, self._loss_name, self._loss)

    def forward(self, module: Any, inputs: Any) -> Any:
        """Return the outputs of a module in the job's precision."""
        precision = self._config.train.precision
        mixed = precision != "float32"
        dtype = getattr(torch, precision) if mixed else None
        with torch.autocast(self._device.type, dtype, enabled=mixed):
            given = inputs.arrays if isinstance(inputs, FieldBatch) else inputs
            return widen(self._layer.arguments.call(module, copy.deepcopy(given)))

    def replay(self, inputs: Sequence[StepInput]) -> list[TakenStep]:
        """Take the job's first steps; see `Reference`."""
        module, criterion = self.new_module(), self.new_criterion()
        named = dict(module.named_parameters())
        trained = {name: named[name] for name in inputs[0].parameters}
        optimizer = make_optimizer(self._config.optim, list(named.values()))
        steps = []
        for start, (x, targets) in zip(inputs, self.batches, strict=False):
            for name, parameter in trained.items():
                copy_from_host(start.parameters[name], parameter)
            module.zero_grad()
            with ConstantRandomness():
                loss = criterion(self.forward(module, x), targets)
                if loss.requires_grad:
                    (loss * start.loss_scale).backward()
            is_finite = self._finish_gradients(list(named.values()), start.loss_scale)
            gradients = {
                name: copy_to_host(torch.zeros_like(p) if p.grad is None else p.grad)
                for name, p in trained.items()
            }
            updated = {}
            if optimizer is not None and is_finite:
                set_schedule(optimizer, start.lr, start.momentum)
                optimizer.step()
                updated = {name: copy_to_host(parameter) for name, parameter in trained.items()}
            steps.append(TakenStep(start, loss.item(), gradients, updated, copy_buffers(module)))
        return steps

    def _finish_gradients(self, parameters: list[Any], loss_scale: float) -> bool:
        """Unscale and clip the gradients, and return whether they are finite."""
        used = [parameter for parameter in parameters if parameter.grad is not None]
        for parameter in used:
            parameter.grad = parameter.grad.to_dense() / loss_scale
        norm = math.hypot(*(parameter.grad.abs().double().norm().item() for parameter in used))
        # not `clip_grad_norm_`, which adds 1e-6 to the norm
        if 0 < self._config.optim.clip_norm < norm < math.inf:
            for parameter in used:
                parameter.grad *= self._config.optim.clip_norm / norm
        return math.isfinite(norm)
