"""Operations on sequences: embeddings, attention, recurrent cells."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.backend.array import Array
from mpidl.backend.contract.basic import DenseOps, Launcher
from mpidl.backend.kernels import structs
from mpidl.errors import BackendError

MAX_CACHED = 256  # maximum head dimension of the KV cache: a warp holds one head


class CacheView(NamedTuple):
    """The paged KV cache of one layer.

    Attributes:
        keys: (blocks, block, heads, dim).
        values: Same shape as keys.
        table: (sequences, columns) int64 block table: the blocks of each sequence, in order.
        key_steps: (blocks, block, heads) float32 quantization scales of an int8 cache, else None.
        value_steps: Quantization scales of the values, shaped like key_steps.
    """

    keys: Array
    values: Array
    table: Array
    key_steps: Array | None = None
    value_steps: Array | None = None


class SequenceOps(DenseOps):
    """Embedding, attention, LSTM and GRU cells."""

    def embedding_forward(self, table: Array, ids: Array, out: Array) -> None:
        """Look up embeddings: out[i] = table[ids[i]], for table (rows, width) and int64 ids."""
        self.launch("embedding_forward", table, ids, out, ids.size, table.shape[1])

    def embedding_backward(self, dy: Array, ids: Array, dtable: Array) -> None:
        """Compute dtable[ids] += dy, in the order of ids."""
        self.launch("embedding_backward", dy, ids, dtable, ids.size, dtable.shape[1])

    def attention_forward(
        self, q: Array, k: Array, v: Array, out: Array, lse: Array, *, scale: float, causal: bool
    ) -> None:
        """Compute out = softmax(scale q k^T) v for each sample and head (Vaswani et al., 2017).

        The matrix of all scores is never materialized.

        Args:
            q: (n, tq, heads, dim). q, k and v may be views whose last two axes are contiguous and
                whose tokens are evenly spaced.
            k: (n, tk, heads, dim).
            v: Same shape as k.
            out: Same shape as q, contiguous.
            lse: (n, heads, tq) output: log-sum-exp of the scores, saved for the backward pass.
            scale: Factor of the scores.
            causal: If True, query t attends to the keys up to t + tk - tq.

        Raises:
            BackendError: A shape or stride is unsupported, or the head dimension is too large.
        """
        g = attention_geometry(self, {"q": q}, {"k": k, "v": v})
        self.launch("attention_forward", q, k, v, out, lse, g, scale, int(causal))

    def cached_attention(
        self, q: Array, cache: CacheView, out: Array, owner: Array, visible: Array, scale: float
    ) -> None:
        """Compute the attention of each token over a prefix of its sequence in the KV cache.

        The result for a token does not depend on the other sequences in the batch.

        Args:
            q: (tokens, heads, dim) queries, with dim at most 256.
            out: Same shape as q. Zero for a token with an empty prefix.
            owner: (tokens,) int64: each token's row in `cache.table`.
            visible: (tokens,) int64: the length of the prefix that each token attends to.
            scale: Factor of the scores.

        Raises:
            BackendError: The head dimension is too large.
        """
        tokens, heads, dim = q.shape
        if dim > MAX_CACHED:
            raise BackendError(
                f"the KV cache supports a head dimension of at most {MAX_CACHED}, got {dim}",
                where="attention",
                remedy="use a model with more heads",
            )
        slots, block = cache.keys.shape[0] * cache.keys.shape[1], cache.keys.shape[1]
        sizes = (tokens, slots, heads, dim, *cache.table.shape, block)
        places = (out, cache.table, owner, visible)
        if cache.key_steps is None:
            self.launch("cached_attention", q, cache.keys, cache.values, *places, *sizes, scale)
        else:
            quantized = (cache.keys, cache.key_steps, cache.values, cache.value_steps)
            self.launch("cached_attention_int8", q, *quantized, *places, *sizes, scale)

    def cache_rows(self, x: Array, at: Array, cache: CacheView) -> None:
        """Write the keys and values of tokens to a floating-point KV cache.

        Args:
            x: (tokens, 3, heads, dim): queries, keys and values.
            at: (tokens,) int64 cache slots: block index * block size + offset.
            cache: Keys and values in the dtype of x.
        """
        heads, dim = x.shape[2:]
        cache.keys.reshape(-1, heads, dim)[at] = x[:, 1]
        cache.values.reshape(-1, heads, dim)[at] = x[:, 2]

    def cache_int8(self, x: Array, at: Array, cache: CacheView) -> None:
        """Write keys and values to an int8 KV cache, with one scale per token and head.

        Args:
            x: (tokens, 3, heads, dim): queries, keys and values.
            at: (tokens,) int64 cache slots: block index * block size + offset.
            cache: Keys and values as int8.
        """
        tokens, _, heads, dim = x.shape
        slots = cache.keys.shape[0] * cache.keys.shape[1]
        quantized = (cache.keys, cache.key_steps, cache.values, cache.value_steps)
        self.launch("cache_int8", x, at, *quantized, tokens, slots, heads, dim)

    def attention_backward(
        self,
        dout: Array,
        q: Array,
        k: Array,
        v: Array,
        out: Array,
        lse: Array,
        dq: Array,
        dk: Array,
        dv: Array,
        *,
        scale: float,
        causal: bool,
    ) -> None:
        """Overwrite dq, dk and dv with the gradients of q, k and v, which have the same layouts."""
        g = attention_geometry(self, {"q": q, "dq": dq}, {"k": k, "v": v, "dk": dk, "dv": dv})
        arrays = (dout, q, k, v, out, lse, dq, dk, dv)
        self.launch("attention_backward", *arrays, g, scale, int(causal))

    def lstm_forward(self, gates: Array, c_before: Array, c: Array, h: Array) -> None:
        """Compute one step of an LSTM cell (Hochreiter and Schmidhuber, 1997).

        Args:
            gates: (n, 4 hidden) pre-activations of the gates i, f, g, o. Overwritten with the
                activations.
            c_before: (n, hidden) previous cell state.
            c: Cell state, overwritten.
            h: Hidden state, overwritten.
        """
        self.launch("lstm_forward", gates, c_before, c, h, *c.shape)

    def lstm_backward(self, gates: Array, c_before: Array, c: Array, dh: Array, dc: Array) -> None:
        """Run the backward pass of one LSTM step in place.

        `gates` is overwritten with the gradients of the gate pre-activations, and `dc` with the
        gradient of the previous cell state `c_before`.
        """
        self.launch("lstm_backward", gates, c_before, c, dh, dc, *c.shape)

    def gru_forward(self, x_gates: Array, h_gates: Array, h_before: Array, h: Array) -> None:
        """Compute one step of a GRU cell (Cho et al., 2014).

        Args:
            x_gates: (n, 3 hidden) input projections r, z, n. Overwritten with the activations.
            h_gates: (n, 3 hidden) projections of the hidden state.
            h_before: (n, hidden).
            h: (n, hidden), overwritten.
        """
        self.launch("gru_forward", x_gates, h_gates, h_before, h, *h.shape)

    def gru_backward(self, x_gates: Array, h_gates: Array, h_before: Array, dh: Array) -> None:
        """Compute the gradients of a GRU cell in place.

        x_gates and h_gates are overwritten with the pre-activation gradients, and dh with the part
        of the gradient of h_before that bypasses the gates.
        """
        self.launch("gru_backward", x_gates, h_gates, h_before, dh, *dh.shape)

    def lstm_sequence(self, gates: Array, w: Array, h: Array, c: Array) -> None:
        """Run an LSTM over all time steps.

        Args:
            gates: (t, n, 4 hidden) input projections with all biases. Overwritten with the
                activations.
            w: (hidden, 4 hidden) recurrent weights.
            h: (t + 1, n, hidden) hidden states. h[0] is the initial state, and the other states are
                written.
            c: (t + 1, n, hidden) cell states. c[0] is the initial state, and the other states are
                written.
        """
        for step in range(len(gates)):
            self.matmul(h[step], w, gates[step], accumulate=True)
            self.lstm_forward(gates[step], c[step], c[step + 1], h[step + 1])

    def lstm_sequence_backward(
        self, gates: Array, w: Array, c: Array, dh: Array, dc: Array
    ) -> None:
        """Overwrite the gates of `lstm_sequence` with their pre-activation gradients.

        Args:
            dh: (t, n, hidden) gradients of the outputs, overwritten.
            dc: (n, hidden) scratch memory, in the dtype of c.
        """
        self.assign(dc, 0)
        for step in reversed(range(len(gates))):
            self.lstm_backward(gates[step], c[step], c[step + 1], dh[step], dc)
            if step:
                self.matmul(gates[step], w.T, dh[step - 1], accumulate=True)

    def gru_sequence(
        self, x_gates: Array, h_gates: Array, w: Array, bias: Array | None, h: Array
    ) -> None:
        """Run a GRU over all time steps.

        Args:
            x_gates: (t, n, 3 hidden) input projections. Overwritten with the activations.
            h_gates: Same shape. Overwritten with the projections of the hidden states.
            w: (hidden, 3 hidden) recurrent weights.
            bias: (3 hidden,) recurrent bias.
            h: (t + 1, n, hidden) hidden states. h[0] is the initial state, and the other states are
                written.
        """
        for step in range(len(x_gates)):
            self.dense_forward(h[step], w, bias, h_gates[step], relu=False)
            self.gru_forward(x_gates[step], h_gates[step], h[step], h[step + 1])

    def gru_sequence_backward(
        self, x_gates: Array, h_gates: Array, w: Array, h: Array, dh: Array
    ) -> None:
        """Overwrite both gate arrays of `gru_sequence` with their pre-activation gradients.

        Args:
            dh: (t, n, hidden) gradients of the outputs, overwritten.
        """
        for step in reversed(range(len(x_gates))):
            self.gru_backward(x_gates[step], h_gates[step], h[step], dh[step])
            if step:
                self.add(dh[step - 1], dh[step], dh[step - 1], relu=False)
                self.matmul(h_gates[step], w.T, dh[step - 1], accumulate=True)


def attention_geometry(
    ops: Launcher, queries: dict[str, Array], keys: dict[str, Array]
) -> NDArray[np.void]:
    """Return the `attention_geometry` struct, or raise BackendError for a bad layout."""
    q, k = queries["q"], keys["k"]
    n, tq, heads, dim = q.shape
    if ops.largest_head and dim > ops.largest_head:
        raise BackendError(
            f"the head dimension must be at most {ops.largest_head} on this backend, got {dim}",
            where="attention",
            remedy="use more heads",
        )
    tk = k.shape[1]
    strides = _row_stride(queries, q.shape), _row_stride(keys, (n, tk, heads, dim))
    return np.array((n, heads, tq, tk, dim, *strides), structs()["attention_geometry"])


def _row_stride(arrays: dict[str, Array], shape: tuple[int, ...]) -> int:
    """Return the distance in elements between consecutive tokens, which all arrays must share."""
    n, tokens, heads, dim = shape
    seen: set[int] = set()
    for name, array in arrays.items():
        item, strides = array.itemsize, array.strides
        row = (
            strides[1]
            if array.ndim == 4 and tokens > 1
            else heads * dim * item
            if n < 2
            else strides[0]
        )
        even = (
            array.shape == shape
            and (dim < 2 or strides[3] == item)
            and (heads < 2 or strides[2] == dim * item)
            and (n < 2 or strides[0] == tokens * row)
        )
        seen.add(row // item)
        if (array.size and (not even or row % item or len(seen) > 1)) or array.shape != shape:
            raise BackendError(
                f"{name} has shape {array.shape}, strides {array.strides}; expected {shape} "
                f"with contiguous heads and the same token stride in {', '.join(arrays)}",
                where="attention",
                remedy="copy the array with ascontiguousarray(...)",
            )
    return next(iter(seen))
