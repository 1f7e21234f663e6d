"""The pass of a language model over tokens of many sequences, with a cache of keys and values.

Tokens are rows, each with its place in its own sequence. A pass always has `ROWS` of them, those
that are not needed are empty: products of one shape give a row the same bits whatever stands in the
others, so that a text does not depend on what is generated beside it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from mpidl.backend import Array, Ops, accumulator
from mpidl.backend.contract.sequence import CacheView
from mpidl.errors import ConfigError
from mpidl.nn import (
    Activation,
    Dense,
    Dropout,
    Embedding,
    Layer,
    LayerNorm,
    Model,
    Recompute,
    ReLU,
    Residual,
    RMSNorm,
    SelfAttention,
    Sequential,
)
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
    """Tokens of a pass.

    Attributes:
        tokens: (ROWS,) int64.
        positions: (ROWS,) int64, in their sequences.
        slots: (ROWS,) int64, where keys and values go: block * tokens of a block + place in it.
        owner: (ROWS,) int64, row of the table of blocks.
        visible: (ROWS,) int64, tokens that each sees, itself included; 0: the row is empty.
        table: (sequences, columns) int64, the blocks of the sequences.
        wanted: (ROWS,) int64, the rows whose outputs are asked for; None: all.
    """

    tokens: Array
    positions: Array
    slots: Array
    owner: Array
    visible: Array
    table: Array
    wanted: Array | None = None


class AttentionSpan(NamedTuple):
    """Rows of a pass that are tokens of one text, one after the other.

    Attributes:
        owner: Row of the table of blocks.
        first: The first of these rows.
        seen: Tokens of the text that the last of them sees.
    """

    owner: int
    first: int
    length: int
    seen: int


@dataclass(frozen=True)
class SpanRows(TokenRows):
    """Rows whose texts are known to the host, for passes over prompts.

    Attributes:
        spans: All rows that are not empty.
    """

    spans: tuple[AttentionSpan, ...] = ()


class Cache:
    """Keys and values of all layers, each in one array of blocks.

    Args:
        model: A language model.
        blocks: Number of blocks; one more holds what empty rows write.
        block: Tokens of a block.
        kind: "int8": each head of a token is rounded to int8, with a step of its own; a quarter of
            the memory.

    Attributes:
        layers: Cache of each attention layer, by the layer's name.
    """

    def __init__(self, model: Model, blocks: int, block: int, kind: CacheKind = "float") -> None:
        self.block = block
        self.layers: dict[str, CacheView] = {}
        xp, wide = model.ops.xp, kind == "float"
        dtype = model.parameters.compute_dtype if wide else np.int8
        for layer in model.walk():
            if isinstance(layer, SelfAttention):
                width = layer.value("out.bias").shape[0]
                shape = (blocks + 1, block, layer.own_heads, width // layer.heads)
                keys, values = (xp.zeros(shape, dtype) for _ in range(2))
                steps = [None if wide else xp.zeros(shape[:-1], np.float32) for _ in range(2)]
                table = xp.zeros((0, 0), np.int64)
                self.layers[layer.name] = CacheView(keys, values, table, *steps)

    @property
    def nbytes(self) -> int:
        """Memory of all keys and values."""
        arrays = [array for view in self.layers.values() for array in view if array is not None]
        return sum(int(array.nbytes) for array in arrays)


class PassesTokens(Protocol):
    """What an engine needs of a decoder."""

    ops: Ops

    def logits(self, rows: TokenRows) -> NDArray[Any]:
        """See `Decoder.logits`."""


class Decoder:
    """Passes of a model over rows of tokens.

    Args:
        model: A causal language model: tokens (t,) to logits (t, vocabulary).

    Raises:
        ConfigError: A layer is not made for tokens one after another.
    """

    def __init__(self, model: Model, cache: Cache) -> None:
        self.model = model
        self.ops = model.ops
        self.cache = cache
        self.selects = True  # divided models have other layers behind these
        for layer in model.walk():
            if type(layer) not in STEPS:
                raise ConfigError(
                    f"layer {layer.name} ({layer.kind}) does not generate tokens one after another",
                    setting="model",
                    remedy="generate with a gpt model",
                )
            if isinstance(layer, SelfAttention) and not layer.causal:
                raise ConfigError(
                    f"layer {layer.name} sees later tokens",
                    setting="model",
                    remedy="use a gpt model",
                )

    def logits(self, rows: TokenRows) -> NDArray[Any]:
        """(ROWS, vocabulary): outputs of the rows; keys and values go into the cache."""
        return np.array(self.ops.to_host(self.pass_layers(rows.tokens, rows)))

    def pass_layers(self, x: Array, rows: TokenRows) -> Array:
        """The output of the last layer, from the input of the first one, (rows, ...)."""
        self.model.parameters.refresh()
        wanted, alone = rows.wanted if self.selects else None, after_attention(self.model)
        for index, layer in enumerate(self.model.layers):
            if index == alone and wanted is not None:
                x = x[wanted]
            x = self.step(layer, x, rows)
        return x if wanted is None or alone < len(self.model.layers) else x[wanted]

    def step(self, layer: Layer, x: Array, rows: TokenRows) -> Array:
        """The output of a layer, (ROWS, width)."""
        y: Array = STEPS[type(layer)](self, layer, x, rows)
        return y


def after_attention(model: Model) -> int:
    """The first layer from which on each row stands alone."""
    mixing = [
        index
        for index, layer in enumerate(model.layers)
        if any(isinstance(each, SelfAttention) for each in layer.walk())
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
    """As `cached_attention`, for many tokens of a text at once: its keys are read together."""
    heads, dim = parts.shape[2:]
    for owner, first, length, seen in rows.spans:
        blocks = rows.table[owner, : -(-seen // cache.keys.shape[1])]
        k, v = (held[blocks].reshape(1, -1, heads, dim)[:, :seen] for held in cache[:2])
        here = slice(first, first + length)
        lse = ops.xp.empty((1, heads, length), accumulator(out.dtype))
        arrays = parts[here, 0][None], k, v, out[here][None], lse
        ops.attention_forward(*arrays, scale=dim**-0.5, causal=True)


def _alone(decoder: Decoder, layer: Layer, x: Array, rows: TokenRows) -> Array:
    """A layer that sees each token on its own."""
    y, _ = layer.forward(x, train=False)
    return y


def _through(decoder: Decoder, layer: Layer, x: Array, rows: TokenRows) -> Array:
    for _, part in layer.children():
        x = decoder.step(part, x, rows)
    return x


def _add(decoder: Decoder, layer: Layer, x: Array, rows: TokenRows) -> Array:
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
# how each kind of layer passes rows of tokens
STEPS: dict[type[Layer], Step] = {
    Activation: _alone,
    ColumnParallel: _alone,
    Dense: _alone,
    DividedHeads: _attend,
    DividedVocabulary: _embed_divided,
    Dropout: _alone,
    Embedding: _embed,
    Gathered: _alone,
    LayerNorm: _alone,
    RMSNorm: _alone,
    ReLU: _alone,
    Recompute: _through,
    Residual: _add,
    RowParallel: _alone,
    SelfAttention: _attend,
    Sequential: _through,
}


def empty_rows(columns: int, trash: int, count: int = ROWS) -> dict[str, Indices]:
    """Rows without tokens, on the host.

    Args:
        columns: Columns of the table of blocks.
        trash: The slot that empty rows write to.
    """
    names = ("tokens", "positions", "owner", "visible")
    found = {name: np.zeros(count, np.int64) for name in names}
    return found | {
        "slots": np.full(count, trash, np.int64),
        "table": np.zeros((ROWS, columns), np.int64),
    }


def find_spans(rows: Mapping[str, Indices]) -> tuple[AttentionSpan, ...]:
    """Rows that are not empty, by the texts that they belong to."""
    visible = rows["visible"]
    owners = rows["owner"][visible > 0]
    firsts = np.flatnonzero(np.diff(owners, prepend=-1)).tolist()
    ends = [*firsts[1:], len(owners)]
    return tuple(
        AttentionSpan(int(owners[first]), first, end - first, int(visible[end - 1]))
        for first, end in zip(firsts, ends, strict=True)
    )


def rows_on(ops: Ops, host: Mapping[str, Indices]) -> TokenRows:
    """Rows of a pass on the device; of a long one with the texts that they belong to."""
    moved = {name: ops.to_device(array) for name, array in host.items()}
    return (
        TokenRows(**moved)
        if len(host["tokens"]) <= ROWS
        else SpanRows(**moved, spans=find_spans(host))
    )


def check_tokens(tokens: Sequence[int], vocabulary: int) -> None:
    """Refuse tokens that the model does not know."""
    bad = [token for token in tokens if not 0 <= token < vocabulary]
    if bad:
        raise ConfigError(
            f"token {bad[0]} is outside the vocabulary of {vocabulary} tokens of the model",
            where="prompt",
            remedy="use the tokenizer that the model was trained with",
        )
