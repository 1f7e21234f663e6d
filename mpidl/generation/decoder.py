"""The decoding forward pass of a language model, with a paged KV cache.

Each row of a pass is one token of some sequence. Passes are padded to `ROWS` rows: with a fixed
matmul shape, a row's result does not depend on the other rows, so batching never changes a
completion.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from mpidl import nn
from mpidl.backend import Array, Ops, accumulator
from mpidl.backend.contract.sequence import CacheView
from mpidl.errors import ConfigError
from mpidl.parallel.layers.sharded import (
    ColumnParallel,
    DividedHeads,
    DividedVocabulary,
    Gathered,
    RowParallel,
)

ROWS = 16
CacheKind = Literal["float", "int8"]
Indices = NDArray[np.int64]


@dataclass(frozen=True)
class TokenRows:
    """The inputs of one decoding forward pass, in which each row is one token.

    All arrays are int64. All but `table` and `wanted` have one entry per row.

    Attributes:
        positions: Position of each token in its sequence.
        slots: KV cache slot to write: block * block size + offset.
        owner: The row of `table` that belongs to the token's sequence.
        visible: Number of tokens attended to, including this one; 0 marks padding.
        table: (sequences, columns), the cache blocks of each sequence.
        wanted: The rows whose logits are needed; None means all.
    """

    tokens: Array
    positions: Array
    slots: Array
    owner: Array
    visible: Array
    table: Array
    wanted: Array | None = None


class AttentionSpan(NamedTuple):
    """The consecutive tokens (rows) in a prefill pass that belong to one sequence.

    Attributes:
        owner: The sequence's row in the block table.
        first: Index of the first row.
        seen: Number of tokens that the last row attends to.
    """

    owner: int
    first: int
    length: int
    seen: int


@dataclass(frozen=True)
class SpanRows(TokenRows):
    """The inputs of a prefill pass, with a host-side list of each sequence's token range."""

    spans: tuple[AttentionSpan, ...] = ()


class Cache:
    """The paged KV cache of all attention layers.

    Args:
        model: A language model.
        blocks: Number of blocks. One extra block receives the writes of padding rows.
        block: Tokens per block.
        kind: "int8" quantizes with one scale per token and head, to a quarter of the memory.

    Attributes:
        layers: Cache of each attention layer, by the layer's name.
    """

    def __init__(self, model: nn.Model, blocks: int, block: int, kind: CacheKind = "float") -> None:
        self.block = block
        self.layers: dict[str, CacheView] = {}
        xp, wide = model.ops.xp, kind == "float"
        dtype = model.parameters.compute_dtype if wide else np.int8
        for layer in model.walk():
            if isinstance(layer, nn.SelfAttention):
                width = layer.value("out.bias").shape[0]
                shape = (blocks + 1, block, layer.own_heads, width // layer.heads)
                keys, values = (xp.zeros(shape, dtype) for _ in range(2))
                steps = [None if wide else xp.zeros(shape[:-1], np.float32) for _ in range(2)]
                table = xp.zeros((0, 0), np.int64)
                self.layers[layer.name] = CacheView(keys, values, table, *steps)

    @property
    def nbytes(self) -> int:
        arrays = [array for view in self.layers.values() for array in view if array is not None]
        return sum(int(array.nbytes) for array in arrays)


class PassesTokens(Protocol):
    """The decoder interface that `Engine` uses."""

    ops: Ops

    def logits(self, rows: TokenRows) -> NDArray[Any]:
        """Run one forward pass, update the KV cache, and return the logits."""


class Decoder:
    """Runs a model's layers on token rows, reading and updating the KV cache.

    Args:
        model: A causal language model: tokens (t,) to logits (t, vocabulary).

    Raises:
        ConfigError: A layer does not support incremental decoding.
    """

    def __init__(self, model: nn.Model, cache: Cache) -> None:
        self.model = model
        self.ops = model.ops
        self.cache = cache
        self.selects = True  # False on all pipeline stages but the last
        for layer in model.walk():
            if type(layer) not in STEPS:
                raise ConfigError(
                    f"layer {layer.name} ({layer.kind}) does not support text generation",
                    setting="model",
                    remedy="generate with a gpt model",
                )
            if isinstance(layer, nn.SelfAttention) and not layer.causal:
                raise ConfigError(
                    f"generation requires causal attention, but layer {layer.name} is not causal",
                    setting="model",
                    remedy="use a gpt model",
                )

    def logits(self, rows: TokenRows) -> NDArray[Any]:
        """Run one pass, update the cache, and return the logits (ROWS, vocabulary)."""
        return np.array(self.ops.to_host(self.pass_layers(rows.tokens, rows)))

    def pass_layers(self, x: Array, rows: TokenRows) -> Array:
        """Apply this rank's layers to `x`, and return the outputs of the rows in `rows.wanted`."""
        self.model.parameters.refresh()
        wanted, alone = rows.wanted if self.selects else None, after_attention(self.model)
        for index, layer in enumerate(self.model.layers):
            if index == alone and wanted is not None:
                x = x[wanted]
            x = self.step(layer, x, rows)
        return x if wanted is None or alone < len(self.model.layers) else x[wanted]

    def step(self, layer: nn.Layer, x: Array, rows: TokenRows) -> Array:
        """Apply one layer to the rows."""
        y: Array = STEPS[type(layer)](self, layer, x, rows)
        return y


def after_attention(model: nn.Model) -> int:
    """Return the index of the first layer after the last attention layer."""
    mixing = [
        index
        for index, layer in enumerate(model.layers)
        if any(isinstance(each, nn.SelfAttention) for each in layer.walk())
    ]
    return max(mixing, default=-1) + 1


def _embed(decoder: Decoder, layer: Any, x: Array, rows: TokenRows) -> Array:
    y: Array = layer.workspace.get("rows", (len(x), layer.width), layer.parameters.compute_dtype)
    decoder.ops.embedding_forward(layer.value("weight"), x, y)
    return _add_positions(decoder, layer, y, rows)


def _add_positions(decoder: Decoder, layer: Any, y: Array, rows: TokenRows) -> Array:
    if layer.positions:
        table = layer.value("positions")
        at = layer.workspace.get("at", y.shape, y.dtype)
        decoder.ops.embedding_forward(table.reshape(-1, layer.width), rows.positions, at)
        decoder.ops.xp.add(y, at, out=y)
    return y


def _embed_divided(decoder: Decoder, layer: Any, x: Array, rows: TokenRows) -> Array:
    y, _ = layer.look_up(x, train=False)
    return _add_positions(decoder, layer.layer, y, rows)


def _attend(decoder: Decoder, layer: Any, x: Array, rows: TokenRows) -> Array:
    heads, dim = layer.own_heads, x.shape[1] // layer.heads
    parts = layer.project("qkv", x).reshape(len(x), 3, heads, dim)
    cache = decoder.cache.layers[layer.name]._replace(table=rows.table)
    if cache.key_steps is None:
        decoder.ops.cache_rows(parts, rows.slots, cache)
    else:
        decoder.ops.cache_int8(parts, rows.slots, cache)
    mixed = layer.workspace.get("rows", (len(x), heads, dim), x.dtype)
    if isinstance(rows, SpanRows) and cache.key_steps is None:
        _attend_spans(decoder.ops, parts, cache, mixed, rows)
    else:
        q = decoder.ops.xp.ascontiguousarray(parts[:, 0])
        decoder.ops.cached_attention(q, cache, mixed, rows.owner, rows.visible, dim**-0.5)
    y: Array = layer.project("out", mixed.reshape(len(x), heads * dim))
    return y


def _attend_spans(ops: Ops, parts: Array, cache: CacheView, out: Array, rows: SpanRows) -> None:
    """Compute prefill attention, reading each sequence's keys once for all its query tokens."""
    heads, dim = parts.shape[2:]
    for owner, first, length, seen in rows.spans:
        blocks = rows.table[owner, : -(-seen // cache.keys.shape[1])]
        k, v = (stored[blocks].reshape(1, -1, heads, dim)[:, :seen] for stored in cache[:2])
        here = slice(first, first + length)
        lse = ops.xp.empty((1, heads, length), accumulator(out.dtype))
        arrays = parts[here, 0][None], k, v, out[here][None], lse
        ops.attention_forward(*arrays, scale=dim**-0.5, causal=True)


def _position_wise(decoder: Decoder, layer: nn.Layer, x: Array, rows: TokenRows) -> Array:
    y, _ = layer.forward(x, train=False)
    return y


def _sequential(decoder: Decoder, layer: nn.Layer, x: Array, rows: TokenRows) -> Array:
    for _, part in layer.children():
        x = decoder.step(part, x, rows)
    return x


def _residual(decoder: Decoder, layer: nn.Layer, x: Array, rows: TokenRows) -> Array:
    kept = layer.workspace.get("kept", x.shape, x.dtype)
    kept[...] = x  # the layers within may use the memory again
    parts = layer.children()
    y = decoder.step(parts[0][1], x, rows)
    other = kept if len(parts) == 1 else decoder.step(parts[1][1], kept, rows)
    out = layer.workspace.get("sum", y.shape, y.dtype)
    decoder.ops.xp.add(y, other, out=out)
    if layer.has_relu:
        decoder.ops.xp.maximum(out, 0, out=out)
    return out


Step = Callable[[Decoder, Any, Array, TokenRows], Array]
# The decoding function of each supported layer type
STEPS: dict[type[nn.Layer], Step] = {
    nn.Activation: _position_wise,
    ColumnParallel: _position_wise,
    nn.Dense: _position_wise,
    DividedHeads: _attend,
    DividedVocabulary: _embed_divided,
    nn.Dropout: _position_wise,
    nn.Embedding: _embed,
    Gathered: _position_wise,
    nn.LayerNorm: _position_wise,
    nn.RMSNorm: _position_wise,
    nn.ReLU: _position_wise,
    nn.Recompute: _sequential,
    nn.Residual: _residual,
    RowParallel: _position_wise,
    nn.SelfAttention: _attend,
    nn.Sequential: _sequential,
}


def empty_rows(
    columns: int, trash: int, count: int = ROWS, sequences: int = ROWS
) -> dict[str, Indices]:
    """Return the host input arrays of a decoding pass, filled with padding.

    Args:
        columns: Number of columns of the KV cache's block table.
        trash: The cache slot that padding rows write to.
    """
    names = ("tokens", "positions", "owner", "visible")
    zeros = {name: np.zeros(count, np.int64) for name in names}
    return zeros | {
        "slots": np.full(count, trash, np.int64),
        "table": np.zeros((sequences, columns), np.int64),
    }


def find_spans(rows: Mapping[str, Indices]) -> tuple[AttentionSpan, ...]:
    """Group the non-padding rows by sequence."""
    visible = rows["visible"]
    owners = rows["owner"][visible > 0]
    firsts = np.flatnonzero(np.diff(owners, prepend=-1)).tolist()
    ends = [*firsts[1:], len(owners)]
    return tuple(
        AttentionSpan(int(owners[first]), first, end - first, int(visible[end - 1]))
        for first, end in zip(firsts, ends, strict=True)
    )


def rows_on(ops: Ops, host: Mapping[str, Indices]) -> TokenRows:
    """Copy a decoding pass's inputs to the device; for prefill, add each sequence's range."""
    moved = {name: ops.to_device(array) for name, array in host.items()}
    return (
        TokenRows(**moved)
        if len(host["tokens"]) <= ROWS
        else SpanRows(**moved, spans=find_spans(host))
    )


def check_tokens(tokens: Sequence[int], vocabulary: int) -> None:
    """Check that all token ids are within the vocabulary."""
    bad = [token for token in tokens if not 0 <= token < vocabulary]
    if bad:
        raise ConfigError(
            f"token {bad[0]} is outside the vocabulary of {vocabulary} tokens of the model",
            where="prompt",
            remedy="use the tokenizer that the model was trained with",
        )
