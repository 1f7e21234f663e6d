"""Joins the projections and heads of self-attention into one `SelfAttention` layer.

Modules split heads in many ways (`view`, `chunk`, `unbind`, one projection or three). Instead of
matching each pattern, the reshapes are replayed on index tensors, to find where each element goes.

For example, a module of width 4 projects to 12 columns, and splits them with
`view(n, t, 2, 6).chunk(3, -1)`. Replaying that on the column numbers shows that the queries of the
two heads are the columns 0, 1 and 6, 7. These become the first columns of the layer's weight. A
second replay, on the token numbers, verifies that no reshape mixes tokens.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from mpidl.adapter.convert.context import Counterpart, TracedOperation, plain, weighted
from mpidl.adapter.convert.products import ATTENTION, settle_mask, spell_out
from mpidl.adapter.convert.trace import (
    BATCH,
    Tensor,
    TracedCall,
    moved,
    replay,
)
from mpidl.adapter.convert.weights import WeightOrigin
from mpidl.errors import ConfigError
from mpidl.nn.layers.attention import SelfAttention

PARTS = "query", "key", "value"
HEADS = "samples", "heads", "tokens", "size"  # axes of queries, keys and values
SAME_SCALE = 1e-6


@dataclass
class Projection:
    """The projection that produces the queries, keys or values.

    Attributes:
        linear: The linear call.
        columns: (heads * size,) indices of the output columns that are used, ordered by head.
    """

    linear: TracedCall
    columns: Any


def join_attention(calls: Iterable[TracedCall]) -> None:
    """Replace each self-attention pattern by one call, at the position of its last operation.

    Other attention calls are kept if a kernel supports them, and otherwise expanded into matmuls
    and a softmax.
    """
    order = list(calls)
    users: dict[TracedCall, list[TracedCall]] = {}
    for call in order:
        for source in call.inputs:
            users.setdefault(source, []).append(call)
    for call in order:
        if call.op == ATTENTION:
            with call.understood():
                settle_mask(call)
                _unscale(call)
                try:
                    _join(call, users)
                except ConfigError:  # not plain self-attention
                    if not _has_kernel(call):
                        spell_out(call)


def _unscale(product: TracedCall) -> None:
    """Fold constant factors of the queries and keys into the scale of the scores."""
    size = product["query"].size[-1]
    scale = size**-0.5 if product["scale"] is None else product["scale"]
    for name in ("query", "key"):
        given = product[name]
        while given.op == "affine" and not given["shift"]:
            scale, given = scale * given["factor"], given["self"]
            product.arguments[name] = given
    product.arguments["scale"] = None if abs(scale - size**-0.5) < SAME_SCALE else scale


def _has_kernel(product: TracedCall) -> bool:
    """Return whether the fused attention kernel supports the mask, scale and shapes of a call."""
    query, key, value = (product[name].size for name in PARTS)
    plain = product["attn_mask"] is None and not product["dropout_p"] and product["scale"] is None
    same = query[:2] == key[:2] and query[3:] == key[3:] and key == value
    return plain and same and (query[2] == key[2] or not product["is_causal"])


def _join(product: TracedCall, users: dict[TracedCall, list[TracedCall]]) -> None:
    size = product.size[-1]
    if product["attn_mask"] is not None or product["scale"] is not None:
        product.refuse("a custom mask or scale is not supported")
    if len(product.size) != len(HEADS) or any(product[p].size != product.size for p in PARTS):
        product.refuse("its queries, keys and values differ in shape")
    paths = [_to_linear(product, product[name]) for name in PARTS]
    source = _find_sequence(paths[0][-1])
    if any(_find_sequence(path[-1]) is not source for path in paths) or len(source.size) != 3:
        product.refuse("queries, keys and values do not come from the same sequence")
    projections = [_find_columns(product, path, source) for path in paths]
    end, last, order = _find_output(product, users, source)
    biases = [projection.linear["bias"] is None for projection in projections]
    if len({*biases, last["bias"] is None}) > 1:
        product.refuse("either all or none of the attention projections must have a bias")
    width = source.size[-1]
    if product.size[1] * size != width or last.size[-1] != width:
        product.refuse("heads * head size and the output width must equal the input width")
    end.arguments = {
        "input": source,
        "projections": [
            (projection.linear["weight"], projection.linear["bias"]) for projection in projections
        ],
        "columns": tuple(projection.columns for projection in projections),
        "out": (last["weight"], last["bias"]),
        "order": order,
        "heads": product.size[1],
        "causal": product["is_causal"],
        "dropout": product["dropout_p"],
    }
    end.op, end.where = "self_attention", product.where


def _to_linear(product: TracedCall, call: TracedCall) -> list[TracedCall]:
    """Return the calls from `call` (queries, keys or values) back to its linear projection."""
    path = [call]
    while path[-1].op != "linear":
        before = moved(path[-1])
        if before is None:
            product.refuse(f"only reshapes may follow the input projections, got {path[-1].op}")
        path.append(before)
    return path


def _find_sequence(linear: TracedCall) -> TracedCall:
    """Return the call that produces a projection's input (n, t, width), skipping reshapes."""
    sequence = linear.inputs[0]
    while len(sequence.size) != 3 or sequence.size[0] != BATCH:
        before = moved(sequence)
        if before is None:
            linear.refuse("the projection's input must have the shape (batch, tokens, width)")
        sequence = before
    return sequence


def _number_tokens(size: Any) -> Any:
    """Return a tensor (n, t, width) that holds the index of each token."""
    n, t, width = size
    return torch.arange(n * t).reshape(n, t, 1).expand(n, t, width)


def _find_columns(product: TracedCall, path: list[TracedCall], source: TracedCall) -> Projection:
    linear = path[-1]
    inner = linear.inputs[0]
    tokens = _replay_from(inner, source, _number_tokens(source.size))
    at_rows = tokens[..., :1].expand(linear.size)
    columns = torch.arange(linear.size[-1]).expand(linear.size)
    tokens, columns = (_replay_from(path[0], linear, indices) for indices in (at_rows, columns))
    n, t, _ = source.size
    wanted = torch.arange(n * t).reshape(n, 1, t, 1)
    if tuple(tokens.shape) != product.size or bool((tokens != wanted).any()):
        product.refuse(
            "the leading axes of queries, keys and values must be (batch, heads, tokens)"
        )
    first_token = columns[0, :, 0]
    if bool((columns != first_token[:, None]).any()):
        product.refuse("all tokens must be split into heads in the same way")
    return Projection(linear, first_token.reshape(-1).numpy().copy())  # frees the batch


def _replay_from(call: TracedCall, start: TracedCall, value: Any) -> Any:
    """Replay the traced calls from `start` to `call`, with `value` as the result of `start`."""
    if call is start:
        return value
    return replay(call, lambda operand: value if operand is start else None)


def _find_output(
    product: TracedCall, users: dict[TracedCall, list[TracedCall]], source: TracedCall
) -> tuple[TracedCall, TracedCall, Any]:
    """Follow the output of an attention call through reshapes to its output projection.

    Returns:
        The last call of the self-attention pattern, the projection, and the order in which the
        projection receives the elements of the heads.
    """
    n, heads, t, size = product.size
    last = _only_consumer(product, product, users)
    while last.op != "linear":
        last = _only_consumer(product, last, users)
    inner = last.inputs[0]
    tokens = torch.arange(n * t).reshape(n, 1, t, 1).expand(product.size)
    places = torch.arange(heads * size).reshape(1, heads, 1, size).expand(product.size)
    tokens, places = (_replay_from(inner, product, indices) for indices in (tokens, places))
    order = places.reshape(-1, places.shape[-1])
    if bool((order != order[0]).any()) or len(order[0]) != heads * size:
        product.refuse("the heads must be concatenated along the last axis of the attention output")
    # The pattern ends where the tokens are back in the order of the input.
    wanted = _number_tokens((n, t, last.size[-1]))
    rows = tokens[..., :1].expand(last.size)
    end = last
    actual = rows
    while actual.shape != wanted.shape or bool((actual != wanted).any()):
        end = _only_consumer(product, end, users)
        actual = _replay_from(end, last, rows)
    return end, last, order[0].numpy().copy()  # frees the batch


def _only_consumer(
    product: TracedCall, call: TracedCall, users: dict[TracedCall, list[TracedCall]]
) -> TracedCall:
    """Return the only consumer of a result, which must be a reshape or a linear call."""
    consumers = users.get(call, [])
    if len(consumers) != 1 or (moved(consumers[0]) is None and consumers[0].op != "linear"):
        product.refuse("the attention output must be used only by one linear layer")
    return consumers[0]


def self_attention(x: TracedOperation) -> Counterpart:
    """Convert a self-attention call from `join_attention` to a `SelfAttention` layer."""
    pairs, columns, order = x["projections"], x["columns"], x["order"]
    has_bias = x["out"][1] is not None
    tensors = [weight for weight, _ in (*pairs, x["out"])]
    if has_bias:
        tensors += [bias for _, bias in (*pairs, x["out"])]
    x.refuse_unless(
        all(isinstance(tensor, Tensor) for tensor in tensors),
        "computed projection weights are not supported",
    )
    back = np.argsort(order)

    def joined(index: int) -> WeightOrigin:
        unique = tuple(dict.fromkeys(pair[index] for pair in pairs))
        places = [unique.index(pair[index]) for pair in pairs]

        def arrange(*values: Any) -> Any:
            chosen = [values[at][indices] for at, indices in zip(places, columns, strict=True)]
            return np.concatenate(chosen).T

        return WeightOrigin(unique, arrange)

    sources = {
        "qkv.weight": joined(0),
        "out.weight": WeightOrigin((x["out"][0],), lambda values: values.T[back]),
    }
    if has_bias:
        sources |= {"qkv.bias": joined(1), "out.bias": WeightOrigin((x["out"][1],), np.asarray)}
    options = {"causal": x["causal"], "bias": has_bias, "dropout": x["dropout"]}
    layer = SelfAttention(x["heads"], **options)
    return weighted(layer, sources, plain(x.call.shape), x.arranged("input", plain))
