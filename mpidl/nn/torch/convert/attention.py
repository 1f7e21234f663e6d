"""Finds self-attention: projections, heads and their product are one layer here.

Modules divide heads in many ways (`view`, `chunk`, `unbind`, one projection or three). What counts
is where the elements go, so the way is run on their numbers.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from mpidl.errors import ConfigError
from mpidl.nn.layers.attention import SelfAttention
from mpidl.nn.torch.convert.context import Counterpart, TracedOperation, plain, weighted
from mpidl.nn.torch.convert.matmul import settle_mask, spell_out
from mpidl.nn.torch.convert.replay import moved, replay
from mpidl.nn.torch.convert.trace import BATCH, Tensor, TracedCall
from mpidl.nn.torch.convert.weights import WeightOrigin

PRODUCT = "scaled_dot_product_attention"
PARTS = "query", "key", "value"
HEADS = "samples", "heads", "tokens", "size"  # the axes of each
SAME_SCALE = 1e-6


@dataclass
class Projection:
    """One of queries, keys and values.

    Attributes:
        linear: What computes it.
        columns: (heads * size,) numbers of its outputs, by head.
    """

    linear: TracedCall
    columns: Any


def join_attention(calls: Iterable[TracedCall]) -> None:
    """Turn each self-attention into one call, in place of the last of those that it consists of.

    Another one stays a product of queries, keys and values, or becomes several operations.
    """
    order = list(calls)
    users: dict[TracedCall, list[TracedCall]] = {}
    for call in order:
        for one in call.inputs:
            users.setdefault(one, []).append(call)
    for call in order:
        if call.op == PRODUCT:
            with call.understood():
                settle_mask(call)
                _unscale(call)
                try:
                    _join(call, users)
                except ConfigError:  # it is none among the tokens of one sequence
                    if not _has_kernel(call):
                        spell_out(call)


def _unscale(product: TracedCall) -> None:
    """Take a factor of the queries or keys for one of the scores."""
    size = product["query"].size[-1]
    scale = size**-0.5 if product["scale"] is None else product["scale"]
    for name in ("query", "key"):
        given = product[name]
        while given.op == "affine" and not given["shift"]:
            scale, given = scale * given["factor"], given["self"]
            product.arguments[name] = given
    product.arguments["scale"] = None if abs(scale - size**-0.5) < SAME_SCALE else scale


def _has_kernel(product: TracedCall) -> bool:
    """Whether there is a kernel for it, whatever its queries, keys and values come from."""
    query, key, value = (product[name].size for name in PARTS)
    plain = product["attn_mask"] is None and not product["dropout_p"] and product["scale"] is None
    same = query[:2] == key[:2] and query[3:] == key[3:] and key == value
    return plain and same and (query[2] == key[2] or not product["is_causal"])


def _join(product: TracedCall, users: dict[TracedCall, list[TracedCall]]) -> None:
    size = product.size[-1]
    if product["attn_mask"] is not None or product["scale"] is not None:
        product.refuse("a mask or a scale of its own")
    if len(product.size) != len(HEADS) or any(product[p].size != product.size for p in PARTS):
        product.refuse("its queries, keys and values differ in shape")
    ways = [_to_linear(product, product[name]) for name in PARTS]
    source = _before(ways[0][-1])
    if any(_before(way[-1]) is not source for way in ways) or len(source.size) != 3:
        product.refuse("queries, keys and values do not come from the same sequence")
    projections = [_project(product, way, source) for way in ways]
    end, last, order = _follow(product, users, source)
    biases = [one.linear["bias"] is None for one in projections]
    if len({*biases, last["bias"] is None}) > 1:
        product.refuse("some of its projections have a bias")
    width = source.size[-1]
    if product.size[1] * size != width or last.size[-1] != width:
        product.refuse("its heads together do not have the width of the sequence")
    end.arguments = {
        "input": source,
        "projections": [(one.linear["weight"], one.linear["bias"]) for one in projections],
        "columns": tuple(one.columns for one in projections),
        "out": (last["weight"], last["bias"]),
        "order": order,
        "heads": product.size[1],
        "causal": product["is_causal"],
        "dropout": product["dropout_p"],
    }
    end.op, end.where = "self_attention", product.where


def _to_linear(product: TracedCall, call: TracedCall) -> list[TracedCall]:
    """The way from queries, keys or values back to what projects them, which comes last."""
    way = [call]
    while way[-1].op != "linear":
        before = moved(way[-1])
        if before is None:
            product.refuse(f"{way[-1].op} between the projections and the heads")
        way.append(before)
    return way


def _before(linear: TracedCall) -> TracedCall:
    """The sequence (n, t, width) that a projection gets, maybe with its axes in another order."""
    found = linear.inputs[0]
    while len(found.size) != 3 or found.size[0] != BATCH:
        before = moved(found)
        if before is None:
            linear.refuse("it does not get one sequence per sample")
        found = before
    return found


def _tokens(size: Any) -> Any:
    """The number of each token in (n, t, width)."""
    n, t, width = size
    return torch.arange(n * t).reshape(n, t, 1).expand(n, t, width)


def _project(product: TracedCall, way: list[TracedCall], source: TracedCall) -> Projection:
    linear = way[-1]
    inner = linear.inputs[0]
    tokens = _tokens(source.size) if inner is source else _run(inner, source, _tokens(source.size))
    at_rows = tokens[..., :1].expand(linear.size)
    columns = torch.arange(linear.size[-1]).expand(linear.size)
    tokens, columns = (_run(way[0], linear, one) for one in (at_rows, columns))
    n, t, _ = source.size
    wanted = torch.arange(n * t).reshape(n, 1, t, 1)
    if tuple(tokens.shape) != product.size or bool((tokens != wanted).any()):
        product.refuse("its axes are not samples, heads, tokens")
    own = columns[0, :, 0]
    if bool((columns != own[:, None]).any()):
        product.refuse("heads differ between tokens")
    return Projection(linear, own.reshape(-1).numpy())


def _run(call: TracedCall, start: TracedCall, value: Any) -> Any:
    """What `call` gives if the result of `start` is `value`."""
    if call is start:
        return value
    return replay(call, lambda one: value if one is start else None)


def _follow(
    product: TracedCall, users: dict[TracedCall, list[TracedCall]], source: TracedCall
) -> tuple[TracedCall, TracedCall, Any]:
    """From the heads on: the last call, the projection, and the order of its inputs."""
    n, heads, t, size = product.size
    last = _next(product, product, users)
    while last.op != "linear":
        last = _next(product, last, users)
    inner = last.inputs[0]
    tokens = torch.arange(n * t).reshape(n, 1, t, 1).expand(product.size)
    places = torch.arange(heads * size).reshape(1, heads, 1, size).expand(product.size)
    tokens, places = (_run(inner, product, one) for one in (tokens, places))
    order = places.reshape(-1, places.shape[-1])
    if bool((order != order[0]).any()) or len(order[0]) != heads * size:
        product.refuse("its heads are not side by side in its output")
    rows, end, wanted = tokens[..., :1].expand(last.size), last, _tokens((n, t, last.size[-1]))
    found = rows
    while found.shape != wanted.shape or bool((found != wanted).any()):
        end = _next(product, end, users)
        found = _run(end, last, rows)
    return end, last, order[0].numpy()


def _next(
    product: TracedCall, call: TracedCall, users: dict[TracedCall, list[TracedCall]]
) -> TracedCall:
    """What alone uses a result."""
    found = users.get(call, [])
    if len(found) != 1 or (moved(found[0]) is None and found[0].op != "linear"):
        product.refuse("no linear layer alone takes its output")
    return found[0]


def self_attention(x: TracedOperation) -> Counterpart:
    """What `join_attention` has found."""
    pairs, columns, order = x["projections"], x["columns"], x["order"]
    has_bias = x["out"][1] is not None
    tensors = [tensor for pair in (*pairs, x["out"]) for tensor in pair[: 1 + has_bias]]
    x.refuse_unless(all(isinstance(one, Tensor) for one in tensors), "a computed projection")
    back = np.argsort(order)

    def joined(index: int) -> WeightOrigin:
        unique = tuple(dict.fromkeys(pair[index] for pair in pairs))
        places = [unique.index(pair[index]) for pair in pairs]

        def arrange(*values: Any) -> Any:
            chosen = [values[at][own] for at, own in zip(places, columns, strict=True)]
            return np.concatenate(chosen).T

        return WeightOrigin(unique, arrange)

    sources = {
        "qkv.weight": joined(0),
        "out.weight": WeightOrigin((x["out"][0],), lambda values: values.T[back]),
    }
    if has_bias:
        sources |= {"qkv.bias": joined(1), "out.bias": WeightOrigin((x["out"][1],), np.asarray)}
    how = {"causal": x["causal"], "bias": has_bias, "dropout": x["dropout"]}
    layer = SelfAttention(x["heads"], **how)
    return weighted(layer, sources, plain(x.call.shape), x.arranged("input", plain))
