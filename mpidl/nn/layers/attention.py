"""Self-attention."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from mpidl.backend import Array, Ops, accumulator
from mpidl.errors import ConfigError
from mpidl.nn.layer import Backward, Layer, Shape
from mpidl.nn.layers.activation import STREAMS
from mpidl.nn.specs import ParameterSpec


class Heads(NamedTuple):
    """Queries, keys and values, or their gradients, each of shape (n, t, heads, dim)."""

    q: Array
    k: Array
    v: Array


class Attention:
    """Scaled dot-product attention over the tokens that are stored on this rank.

    Ring attention overrides it for sequences that are sharded over ranks.
    """

    def forward(self, ops: Ops, x: Heads, out: Array, lse: Array, *, causal: bool) -> None:
        """Write the attention output to `out` and the log-sum-exp of the scores to `lse`."""
        ops.attention_forward(*x, out, lse, scale=x.q.shape[-1] ** -0.5, causal=causal)

    def backward(
        self, ops: Ops, dout: Array, x: Heads, out: Array, lse: Array, dx: Heads, *, causal: bool
    ) -> None:
        """Write the gradients of queries, keys and values to `dx`."""
        scale = x.q.shape[-1] ** -0.5
        ops.attention_backward(dout, *x, out, lse, *dx, scale=scale, causal=causal)


def _matmul(ops: Ops, a: Array, b: Array, out: Array) -> None:
    """Compute out = a @ b for arrays (n, heads, rows, columns) with any strides."""
    if not ops.captures:
        out[...] = ops.xp.matmul(a, b)
        return
    # A CUDA graph cannot capture `xp.matmul`, and `matmul_each` has only one batch axis.
    if a.shape[0] > a.shape[1]:
        a, b, out = (array.transpose(1, 0, 2, 3) for array in (a, b, out))
    for index in range(len(a)):
        ops.matmul_each(a[index], b[index], out[index])


class DroppedAttention(Attention):
    """Attention with dropout on the weights. Materializes the full attention matrix.

    Args:
        layer: The layer that supplies the dropout rate and the workspace.
    """

    def __init__(self, layer: SelfAttention) -> None:
        self._layer = layer

    def _drop(self, ops: Ops, x: Array, out: Array) -> None:
        key = self._layer.runtime.rng_key(ops)
        ops.dropout(x, out, 1 - self._layer.rate, key, self._layer.number * STREAMS)

    def forward(self, ops: Ops, x: Heads, out: Array, lse: Array, *, causal: bool) -> None:
        q, k, v = (array.transpose(0, 2, 1, 3) for array in x)  # (n, heads, t, dim)
        n, heads, tokens, dim = q.shape
        memory, shape = self._layer.workspace, (n, heads, tokens, k.shape[2])
        weights = memory.get("shares", shape, q.dtype)
        kept = memory.get("kept", shape, q.dtype)
        if ops.fuses_glue:  # the queries are fewer than the scores
            _matmul(ops, q * q.dtype.type(dim**-0.5), k.transpose(0, 1, 3, 2), weights)
        else:
            _matmul(ops, q, k.transpose(0, 1, 3, 2), weights)
            ops.xp.multiply(weights, dim**-0.5, out=weights)
        if causal:
            last_visible = ops.xp.arange(shape[3] - tokens, shape[3]).reshape(tokens, 1)
            future = ops.xp.arange(shape[3]) > last_visible
            weights[...] = ops.xp.where(future, weights.dtype.type(-np.inf), weights)
        rows = weights.reshape(n * heads * tokens, shape[3])
        ops.softmax_forward(rows, rows)
        self._drop(ops, weights, kept)
        _matmul(ops, kept, v, out.transpose(0, 2, 1, 3))

    def backward(
        self, ops: Ops, dout: Array, x: Heads, out: Array, lse: Array, dx: Heads, *, causal: bool
    ) -> None:
        q, k, v, dmixed = (array.transpose(0, 2, 1, 3) for array in (*x, dout))
        shape, memory, swap = (*q.shape[:3], k.shape[2]), self._layer.workspace, (0, 1, 3, 2)
        weights = memory.get("shares", shape, q.dtype)
        kept = memory.get("kept", shape, q.dtype)
        dq, dk, dv = (array.transpose(0, 2, 1, 3) for array in dx)
        _matmul(ops, kept.transpose(swap), dmixed, dv)
        dweights = memory.passing("slope", shape, q.dtype)
        _matmul(ops, dmixed, v.transpose(swap), dweights)
        self._drop(ops, dweights, dweights)
        rows = (-1, shape[3])
        ops.softmax_backward(dweights.reshape(rows), weights.reshape(rows), dweights.reshape(rows))
        if ops.fuses_glue:
            q, k = (array * array.dtype.type(q.shape[3] ** -0.5) for array in (q, k))
        else:
            ops.xp.multiply(dweights, q.shape[3] ** -0.5, out=dweights)
        _matmul(ops, dweights, k, dq)
        _matmul(ops, dweights.transpose(swap), q, dk)


class SelfAttention(Layer):
    """Multi-head self-attention (Vaswani et al., 2017): x (n, t, width) to (n, t, width).

    Args:
        heads: Number of heads; must divide the width.
        causal: Mask later tokens.
        bias: Whether the projections add biases.
        dropout: Dropout probability of the attention weights during training.

    Attributes:
        attention: The attention implementation.
        rate: The dropout probability.

    Raises:
        ConfigError: `dropout` is not in [0, 1).
    """

    kind = "self_attention"
    recordable = True
    capturable = True
    defers_gradients = True

    def __init__(
        self, heads: int, *, causal: bool = False, bias: bool = True, dropout: float = 0.0
    ) -> None:
        super().__init__()
        if not 0 <= dropout < 1:
            raise ConfigError(
                f"the dropout rate must be in [0, 1), got {dropout}", remedy="choose a valid rate"
            )
        self.heads = heads
        self.causal = causal
        self.bias = bias
        self.rate = dropout
        self.recordable = type(self).recordable and not dropout
        self.attention = Attention()

    def _renamed_arguments(self) -> dict[str, object]:
        return {"dropout": self.rate}

    def output_shape(self, shape: Shape) -> Shape:
        if len(shape) != 2 or shape[1] % self.heads:
            raise self.shape_error(
                shape,
                f"attention needs (tokens, width) with a width divisible by {self.heads} heads",
            )
        return shape

    def declare(self, shape: Shape) -> list[ParameterSpec]:
        width = shape[1]
        specs = [
            ParameterSpec("qkv.weight", (width, 3 * width), "lecun_normal", fan_in=width),
            ParameterSpec("qkv.bias", (3 * width,)),
            ParameterSpec("out.weight", (width, width), "lecun_normal", fan_in=width),
            ParameterSpec("out.bias", (width,)),
        ]
        return specs if self.bias else specs[::2]

    def flops(self, shape: Shape) -> float:
        tokens, width = shape
        unmasked = 0.5 if self.causal else 1.0
        return 8.0 * tokens * width * width + 4.0 * tokens * tokens * width * unmasked

    def activation_elements(self, shape: Shape) -> int:
        return shape[0] * (5 * shape[1] + self.heads)

    def forward(self, x: Array, *, train: bool) -> tuple[Array, Backward]:
        n, t, width = x.shape
        dim = width // self.heads
        rows = x.reshape(-1, width)
        qkv = self.project("qkv", rows)
        heads = qkv.shape[1] // (3 * dim)  # local heads under tensor parallelism
        arrays = _split(qkv, (n, t, 3, heads, dim))
        mixed = self.workspace.get("mixed", (n, t, heads, dim), x.dtype)
        lse = self.workspace.get("lse", (n, heads, t), accumulator(x.dtype))
        attention = DroppedAttention(self) if train and self.rate else self.attention
        attention.forward(self.ops, arrays, mixed, lse, causal=self.causal)
        mixed_rows = mixed.reshape(len(rows), heads * dim)
        y = self.project("out", mixed_rows)

        def backward(dy: Array) -> Array | None:
            dmixed = self.workspace.passing("dmixed", mixed_rows.shape, x.dtype)
            self._project_back("out", mixed_rows, dy.reshape(rows.shape), dmixed)
            dqkv = self.workspace.passing("dqkv", qkv.shape, x.dtype)
            gradients = _split(dqkv, (n, t, 3, heads, dim))
            attention.backward(
                *(self.ops, dmixed.reshape(mixed.shape), arrays, mixed, lse, gradients),
                causal=self.causal,
            )
            dx = self._dx_buffer(rows.shape, x.dtype)
            self._project_back("qkv", rows, dqkv, dx)
            return None if dx is None else dx.reshape(x.shape)

        return y.reshape(x.shape), backward

    @property
    def _overwrites_gradient(self) -> bool:
        return False

    @property
    def own_heads(self) -> int:
        """The number of heads on this rank; fewer than `heads` under tensor parallelism."""
        return self.heads

    def project(self, name: str, x: Array) -> Array:
        """Apply the linear projection `name` ("qkv" or "out") to a matrix of rows."""
        weight = self.value(f"{name}.weight")
        y = self.workspace.get(name, (x.shape[0], weight.shape[1]), x.dtype)
        addend = self._take_output_addend(y.shape) if name == "out" else None
        if addend is None:
            self.ops.dense_forward(x, weight, self._bias(name), y, relu=False)
        else:
            self.ops.matmul_add(x, weight, self._bias(name), addend, y)
        return y

    def _bias(self, name: str) -> Array | None:
        return self.addend(f"{name}.bias") if self.bias else None

    def _project_back(self, name: str, x: Array, dy: Array, dx: Array | None) -> None:
        weight = self.value(f"{name}.weight")
        if dx is not None:
            self.ops.matmul(dy, weight.T, dx)

        def compute() -> None:
            dbias = self.gradient(f"{name}.bias") if self.bias else None
            self.ops.dense_backward(x, weight, dy, self.gradient(f"{name}.weight"), dbias, None)

        self.compute_gradients(compute)


def _split(qkv: Array, shape: Shape) -> Heads:
    """Return views of the queries, keys and values in `qkv`, reshaped to (n, t, 3, ...)."""
    whole = qkv.reshape(shape)
    return Heads(whole[:, :, 0], whole[:, :, 1], whole[:, :, 2])
