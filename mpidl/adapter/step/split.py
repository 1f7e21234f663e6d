"""Tests numerically whether a loss depends on how a batch is split into micro-batches."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, TypeVar

import torch

GRADIENT_ELEMENTS = 1 << 22  # of a larger gradient, about this many are compared

Part = TypeVar("Part")
# Yields for each micro-batch the pair (sum, count) of each term of the loss
Evaluate = Callable[[Sequence[Part]], Iterable[Sequence[tuple[Any, Any]]]]


def find_split_difference(
    evaluate: Evaluate[Part],
    whole: Part,
    parts: Sequence[Part],
    tolerance: float,
    *,
    leaves: Sequence[Any] = (),
    repeats: Sequence[Part] = (),
) -> str:
    """Describe how the loss of a batch differs from the combined loss of its parts, or return "".

    Args:
        tolerance: Relative to each term of the loss, and to the largest element of the gradient.
        leaves: The tensors whose gradients are compared too.
        repeats: The whole batch with other random numbers. If each of these changes the result, the
            loss is random and cannot be compared.
    """
    expected = _combine(evaluate([whole]), leaves)
    changes = (
        _compare(_combine(evaluate([r]), leaves), expected, tolerance / 100) for r in repeats
    )
    if repeats and all(changes):
        return ""
    return _compare(_combine(evaluate(parts), leaves), expected, tolerance)


def _combine(micro_batches: Iterable[Sequence[tuple[Any, Any]]], leaves: Sequence[Any]) -> Any:
    """Return the terms of the loss and its gradient, combined as in a training step."""
    rows = [
        [(_number(total), _number(count), _gradient(total, leaves)) for total, count in terms]
        for terms in micro_batches
    ]
    means, gradient = [], _gradient(0.0, leaves)
    for term in zip(*rows, strict=True):
        total, count, term_gradient = map(sum, zip(*term, strict=True))
        means.append(total / (count or math.inf))
        gradient += term_gradient / (count or math.inf)
    return means, gradient


def _number(value: Any) -> float:
    return float(value.detach() if torch.is_tensor(value) else value)


def _gradient(total: Any, leaves: Sequence[Any]) -> Any:
    """Return the gradients of `total` for all leaves, as one vector on the host."""
    gradients: Sequence[Any] = [None] * len(leaves)
    if leaves and getattr(total, "requires_grad", False):
        with suppress(RuntimeError):  # `create_graph=self.training` has freed the graph
            gradients = torch.autograd.grad(total, leaves, retain_graph=True, allow_unused=True)
    pieces = [torch.zeros(1)]
    for leaf, gradient in zip(leaves, gradients, strict=True):
        dense = torch.zeros_like(leaf) if gradient is None else gradient.to_dense()
        pieces.append(dense.flatten()[:: leaf.numel() // GRADIENT_ELEMENTS + 1].real.float().cpu())
    return torch.cat(pieces)


def _compare(actual: Any, expected: Any, tolerance: float) -> str:
    def differs(error: float, size: float) -> bool:
        return math.isfinite(size) and not error <= tolerance * size + 1e-7

    (terms, gradient), (wanted_terms, wanted_gradient) = actual, expected
    for number, (term, wanted) in enumerate(zip(terms, wanted_terms, strict=False), 1):
        if differs(abs(term - wanted), abs(wanted)):
            name = f"term {number} of the loss" if len(terms) > 1 else "the loss"
            return f"{name} is {term:.6g} from micro-batches, but {wanted:.6g} on the whole batch"
    if differs(float((gradient - wanted_gradient).abs().max()), float(wanted_gradient.abs().max())):
        return "micro-batches give another gradient than the whole batch"
    return ""
