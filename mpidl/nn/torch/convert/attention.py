"""Recognition of linear layers and attention, however a module writes them.

Explicit matmuls are rewritten as linear or attention calls. The projections and heads of
self-attention then become one `SelfAttention` layer. Modules split heads in many ways (`view`,
`chunk`, `unbind`, one projection or three), so instead of matching each pattern, the reshapes are
replayed on index tensors to find where each element goes.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from mpidl.errors import ConfigError
from mpidl.nn.layers.attention import SelfAttention
from mpidl.nn.torch.convert.context import Counterpart, TracedOperation, plain, weighted
from mpidl.nn.torch.convert.trace import (
    BATCH,
    Tensor,
    TracedCall,
    elements,
    full_shape,
    moved,
    replay,
)
from mpidl.nn.torch.convert.weights import WeightOrigin

PRODUCTS = "matmul", "mm", "bmm"
ATTENTION = "scaled_dot_product_attention"
TURN = torch.ops.aten.transpose.int
HIDDEN = -1e4  # an additive mask at or below this value hides a key
RANDOM = "bernoulli", "rand", "rand_like", "randn", "randn_like", "uniform", "normal"
SAME = "to", "type_as", "contiguous", "clone", "alias"


def join_products(calls: Sequence[TracedCall]) -> None:
    """Rewrite matmuls that form a linear layer or attention as those operations."""
    calls = [call for call in calls if call.op == "addmm" or call.op in PRODUCTS]
    for call in calls:
        if call.op == "addmm" and (call["beta"], call["alpha"]) == (1, 1):
            _as_linear(call, call["mat1"], call["mat2"], call["self"])
        elif call.op in PRODUCTS:
            left, right = call.arguments.values()
            _as_linear(call, left, right, None)
    for call in calls:
        if call.op in PRODUCTS:
            _as_attention(call)


def spell_sums(calls: Sequence[TracedCall]) -> None:
    """Rewrite subtraction as addition, and division by a constant as multiplication."""
    for call in calls:
        if call.op == "sub" and call["alpha"] == 1:
            other = call["other"]
            if _varies(other):
                arguments = {"self": other, "factor": -1.0, "shift": 0.0}
                inverse = TracedCall("affine", arguments, other.size, call.where)
            else:
                inverse = TracedCall(
                    "neg", {"input": other}, full_shape(other), call.where, torch.neg
                )
            call.op, call.arguments = "add", call.arguments | {"other": inverse}
        elif call.op == "div" and not _varies(call["other"]):
            if call.arguments.get("rounding_mode") is not None:
                call.refuse("rounding_mode has no counterpart")
            other = call["other"]
            inverse = TracedCall(
                "reciprocal", {"input": other}, full_shape(other), call.where, torch.reciprocal
            )
            call.op, call.arguments = "mul", {"self": call["self"], "other": inverse}


def _as_linear(call: TracedCall, x: Any, matrix: Any, bias: Any) -> None:
    """Rewrite x @ matrix + bias as a linear call if the matrix is a parameter or its transpose."""
    weight = matrix_of(matrix)
    if weight is not None and isinstance(x, TracedCall):
        call.op, call.arguments = "linear", {"input": x, "weight": weight.transposed, "bias": bias}


def matrix_of(value: Any) -> Tensor | None:
    """Return the 2-D parameter if `value` is that parameter or its transpose, else None."""
    if isinstance(value, Tensor):
        return value if len(value.shape) == 2 and value.value is None else None
    if not isinstance(value, TracedCall) or value.varies or moved(value) is None:
        return None
    try:
        tensor, numbers = elements(value)
    except ConfigError:  # computed from several tensors
        return None
    identity = torch.arange(numbers.numel()).reshape(tensor.shape)
    for candidate, wanted in ((tensor, identity), (tensor.transposed, identity.T)):
        if len(tensor.shape) == 2 and torch.equal(numbers, wanted):
            return candidate
    return None


def _as_attention(call: TracedCall) -> None:
    """Rewrite a matmul that completes softmax(scale * q k^T + mask) v as an attention call."""
    weights, value = call.arguments.values()
    dropout, mask, scale = 0.0, None, 1.0
    at = _skip(weights)
    if at is not None and at.op == "dropout":
        dropout, at = at["p"] if at["train"] else 0.0, _skip(at["input"])
    if at is None or at.op != "softmax" or at["dim"] % len(at.size) != len(at.size) - 1:
        return
    at = _skip(at["self"])
    while at is not None and at.op not in PRODUCTS:
        if at.op == "affine" and not at["shift"]:
            scale, at = scale * at["factor"], _skip(at["self"])
            continue
        masked = _masked(at)
        if masked is None or mask is not None:
            return
        at, mask = _skip(masked[0]), masked[1]
    if at is None or len(call.size) < 3:
        return
    query, keys = at.arguments.values()
    size = (*keys.size[:-2], keys.size[-1], keys.size[-2])
    key = TracedCall("transpose", {"self": keys, "dim0": -2, "dim1": -1}, size, call.where, TURN)
    call.op = ATTENTION
    call.arguments = {
        "query": query,
        "key": key,
        "value": value,
        "attn_mask": mask,
        "dropout_p": dropout,
        "is_causal": False,
        "scale": scale,
        "enable_gqa": False,
    }


def _skip(value: Any) -> TracedCall | None:
    while isinstance(value, TracedCall) and value.op in SAME and value.inputs:
        value = value.inputs[0]
    return value if isinstance(value, TracedCall) else None


def _masked(call: TracedCall) -> tuple[Any, Any] | None:
    """Split a masking operation into the scores and an additive constant mask, or return None."""
    if call.op == "add":
        left, right = call["self"], call["other"]
        if _varies(left) and _varies(right):
            return None
        scores, table = (left, right) if _varies(left) else (right, left)
        known = constant(table)
        return None if known is None else (scores, known)
    if call.op == "masked_fill" and isinstance(call["value"], (int, float)):
        hidden = constant(call["mask"])
        return None if hidden is None else (call["self"], _hide(hidden, call["value"]))
    if call.op == "where":
        seen, right = constant(call["condition"]), constant(call["other"])
        if seen is not None and right is not None and right.numel() == 1:
            return call["self"], _hide(~seen.bool(), float(right))
    return None


def _varies(value: Any) -> bool:
    return isinstance(value, TracedCall) and value.varies


def _hide(hidden: Any, value: float) -> Any:
    return torch.zeros(hidden.shape).masked_fill(hidden.bool(), max(value, -1e30))


def is_random(value: Any) -> bool:
    """Return whether a value depends on random numbers that are drawn in each pass."""
    if not isinstance(value, TracedCall):
        return False
    return value.op in RANDOM or any(map(is_random, value.inputs))


def constant(operand: Any) -> Any:
    """Evaluate an operand, or return None if it depends on inputs, parameters or randomness."""
    if isinstance(operand, (int, float, bool, torch.Tensor)):
        return torch.as_tensor(operand)

    def known(source: Any) -> Any:
        if isinstance(source, Tensor):
            return source.value
        if source.op in RANDOM:
            raise ValueError(source.op)
        return None

    if isinstance(operand, Tensor):
        return operand.value
    if operand.varies:
        return None
    try:
        value = replay(operand, known)
    except Exception:  # a parameter, or an operation on what is not known
        return None
    return value if isinstance(value, torch.Tensor) else None


def settle_mask(product: TracedCall) -> None:
    """Evaluate the mask of an attention call, and replace a causal mask by `is_causal`.

    Raises:
        ConfigError: The mask depends on the samples.
    """
    given = product["attn_mask"]
    if given is None:
        return
    value = constant(given) if isinstance(given, (TracedCall, Tensor)) else given
    if value is None:
        product.refuse("the mask must be constant, but depends on the samples or is trained")
    if value.dtype == torch.bool:
        value = _hide(~value, -math.inf)
    tokens, keys = product["query"].size[-2], product["key"].size[-2]
    seen = (value > HIDDEN).expand(*value.shape[:-2], tokens, keys).reshape(-1, tokens, keys)
    plain = bool((value[value > HIDDEN] == 0).all())
    causal = torch.ones(tokens, keys, dtype=torch.bool).tril()
    if plain and bool(seen.all()):
        value = None
    elif plain and tokens == keys and bool((seen == causal).all()):
        product.arguments["is_causal"], value = True, None
    product.arguments["attn_mask"] = None if value is None else value.float()


def spell_out(product: TracedCall) -> None:
    """Rewrite an attention call that no fused kernel supports as matmuls and a softmax."""
    query, key, value = (product[name] for name in ("query", "key", "value"))
    where, size = product.where, (*query.size[:-1], key.size[-2])
    turned = (*key.size[:-2], key.size[-1], key.size[-2])
    scale = product["scale"] or query.size[-1] ** -0.5
    mask = product["attn_mask"]
    if product["is_causal"]:
        mask = _hide(torch.ones(size[-2:]).tril() == 0, -math.inf)
    at = TracedCall("affine", {"self": query, "factor": scale, "shift": 0.0}, query.size, where)
    keys = TracedCall("transpose", {"self": key, "dim0": -2, "dim1": -1}, turned, where, TURN)
    at = TracedCall("matmul", {"self": at, "other": keys}, size, where)
    if mask is not None:
        at = TracedCall("add", {"self": at, "other": mask, "alpha": 1}, size, where)
    at = TracedCall("softmax", {"self": at, "dim": -1}, size, where)
    if product["dropout_p"]:
        at = TracedCall(
            "dropout", {"input": at, "p": product["dropout_p"], "train": True}, size, where
        )
    product.op, product.arguments = "matmul", {"self": at, "other": value}


PRODUCT = "scaled_dot_product_attention"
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
        if call.op == PRODUCT:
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
    source = _before(paths[0][-1])
    if any(_before(path[-1]) is not source for path in paths) or len(source.size) != 3:
        product.refuse("queries, keys and values do not come from the same sequence")
    projections = [_project(product, path, source) for path in paths]
    end, last, order = _follow(product, users, source)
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


def _before(linear: TracedCall) -> TracedCall:
    """Return the call that produces a projection's input (n, t, width), skipping reshapes."""
    sequence = linear.inputs[0]
    while len(sequence.size) != 3 or sequence.size[0] != BATCH:
        before = moved(sequence)
        if before is None:
            linear.refuse("the projection's input must have the shape (batch, tokens, width)")
        sequence = before
    return sequence


def _tokens(size: Any) -> Any:
    """Return a tensor (n, t, width) that holds the index of each token."""
    n, t, width = size
    return torch.arange(n * t).reshape(n, t, 1).expand(n, t, width)


def _project(product: TracedCall, path: list[TracedCall], source: TracedCall) -> Projection:
    linear = path[-1]
    inner = linear.inputs[0]
    tokens = _tokens(source.size) if inner is source else _run(inner, source, _tokens(source.size))
    at_rows = tokens[..., :1].expand(linear.size)
    columns = torch.arange(linear.size[-1]).expand(linear.size)
    tokens, columns = (_run(path[0], linear, indices) for indices in (at_rows, columns))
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


def _run(call: TracedCall, start: TracedCall, value: Any) -> Any:
    """Replay the traced calls from `start` to `call`, with `value` as the result of `start`."""
    if call is start:
        return value
    return replay(call, lambda operand: value if operand is start else None)


def _follow(
    product: TracedCall, users: dict[TracedCall, list[TracedCall]], source: TracedCall
) -> tuple[TracedCall, TracedCall, Any]:
    """Follow the output of an attention call through reshapes to its output projection.

    Returns:
        The last call of the self-attention pattern, the projection, and the order in which the
        projection receives the elements of the heads.
    """
    n, heads, t, size = product.size
    last = _next(product, product, users)
    while last.op != "linear":
        last = _next(product, last, users)
    inner = last.inputs[0]
    tokens = torch.arange(n * t).reshape(n, 1, t, 1).expand(product.size)
    places = torch.arange(heads * size).reshape(1, heads, 1, size).expand(product.size)
    tokens, places = (_run(inner, product, indices) for indices in (tokens, places))
    order = places.reshape(-1, places.shape[-1])
    if bool((order != order[0]).any()) or len(order[0]) != heads * size:
        product.refuse("the heads must be concatenated along the last axis of the attention output")
    rows, end, wanted = tokens[..., :1].expand(last.size), last, _tokens((n, t, last.size[-1]))
    actual = rows
    while actual.shape != wanted.shape or bool((actual != wanted).any()):
        end = _next(product, end, users)
        actual = _run(end, last, rows)
    return end, last, order[0].numpy().copy()  # frees the batch


def _next(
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
    tensors = [tensor for pair in (*pairs, x["out"]) for tensor in pair[: 1 + has_bias]]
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
