"""Describes the terms of a loss for the other ranks, with all that one rank can know of them."""

from __future__ import annotations

import math
from collections.abc import Container, Iterator
from typing import Literal, NamedTuple

from mpidl.torch.losses.terms import LossTerm, TermFactor, operation_of

# * "mean": has a known denominator, also as a sum that is divided by a count.
# * "relative": a mean that is multiplied or divided by a tensor.
# * "sum": a plain sum. "compensated" is a sum that the program multiplies by the number of ranks.
# * "scaled": a sum with a factor that may or may not be a count.
# * "weighted": a sum beside a plain sum, with factors that no count of the batch explains.
TermKind = Literal[
    "mean", "relative", "sum", "compensated", "scaled", "weighted", "custom", "other"
]
_SIGNATURE_DEPTH = 4


class TermSummary(NamedTuple):
    """One rank's view of a term.

    Attributes:
        key: Matches the term with those of other ranks.
        signature: Recognizes the term in later steps.
        counts: The denominator, up to a constant; one for each column of a partial reduction.
        factor: The product of all constants, with a divisor inverted.
        divisors: The Python numbers that divide the term.
        is_summed: Whether the reduction is a sum, whatever divides it.
        is_empty: Whether no element counts, so that a denominator of 1 is only a guard.
        is_whole: Whether each sample has the same number of elements in the term.
        sides: For each product with a learned factor, twice its number plus the term's side.
    """

    key: str
    signature: str
    kind: TermKind
    shape: tuple[int, ...]
    counts: tuple[float, ...]
    factor: float
    divisors: tuple[float, ...]
    is_summed: bool
    is_empty: bool
    is_whole: bool
    sides: tuple[int, ...]


class LossSummary(NamedTuple):
    """One rank's view of a loss.

    Attributes:
        samples: The rank's part of the batch; 0 if that is not known.
        weight: The factor that the rank's gradients get in their average.
        noise: The result of `NoiseWatch.list_drawn`.
        is_noise_late: Whether there is such noise, and a stop would discard finished training.
    """

    samples: int
    weight: float
    terms: tuple[TermSummary, ...]
    noise: tuple[tuple[str, int], ...] = ()
    is_noise_late: bool = False


class TermReader:
    """Summarizes the terms of one loss.

    Args:
        samples: This rank's part of the batch; 0 if that is not known.
        calls: Has "size" and "allreduce" if the program has called these functions.
    """

    def __init__(
        self, terms: list[LossTerm], samples: int, ranks: int, calls: Container[str]
    ) -> None:
        self._terms = terms
        self._samples = samples
        self._ranks = ranks
        self._calls = calls
        self._products: dict[object, int] = {}

    def summarize(self, term: LossTerm) -> TermSummary:
        """Return what the other ranks need to know of a term."""
        key = f"{term.path.name} {operation_of(term.node)}"
        signature, node = key, term.node
        for _ in range(_SIGNATURE_DEPTH):
            for earlier, _ in node.next_functions:
                if earlier is not None:
                    node = earlier
                    signature += f" {node.name()}"
                    break
        factors = term.path.factors
        kind, counts = self._classify(term)
        if not term.is_partial:
            counts = counts[:1]
        rows = term.shape[0] if term.shape else 0
        is_whole = rows == self._samples
        if term.total_weight is not None and self._samples:
            is_whole = rows > 0 and rows % self._samples == 0 and term.total_weight % rows == 0
        sides = tuple(
            2 * self._products.setdefault(product, len(self._products)) + side
            for product, side in term.path.products
        )
        return TermSummary(
            *(key, signature, kind, term.shape, counts),
            factor=math.prod(1 / (_divisor(factor)[0] or 1) for factor in factors),
            divisors=tuple(f.values[0] for f in factors if f.divides and not f.is_tensor),
            is_summed=term.reduction == "sum",
            is_empty=_is_empty(term),
            is_whole=is_whole,
            sides=sides,
        )

    def _classify(self, term: LossTerm) -> tuple[TermKind, tuple[float, ...]]:
        """Return the kind of a term, and its denominator if it should be a mean."""
        factors = term.path.factors
        if term.reduction == "sum":
            return self._classify_sum(term)
        if term.reduction != "mean":
            return term.reduction, (1.0,)
        divisors = [factor for factor in factors if factor.divides and factor.is_tensor]
        if not divisors:
            is_relative = any(map(self._may_be_statistic, factors))
            return "relative" if is_relative else "mean", (term.count,)
        counts = _multiply([(term.count,), *(factor.values for factor in divisors)])
        is_masked = len(divisors) == 1 and any(
            _is_close(weights.float().mean().item(), divisors[0].values[0])
            for weights in term.weights
        )
        return "mean" if is_masked else "relative", counts

    def _may_be_statistic(self, factor: TermFactor) -> bool:
        """Return whether a multiplier is a tensor, other than a loss scale or a weight of mixup."""
        if not factor.is_tensor or _is_loss_scale(factor):
            return False
        others = [other.values[0] for term in self._terms for other in term.path.factors]
        return not any(_is_close(factor.values[0] + other, 1) for other in (0, *others))

    def _classify_sum(self, term: LossTerm) -> tuple[TermKind, tuple[float, ...]]:
        factors = [factor for factor in term.path.factors if not _is_loss_scale(factor)]
        counts = _multiply([_divisor(f) for f in factors if f.divides or _is_integer(f)])
        if any(self._is_count(factor, term) for factor in factors):
            return "mean", counts
        for weights in term.weights if self._samples != 1 else ():  # normalized over the batch
            repeats = math.prod(term.shape) / max(weights.numel(), 1)
            if repeats == 1 and _is_close(weights.sum().item(), 1) and weights.max() < 1:
                present = int(weights.count_nonzero())
                return "mean" if _is_close(weights.max().item(), 1 / present) else "other", (
                    present,
                )
        outer = [factor for factor in factors if not factor.is_inner]
        if "size" in self._calls and TermFactor((self._ranks,), divides=False) in outer:
            return "compensated", counts
        # A factor of the elements, as in `(0.5 * e).sum()`, is rarely a count.
        is_plain = all(
            self._is_plain_inner(factor) if factor.is_inner else factor.values == (1,)
            for factor in factors
        )
        if not is_plain and self._is_weighted(factors):
            return "weighted", counts
        return "sum" if is_plain else "scaled", counts

    def _is_weighted(self, factors: list[TermFactor]) -> bool:
        """Return whether the factors of a sum only balance it against a plain one, as in a VAE."""
        sums = [term.path.factors for term in self._terms if term.reduction == "sum"]
        has_plain = any(all(map(_is_loss_scale, other)) for other in sums)
        divisors = [_divisor(f)[0] for f in factors if f.divides or f.values[0] < 0.5]
        multiples = [TermFactor((d / max(self._samples, 1),), divides=True) for d in divisors]
        return has_plain and not any(map(_is_integer, multiples))

    def _is_plain_inner(self, factor: TermFactor) -> bool:
        return not (factor.divides and factor.values[0] % max(self._samples, 1) == 0)

    def _is_count(self, factor: TermFactor, term: LossTerm) -> bool:
        """Return whether a factor of a sum stands for this rank's number of samples or elements."""
        divisor = _divisor(factor)[0]
        if factor.is_tensor and (factor.divides or divisor > 1):
            if _is_integer(factor) or ("allreduce" in self._calls and not factor.is_inner):
                return True
        elif not factor.divides and float(f"{factor.values[0]:.2g}") == factor.values[0]:
            return False  # such as 0.5 or 0.25
        elif factor.is_inner and divisor <= 2:
            return False
        if not factor.is_tensor and self._samples:
            sizes = _products(term.shape[1:] if term.shape[:1] == (self._samples,) else term.shape)
            if any(_is_close(divisor, self._samples * self._ranks * size) for size in sizes):
                return False  # it may be the size of the global batch
        return any(_is_close(divisor, count) for count in self._counts(term))

    def _counts(self, term: LossTerm) -> Iterator[float]:
        """Yield the numbers by which a mean of these elements may divide their sum."""
        for rows in {self._samples, *term.shape[:1]} - {0}:
            for size in _products(term.shape[1:]):
                yield from (rows * size, 2 * rows * size)
        yield from (other.total_weight for other in self._terms if other.total_weight is not None)
        for weights in term.weights:
            total = weights.sum().item()
            yield from (total, total * math.prod(term.shape) / max(weights.numel(), 1))


def _divisor(factor: TermFactor) -> tuple[float, ...]:
    """Return the values that a factor divides by."""
    return factor.values if factor.divides else tuple(1 / (value or 1) for value in factor.values)


def _multiply(vectors: list[tuple[float, ...]]) -> tuple[float, ...]:
    """Return the elementwise product of vectors, of which those of one element are broadcast."""
    length = max(map(len, vectors), default=1)
    return tuple(
        math.prod(vector[index % len(vector)] for vector in vectors) for index in range(length)
    )


def _products(sizes: tuple[int, ...]) -> set[int]:
    """Return the products of all subsets of some sizes."""
    products = {1}
    for size in sizes:
        products |= {product * size for product in products}
    return products


def _is_close(first: float, second: float) -> bool:
    """Compare two counts, of which one may have float32's rounding error or a guard added."""
    return math.isclose(first, second, rel_tol=1e-5, abs_tol=1e-4)


def _is_integer(factor: TermFactor) -> bool:
    return all(
        math.isfinite(value) and _is_close(value, round(value)) for value in _divisor(factor)
    )


def _is_loss_scale(factor: TermFactor) -> bool:
    """Return whether a factor is like that of a `GradScaler`: a tensor with a power of two."""
    value = factor.values[0]
    return factor.is_tensor and not factor.divides and value > 1 and math.frexp(value)[0] == 0.5


def _is_empty(term: LossTerm) -> bool:
    if not any(factor.divides and factor.values[0] <= 1 for factor in term.path.factors):
        return False
    return not term.count or any(not weights.any() for weights in term.weights)
