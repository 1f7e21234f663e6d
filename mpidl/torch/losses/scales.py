"""Computes the factors that make the ranks' terms add up to the loss of the global batch.

Gradients are averaged over P ranks with the weights w. A rank's term therefore needs the factor
P * share / w, where the share is 1 for a sum, and for a mean the rank's part of the denominator.
All ranks compute all factors from the same summaries, so they also fail together.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from typing import Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.errors import ConfigError
from mpidl.torch.losses.summary import LossSummary, TermSummary

LossDeclaration = Literal["mean", "sum", "per_rank"]
Scale = NDArray[np.float64]  # of shape (1,), or with one factor for each column
_USUAL_WEIGHTS = (1, 2, 3, 4, 5, 6, 10, 20, 25, 50, 100, 200, 500, 1000)  # of a loss's term
_GATHER = (
    "compute the loss from mpidl.collectives.all_gather_batch of the outputs and targets, which is "
    'exact; or pass loss="per_rank" to use_all_ranks to average the losses of the ranks'
)


def coupling_error(cause: str) -> ConfigError:
    """Return the error for a loss that is neither a mean nor a sum."""
    return ConfigError(
        f"the loss must be a mean or a sum over the samples, since each rank has only a part of "
        f"the batch, but {cause}",
        where="use_all_ranks",
        remedy=_GATHER,
        agreed=True,
    )


def _factor_error(cause: str) -> ConfigError:
    return ConfigError(
        f"cannot combine the losses of the ranks: {cause}",
        where="use_all_ranks",
        remedy='pass loss="sum" to use_all_ranks if that factor is a constant, such as 0.5 or the '
        'batch size, or loss="mean" if it counts or adds up the samples at hand, as len(x) does. '
        f"Otherwise {_GATHER}",
        agreed=True,
    )


class RankTerm(NamedTuple):
    """A term, with its rank and its position in that rank's loss."""

    rank: int
    position: int
    summary: TermSummary


def match_terms(
    losses: Sequence[LossSummary], terms: list[RankTerm], scaler: TermScaler
) -> list[list[RankTerm]]:
    """Group the terms that are parts of the same term of the global batch's loss."""
    by_key: dict[str, dict[int, list[RankTerm]]] = defaultdict(lambda: defaultdict(list))
    for term in terms:
        by_key[term.summary.key][term.rank].append(term)
    groups = []
    for by_rank in by_key.values():
        if (merged := _merge_loop(losses, list(by_rank.values()), scaler)) is not None:
            groups.append(merged)
            continue
        for index in range(max(map(len, by_rank.values()))):
            groups.append([parts[index] for parts in by_rank.values() if index < len(parts)])
    return groups


def _merge_loop(
    losses: Sequence[LossSummary], ranks: list[list[RankTerm]], scaler: TermScaler
) -> list[RankTerm] | None:
    """Return equal terms as one group if they come from a loop over samples or chunks."""
    terms = [term for parts in ranks for term in parts]
    is_varying = len({len(parts) for parts in ranks}) > 1
    samples = [losses[parts[0].rank].samples for parts in ranks]
    is_per_sample = all(n and len(parts) % n == 0 for n, parts in zip(samples, ranks, strict=True))
    is_per_sample &= is_varying or not all(term.summary.is_whole for term in terms)
    lengths = [len(parts) for parts in ranks]
    candidates = [samples] if is_per_sample else []
    if is_varying or (min(lengths) > 2 and not any(samples)):
        candidates.append(lengths)
    for counts in candidates:
        pairs = [
            (term, count) for count, parts in zip(counts, ranks, strict=True) for term in parts
        ]
        if all(count in term.summary.divisors for term, count in pairs):
            return [_redefine(term, kind="mean", counts=(count,)) for term, count in pairs]
    if is_varying and all(term.summary.is_summed for term in terms):
        is_uniform = all(len({term.summary.counts for term in parts}) == 1 for parts in ranks)
        return terms if is_uniform else None
    is_plain = is_varying and all(term.summary.factor == 1 for term in terms)
    if is_per_sample and (is_plain or scaler.is_sum_over_samples(ranks[0])):
        return [_redefine(term, kind="sum", counts=(1.0,)) for term in terms]
    return None


def _redefine(term: RankTerm, **changes: object) -> RankTerm:
    return term._replace(summary=term.summary._replace(is_empty=False, **changes))  # type: ignore[arg-type]


class TermScaler:
    """Decides whether terms are means or sums, and remembers that for batches that cannot tell.

    Attributes:
        declaration: What the user has declared, or None.
    """

    def __init__(self) -> None:
        self.declaration: LossDeclaration | None = None
        self._sums: set[str] = set()  # by signature
        self._means: dict[str, float | None] = {}  # with their factor, as long as it is constant

    def scale(self, losses: Sequence[LossSummary], group: list[RankTerm]) -> dict[int, Scale]:
        """Return the factor of a term for each rank that has it.

        Raises:
            ConfigError: The term is no mean or sum, or only the user can know which it is.
        """
        terms = {term.rank: term.summary for term in group}
        kinds = {term.summary.kind for term in group}
        if "other" in kinds:
            operation = next(t.summary.key for t in group if t.summary.kind == "other").split()[-1]
            raise coupling_error(f"the operation {operation} acts on values of several samples")
        is_everywhere = len(terms) == sum(loss.weight > 0 for loss in losses)
        is_whole = all(term.is_whole and not term.is_summed for term in terms.values())
        if "custom" in kinds or (is_whole and not is_everywhere):  # such as a rank's own mixup
            return {rank: np.ones(1) for rank in terms}
        samples = [losses[rank].samples for rank in terms]
        if "compensated" in kinds:
            shares = [np.full(1, 1 / len(losses))] * len(terms)
        elif (counts := self._count(list(terms.values()), samples)) is None:
            shares = [np.ones(1)] * len(terms)
        else:
            total = np.sum(np.broadcast_arrays(*counts), axis=0)
            shares = [np.divide(c, total, out=np.ones_like(total), where=total > 0) for c in counts]
        pairs = zip(terms, shares, strict=True)
        return {rank: share * len(losses) / losses[rank].weight for rank, share in pairs}

    def is_sum_over_samples(self, terms: list[RankTerm]) -> bool:
        """Return whether a rank's means, whose number fits its samples, each belong to one sample.

        Raises:
            ConfigError: Only the user can know that.
        """
        first = terms[0].summary
        kinds = {(term.summary.signature, term.summary.kind) for term in terms}
        if kinds != {(first.signature, "mean")} or first.is_summed or len(terms) in first.divisors:
            return False
        if first.signature in self._sums or first.signature in self._means or len(terms) == 1:
            return first.signature in self._sums
        if self.declaration is None:
            raise ConfigError(
                f"the loss adds up {len(terms)} means, which may be one for each sample of a rank",
                where="use_all_ranks",
                remedy='pass loss="sum" to use_all_ranks if they come from a loop over the '
                'samples, or loss="mean" if each is a mean over the batch',
                agreed=True,
            )
        return self.declaration == "sum"

    def _count(self, terms: list[TermSummary], samples: list[int]) -> list[Scale] | None:
        """Return the ranks' denominators of a mean, or None for a sum, and remember which it is."""
        if terms[0].is_summed or terms[0].kind == "sum":
            counts = self._count_sum(terms, samples)
        else:
            counts = None if self._is_mean_times_length(terms, samples) else _own_counts(terms)
        if counts is None:
            self._sums.update(term.signature for term in terms)
            return None
        for term in terms:
            is_constant = self._means.setdefault(term.signature, term.factor) == term.factor
            if not is_constant:
                self._means[term.signature] = None
        return counts

    def _is_mean_times_length(self, terms: list[TermSummary], samples: list[int]) -> bool:
        """Return whether a mean stands for a sum, because `len(x)` multiplies it."""
        factors = [term.factor for term in terms]
        if any(term.kind == "relative" for term in terms) and not _is_constant(factors):
            if self.declaration != "mean":
                raise _factor_error("a mean is scaled by a tensor that differs between the ranks")
            return False
        if not all(samples):
            return False
        if len(set(samples)) > 1:
            return _is_constant([factor / n for factor, n in zip(factors, samples, strict=True)])
        if factors != samples or terms[0].signature in self._means:
            return False
        if terms[0].signature in self._sums or self.declaration is not None:
            return self.declaration != "mean"
        if samples[0] in _USUAL_WEIGHTS:
            return False
        raise ConfigError(
            f"a mean is multiplied by {samples[0]}, which is also each rank's number of samples",
            where="use_all_ranks",
            remedy='pass loss="sum" to use_all_ranks if that factor is len(x), or loss="mean" if '
            "it is a constant",
            agreed=True,
        )

    def _count_sum(self, terms: list[TermSummary], samples: list[int]) -> list[Scale] | None:
        """Return the denominators of a sum that its factors make a mean; None for a true sum."""
        kinds = {term.kind for term in terms}
        factors = [term.factor for term in terms]
        if len({term.counts for term in terms}) > 1 and all(map(_has_count, terms)):
            return _own_counts(terms)
        per_sample = [factor * n for factor, n in zip(factors, samples, strict=True)]
        if len(set(samples)) > 1 and _is_constant(per_sample):
            return [np.full(1, float(count)) for count in samples]
        if self.declaration == "mean" and kinds != {"mean"}:
            has_factor = len(set(factors)) > 1 or not all(samples)
            counts = [1 / factor for factor in factors] if has_factor else samples
            return [np.full(1, float(count)) for count in counts]
        if any(self._means.get(term.signature, term.factor) != term.factor for term in terms):
            return _own_counts(terms)  # its factor has followed the batches
        is_sum = self.declaration == "sum" or any(term.signature in self._sums for term in terms)
        if kinds == {"mean"} and not (is_sum and terms[0].divisors):
            return _own_counts(terms)
        if is_sum or kinds == {"sum"} or ("weighted" in kinds and _is_constant(factors)):
            return None
        raise _factor_error(f"a sum over the samples has the factor {factors[0]:.6g}")


def _own_counts(terms: list[TermSummary]) -> list[Scale]:
    return [np.array(term.counts, float) * (not term.is_empty) for term in terms]


def _has_count(term: TermSummary) -> bool:
    return term.kind == "mean" or all(math.isclose(c, round(c), abs_tol=1e-4) for c in term.counts)


def _is_constant(values: list[float]) -> bool:
    return all(math.isclose(value, values[0], rel_tol=1e-6) for value in values)
