"""Reads from the autograd graph how a loss was reduced, without evaluating the loss again."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from torch.autograd.graph import Node

from mpidl.patches.private import reduction_code, saved_argument

IGNORED = -100  # PyTorch's default for `ignore_index`
_MEAN, _SUM = reduction_code("mean"), reduction_code("sum")
_ADDITIVE = ("AddBackward0", "SubBackward0", "NegBackward0")
_SUMS = ("SumBackward0", "TraceBackward0")
_SEARCH_DEPTH = 6


def count_targets(term: Any) -> Any:
    """Return the denominator of a mean `cross_entropy` or `nll_loss` result; None for other values.

    The denominator is a scalar tensor. It is read from the autograd graph, because intercepting
    every operation of a step would be slow.
    """
    node = getattr(term, "grad_fn", None)
    try:
        return saved_argument(node, "total_weight").detach() if _is_class_mean(node) else None
    except RuntimeError:  # the step has differentiated it already
        return None


def zero_empty_gradient(term: Any, targets: Any) -> None:
    """Give a mean with class weights the gradient 0, not NaN, if its denominator `targets` is 0."""
    if saved_argument(term.grad_fn, "weight") is not None:
        term.grad_fn.register_hook(lambda slopes, _: (slopes[0].masked_fill(targets == 0, 0),))


def has_summed_term(node: Any, depth: int = _SEARCH_DEPTH) -> bool:
    """Return whether a node adds up terms of which one is a loss with `reduction="sum"`."""
    if node.name() in _ADDITIVE and depth:
        return any(has_summed_term(term, depth - 1) for term in _successors(node))
    return bool(saved_argument(node, "reduction") == _SUM)


def has_only_sums(node: Node, depth: int = _SEARCH_DEPTH) -> bool:
    """Return whether a node is a sum of all elements, or adds or negates only such sums.

    Beside another term, such a sum is more likely a penalty on the parameters.
    """
    if node.name() in _ADDITIVE and depth:
        return all(has_only_sums(term, depth - 1) for term in _successors(node))
    return node.name() in _SUMS


def has_weighted_mean(nodes: Iterable[Any]) -> bool:
    """Return whether a loss near these nodes is a mean with class weights or an `ignore_index`."""
    for _ in range(_SEARCH_DEPTH):
        if any(_is_class_mean(node) and _is_weighted(node) for node in nodes):
            return True
        nodes = {successor for node in nodes for successor in _successors(node)}
    return False


def _successors(node: Any) -> list[Any]:
    return [successor for successor, _ in node.next_functions if successor is not None]


def _is_class_mean(node: Any) -> bool:
    is_class_loss = node is not None and node.name().startswith("NllLoss")
    return is_class_loss and saved_argument(node, "reduction") == _MEAN


def _is_weighted(node: Any) -> bool:
    if (saved_argument(node, "ignore_index") - IGNORED) % 2**64:  # reported as unsigned
        return True
    try:
        return saved_argument(node, "weight") is not None
    except RuntimeError:  # the backward pass has freed it, so it existed
        return True
