"""Sums the loss terms and the metrics of a `training_step` over micro-batches and ranks."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from mpidl.adapter.step.terms import LOSS, ReturnedTerm, check_total_count
from mpidl.assembly.custom.forward import BatchPeers, MicroPass
from mpidl.collectives import all_reduce
from mpidl.errors import NumericsError
from mpidl.sync import StepScalars
from mpidl.train.step.components import StepComponents

NamedSums = dict[str, tuple[float, float]]  # the (sum, count) of each metric


class TermReducer:
    """Sums terms whose values are on the host."""

    def __init__(self, step: StepComponents, exchange: BatchPeers) -> None:
        self.step = step
        self._exchange = exchange
        self._names: list[str] = []  # of all terms so far, in the same order on all ranks
        self._named: list[NamedSums] = []  # terms of each micro-batch
        self._counts: list[tuple[int, float]] = []  # index and count of their terms of the loss
        self._early: list[list[float]] | None = None  # the sums of `send_early`

    def begin_step(self) -> None:
        self._early = None
        self._counts = []
        self._named = []

    def record(self, micro_pass: MicroPass | None) -> None:
        """Keep the metrics of a micro-batch."""
        if micro_pass:
            self._counts += enumerate(float(term.count) for term in micro_pass.terms.loss)
        named = micro_pass.terms.named if micro_pass else {}
        self._named.append({name: (term.total, term.count) for name, term in named.items()})

    def count_terms(self, passes: Sequence[MicroPass | None], terms: int) -> list[float]:
        """Return the denominator of each term of the loss in the global batch. Collective."""
        rows = [
            np.array([term.count for term in item.terms.loss] if item else [0.0] * terms)
            for item in passes
        ]
        return list(self._exchange.sum(rows).tolist())

    def sum_scalars(self, leaves: Sequence[StepScalars]) -> StepScalars:
        return StepScalars.tree_sum(leaves, self.step.model.parameters.dtype)

    def send_early(self, passes: Sequence[MicroPass | None], is_complete: bool) -> bool:
        """Sum the metrics right after the forward passes. Collective.

        Args:
            passes: This rank's passes. Those that were recorded already are ignored.
            is_complete: Whether this rank has run all its forward passes as expected.

        Returns:
            Whether all ranks are complete. `sum_metrics` then uses these sums.
        """
        recorded = list(self._named), list(self._counts)
        for micro_pass in passes[len(self._named) :]:
            self.record(micro_pass)
        sums = self._sum_pairs(has_error=not is_complete)
        self._named, self._counts = recorded
        _, incomplete = sums[0]
        self._early = None if incomplete else sums
        return not incomplete

    def _list_new_names(self) -> list[str]:
        return sorted({name for terms in self._named for name in terms}.difference(self._names))

    def _sum_pairs(self, *, has_error: bool) -> list[list[float]]:
        """Sum (new names, errors), (negative counts, 0) and each known metric. Collective."""
        named = self._named + [{}] * (self.step.micro_batches - len(self._named))
        flags = len(self._list_new_names()), float(has_error)
        negative = sum(count < 0 for _, count in self._counts), 0
        rows = [
            np.array([flags, negative, *(terms.get(name, (0.0, 0.0)) for name in self._names)])
            for terms in named
        ]
        return list(self._exchange.sum([row.ravel() for row in rows]).reshape(-1, 2).tolist())

    def sum_metrics(self, error: Exception | None = None, step: int = 0) -> NamedSums:
        """Sum the named metrics of the step over micro-batches and ranks. Collective.

        Args:
            error: An error of this rank in the zero-based `step`, to be raised on all ranks.
        """
        while True:
            totals = self._early or self._sum_pairs(has_error=error is not None)
            self._early = None
            flag, (has_negative, _), *sums = totals
            if flag[1]:
                self.step.context.raise_on_all(error, f"training step {step + 1}")
            if not flag[0]:
                if has_negative:
                    self._check_counts()
                pairs = zip(self._names, sums, strict=True)
                return {name: (total, count) for name, (total, count) in pairs if count}
            new = self._list_new_names()
            self._names = sorted({*self._names, *self._exchange.collect(new, str)[0]})

    def _check_counts(self) -> None:
        """Check the count of each term of the loss in the global batch. Collective."""
        pairs = self._exchange.collect(self._counts, tuple[int, float])[0]
        for term in sorted(dict(pairs)):
            counts = [count for index, count in pairs if index == term]
            check_total_count(counts, "a batch of training_step", agreed=self._exchange.is_shared)


class DeviceTermReducer(TermReducer):
    """Sums terms whose values stay on the GPU until the result of their step is read.

    Attributes:
        unread: The terms of each micro-batch of the latest step.
    """

    def begin_step(self) -> None:
        self.unread: list[list[ReturnedTerm]] = []

    def record(self, micro_pass: MicroPass | None) -> None:
        self.unread.append(micro_pass.terms.unread if micro_pass else [])

    def count_terms(self, passes: Sequence[MicroPass | None], terms: int) -> list[Any]:
        counts = self.step.model.ops.xp.zeros(terms)
        for micro_pass in filter(None, passes):
            for count, term in zip(counts.tensor, micro_pass.terms.loss, strict=True):
                count.add_(term.count)
        all_reduce(counts, comm=self.step.strategy.group, name="counts of the loss")
        return list(counts.tensor)

    def sum_scalars(self, leaves: Sequence[StepScalars]) -> StepScalars:
        for leaf in leaves[1:]:
            leaves[0].add(leaf)
        return leaves[0]

    def read(
        self, unread: list[list[ReturnedTerm]], values: Iterator[float]
    ) -> NumericsError | None:
        """Take a step's values for `sum_metrics`, and return the error if a term is invalid."""
        self._counts = []
        self._named = []
        try:
            for terms in unread:
                pairs = [(term.name, term.read(values)) for term in terms]
                self._named.append({n: (t.total, t.count) for n, t in pairs if n != LOSS})
                self._counts += enumerate(float(t.count) for n, t in pairs if n == LOSS)
        except NumericsError as error:
            return error
        return None
