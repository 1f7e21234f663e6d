"""Puts samples before steps where a module has them behind, as recurrent layers do by default."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Any

import torch

from mpidl.nn.torch.convert.trace import BATCH, Shape, Tensor, TracedCall

ORDER = torch.ops.aten.permute.default
SHAPE = torch.ops.aten.reshape.default


def spell_einsums(calls: Iterable[TracedCall]) -> None:
    """Write those that are one product so; the others keep their name, and are refused by it."""
    for call in calls:
        if call.op == "einsum" and len(call["tensors"]) == 2:
            terms, _, result = call["equation"].replace(" ", "").partition("->")
            one, other = terms.split(",")
            if result and all(len(set(term)) == len(term) for term in (one, other, result)):
                _spell(call, one, other, result)


def _spell(call: TracedCall, one: str, other: str, result: str) -> None:
    a, b = call["tensors"]
    sizes = dict(zip(one + other, (*_size(a), *_size(b)), strict=True))
    if len(result) != len(call.size) or "." in one + other:
        return
    stack = [label for label in result if label in one and label in other]
    left = [label for label in result if label in one and label not in other]
    right = [label for label in result if label in other and label not in one]
    inner = [label for label in one if label in other and label not in result]
    if len({*stack, *left, *right, *inner}) != len(sizes):
        return  # it sums over an axis of one tensor alone
    first = _arranged(call, a, one, (*([label] for label in stack), left, inner), sizes)
    second = _arranged(call, b, other, (*([label] for label in stack), inner, right), sizes)
    size = (*_size(first)[:-1], _size(second)[-1])
    product = TracedCall("matmul", {"self": first, "other": second}, size, call.where)
    given = [*stack, *left, *right]
    whole = _shaped(call, product, tuple(sizes[label] for label in given))
    dims = [given.index(label) for label in result]
    call.op, call.arguments, call.target = "permute", {"self": whole, "dims": dims}, ORDER


def _size(found: Any) -> Shape:
    size: Shape = found.size if isinstance(found, TracedCall) else found.shape
    return size


def _arranged(
    call: TracedCall,
    found: Any,
    labels: str,
    groups: Sequence[Sequence[str]],
    sizes: dict[str, int],
) -> Any:
    """A tensor whose axes are groups of its labels."""
    order = [labels.index(label) for group in groups for label in group]
    if order != sorted(order):
        size = tuple(_size(found)[axis] for axis in order)
        found = TracedCall("permute", {"self": found, "dims": order}, size, call.where, ORDER)
    return _shaped(call, found, tuple(math.prod(sizes[one] for one in group) for group in groups))


def _shaped(call: TracedCall, found: TracedCall | Tensor, size: Shape) -> Any:
    if _size(found) == size:
        return found
    return TracedCall("reshape", {"self": found, "shape": list(size)}, size, call.where, SHAPE)


RECURRENT = "lstm", "gru"
BY_ROW = {
    *("linear", "embedding", "dropout", "layer_norm", "rms_norm", "alias", "clone", "contiguous"),
    *("relu", "gelu", "silu", "tanh", "sigmoid", "affine", "add", "mul"),
}


def put_samples_first(calls: Sequence[TracedCall]) -> None:
    """Let operations between two exchanges of the first axes work on samples instead of steps.

    Nothing changes in a module whose recurrent layers get samples first, or that has none.
    """
    if all(call["batch_first"] for call in calls if call.op in RECURRENT):
        return
    first: dict[TracedCall, TracedCall] = {}  # the same with the samples first
    layers: set[TracedCall] = set()
    for call in calls:
        if _exchanges(call):
            source = call["self"]
            if source in first:
                call.op, call.arguments = "alias", {"self": first[source]}
            elif source.size[0] == BATCH:
                first[call] = source
        elif call.op == "getitem" and call["0"] in layers and call["1"] == 0:
            _exchange(call, first)
        elif any(one in first for one in call.inputs):
            _follow(call, first, layers)


def _follow(call: TracedCall, first: dict[TracedCall, TracedCall], layers: set[TracedCall]) -> None:
    if call.op in RECURRENT and not call["batch_first"]:
        call.arguments = _replaced(call, first) | {"batch_first": True}
        layers.add(call)
    elif call.op == "select" and call["dim"] % len(call["self"].size) == 0:
        call.arguments = _replaced(call, first) | {"dim": 1}
    elif call.op in BY_ROW and all(one in first or not one.varies for one in call.inputs):
        call.arguments = _replaced(call, first)
        _exchange(call, first)


def _exchange(call: TracedCall, first: dict[TracedCall, TracedCall]) -> None:
    call.size = (call.size[1], call.size[0], *call.size[2:])
    first[call] = call


def _replaced(call: TracedCall, first: dict[TracedCall, TracedCall]) -> dict[str, Any]:
    return {
        name: first.get(value, value) if isinstance(value, TracedCall) else value
        for name, value in call.arguments.items()
    }


def _exchanges(call: TracedCall) -> bool:
    """Whether a call exchanges the first two axes, and nothing else."""
    if call.op == "permute":
        return list(call["dims"]) == [1, 0, *range(2, len(call.size))]
    if call.op == "t":
        return True
    count = len(call.size)
    return call.op == "transpose" and {call["dim0"] % count, call["dim1"] % count} == {0, 1}
