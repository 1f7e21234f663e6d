"""Replays the kernel calls of a small dense network in a program's own training loop, on a CPU.

The Python of such a network's layers takes several times as long as their kernels. The second of
two consecutive training passes with equal shapes is therefore recorded. Later ones copy their input
to the recorded address and repeat the calls, with the same bits. mpidl's own loops record the loss
too, and do not come here.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import numpy as np

from mpidl.backend import Array
from mpidl.nn.layer import Backward, Layer, run_layers
from mpidl.nn.layers.activation import Activation, ReLU
from mpidl.nn.layers.dense import Dense
from mpidl.nn.runtime import Activations

if TYPE_CHECKING:
    from mpidl.nn.model import Model

MAX_ELEMENTS = 1 << 17  # of a batch between all layers; with more, the kernels dominate
_recording = threading.Lock()  # threads may share a backend, which records one of them at a time


def _describe(model: Model) -> list[object]:
    """Return what decides the calls of a pass, apart from the attributes of the layers."""
    layers = [(layer, type(layer).forward) for layer in model.layers]
    return [threading.get_ident(), model.parameters.storage, model.input_gradient, *layers]


class RecordedPass:
    """A forward pass that its constructor has run and recorded, and later its backward pass.

    Attributes:
        y: The output, which each replay overwrites.
        steps: The backward function of each layer. They stay valid, because they read the arrays
            that a replay writes.
    """

    y: Array
    steps: Sequence[Backward]

    def __init__(self, model: Model, x: Array) -> None:
        self._ops = model.ops
        self._x = x.copy()

        def run() -> None:
            self.y, self.steps = run_layers(model.layers, self._x, train=True)

        with _recording:
            self._forward = self._ops.record(run)
        self._description = _describe(model)
        self._attributes = [dict(vars(layer)) for layer in model.layers]
        self._dy = np.empty_like(self.y)
        self._dx: Array | None = None
        self._backward: Callable[[], None] | None = None

    def repeat(self, model: Model, x: Array) -> bool:
        """Compute `y` for another input. Return False if its shape or the model has changed."""
        if x.shape != self._x.shape or _describe(model) != self._description:
            return False
        if list(map(vars, model.layers)) != self._attributes:
            return False
        self._x[...] = x
        self._forward()
        return True

    def propagate(self, dy: Array, run: Callable[[Array], Array | None]) -> Array | None:
        """Return `run(dy)`, the backward pass through `steps`, or the result of its replay."""
        self._dy[...] = dy.reshape(self._dy.shape)
        if self._backward is not None:
            self._backward()
            return self._dx

        def work() -> None:
            self._dx = run(self._dy)

        with _recording:
            self._backward = self._ops.record(work)
        return self._dx


def replay_forward(model: Model, activations: Activations, x: Array) -> RecordedPass | None:
    """Run a training pass by replaying or recording it. Return None if it must run as usual."""
    recorded = activations.recorded
    if isinstance(recorded, RecordedPass) and recorded.repeat(model, x):
        activations.unrecorded_shape = None
        return recorded
    previous, activations.unrecorded_shape = activations.unrecorded_shape, x.shape
    if previous != x.shape or not _is_small_and_plain(model, x):
        return None
    activations.recorded = recorded = RecordedPass(model, x)
    activations.unrecorded_shape = None
    return recorded


def _is_small_and_plain(model: Model, x: Array) -> bool:
    if not (model._has_plain_cpu_passes and model.recordable and model.ops.records and x.size):
        return False
    width = x.shape[-1] + sum(layer.units for layer in model.layers if type(layer) is Dense)
    if x.ndim != 2 or len(x) * width > MAX_ELEMENTS:
        return False
    return not has_replaced_method(model.ops) and all(
        type(layer) in (Dense, Activation, ReLU) and not is_patched(layer) for layer in model.layers
    )


def has_replaced_method(instance: object) -> bool:
    """Return whether an attribute of an object hides a method of its class."""
    # A layer that was converted from PyTorch has its own `declare`, which no pass calls.
    names = vars(instance).keys() - {"declare"}
    return any(callable(getattr(type(instance), name, None)) for name in names)


def is_patched(part: Model | Layer) -> bool:
    """Return whether a user has replaced a method of an object, or `forward` of its class."""
    module = getattr(type(part).forward, "__globals__", {}).get("__name__", "")
    return has_replaced_method(part) or not module.startswith("mpidl.")
