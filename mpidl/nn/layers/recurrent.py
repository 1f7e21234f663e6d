"""Recurrent layers."""

from __future__ import annotations

from mpidl.backend import Array, accumulator
from mpidl.nn.layer import Backward, Layer, Shape
from mpidl.nn.specs import ParameterSpec


class _Recurrent(Layer, base=True):
    """Base of recurrent layers; states and gates are time-major, (t, n, ...)."""

    gates: int
    capturable = True

    def __init__(self, units: int, *, sequences: bool = True, bias: bool = True) -> None:
        super().__init__()
        self.units = units
        self.sequences = sequences
        self.bias = bias

    def output_shape(self, shape: Shape) -> Shape:
        if len(shape) != 2:
            raise self.shape_error(shape, "a recurrent layer needs (steps, inputs)")
        return (shape[0], self.units) if self.sequences else (self.units,)

    def declare(self, shape: Shape) -> list[ParameterSpec]:
        wide = self.gates * self.units
        specs = [
            ParameterSpec("x.weight", (shape[1], wide), "fan_uniform", fan_in=self.units),
            ParameterSpec("x.bias", (wide,)),
            ParameterSpec("h.weight", (self.units, wide), "fan_uniform", fan_in=self.units),
            ParameterSpec("h.bias", (wide,)),
        ]
        return specs if self.bias else specs[::2]

    def flops(self, shape: Shape) -> float:
        return 2.0 * shape[0] * self.gates * self.units * (shape[1] + self.units)

    def activation_elements(self, shape: Shape) -> int:
        return shape[0] * self.units * (self.gates + 2)

    def _input_gates(self, x: Array, bias: Array | None) -> Array:
        """Project the inputs of all time steps to (t, n, gates * units), with one matmul."""
        n, t, width = x.shape
        time_major = self.workspace.get("time_major", (t, n, width), x.dtype)
        self.ops.assign(time_major, x.transpose(1, 0, 2))
        gates = self.workspace.get("gates", (t, n, self.gates * self.units), x.dtype)
        self.ops.dense_forward(
            time_major.reshape(t * n, width),
            self.value("x.weight"),
            bias,
            gates.reshape(t * n, self.gates * self.units),
            relu=False,
        )
        return gates

    def _output(self, h: Array) -> Array:
        """Return the layer's output, given the states h (t + 1, n, units)."""
        if not self.sequences:
            return h[-1]
        y = self.workspace.get("y", (h.shape[1], h.shape[0] - 1, self.units), h.dtype)
        self.ops.assign(y, h[1:].transpose(1, 0, 2))
        return y

    def _state_gradients(self, dy: Array, steps: int) -> Array:
        """Convert the output gradient dy to the gradients of all hidden states, (t, n, units)."""
        dy_steps = self.workspace.passing("dy_steps", (steps, dy.shape[0], self.units), dy.dtype)
        self.ops.assign(dy_steps, dy.transpose(1, 0, 2) if self.sequences else 0)
        if not self.sequences:
            self.ops.assign(dy_steps[-1], dy)
        return dy_steps

    def _state_weights(self, h: Array, dgates: Array) -> None:
        """Write the gradients of the recurrent weights, with one matmul for all steps."""
        flat = dgates.reshape(-1, self.gates * self.units)
        states = h[:-1].reshape(len(flat), self.units)
        self.ops.matmul(states.T, flat, self.gradient("h.weight"))

    def _input_gradient(self, dgates: Array, x: Array) -> Array | None:
        """Write the gradients of the input weights, and return the input gradient."""
        n, t, width = x.shape
        time_major = self.workspace.get("time_major", (t, n, width), x.dtype)
        dx = self._dx_buffer((t * n, width), x.dtype)
        self.ops.dense_backward(
            time_major.reshape(t * n, width),
            self.value("x.weight"),
            dgates.reshape(t * n, dgates.shape[-1]),
            self.gradient("x.weight"),
            self.gradient("x.bias") if self.bias else None,
            dx,
        )
        if dx is None:
            return None
        batch_major = self.workspace.passing("batch_major", x.shape, x.dtype)
        self.ops.assign(batch_major, dx.reshape(t, n, width).transpose(1, 0, 2))
        return batch_major


class LSTM(_Recurrent):
    """Long short-term memory (Hochreiter and Schmidhuber, 1997): x (n, steps, inputs).

    Args:
        units: Size of the state.
        sequences: Return the states of all steps, (n, steps, units); else the last, (n, units).
        bias: Whether to add biases.
    """

    kind = "lstm"
    recordable = True
    gates = 4

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        n, t, _ = x.shape
        accum_dtype, bias = accumulator(x.dtype), None
        if self.bias:  # both biases are added to the same gates
            bias = self.workspace.get("bias", (self.gates * self.units,), accum_dtype)
            self.ops.add(self.value("x.bias"), self.value("h.bias"), bias, relu=False)
        gates = self._input_gates(x, bias)
        h = self.workspace.get("h", (t + 1, n, self.units), x.dtype)
        c = self.workspace.get("c", (t + 1, n, self.units), accum_dtype)
        self.ops.assign(h[0], 0)
        self.ops.assign(c[0], 0)
        self.ops.lstm_sequence(gates, self.value("h.weight"), h, c)

        def backward(dy: Array) -> Array | None:
            dc = self.workspace.get("dc", (n, self.units), accum_dtype)
            weight = self.value("h.weight")
            self.ops.lstm_sequence_backward(gates, weight, c, self._state_gradients(dy, t), dc)
            self._state_weights(h, gates)
            dx = self._input_gradient(gates, x)
            if self.bias:
                self.ops.assign(self.gradient("h.bias"), self.gradient("x.bias"))
            return dx

        return self._output(h), backward


class GRU(_Recurrent):
    """Gated recurrent unit (Cho et al., 2014): x (n, steps, inputs).

    The reset gate is applied after the recurrent matmul, as in cuDNN.

    Args:
        units: Size of the state.
        sequences: Return the states of all steps, (n, steps, units); else the last, (n, units).
        bias: Whether to add biases.
    """

    kind = "gru"
    recordable = True
    gates = 3

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        n, t, _ = x.shape
        x_bias, h_bias = (self.value(f"{side}.bias") if self.bias else None for side in "xh")
        x_gates = self._input_gates(x, x_bias)
        h_gates = self.workspace.get("h_gates", x_gates.shape, x.dtype)
        h = self.workspace.get("h", (t + 1, n, self.units), x.dtype)
        self.ops.assign(h[0], 0)
        self.ops.gru_sequence(x_gates, h_gates, self.value("h.weight"), h_bias, h)

        def backward(dy: Array) -> Array | None:
            weight = self.value("h.weight")
            self.ops.gru_sequence_backward(
                x_gates, h_gates, weight, h, self._state_gradients(dy, t)
            )
            self._state_weights(h, h_gates)
            if self.bias:
                rows = h_gates.reshape(t * n, h_gates.shape[-1])
                self.ops.column_sums(rows, self.gradient("h.bias"))
            return self._input_gradient(x_gates, x)

        return self._output(h), backward
