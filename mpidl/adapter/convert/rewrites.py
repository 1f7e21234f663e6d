"""Rewrite passes that turn einsum into matmul, and time-major sequences into batch-first ones."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Any

import torch

from mpidl.adapter.convert.trace import BATCH, Tensor, TracedCall, full_shape
from mpidl.nn.specs import Shape

ORDER = torch.ops.aten.permute.default
SHAPE = torch.ops.aten.reshape.default


def spell_einsums(calls: Iterable[TracedCall]) -> None:
    """Rewrite each einsum that is equivalent to a matmul. Other einsums are rejected later."""
    for call in calls:
        if call.op == "einsum" and len(call["tensors"]) == 2:
            terms, _, result = call["equation"].replace(" ", "").partition("->")
            first, second = terms.split(",")
            if result and all(len(set(term)) == len(term) for term in (first, second, result)):
                _spell(call, first, second, result)


def _spell(call: TracedCall, a_labels: str, b_labels: str, result: str) -> None:
    a, b = call["tensors"]
    sizes = dict(zip(a_labels + b_labels, (*full_shape(a), *full_shape(b)), strict=True))
    if len(result) != len(call.size) or "." in a_labels + b_labels:
        return
    stack = [label for label in result if label in a_labels and label in b_labels]
    left = [label for label in result if label in a_labels and label not in b_labels]
    right = [label for label in result if label in b_labels and label not in a_labels]
    inner = [label for label in a_labels if label in b_labels and label not in result]
    if len({*stack, *left, *right, *inner}) != len(sizes):
        return  # it sums over an axis of one tensor alone
    first = _arranged(call, a, a_labels, (*([label] for label in stack), left, inner), sizes)
    second = _arranged(call, b, b_labels, (*([label] for label in stack), inner, right), sizes)
    size = (*full_shape(first)[:-1], full_shape(second)[-1])
    product = TracedCall("matmul", {"self": first, "other": second}, size, call.where)
    given = [*stack, *left, *right]
    whole = _shaped(call, product, tuple(sizes[label] for label in given))
    dims = [given.index(label) for label in result]
    call.op, call.arguments, call.target = "permute", {"self": whole, "dims": dims}, ORDER


def _arranged(
    call: TracedCall,
    operand: Any,
    labels: str,
    groups: Sequence[Sequence[str]],
    sizes: dict[str, int],
) -> Any:
    """Permute and reshape an einsum operand so that each group of subscripts becomes one axis."""
    order = [labels.index(label) for group in groups for label in group]
    if order != sorted(order):
        size = tuple(full_shape(operand)[axis] for axis in order)
        operand = TracedCall("permute", {"self": operand, "dims": order}, size, call.where, ORDER)
    return _shaped(
        call, operand, tuple(math.prod(sizes[label] for label in group) for group in groups)
    )


def _shaped(call: TracedCall, operand: TracedCall | Tensor, size: Shape) -> Any:
    if full_shape(operand) == size:
        return operand
    return TracedCall("reshape", {"self": operand, "shape": list(size)}, size, call.where, SHAPE)


RECURRENT = "lstm", "gru"
BY_ROW = {
    *("linear", "embedding", "dropout", "layer_norm", "rms_norm", "alias", "clone", "contiguous"),
    *("relu", "gelu", "silu", "tanh", "sigmoid", "affine", "add", "mul"),
}


def put_samples_first(calls: Sequence[TracedCall]) -> None:
    """Rewrite time-major parts of the graph to work on batch-first sequences.

    A time-major part consists of the operations between two transposes of the first two axes.
    """
    if all(call["batch_first"] for call in calls if call.op in RECURRENT):
        return
    first: dict[TracedCall, TracedCall] = {}  # time-major call -> batch-first equivalent
    layers: set[TracedCall] = set()
    for call in calls:
        if _is_axis_swap(call):
            source = call["self"]
            if source in first:
                call.op, call.arguments = "alias", {"self": first[source]}
            elif source.size[0] == BATCH:
                first[call] = source
        elif call.op == "getitem" and call["0"] in layers and call["1"] == 0:
            _swap_axes(call, first)
        elif any(operand in first for operand in call.inputs):
            _follow(call, first, layers)


def _follow(call: TracedCall, first: dict[TracedCall, TracedCall], layers: set[TracedCall]) -> None:
    if call.op in RECURRENT and not call["batch_first"]:
        call.arguments = _replaced(call, first) | {"batch_first": True}
        layers.add(call)
    elif call.op == "select" and call["dim"] % len(call["self"].size) == 0:
        call.arguments = _replaced(call, first) | {"dim": 1}
    elif call.op in BY_ROW and all(
        operand in first or not operand.varies for operand in call.inputs
    ):
        call.arguments = _replaced(call, first)
        _swap_axes(call, first)


def _swap_axes(call: TracedCall, first: dict[TracedCall, TracedCall]) -> None:
    call.size = (call.size[1], call.size[0], *call.size[2:])
    first[call] = call


def _replaced(call: TracedCall, first: dict[TracedCall, TracedCall]) -> dict[str, Any]:
    return {
        name: first.get(value, value) if isinstance(value, TracedCall) else value
        for name, value in call.arguments.items()
    }


def _is_axis_swap(call: TracedCall) -> bool:
    """Return whether a call only swaps the first two axes."""
    if call.op == "permute":
        return list(call["dims"]) == [1, 0, *range(2, len(call.size))]
    if call.op == "t":
        return True
    count = len(call.size)
    return call.op == "transpose" and {call["dim0"] % count, call["dim1"] % count} == {0, 1}
