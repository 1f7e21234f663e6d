"""Byzantine-robust data-parallel SGD: screens out ranks whose gradients are outliers."""

from __future__ import annotations

import math
from typing import Annotated, Any

import numpy as np
from msgspec import Meta
from numpy.typing import NDArray

from mpidl.backend import Array
from mpidl.base.log import logger
from mpidl.collectives import all_gather, all_reduce, all_to_all
from mpidl.comm.context import Context
from mpidl.errors import ConfigError
from mpidl.nn import FlatParameters
from mpidl.optim import RunState
from mpidl.options import OneOf, Section
from mpidl.sync.strategy import RunInfo, StepScalars
from mpidl.sync.synchronous.robust.aggregators import AGGREGATORS, RankGradients, squared_norms
from mpidl.sync.synchronous.strategy import SynchronousStrategy, Update

Flags = NDArray[np.bool_]
Values = NDArray[np.float64]
NORM_SPREAD, DIRECTION_SPREAD = 0.15, 0.05  # lower bounds of the robust standard deviations
LATEST = 0.1  # EMA weight of the latest cosine; the EMA shrinks their spread by STEADINESS
STEADINESS = (LATEST / (2 - LATEST)) ** 0.5


def robust_scores(values: Values, least: float) -> Values:
    """Return robust z-scores from the median and MAD (Iglewicz and Hoaglin, 1993).

    Args:
        least: Lower bound of the estimated standard deviation.
    """
    center = np.median(values)
    spread = 1.4826 * np.median(np.abs(values - center))
    scores: Values = (values - center) / max(float(spread), least)
    return scores


class Screening:
    """Detects and tracks outlier ranks. Its state is identical on all ranks.

    Args:
        limit: Outlier threshold in robust standard deviations; 0 rejects only non-finite gradients.
        patience: Consecutive outlier steps after which a rank is quarantined; 0 disables this.

    Attributes:
        in_a_row: Number of consecutive outlier steps of each rank.
        excluded: Total number of steps from which each rank was excluded.
        quarantined: Whether each rank is excluded permanently.
        directions: Moving average of each rank's cosine similarity to the aggregate. A single step
            is too noisy with small batches.
    """

    def __init__(self, ranks: int, limit: float, patience: int) -> None:
        self.limit = limit
        self.patience = patience
        self.in_a_row = np.zeros(ranks, np.int64)
        self.excluded = np.zeros(ranks, np.int64)
        self.quarantined = np.zeros(ranks, np.bool_)
        self.directions = np.zeros(ranks)

    def usual_norms(self, squares: Values, present: Flags) -> Flags:
        """Return a mask of the ranks whose gradient norm is finite and not an outlier.

        Args:
            squares: Squared gradient norm of each rank.
            present: Mask of the ranks that have samples.
        """
        finite = present & np.isfinite(squares)
        if not self.limit or finite.sum() < 3:
            return finite
        logs = 0.5 * np.log(squares[finite] + 1e-300)
        usual = finite.copy()
        usual[finite] = np.abs(robust_scores(logs, NORM_SPREAD)) <= self.limit
        return usual

    def usual_directions(self, cosines: Values, present: Flags) -> Flags:
        """Return a mask that is False for ranks whose gradient points against the aggregate.

        Args:
            cosines: Cosine similarity of each rank's gradient to the aggregate.
            present: Mask of the ranks that contributed to the aggregate.
        """
        if not self.limit or present.sum() < 3:
            return present
        self.directions += LATEST * (cosines - self.directions) * present
        usual = present.copy()
        for values, least in (
            (cosines[present], DIRECTION_SPREAD),
            (self.directions[present], DIRECTION_SPREAD * STEADINESS),
        ):
            usual[present] &= (robust_scores(values, least) >= -self.limit) | (values >= 0)
        return usual

    def note(self, present: Flags, used: Flags) -> list[int]:
        """Record a step, and return the newly quarantined ranks.

        Fewer than half of all ranks are ever quarantined.

        Args:
            present: Mask of the ranks that have samples.
            used: Mask of the ranks whose gradients were used.
        """
        out = present & ~used
        self.excluded += out
        self.in_a_row[out] += 1
        self.in_a_row[present & used] = 0
        if not self.patience:
            return []
        late = np.flatnonzero((self.in_a_row >= self.patience) & ~self.quarantined)
        room = (len(out) - 1) // 2 - int(self.quarantined.sum())
        new = [int(rank) for rank in late[: max(0, room)]]
        self.quarantined[new] = True
        return new

    def state(self) -> RunState:
        history = {
            "in_a_row": self.in_a_row.copy(),
            "excluded": self.excluded.copy(),
            "quarantined": self.quarantined.astype(np.int64),
            "directions": self.directions.copy(),
        }
        return RunState(history)

    def load_state(self, state: RunState) -> None:
        """Restore the result of `state`, unless the number of ranks has changed."""
        directions = state.shared.pop("directions", None)
        if directions is not None and len(directions) == len(self.directions):
            self.directions[:] = np.asarray(directions)
        saved = [state.shared.pop(n, None) for n in ("in_a_row", "excluded", "quarantined")]
        if all(array is not None and len(array) == len(self.in_a_row) for array in saved):
            in_a_row, excluded, quarantined = (np.asarray(array) for array in saved)
            self.in_a_row[:], self.excluded[:] = in_a_row, excluded
            self.quarantined[:] = quarantined != 0


AUTO = -1


class Robust(SynchronousStrategy):
    """Aggregates gradients robustly, so that faulty ranks cannot corrupt the model.

    Each rank receives one slice of every rank's gradient (all-to-all), aggregates it, and shares
    the result (all-gather). This sends as many bytes as a ring all-reduce. A rank is excluded from
    a step if its gradient is not finite or has an outlying norm or direction.

    Attributes:
        screening: The outlier history.
    """

    class Options(Section, frozen=True):
        """Options of robust.

        Attributes:
            aggregate: How gradients are combined: "mean" (of the ranks that are not outliers),
                "median", "trimmed_mean", "krum" or "geometric_median".
            tolerate: Number of faulty ranks to tolerate. -1 selects the maximum that `aggregate`
                supports.
            screen: Exclude a rank from a step if its gradient norm or direction deviates by more
                than this many robust standard deviations. 0 excludes only non-finite gradients.
            quarantine: Exclude a rank permanently after this many consecutive outlier steps. 0
                disables it.
        """

        aggregate: Annotated[str, OneOf(AGGREGATORS)] = "median"
        tolerate: Annotated[int, Meta(ge=AUTO, le=1 << 20)] = AUTO
        screen: Annotated[float, Meta(ge=0, le=1e6)] = 6.0
        quarantine: Annotated[int, Meta(ge=0, le=1 << 40)] = 20

    options: Options
    updates_in_step = True

    @classmethod
    def check(cls, options: Any, run: RunInfo) -> None:
        """Also check that the aggregator can tolerate the requested number of faulty ranks."""
        super().check(options, run)
        most = AGGREGATORS[options.aggregate].most_bad(run.ranks)
        if run.ranks and options.tolerate > most:
            raise ConfigError(
                f"sync.tolerate is {options.tolerate}, but with {run.ranks} rank(s) the aggregate "
                f"{options.aggregate} tolerates {most} faulty rank(s) at most",
                setting="sync.tolerate",
                remedy="use more ranks, lower sync.tolerate, or choose another aggregate",
            )

    def __init__(
        self,
        parameters: FlatParameters,
        context: Context,
        options: Section | None = None,
        run: RunInfo | None = None,
    ) -> None:
        super().__init__(parameters, context, options, run)
        chosen, size = self.options, self.group.size
        self.screening = Screening(size, chosen.screen, chosen.quarantine)
        self._aggregator = AGGREGATORS[chosen.aggregate]
        self._columns = -(-parameters.length // size)
        make = parameters.ops.xp.zeros
        self._local: Array = make(self._columns * size, parameters.dtype)
        self._all: Array = make(self._columns * size, parameters.dtype)

    def has_identical_parameters(self, synchronized: bool) -> bool:
        """Return True: all ranks apply the same update."""
        return True

    # --- a step ---
    def step(self, scalars: StepScalars, update: Update) -> StepScalars:
        rows = self._gather(scalars)
        self.sums = sums = StepScalars(*rows.sum(axis=0).tolist())
        if sums.failed or self.group.size == 1:
            if not sums.failed and math.isfinite(sums.loss):
                update()
            return sums
        counts = np.array([StepScalars(*row).count for row in rows])
        candidates = (counts > 0) & ~self.screening.quarantined
        # a small last batch may have samples only on quarantined ranks
        used = self._combine(counts, candidates) if candidates.any() else candidates
        # report metrics only from the ranks whose gradients were used
        known = StepScalars(*rows[used].sum(axis=0).tolist())
        sums.loss, sums.correct, sums.count = known.loss, known.correct, known.count
        sums.present = known.present
        if used.any() and math.isfinite(sums.loss):
            update()
        return sums

    def _gather(self, scalars: StepScalars) -> NDArray[np.float64]:
        """All-gather the step scalars into an array with one row per rank."""
        local = scalars.row(np.float64)
        rows = np.zeros((self.group.size, local.size))
        rows[self.group.rank] = local
        all_gather(rows.reshape(-1), comm=self.group, name="scalars")
        return rows

    def _total(self, small: NDArray[np.float64]) -> NDArray[np.float64]:
        total = np.ascontiguousarray(small, np.float64).reshape(-1).copy()
        all_reduce(total, comm=self.group, name="screening")
        return total.reshape(small.shape)

    def _combine(self, counts: NDArray[np.float64], candidates: Flags) -> Flags:
        """Replace the gradients with their robust aggregate; return a mask of the ranks used.

        Args:
            counts: Number of samples of each rank.
            candidates: Mask of the unquarantined ranks with samples; at least one must be set.
        """
        gradients, length = self.parameters.gradients, self.parameters.length
        local_count = counts[self.group.rank]
        # rescale from the global batch size to the local one, giving the local mean
        scale = counts.sum() / local_count if local_count else 0.0
        self._local[:length] = gradients[:length] * self._local.dtype.type(scale)
        self._local[length:] = 0
        all_to_all(self._local, self._all, comm=self.group, name="gradients")
        rows = self._all.reshape(self.group.size, self._columns)
        squares = self._total(squared_norms(rows))
        used = self.screening.usual_norms(squares, candidates)
        if not used.any():  # no gradient is finite: the cause is the loss or the loss scale
            used = candidates
        aggregate = self._aggregate(rows, counts, used)
        agree = self.screening.usual_directions(self._cosines(rows, aggregate, squares), used)
        if not agree.all() and agree.any() and (agree != used).any():
            used = agree
            aggregate = self._aggregate(rows, counts, used)
        self._share(aggregate)
        self._note(candidates, used)
        return used

    def _aggregate(self, rows: Array, counts: NDArray[np.float64], used: Flags) -> Array:
        """Aggregate the gradients of the ranks in `used`, and return this rank's slice."""
        indices = np.flatnonzero(used)
        most = self._aggregator.most_bad(len(indices))
        wanted = self.options.tolerate
        bad = most if wanted == AUTO else min(wanted, most)
        chosen = rows if len(indices) == len(rows) else rows[indices]
        return self._aggregator.combine(RankGradients(chosen, counts[indices], bad, self._total))

    def _cosines(
        self, rows: Any, aggregate: Any, squares: NDArray[np.float64]
    ) -> NDArray[np.float64]:
        """Return the cosine similarity of each rank's gradient to the aggregate."""
        sums = self._total(np.array([float(row @ aggregate) for row in (*rows, aggregate)]))
        with np.errstate(divide="ignore", invalid="ignore"):
            cosines: NDArray[np.float64] = sums[:-1] / np.sqrt(squares * sums[-1])
        return np.nan_to_num(cosines, nan=0.0, posinf=0.0, neginf=0.0)

    def _share(self, aggregate: Array) -> None:
        """All-gather the slices of the aggregate into the gradient buffer."""
        low = self.group.rank * self._columns
        self._local[low : low + self._columns] = aggregate
        all_gather(self._local, comm=self.group, name="gradients")
        length = self.parameters.length
        self.parameters.gradients[:length] = self._local[:length]
        self.sent += 2 * (self.group.size - 1) * self._columns * self._local.itemsize

    def _note(self, candidates: Flags, used: Flags) -> None:
        for rank in self.screening.note(candidates, used):
            self.quarantined.append(rank)
            if self.context.is_root:
                steps = self.options.quarantine
                logger.warning(
                    f"rank {rank} is in quarantine: its gradients have been outliers in {steps} "
                    "steps in a row, and are now ignored; check its data and its node"
                )

    # --- checkpoints ---
    def state(self) -> RunState:
        """Return the strategy's state, including the outlier history."""
        state = super().state()
        state.add("screening", self.screening.state())
        return state

    def load_state(self, state: RunState) -> None:
        super().load_state(state)
        self.screening.load_state(state.take_section("screening"))

    def report(self) -> dict[str, Any]:
        """Return the statistics, including each rank's excluded steps and the quarantined ranks."""
        report = super().report()
        excluded, quarantined = self.screening.excluded, self.screening.quarantined
        if excluded.any():
            report["excluded_steps"] = {int(r): int(excluded[r]) for r in np.flatnonzero(excluded)}
        if quarantined.any():
            report["quarantined_ranks"] = [int(rank) for rank in np.flatnonzero(quarantined)]
        return report


__all__ = ["Robust"]
