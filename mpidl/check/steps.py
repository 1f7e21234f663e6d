"""Captures what a training step computed, as named host arrays."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from mpidl.backend import Array
from mpidl.base.accelerator.array import TensorArray
from mpidl.nn import Model
from mpidl.nn.rows import TableRows
from mpidl.nn.specs import Slot
from mpidl.optim import EMA
from mpidl.train.assemble import Parts
from mpidl.train.optimization.module_optimizers import GradientRecorder, ModuleOptimizers
from mpidl.train.state.saver import Saver

Tensors = dict[str, NDArray[Any]]


@dataclass(frozen=True)
class StepInput:
    """The parameters and hyperparameters at the start of a training step.

    Attributes:
        momentum: The optimizer's momentum (or beta1), which a schedule may change.
        loss_scale: Loss scale of float16 training.
        group_rates: With `configure_optimizers`, the learning rates of each optimizer's groups.
    """

    parameters: Tensors
    lr: float
    momentum: float | None
    loss_scale: float
    group_rates: Sequence[Sequence[Any]] = ()


@dataclass(frozen=True)
class RecordedStep:
    """A finished training step.

    Attributes:
        gradients: Gradients of the global batch, after clipping; see `add_phase`.
        parameters: Trained parameters after the update.
        buffers: State that is not trained, after the step.
        averages: The EMA of the parameters after the step; empty if the job has none.
    """

    input: StepInput
    loss: float
    gradients: Tensors
    parameters: Tensors
    buffers: Tensors
    averages: Tensors = field(default_factory=dict)


def add_phase(gradients: Tensors, phase: int, used: Tensors) -> None:
    """Record the gradients of one optimizer phase in `gradients`.

    If an earlier phase of the step has a gradient of the same name, it is kept as "NAME before
    phase N".
    """
    for name, values in used.items():
        if name in gradients:
            gradients[f"{name} before phase {phase}"] = gradients[name]
        gradients[name] = values


def find_module_layer(model: Model) -> Any:
    """Return the layer that wraps the model's PyTorch module, or None for built-in layers."""
    return next((layer for layer in model.layers if layer.kind == "torch"), None)


def module_name(model: Model, name: str) -> str:
    """Convert mpidl's name of a parameter to its name in the PyTorch module."""
    layer = find_module_layer(model)
    return name.removeprefix(f"{layer.name}.") if layer else name


def split_flat(model: Model, flat: NDArray[Any], slots: Mapping[str, Slot]) -> Tensors:
    """Split a flat buffer into views by name, using a PyTorch module's own tensor names."""
    return {
        module_name(model, name): flat[slot.start : slot.stop].reshape(slot.spec.shape)
        for name, slot in slots.items()
    }


def free_device_buffers(parts: Parts) -> None:
    """Free the GPU memory of a module that is not run again, while other parts stay in use."""
    flat, shard = parts.model.parameters, parts.strategy.shard
    if parts.model.ops.name == "torch":
        arrays = flat.values, flat.gradients, flat.state, shard.values, shard.gradients
        for array in (*arrays, *parts.step.optimizer.state.values()):
            storage = cast(TensorArray, array).tensor.untyped_storage()
            if storage.device.type != "cpu":
                storage.resize_(0)


class StepCapture:
    """Copies the tensors of a run to the host, undoing any sharding. Its methods are collective.

    Args:
        saver: Locates the parameter shards of a model-parallel run; None for a run on one rank.
    """

    def __init__(self, parts: Parts, saver: Saver | None = None) -> None:
        self._parts = parts
        self._saver = saver
        self._used: Tensors | None = None
        is_recorded = isinstance(parts.step.optimizer, GradientRecorder)  # not with ZeRO
        if isinstance(parts.rate, ModuleOptimizers) and is_recorded:
            self._used = {}
            parts.rate.on_gradients = self._note_phase

    def _note_phase(self, phase: int, gradients: Mapping[str, Array | TableRows]) -> None:
        assert self._used is not None
        model, used = self._parts.model, {}
        for name, slot in model.parameters.slots.items():
            gradient = gradients.get(name)
            if isinstance(gradient, TableRows):
                table = np.zeros(slot.spec.shape, gradient.values.dtype)
                table[gradient.index] = gradient.values
                used[module_name(model, name)] = table
            elif gradient is not None:
                values = np.array(model.ops.to_host(gradient))
                used[module_name(model, name)] = values.reshape(slot.spec.shape)
        add_phase(self._used, phase, used)

    def group_rates(self) -> list[list[Any]]:
        """Return the current learning rates of the module's own optimizers."""
        rate = self._parts.rate
        optimizers = rate.bound.optimizers if isinstance(rate, ModuleOptimizers) else ()
        return [[group.get("lr") for group in optimizer.param_groups] for optimizer in optimizers]

    def parameters(self) -> Tensors:
        """Return the trained parameters."""
        return self._split(self._gather(self._parts.strategy.values()))

    def buffers(self) -> Tensors:
        """Return this rank's buffers and frozen parameters."""
        model = self._parts.model
        if (layer := find_module_layer(model)) is not None:
            from mpidl.check.pytorch.tensors import copy_buffers

            model.ops.synchronize()
            return copy_buffers(layer.module)
        slots = model.parameters.whole.state_slots
        if not slots:
            return {}
        return split_flat(model, self._gather(model.parameters.state, of_state=True), slots)

    def finish(self, start: StepInput, loss: float) -> RecordedStep:
        """Return the gradients, parameters and buffers of the step that has just finished."""
        strategy, parameters = self._parts.strategy, self.parameters()
        average = self._parts.step.optimizer.state.get(EMA)
        averages = (
            {} if average is None else self._split(self._gather(strategy.gather_full(average)))
        )
        return RecordedStep(
            start, loss, self._gradients(parameters), parameters, self.buffers(), averages
        )

    def _gradients(self, parameters: Tensors) -> Tensors:
        if self._used is not None:
            used, self._used = self._used, {}
            return {name: np.zeros_like(values) for name, values in parameters.items()} | used
        strategy = self._parts.strategy
        gradients = self._gather(strategy.gather_full(strategy.shard.gradients))
        tables = strategy.parameters.tables
        for name, rows in tables.gradients.items():
            tables.view(name, gradients)[rows.index] = rows.values
        gradients *= self._parts.step.read_gradient_factor()
        return self._split(gradients)

    def _split(self, flat: NDArray[Any]) -> Tensors:
        model = self._parts.model
        return split_flat(model, flat, model.parameters.whole.slots)

    def _gather(self, array: Array, *, of_state: bool = False) -> NDArray[Any]:
        to_host = self._parts.model.ops.to_host
        if self._saver is None or not self._saver.arrays.places:
            return np.array(to_host(array))
        scattered = self._saver.arrays.places[of_state].save(array)
        local, whole = np.zeros((2, scattered.size), scattered.dtype)
        for start, values in scattered.pieces:
            local[start : start + values.size] = to_host(values)
        self._saver.context.comm.Allreduce(local, whole)
        return np.array(whole)


def l2_norm(array: NDArray[Any]) -> float:
    """Return the L2 norm, accumulated in float64."""
    flat = array.reshape(-1)
    return math.sqrt(np.einsum("i,i->", flat, flat, dtype=np.float64))
