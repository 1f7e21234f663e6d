"""A fixed skip connection around a whole model: the last time step, a linear model, or both."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from mpidl.backend import Array
from mpidl.nn.model import GradientsReady, Model, ModelBackward


class SkipArrays(NamedTuple):
    """The constants of a `SkipPath`, on the host or a device; None for a part that is absent.

    For a row x of inputs, with z = (x - is_earlier * x[latest]) * scale, the outputs are
    network(z * is_visible) + gain * x[origin] + z @ weights + bias.

    Attributes:
        bias: (outputs,).
        weights: (inputs * outputs,) float64.
        latest: (inputs,) the position of each input's variable at the last time step.
        is_earlier: (inputs,) 1 for the time steps before the last, otherwise 0.
        origin: (outputs,) the position of each target's last known value.
    """

    bias: Any
    weights: Any = None
    latest: Any = None
    is_earlier: Any = None
    scale: Any = None
    is_visible: Any = None
    origin: Any = None
    gain: Any = None

    @property
    def width(self) -> int:
        """The number of inputs in a row."""
        return len(self.weights) // len(self.bias) if self.latest is None else len(self.latest)

    def subtract_latest(self, rows: Any) -> Any:
        """Return z for rows of inputs."""
        if self.latest is None:
            return rows
        return (rows - self.is_earlier * rows[:, self.latest]) * self.scale


class SkipPath:
    """A model whose outputs are added to a fixed linear function of its inputs.

    Inputs and outputs have the dtype of the parameters, even with mixed precision: a change may be
    smaller than the 16-bit rounding error of its level.

    Args:
        history: For a rollout, the number of frames at the start of the input channels. Only then
            does the backward pass return the input gradient.
    """

    def __init__(self, model: Model, arrays: SkipArrays, history: int = 0) -> None:
        self.model = model
        self.ops = model.ops
        self.parameters = model.parameters
        self.output_shape = model.output_shape
        self._history = history
        self._arrays = SkipArrays(
            *(None if array is None else model.ops.to_device(array.copy()) for array in arrays)
        )
        self._outputs = len(arrays.bias)
        self._width = arrays.width

    def split(self, x: Array) -> tuple[Array, Array]:
        """Return the inputs of the network, and the rows that are added to its outputs."""
        arrays, ops = self._arrays, self.ops
        rows = x.reshape(-1, self._width)
        changes = arrays.subtract_latest(rows)
        offset = arrays.bias
        if arrays.weights is not None:
            # Collinear inputs have large weights that cancel, which TF32 or bfloat16 would ruin.
            product = ops.xp.empty((len(rows), self._outputs), np.float64)
            weights = arrays.weights.reshape(self._width, self._outputs)
            ops.matmul(ops.xp.ascontiguousarray(changes, np.float64), weights, product)
            offset = offset + product
        if arrays.origin is not None:
            offset = offset + arrays.gain * rows[:, arrays.origin]
            x = (changes * arrays.is_visible).reshape(x.shape)
        return x, ops.xp.ascontiguousarray(offset, self.parameters.dtype)

    def forward(self, x: Array, *, train: bool = False) -> tuple[Array, ModelBackward]:
        """Compute the outputs of a batch; see `Model.forward`."""
        inputs, offset = self.split(x)
        residual, model_backward = self.model.forward(inputs, train=train)
        outputs = offset.reshape(residual.shape)
        outputs += residual.astype(outputs.dtype, copy=False)

        def backward(dy: Array, ready: GradientsReady | None = None) -> Array | None:
            dz = model_backward(dy.astype(residual.dtype), ready)  # a copy, which layers overwrite
            if dz is None or not self._history:
                return None
            return self._frame_gradients(dz.astype(dy.dtype, copy=False), dy)

        return outputs, backward

    def _frame_gradients(self, dz: Array, dy: Array) -> Array:
        arrays, channels = self._arrays, self._outputs
        dx: Array = dz * (arrays.scale * arrays.is_visible)
        start = (self._history - 1) * channels
        latest = dx[..., start : start + channels]
        latest += dy * arrays.gain
        for earlier in range(0, start, channels):
            latest -= dx[..., earlier : earlier + channels]
        return dx


def outer_dtype(model: Model | SkipPath) -> np.dtype[Any]:
    """Return the dtype of the real inputs and of the outputs."""
    parameters = model.parameters
    return parameters.dtype if isinstance(model, SkipPath) else parameters.compute_dtype


def network_inputs(model: Model | SkipPath, x: Array) -> Array:
    """Return what the first layer gets of the inputs `x`."""
    return model.split(x)[0] if isinstance(model, SkipPath) else x
