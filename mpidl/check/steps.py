"""Captures what a training step computed, as named host arrays."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.backend import Array
from mpidl.nn import Model
from mpidl.nn.specs import Slot
from mpidl.train.assemble import Parts
from mpidl.train.state.saver import Saver

Tensors = dict[str, NDArray[Any]]


@dataclass(frozen=True)
class StepInput:
    """What a step starts from, besides its batch and the optimizer state.

    Attributes:
        momentum: The optimizer's momentum (or beta1), which a schedule may change.
        loss_scale: Loss scale of float16 training.
    """

    parameters: Tensors
    lr: float
    momentum: float | None
    loss_scale: float


@dataclass(frozen=True)
class TakenStep:
    """A finished training step.

    Attributes:
        gradients: Gradients of the global batch, after clipping.
        parameters: Trained parameters after the update.
        buffers: State that is not trained, after the step.
    """

    input: StepInput
    loss: float
    gradients: Tensors
    parameters: Tensors
    buffers: Tensors


def find_module_layer(model: Model) -> Any:
    """Return the layer that wraps the model's PyTorch module, or None for built-in layers."""
    return next((layer for layer in model.layers if layer.kind == "torch"), None)


def split_flat(model: Model, flat: NDArray[Any], slots: Mapping[str, Slot]) -> Tensors:
    """Return views of a flat buffer by name; a PyTorch module's tensors have its own names."""
    layer = find_module_layer(model)
    prefix = f"{layer.name}." if layer else ""
    return {
        name.removeprefix(prefix): flat[slot.start : slot.stop].reshape(slot.spec.shape)
        for name, slot in slots.items()
    }


class StepCapture:
    """Copies the tensors of a run to the host, undoing any sharding. Its methods are collective.

    Args:
        clip_norm: `optim.clip_norm`.
        saver: Locates the parts of a model-parallel run; None for a run on one rank.
    """

    def __init__(self, parts: Parts, clip_norm: float, saver: Saver | None = None) -> None:
        self._parts = parts
        self._clip_norm = clip_norm
        self._saver = saver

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

    def finish(self, start: StepInput, loss: float) -> TakenStep:
        """Return the step that has just been taken."""
        strategy = self._parts.strategy
        gradients = self._gather(strategy.gather_full(strategy.shard.gradients))
        # A GPU applies the clipping factor inside the optimizer kernel, not to the buffer.
        if self._clip_norm and self._clip_norm < (norm := l2_norm(gradients)) < math.inf:
            gradients *= self._clip_norm / norm
        return TakenStep(start, loss, self._split(gradients), self.parameters(), self.buffers())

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
