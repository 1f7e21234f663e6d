"""Finds the denominator of a loss that PyTorch has reduced, and tests losses on split batches."""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from typing import Any

import torch
from torch.nn import _reduction, functional

SUM = math.inf  # in place of a denominator: the loss is a sum
IGNORED = -100  # PyTorch's default for `ignore_index`
_MEAN = _reduction.get_enum("mean")
_CLASSES = ("cross_entropy", "nll_loss", "linear_cross_entropy")
_WEIGHTED = ("mse_loss", "l1_loss")  # their `weight` is also the denominator
_ELEMENTWISE = (
    *_WEIGHTED,
    *("huber_loss", "smooth_l1_loss", "soft_margin_loss", "hinge_embedding_loss", "kl_div"),
    *("binary_cross_entropy", "binary_cross_entropy_with_logits", "margin_ranking_loss"),
    *("poisson_nll_loss", "gaussian_nll_loss"),
)
_ROWWISE = (
    *("multi_margin_loss", "multilabel_margin_loss", "multilabel_soft_margin_loss"),
    *("cosine_embedding_loss", "triplet_margin_loss", "triplet_margin_with_distance_loss"),
)
_LOSSES = {
    getattr(functional, name): name
    for name in (*_CLASSES, *_ELEMENTWISE, *_ROWWISE, "ctc_loss")
    if hasattr(functional, name)
}
_SCALING = frozenset({"mul", "__mul__", "__rmul__", "div", "__truediv__"})
_ADDING = frozenset({"add", "__add__", "__radd__"})


class TorchReductions(torch.overrides.TorchFunctionMode):  # type: ignore[misc]
    """A block that records what the losses of `torch.nn.functional` divide their sums by.

    It follows a mean through factors that are Python numbers, and adds terms that have the same
    denominator by construction: sums.
    """

    def __init__(self) -> None:
        super().__init__()
        self._results: dict[int, tuple[Any, Any, int]] = {}  # the tensors keep their ids unique

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if func in _LOSSES:
            given = _signature(func).bind(*args, **(kwargs or {})).arguments
            denominator = _denominator(_LOSSES[func], given) if result.dim() == 0 else None
        elif self._results and len(args) == 2 and not kwargs:
            denominator = self._follow(getattr(func, "__name__", ""), *args)
        else:
            return result
        if denominator is not None:
            self._results[id(result)] = result, denominator, result._version
        return result

    def _follow(self, name: str, first: Any, second: Any) -> Any:
        if name not in _SCALING and name not in _ADDING:
            return None
        denominator = self._recorded(first)
        if name in _ADDING:
            return SUM if denominator is SUM and self._recorded(second) is SUM else None
        # The factor of a sum may be 1 / len(x), which makes it a mean.
        return denominator if denominator is not SUM and isinstance(second, int | float) else None

    def _recorded(self, value: Any) -> Any:
        if id(value) not in self._results:
            return None
        _, denominator, version = self._results[id(value)]
        return denominator if value._version == version else None  # else `loss += ...`

    def denominator_of(self, value: Any) -> float | None:
        """Return what a tensor is a mean over, `SUM`, or None if it is no result of such a loss."""
        denominator = self._recorded(value)
        return None if denominator is None else float(denominator)


_signature = cache(inspect.signature)


def _denominator(name: str, given: Mapping[str, Any]) -> Any:
    """Return what a call of a loss function divides its sum by, as a number or tensor."""
    reduction, weight = given.get("reduction", "mean"), given.get("weight")
    if given.get("size_average") is not None or given.get("reduce") is not None:
        reduction = _reduction.legacy_get_string(
            given.get("size_average"), given.get("reduce"), emit_warning=False
        )
    first, second, *_ = given.values()
    if reduction == "sum":
        return SUM
    if reduction == "batchmean":
        return len(first) if first.dim() else 1
    if reduction != "mean" or getattr(weight, "requires_grad", False):
        return None
    if name in _CLASSES:
        return _class_denominator(given["target"], weight, given.get("ignore_index"))
    if name in _WEIGHTED and weight is not None:
        return weight.sum(dtype=torch.float64)
    if name in _ELEMENTWISE:
        return torch.broadcast_shapes(first.shape, second.shape).numel()
    return first.shape[:-1].numel() if name in _ROWWISE else None


def _class_denominator(target: Any, weight: Any, ignore_index: int | None) -> Any:
    if target.is_floating_point():  # probabilities: a mean over positions, even with weights
        return target.numel() // target.shape[min(1, target.dim() - 1)]
    is_known = target != (IGNORED if ignore_index is None else ignore_index)
    if weight is None:
        return is_known.sum()
    return weight[target[is_known].long()].sum(dtype=torch.float64)


def count_targets(term: Any) -> float | None:
    """Return the denominator of a mean that `cross_entropy` or `nll_loss` has returned, else None.

    It is read from the graph, because intercepting a whole step would slow it down.
    """
    node = getattr(term, "grad_fn", None)
    if node is None or not node.name().startswith("NllLoss") or node._saved_reduction != _MEAN:
        return None
    try:
        return float(node._saved_total_weight)
    except RuntimeError:  # the step has differentiated it already
        return None


def depends_on_split(
    term: Callable[[Any, Any], Sequence[Any]], outputs: Any, targets: Any, tolerance: float
) -> bool:
    """Return whether parts of a batch give another loss or gradient than the whole batch.

    Args:
        term: Returns the sum and the count of a loss for (outputs, targets). The loss of a batch is
            the total of the sums over the total of the counts.
        tolerance: Relative to the loss, and to the largest element of its gradient.
    """
    leaf, size = outputs.detach().requires_grad_(), len(outputs)

    def combine(*borders: int) -> list[Any]:
        parts = map(slice, (0, *borders), (*borders, size))
        sums, counts = zip(*(term(leaf[part], targets[part]) for part in parts), strict=True)
        loss = sum(sums) / (sum(counts) or 1)
        is_constant = not getattr(loss, "requires_grad", False)
        gradient = None if is_constant else torch.autograd.grad(loss, leaf, allow_unused=True)[0]
        return [torch.as_tensor(loss), torch.zeros_like(leaf) if gradient is None else gradient]

    whole, split = combine(), combine(*sorted({size // 4, size // 2} - {0}))
    return any(
        a.isfinite().all() and not (a - b).abs().max() <= tolerance * a.abs().max() + 1e-7
        for a, b in zip(whole, split, strict=True)
    )
