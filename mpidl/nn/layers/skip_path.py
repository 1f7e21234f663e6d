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

    Attributes:
        width: The number of inputs in a row.
        linear: The weights and the bias in float64, if the path has no other part; else None.
    """

    capturable = True
    recordable = True

    def __init__(self, model: Model, arrays: SkipArrays, history: int = 0) -> None:
        self.model = model
        self.ops = model.ops
        self.parameters = model.parameters
        self.output_shape = model.output_shape
        self._history = history
        self._arrays = SkipArrays(
            *(None if array is None else model.ops.to_device(array.copy()) for array in arrays)
        )
        self._wide_bias = model.ops.to_device(arrays.bias.astype(np.float64))
        self._outputs = len(arrays.bias)
        self.width = arrays.width
        self.linear = (self._arrays.weights, self._wide_bias) if arrays.latest is None else None

    def split(self, x: Array) -> tuple[Array, Array]:
        """Return the inputs of the network, and the rows that are added to its outputs."""
        arrays, ops, xp = self._arrays, self.ops, self.ops.xp
        changes = rows = x.reshape(-1, self.width)
        offset = arrays.bias
        if arrays.latest is not None:
            dtype = np.result_type(rows.dtype, arrays.scale.dtype)
            changes, visible = (xp.empty(rows.shape, dtype) for _ in range(2))
            ops.include(self._write_changes, rows, changes, visible)
            x = visible.reshape(x.shape)
        if arrays.weights is not None:
            # Collinear inputs have large weights that cancel, which TF32 or bfloat16 would ruin.
            offset = xp.empty((len(rows), self._outputs), np.float64)
            weights = arrays.weights.reshape(self.width, self._outputs)
            ops.matmul(ops._accept(changes, np.float64), weights, offset, self._wide_bias)
        if arrays.origin is not None:
            dtype = np.result_type(offset.dtype, changes.dtype)
            total = xp.empty((len(rows), self._outputs), dtype)
            ops.include(self._add_levels, offset, rows, total)
            offset = total
        return x, ops._accept(offset, self.parameters.dtype)

    def forward(self, x: Array, *, train: bool = False) -> tuple[Array, ModelBackward]:
        """Compute the outputs of a batch; see `Model.forward`."""
        ops = self.ops
        inputs, offset = self.split(x)
        residual, model_backward = self.model.forward(inputs, train=train)
        outputs = offset.reshape(residual.shape)
        ops.add(outputs, ops._accept(residual, outputs.dtype), outputs, relu=False)

        def backward(dy: Array, ready: GradientsReady | None = None) -> Array | None:
            if not self._history:
                model_backward(ops._accept(dy, residual.dtype), ready)
                return None
            copy = ops.xp.empty(dy.shape, residual.dtype)  # layers overwrite their gradient
            ops.assign(copy, dy)
            if (dz := model_backward(copy, ready)) is None:
                return None
            dx: Array = ops.xp.empty(dz.shape, dy.dtype)
            ops.include(self._write_frame_gradients, dz, dy, dx)
            return dx

        return outputs, backward

    # These methods write into given arrays, so that a recorded pass can repeat them.
    def _write_changes(self, rows: Array, changes: Array, visible: Array) -> None:
        changes[...] = self._arrays.subtract_latest(rows)
        self.ops.xp.multiply(changes, self._arrays.is_visible, out=visible)

    def _add_levels(self, offset: Array, rows: Array, out: Array) -> None:
        self.ops.xp.add(offset, self._arrays.gain * rows[:, self._arrays.origin], out=out)

    def _write_frame_gradients(self, dz: Array, dy: Array, dx: Array) -> None:
        arrays, channels = self._arrays, self._outputs
        factors = arrays.scale * arrays.is_visible
        self.ops.xp.multiply(dz.astype(dy.dtype, copy=False), factors, out=dx)
        start = (self._history - 1) * channels
        latest = dx[..., start : start + channels]
        latest += dy * arrays.gain
        for earlier in range(0, start, channels):
            latest -= dx[..., earlier : earlier + channels]


def outer_dtype(model: Model | SkipPath) -> np.dtype[Any]:
    """Return the dtype of the real inputs and of the outputs."""
    parameters = model.parameters
    return parameters.dtype if isinstance(model, SkipPath) else parameters.compute_dtype


def network_inputs(model: Model | SkipPath, x: Array) -> Array:
    """Return what the first layer gets of the inputs `x`."""
    return model.split(x)[0] if isinstance(model, SkipPath) else x
