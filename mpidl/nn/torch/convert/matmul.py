"""Finds linear layers and attention among matrix products, however they are written."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch

from mpidl.errors import ConfigError
from mpidl.nn.torch.convert.replay import elements, moved, replay
from mpidl.nn.torch.convert.trace import Tensor, TracedCall

PRODUCTS = "matmul", "mm", "bmm"
ATTENTION = "scaled_dot_product_attention"
TURN = torch.ops.aten.transpose.int
HIDDEN = -1e4  # what masks add to scores that should not count, at most
RANDOM = "bernoulli", "rand", "rand_like", "randn", "randn_like", "uniform", "normal"
SAME = "to", "type_as", "contiguous", "clone", "alias"


def join_products(calls: Sequence[TracedCall]) -> None:
    """Name products after what they are: linear layers, and attention."""
    calls = [call for call in calls if call.op == "addmm" or call.op in PRODUCTS]
    for call in calls:
        if call.op == "addmm" and (call["beta"], call["alpha"]) == (1, 1):
            _as_linear(call, call["mat1"], call["mat2"], call["self"])
        elif call.op in PRODUCTS:
            one, other = call.arguments.values()
            _as_linear(call, one, other, None)
    for call in calls:
        if call.op in PRODUCTS:
            _as_attention(call)


def spell_sums(calls: Sequence[TracedCall]) -> None:
    """Write differences as sums, and quotients by constants as products."""
    for call in calls:
        if call.op == "sub" and call["alpha"] == 1:
            other = call["other"]
            if _varies(other):
                how = {"self": other, "factor": -1.0, "shift": 0.0}
                turned = TracedCall("affine", how, other.size, call.where)
            else:
                turned = TracedCall("neg", {"input": other}, _size(other), call.where, torch.neg)
            call.op, call.arguments = "add", call.arguments | {"other": turned}
        elif call.op == "div" and not _varies(call["other"]):
            if call.arguments.get("rounding_mode") is not None:
                call.refuse("rounding_mode has no counterpart")
            other = call["other"]
            how = {"input": other}
            turned = TracedCall("reciprocal", how, _size(other), call.where, torch.reciprocal)
            call.op, call.arguments = "mul", {"self": call["self"], "other": turned}


def _size(found: Any) -> tuple[int, ...]:
    return found.size if isinstance(found, TracedCall) else tuple(getattr(found, "shape", ()))


def _as_linear(call: TracedCall, x: Any, matrix: Any, bias: Any) -> None:
    """x @ matrix + bias is a linear layer if the matrix is a parameter, maybe transposed."""
    weight = matrix_of(matrix)
    if weight is not None and isinstance(x, TracedCall):
        call.op, call.arguments = "linear", {"input": x, "weight": weight.transposed, "bias": bias}


def matrix_of(found: Any) -> Tensor | None:
    """The parameter that something is, or is the transpose of; None: neither."""
    if isinstance(found, Tensor):
        return found if len(found.shape) == 2 and found.value is None else None
    if not isinstance(found, TracedCall) or found.varies or moved(found) is None:
        return None
    try:
        tensor, numbers = elements(found)
    except ConfigError:  # it is made of several
        return None
    own = torch.arange(numbers.numel()).reshape(tensor.shape)
    for candidate, wanted in ((tensor, own), (tensor.transposed, own.T)):
        if len(tensor.shape) == 2 and torch.equal(numbers, wanted):
            return candidate
    return None


def _as_attention(call: TracedCall) -> None:
    """softmax(scale * q k^T + mask) v."""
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
        found = _masked(at)
        if found is None or mask is not None:
            return
        at, mask = _skip(found[0]), found[1]
    if at is None or len(call.size) < 3:
        return
    query, keys = at.arguments.values()
    size = (*keys.size[:-2], keys.size[-1], keys.size[-2])
    turned = TracedCall("transpose", {"self": keys, "dim0": -2, "dim1": -1}, size, call.where, TURN)
    call.op = ATTENTION
    call.arguments = {
        "query": query,
        "key": turned,
        "value": value,
        "attn_mask": mask,
        "dropout_p": dropout,
        "is_causal": False,
        "scale": scale,
        "enable_gqa": False,
    }


def _skip(found: Any) -> TracedCall | None:
    while isinstance(found, TracedCall) and found.op in SAME and found.inputs:
        found = found.inputs[0]
    return found if isinstance(found, TracedCall) else None


def _masked(call: TracedCall) -> tuple[Any, Any] | None:
    """Scores before a mask was applied, and the mask as a constant that is added to them."""
    if call.op == "add":
        one, other = call["self"], call["other"]
        if _varies(one) and _varies(other):
            return None
        scores, table = (one, other) if _varies(one) else (other, one)
        known = constant(table)
        return None if known is None else (scores, known)
    if call.op == "masked_fill" and isinstance(call["value"], (int, float)):
        hidden = constant(call["mask"])
        return None if hidden is None else (call["self"], _hide(hidden, call["value"]))
    if call.op == "where":
        seen, other = constant(call["condition"]), constant(call["other"])
        if seen is not None and other is not None and other.numel() == 1:
            return call["self"], _hide(~seen.bool(), float(other))
    return None


def _varies(found: Any) -> bool:
    return isinstance(found, TracedCall) and found.varies


def _hide(hidden: Any, value: float) -> Any:
    return torch.zeros(hidden.shape).masked_fill(hidden.bool(), max(value, -1e30))


def is_random(found: Any) -> bool:
    """Whether something is drawn anew in each pass."""
    if not isinstance(found, TracedCall):
        return False
    return found.op in RANDOM or any(map(is_random, found.inputs))


def constant(found: Any) -> Any:
    """What something is that depends on neither samples nor parameters; None: it does."""
    if isinstance(found, (int, float, bool, torch.Tensor)):
        return torch.as_tensor(found)

    def known(one: Any) -> Any:
        if isinstance(one, Tensor):
            return one.value
        if one.op in RANDOM:
            raise ValueError(one.op)
        return None

    if isinstance(found, Tensor):
        return found.value
    if found.varies:
        return None
    try:
        value = replay(found, known)
    except Exception:  # a parameter, or an operation on what is not known
        return None
    return value if isinstance(value, torch.Tensor) else None


def settle_mask(product: TracedCall) -> None:
    """Say of an attention whether it is causal, and which other mask it has.

    Raises:
        ConfigError: The mask depends on the samples.
    """
    given = product["attn_mask"]
    if given is None:
        return
    value = constant(given) if isinstance(given, (TracedCall, Tensor)) else given
    if value is None:
        product.refuse("its mask depends on the samples, or is trained")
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
    """Write an attention that our kernels do not have as products and a softmax."""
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
