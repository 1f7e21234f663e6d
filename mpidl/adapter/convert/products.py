"""Recognizes the linear layers and the attention that a module writes as matmuls.

For example, `x @ w.T` becomes `linear(x, w)`, and `softmax(q @ k.mT / 8 + mask) @ v` becomes
`scaled_dot_product_attention(q, k, v, mask, scale=0.125)`. The search goes backward from the last
matmul: through dropout, the softmax, and any factors and mask, to the first matmul.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch

from mpidl.adapter.convert.trace import (
    Tensor,
    TracedCall,
    elements,
    full_shape,
    moved,
    replay,
)
from mpidl.errors import ConfigError

PRODUCTS = "matmul", "mm", "bmm"
ATTENTION = "scaled_dot_product_attention"
TRANSPOSE = torch.ops.aten.transpose.int
HIDDEN = -1e4  # an additive mask at or below this value hides a key
RANDOM = "bernoulli", "rand", "rand_like", "randn", "randn_like", "uniform", "normal"
COPIES = "to", "type_as", "contiguous", "clone", "alias"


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
            invert = _invert_in_float64 if call.is_float64 else torch.reciprocal
            inverse = TracedCall(
                "reciprocal", {"input": other}, full_shape(other), call.where, invert
            )
            call.op, call.arguments = "mul", {"self": call["self"], "other": inverse}


def _invert_in_float64(input: torch.Tensor) -> torch.Tensor:
    """Return 1 / input. `module.double()` leaves integer buffers and plain attributes unchanged."""
    return torch.as_tensor(input, dtype=torch.float64).reciprocal()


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
    dropout = 0.0
    at = _skip_copies(weights)
    if at is not None and at.op == "dropout":
        if at["train"]:
            dropout = at["p"]
        at = _skip_copies(at["input"])
    if at is None or at.op != "softmax" or at["dim"] % len(at.size) != len(at.size) - 1:
        return
    mask = None
    scale = 1.0
    at = _skip_copies(at["self"])
    while at is not None and at.op not in PRODUCTS:
        if at.op == "affine" and not at["shift"]:
            scale *= at["factor"]
            at = _skip_copies(at["self"])
            continue
        masked = _split_mask(at)
        if masked is None or mask is not None:
            return
        scores, mask = masked
        at = _skip_copies(scores)
    if at is None or len(call.size) < 3:
        return
    query, keys = at.arguments.values()
    size = (*keys.size[:-2], keys.size[-1], keys.size[-2])
    key = TracedCall(
        "transpose", {"self": keys, "dim0": -2, "dim1": -1}, size, call.where, TRANSPOSE
    )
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


def _skip_copies(value: Any) -> TracedCall | None:
    while isinstance(value, TracedCall) and value.op in COPIES and value.inputs:
        value = value.inputs[0]
    return value if isinstance(value, TracedCall) else None


def _split_mask(call: TracedCall) -> tuple[Any, Any] | None:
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
        return None if hidden is None else (call["self"], _additive_mask(hidden, call["value"]))
    if call.op == "where":
        seen, right = constant(call["condition"]), constant(call["other"])
        if seen is not None and right is not None and right.numel() == 1:
            return call["self"], _additive_mask(~seen.bool(), float(right))
    return None


def _varies(value: Any) -> bool:
    return isinstance(value, TracedCall) and value.varies


def _additive_mask(hidden: Any, value: float) -> Any:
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
        value = _additive_mask(~value, -math.inf)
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
    transposed = (*key.size[:-2], key.size[-1], key.size[-2])
    scale = product["scale"] or query.size[-1] ** -0.5
    mask = product["attn_mask"]
    if product["is_causal"]:
        mask = _additive_mask(torch.ones(size[-2:]).tril() == 0, -math.inf)
    at = TracedCall("affine", {"self": query, "factor": scale, "shift": 0.0}, query.size, where)
    keys = TracedCall(
        "transpose", {"self": key, "dim0": -2, "dim1": -1}, transposed, where, TRANSPOSE
    )
    at = TracedCall("matmul", {"self": at, "other": keys}, size, where)
    if mask is not None:
        at = TracedCall("add", {"self": at, "other": mask, "alpha": 1}, size, where)
    at = TracedCall("softmax", {"self": at, "dim": -1}, size, where)
    if product["dropout_p"]:
        at = TracedCall(
            "dropout", {"input": at, "p": product["dropout_p"], "train": True}, size, where
        )
    product.op, product.arguments = "matmul", {"self": at, "other": value}
