"""Trains a copy of the user's module on whole batches with PyTorch's autograd and optimizers."""

from __future__ import annotations

import copy
import inspect
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import islice
from typing import Any

import msgspec
import numpy as np
import torch

from mpidl.adapter.device import device_of
from mpidl.adapter.optim import SEED_KEY, read_optimizers
from mpidl.adapter.tensors import channels_second
from mpidl.adapter.tracking.effects import keep_in_eval_mode
from mpidl.base.patches.private import BatchNormBase
from mpidl.check.causes import Randomness
from mpidl.check.pytorch.counterparts import OPTIMIZERS, make_criterion, make_optimizer
from mpidl.check.pytorch.randomness import FixedRandomness
from mpidl.check.pytorch.tensors import (
    copy_buffers,
    copy_from_host,
    copy_state,
    copy_to_host,
    widen,
)
from mpidl.check.steps import (
    RecordedStep,
    StepInput,
    Tensors,
    add_phase,
    find_module_layer,
    free_device_buffers,
    l2_norm,
)
from mpidl.check.trials import is_plain_step, read_batches
from mpidl.config import Config
from mpidl.nn.layers.containers import FieldBatch
from mpidl.optim import ParameterGroup
from mpidl.step import StepContext, activate
from mpidl.task import AUTO
from mpidl.train.assemble import Parts
from mpidl.train.coupled_loss import find_gather_obstacle
from mpidl.train.step.custom.evaluation import describe_run
from mpidl.train.step.engine import StepBatch
from mpidl.train.torch_flags import flags_for_device

Objective = Callable[[StepContext], Any]  # the loss of a global batch; None skips the phase


class PlainTraining(ABC):
    """Repeats a job's steps in plain PyTorch. mpidl supplies only data, weights and settings.

    Args:
        parts: The initialized job on one rank.
    """

    def __init__(self, config: Config, parts: Parts) -> None:
        self._config = config
        self._layer = layer = find_module_layer(parts.model)
        self._position = describe_run(config, parts.steps, parts.step.context)
        self._groups = parts.step.optimizer.groups
        self._seeded = device_of(parts.model.ops).seeded
        layer.refresh()
        parts.model.ops.synchronize()
        self._state = copy_state(layer.module)
        self._frozen = {n for n, p in layer.module.named_parameters() if not p.requires_grad}
        self._device = next(layer.module.parameters(), torch.empty(0)).device
        free_device_buffers(parts)

    def new_module(self) -> Any:
        """Return a new instance of the user's module in the job's initial state."""
        module = self._layer.new_module().to(self._device)
        # A `state_dict` override may add keys that only its own class can load.
        torch.nn.Module.load_state_dict(module, copy.deepcopy(self._state), strict=False)
        for name, parameter in module.named_parameters():
            if name in self._frozen:
                parameter.requires_grad_(False)
        module.train()
        keep_in_eval_mode(module, self._layer.eval_parts)
        return module

    def autocast(self) -> Any:
        """Return a `torch.autocast` context for the job's precision."""
        precision = self._config.train.precision
        mixed = precision != "float32"
        dtype = getattr(torch, precision) if mixed else None
        return torch.autocast(self._device.type, dtype, enabled=mixed)

    @abstractmethod
    def objective(self, module: Any) -> tuple[Objective, dict[str, Any]]:
        """Return the loss function of a new module, and all parameters by name."""

    @abstractmethod
    def backward(self, loss: Any, position: StepContext) -> None:
        """Run the backward pass. Recomputed forward passes get the same random numbers."""

    def position(self, number: int) -> StepContext:
        """Return the `StepContext` (step, epoch and batch index) of step `number`."""
        epoch, batch = divmod(number, self._position.epoch_steps)
        return replace(self._position, step=number, epoch=epoch, batch=batch)

    def new_updates(self, module: Any, named: dict[str, Any]) -> _Updates:
        """Return fresh optimizers for a new module, given all parameters by name."""
        if not self._layer.has_optimizers:
            return _SettingsUpdates(self._config, self._groups, named, self._layer.name)
        with activate(self._position), self._seeded(self._config.train.seed, 0, SEED_KEY, 0):
            return _ModuleUpdates(module.configure_optimizers())

    def replay(self, inputs: Sequence[StepInput]) -> list[RecordedStep]:
        """Repeat the recorded steps, starting each from its recorded parameters."""
        module = self.new_module()
        with flags_for_device(self._config.backend, self._device.type):  # `__init__` may set them
            return self._train(module, inputs)

    def _train(self, module: Any, inputs: Sequence[StepInput]) -> list[RecordedStep]:
        objective, named = self.objective(module)
        trained = {name: named[name] for name in inputs[0].parameters}
        updates = self.new_updates(module, named)
        steps = []
        for number, start in enumerate(inputs):
            for name, parameter in trained.items():
                copy_from_host(start.parameters[name], parameter)
            updates.begin(start)
            position, gradients, losses = self.position(number), Tensors(), {}
            for phase in range(len(updates.phases)):
                run = _Phase(self, objective, named, updates.phases[phase], start.loss_scale)
                run.update(replace(position, phase=phase), updates, self._config, self._seeded)
                if run.loss is not None:
                    losses[phase] = run.loss
                    add_phase(
                        gradients, phase, {n: g for n, g in run.first.items() if n in trained}
                    )
            updates.finish(position, set(losses))
            updated = {name: copy_to_host(parameter) for name, parameter in trained.items()}
            gradients = {
                name: np.zeros_like(values) for name, values in updated.items()
            } | gradients
            updated = updated if updates.is_known else {}
            loss = sum(losses.values())
            steps.append(RecordedStep(start, loss, gradients, updated, copy_buffers(module)))
        return steps


@dataclass(eq=False)
class _Phase:
    """The part of a training step that one optimizer performs.

    Args:
        optimized: The parameters of the optimizer.

    Attributes:
        loss: The first loss; None if the phase is skipped.
        first: The first gradients by name, after clipping.
    """

    training: PlainTraining
    objective: Objective
    named: dict[str, Any]
    optimized: list[Any]
    loss_scale: float
    loss: float | None = None
    first: Tensors = field(default_factory=dict)
    keeps_sparse: bool = False

    def update(self, position: StepContext, updates: _Updates, config: Config, seeded: Any) -> None:
        self.keeps_sparse = updates.requires_sparse(position.phase)
        loss, is_finite = self._evaluate(position, config.optim.clip_norm)
        if loss is None:
            return
        self.loss, pending = loss.item(), [loss]
        optimized = {id(parameter) for parameter in self.optimized if parameter.grad is not None}
        self.first = {n: copy_to_host(p.grad) for n, p in self.named.items() if id(p) in optimized}
        before = [copy_to_host(parameter) for parameter in self.optimized]

        def closure() -> Any:
            if pending and all(map(np.array_equal, before, map(copy_to_host, self.optimized))):
                return pending.pop()
            return self._evaluate(position, config.optim.clip_norm)[0]

        if is_finite:
            with seeded(config.train.seed, position.step, SEED_KEY, position.phase):
                updates.step(position.phase, closure)

    def _evaluate(self, position: StepContext, clip_norm: float) -> tuple[Any, bool]:
        """Compute the loss and its clipped gradients, and return whether these are finite."""
        for parameter in self.named.values():
            parameter.grad = None
        with torch.enable_grad():
            loss = self.objective(position)
            if loss is None:
                return None, False
            if loss.requires_grad:
                self.training.backward(loss * self.loss_scale, position)
        used = [parameter for parameter in self.optimized if parameter.grad is not None]
        for parameter in used:
            gradient = parameter.grad if self.keeps_sparse else parameter.grad.to_dense()
            parameter.grad = gradient / self.loss_scale
        norm = math.hypot(*(l2_norm(copy_to_host(parameter.grad)) for parameter in used))
        if 0 < clip_norm < norm < math.inf:  # not `clip_grad_norm_`, which adds 1e-6 to the norm
            for parameter in used:
                parameter.grad *= clip_norm / norm
        return loss.detach(), math.isfinite(norm)


class _Updates(ABC):
    """The optimizers of a job.

    Attributes:
        phases: The parameters that each phase updates.
        is_known: Whether PyTorch has the optimizer.
    """

    phases: list[list[Any]]
    is_known = True

    @abstractmethod
    def begin(self, start: StepInput) -> None:
        """Set the learning rates to the values recorded from the job at this step."""

    @abstractmethod
    def step(self, phase: int, closure: Callable[[], Any]) -> None:
        """Step optimizer number `phase`. The gradients have been computed already."""

    def requires_sparse(self, phase: int) -> bool:
        """Return whether optimizer number `phase` rejects dense gradients."""
        return False

    def finish(self, position: StepContext, updated: set[int]) -> None:
        """End a training step; `updated` has the indices of the optimizers that were stepped."""


class _SettingsUpdates(_Updates):
    """The optimizer of the `[optim]` section, as one PyTorch optimizer per parameter group."""

    def __init__(
        self, config: Config, groups: Sequence[ParameterGroup], named: dict[str, Any], layer: str
    ) -> None:
        self.phases = [list(named.values())]
        self.is_known = config.optim.name in OPTIMIZERS
        self._momentum = config.optim.chosen.momentum_option
        self._optimizers = []
        for group in groups or [ParameterGroup(frozenset(named))]:
            members = [p for n, p in named.items() if {n, f"{layer}.{n}"} & group.names]
            if members and self.is_known:
                options = msgspec.structs.replace(config.optim.options, **group.options)
                self._optimizers.append(
                    (group, make_optimizer(config.optim.name, options, members))
                )

    def begin(self, start: StepInput) -> None:
        for group, optimizer in self._optimizers:
            (settings,) = optimizer.param_groups
            settings["lr"] = start.lr * group.lr_factor
            momentum = group.options.get(self._momentum, start.momentum)
            if "betas" in settings:
                settings["betas"] = momentum, settings["betas"][1]
            else:
                settings["momentum"] = momentum

    def step(self, phase: int, closure: Callable[[], Any]) -> None:
        for _, optimizer in self._optimizers:
            optimizer.step()


class _ModuleUpdates(_Updates):
    """The optimizers and schedulers that the module's `configure_optimizers` returns."""

    def __init__(self, configured: Any) -> None:
        self._optimizers, self._schedulers = read_optimizers(configured)
        self.phases = [
            [parameter for group in optimizer.param_groups for parameter in group["params"]]
            for optimizer in self._optimizers
        ]

    def begin(self, start: StepInput) -> None:
        for phase in {config.phase for config in self._schedulers if config.monitor}:
            groups = self._optimizers[phase].param_groups  # the reference has no metrics
            for group, lr in zip(groups, start.group_rates[phase], strict=True):
                group["lr"] = lr

    def requires_sparse(self, phase: int) -> bool:
        return isinstance(self._optimizers[phase], torch.optim.SparseAdam)

    def step(self, phase: int, closure: Callable[[], Any]) -> None:
        method = self._optimizers[phase].step
        method(
            **({"closure": closure} if "closure" in inspect.signature(method).parameters else {})
        )

    def finish(self, position: StepContext, updated: set[int]) -> None:
        is_last = position.batch + 1 == position.epoch_steps
        for config in self._schedulers:
            if config.interval == "step":
                is_due = config.phase in updated and (position.batch + 1) % config.frequency == 0
            else:
                is_due = is_last and (position.epoch + 1) % config.frequency == 0
            if is_due and not config.monitor:
                config.scheduler.step()


Batch = tuple[Any, Any]  # inputs in PyTorch's layout, targets with channels last


def _list_arrays(x: Any) -> list[Any]:
    return list(x.arrays.values()) if isinstance(x, FieldBatch) else [x]


class PlainPyTorch(PlainTraining):
    """Trains with `loss(model(x), y)` in plain PyTorch, with fixed random numbers.

    Args:
        steps: Number of batches to read.

    Attributes:
        batches: The global batches of the first steps.
        gathers_loss: Whether the job computes a loss that couples samples on the whole batch.
    """

    def __init__(self, config: Config, parts: Parts, steps: int) -> None:
        super().__init__(config, parts)
        self._loss = parts.step.loss
        self._loss_name = parts.task.losses[0] if config.loss.name == AUTO else config.loss.name
        self._is_plain = is_plain_step(parts)
        self.gathers_loss = not (config.train.loss_per_micro_batch or find_gather_obstacle(config))
        self.batches, self._samples = [], []
        for batch in islice(read_batches(parts), steps):
            self.batches.append(self._join(batch, parts))
            self._samples.append(np.concatenate(parts.feed.staged))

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
        """Return a function that computes a step's loss, and all trained parameters by name."""
        criterion = self.new_criterion()

        def loss(position: StepContext) -> Any:
            inputs, targets = self.batches[position.step]
            with self.fix_random_numbers(position.step):
                return criterion(self.forward(module, inputs), targets)

        return loss, dict(module.named_parameters()) | getattr(criterion, "parameters", {})

    def backward(self, loss: Any, position: StepContext) -> None:
        with self.fix_random_numbers(position.step):
            loss.backward()

    def fix_random_numbers(self, number: int, rows: slice = slice(None)) -> FixedRandomness:
        """Return a context manager for a pass over some rows of the batch of step `number`."""
        position = StepContext(number, samples=self._samples[number][rows].tolist())
        return FixedRandomness(self.randomness.axes, lambda: position)

    @cached_property
    def randomness(self) -> Randomness:
        """Return the random numbers that the module and the loss draw in the first steps."""
        module = without_batch_statistics(self.new_module())
        criterion = self.new_criterion() if self._is_plain else None
        position = StepContext()

        def run(number: int, size: int) -> None:
            nonlocal position
            position = StepContext(number, samples=self._samples[number][:size].tolist())
            inputs, targets = self.batches[number]
            outputs = self.forward(module, inputs[:size])
            if criterion is not None:
                criterion(outputs, targets[:size])

        draws = FixedRandomness(locate=lambda: position)
        with draws:
            for number, samples in enumerate(self._samples):
                run(number, len(samples))
                if draws.summarize().axes:
                    with suppress(Exception):  # the module may need whole batches
                        run(number, -(-len(samples) // 2))
        return draws.summarize()


def without_batch_statistics(module: Any) -> Any:
    """Put the batch norms of a module into evaluation mode, and return the module."""
    for layer in module.modules():
        if isinstance(layer, BatchNormBase):
            layer.eval()
    return module
