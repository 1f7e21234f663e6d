"""Reads from the autograd graph how a loss was reduced, without evaluating the loss again."""

from __future__ import annotations

from typing import Any

from mpidl.base.patches.private import reduction_code, saved_argument

IGNORED = -100  # PyTorch's default for `ignore_index`
_MEAN = reduction_code("mean")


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


def _is_class_mean(node: Any) -> bool:
    is_class_loss = node is not None and node.name().startswith("NllLoss")
    return is_class_loss and saved_argument(node, "reduction") == _MEAN
