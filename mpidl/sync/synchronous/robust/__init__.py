"""Synchronous data-parallel SGD that outliers among the ranks do not steer."""

from __future__ import annotations

import math
from typing import Annotated, Any

import numpy as np
from msgspec import Meta
from numpy.typing import NDArray

from mpidl.backend import Array
from mpidl.collectives import all_gather, all_reduce, all_to_all
from mpidl.comm.context import Context
from mpidl.errors import ConfigError
from mpidl.log import logger
from mpidl.nn import FlatParameters
from mpidl.optim import RunState
from mpidl.options import OneOf, Section
from mpidl.sync.strategy import RunInfo, StepScalars
from mpidl.sync.synchronous.robust.aggregators import AGGREGATORS, RankGradients, squared_norms
from mpidl.sync.synchronous.strategy import SynchronousStrategy, Update

Flags = NDArray[np.bool_]
Values = NDArray[np.float64]
NORM_SPREAD, DIRECTION_SPREAD = 0.15, 0.05  # the least that is taken for usual
LATEST = 0.1  # weight of a step in the mean directions, which spread so much less:
STEADINESS = (LATEST / (2 - LATEST)) ** 0.5


def robust_scores(values: Values, least: float) -> Values:
    """Distances from the median in robust standard deviations (Iglewicz and Hoaglin, 1993).

    Args:
        values: (k,).
        least: The smallest standard deviation.
    """
    center = np.median(values)
    spread = 1.4826 * np.median(np.abs(values - center))
    scores: Values = (values - center) / max(float(spread), least)
    return scores


class Screening:
    """Remembers which ranks have been outliers; the same on all ranks.

    Args:
        ranks: How many there are.
        limit: Robust standard deviations that are usual; 0: nothing but NaN and infinity counts.
        patience: Steps in a row after which a rank is put in quarantine; 0: never.

    Attributes:
        in_a_row: (ranks,), steps in which each has been an outlier without a break.
        excluded: (ranks,), steps in which each has been left out.
        quarantined: (ranks,), whether it is left out for good.
        directions: (ranks,), mean cosine of the angle to the aggregate in the latest steps: small
            batches have noisy gradients, of which one alone does not tell who is wrong.
    """

    def __init__(self, ranks: int, limit: float, patience: int) -> None:
        self.limit = limit
        self.patience = patience
        self.in_a_row = np.zeros(ranks, np.int64)
        self.excluded = np.zeros(ranks, np.int64)
        self.quarantined = np.zeros(ranks, np.bool_)
        self.directions = np.zeros(ranks)

    def usual_norms(self, squares: Values, present: Flags) -> Flags:
        """Ranks whose gradient is finite and has the norm of an honest one.

        Args:
            squares: (ranks,), squared norms.
            present: (ranks,), those that have samples.
        """
        finite = present & np.isfinite(squares)
        if not self.limit or finite.sum() < 3:
            return finite
        logs = 0.5 * np.log(squares[finite] + 1e-300)
        usual = finite.copy()
        usual[finite] = np.abs(robust_scores(logs, NORM_SPREAD)) <= self.limit
        return usual

    def usual_directions(self, cosines: Values, present: Flags) -> Flags:
        """Ranks whose gradient does not point against the others, now or in the latest steps.

        Args:
            cosines: (ranks,), of the angle to the aggregate.
            present: (ranks,), those that it was made of.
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
        """Remember a step.

        Args:
            present: (ranks,), those that have samples.
            used: (ranks,), those whose gradients were used.

        Returns:
            Ranks that are in quarantine from now on. They stay fewer than half.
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
        """What a resumed run goes on from."""
        state = RunState()
        state.shared |= {
            "in_a_row": self.in_a_row.copy(),
            "excluded": self.excluded.copy(),
            "quarantined": self.quarantined.astype(np.int64),
            "directions": self.directions.copy(),
        }
        return state

    def load_state(self, state: RunState) -> None:
        """Go on from what `state` returned; with another number of ranks nothing is known."""
        directions = state.shared.pop("directions", None)
        if directions is not None and len(directions) == len(self.directions):
            self.directions[:] = np.asarray(directions)
        found = [state.shared.pop(n, None) for n in ("in_a_row", "excluded", "quarantined")]
        if all(array is not None and len(array) == len(self.in_a_row) for array in found):
            in_a_row, excluded, quarantined = (np.asarray(array) for array in found)
            self.in_a_row[:], self.excluded[:] = in_a_row, excluded
            self.quarantined[:] = quarantined != 0


AUTO = -1


class Robust(SynchronousStrategy):
    """Gradients of ranks that are outliers do not steer the model.

    Each rank gets some columns of the gradients of all ranks (an all-to-all), combines them, and
    shares the result (an all-gather): as many bytes as a ring all-reduce. In each step ranks are
    left out whose gradient is not finite, or has an unusual norm or direction.

    Attributes:
        screening: Who has been an outlier.
    """

    class Options(Section, frozen=True):
        """Options of robust.

        Attributes:
            aggregate: How gradients are combined: "mean" (of the ranks that are not outliers),
                "median", "trimmed_mean", "krum" or "geometric_median".
            tolerate: Ranks whose gradients may be arbitrary; -1: as many as the aggregate allows.
            screen: Robust standard deviations of norm and direction beyond which a rank is left
                out of a step; 0: only where its gradient is not finite.
            quarantine: Steps in a row as an outlier after which a rank is left out for good; 0:
                never.
        """

        aggregate: Annotated[str, OneOf(AGGREGATORS)] = "median"
        tolerate: Annotated[int, Meta(ge=AUTO, le=1 << 20)] = AUTO
        screen: Annotated[float, Meta(ge=0, le=1e6)] = 6.0
        quarantine: Annotated[int, Meta(ge=0, le=1 << 40)] = 20

    options: Options
    updates_in_step = True

    @classmethod
    def check(cls, options: Any, run: RunInfo) -> None:
        """Also refuse to tolerate more ranks than the aggregate can."""
        super().check(options, run)
        most = AGGREGATORS[options.aggregate].most_bad(run.ranks)
        if run.ranks and options.tolerate > most:
            raise ConfigError(
                f"{options.aggregate} of {run.ranks} rank(s) tolerates {most} bad one(s), not "
                f"{options.tolerate}",
                setting="sync.tolerate",
                remedy="use more ranks, tolerate fewer, or another aggregate",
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
        self._own: Array = make(self._columns * size, parameters.dtype)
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
        # a small last batch may lie on ranks in quarantine only
        used = self._combine(counts, candidates) if candidates.any() else candidates
        # what is said of the step is said of those that count
        known = StepScalars(*rows[used].sum(axis=0).tolist())
        sums.loss, sums.correct, sums.count = known.loss, known.correct, known.count
        sums.present = known.present
        if used.any() and math.isfinite(sums.loss):
            update()
        return sums

    def _gather(self, scalars: StepScalars) -> NDArray[np.float64]:
        """(ranks, scalars) of all ranks."""
        own = scalars.row(np.float64)
        found = np.zeros((self.group.size, own.size))
        found[self.group.rank] = own
        all_gather(found.reshape(-1), comm=self.group, name="scalars")
        return found

    def _total(self, small: NDArray[np.float64]) -> NDArray[np.float64]:
        found = np.ascontiguousarray(small, np.float64).reshape(-1).copy()
        all_reduce(found, comm=self.group, name="screening")
        return found.reshape(small.shape)

    def _combine(self, counts: NDArray[np.float64], candidates: Flags) -> Flags:
        """Replace the gradients by their aggregate.

        Args:
            counts: (ranks,), samples of each.
            candidates: (ranks,), which have samples and are not in quarantine; not none.

        Returns:
            (ranks,), which were used.
        """
        gradients, length = self.parameters.gradients, self.parameters.length
        own = counts[self.group.rank]
        # a sum over this rank's samples divided by those of all ranks becomes their mean
        scale = counts.sum() / own if own else 0.0
        self._own[:length] = gradients[:length] * self._own.dtype.type(scale)
        self._own[length:] = 0
        all_to_all(self._own, self._all, comm=self.group, name="gradients")
        rows = self._all.reshape(self.group.size, self._columns)
        squares = self._total(squared_norms(rows))
        used = self.screening.usual_norms(squares, candidates)
        if not used.any():  # nobody's is finite: the loss, or its scale, is to blame
            used = candidates
        found = self._aggregate(rows, counts, used)
        agree = self.screening.usual_directions(self._cosines(rows, found, squares), used)
        if not agree.all() and agree.any() and (agree != used).any():
            used = agree
            found = self._aggregate(rows, counts, used)
        self._share(found)
        self._note(candidates, used)
        return used

    def _aggregate(self, rows: Array, counts: NDArray[np.float64], used: Flags) -> Array:
        """This rank's columns of the aggregate of some ranks."""
        indices = np.flatnonzero(used)
        most = self._aggregator.most_bad(len(indices))
        wanted = self.options.tolerate
        bad = most if wanted == AUTO else min(wanted, most)
        chosen = rows if len(indices) == len(rows) else rows[indices]
        return self._aggregator.combine(RankGradients(chosen, counts[indices], bad, self._total))

    def _cosines(self, rows: Any, found: Any, squares: NDArray[np.float64]) -> NDArray[np.float64]:
        """(ranks,), of the angle between each rank's gradient and the aggregate."""
        sums = self._total(np.array([float(row @ found) for row in (*rows, found)]))
        with np.errstate(divide="ignore", invalid="ignore"):
            cosines: NDArray[np.float64] = sums[:-1] / np.sqrt(squares * sums[-1])
        return np.nan_to_num(cosines, nan=0.0, posinf=0.0, neginf=0.0)

    def _share(self, found: Array) -> None:
        """Give all ranks all columns of the aggregate."""
        low = self.group.rank * self._columns
        self._own[low : low + self._columns] = found
        all_gather(self._own, comm=self.group, name="gradients")
        length = self.parameters.length
        self.parameters.gradients[:length] = self._own[:length]
        self.sent += 2 * (self.group.size - 1) * self._columns * self._own.itemsize

    def _note(self, candidates: Flags, used: Flags) -> None:
        for rank in self.screening.note(candidates, used):
            self.quarantined.append(rank)
            if self.context.is_root:
                steps = self.options.quarantine
                logger.warning(
                    f"rank {rank} is in quarantine: its gradients have been outliers in {steps} "
                    "steps in a row, and do not count any more; look at its data and its node"
                )

    # --- checkpoints ---
    def state(self) -> RunState:
        """Also who has been an outlier."""
        state = super().state()
        state.add("screening", self.screening.state())
        return state

    def load_state(self, state: RunState) -> None:
        super().load_state(state)
        self.screening.load_state(state.take_section("screening"))

    def report(self) -> dict[str, Any]:
        """Also the steps in which ranks were left out, and who is in quarantine."""
        found = super().report()
        excluded, quarantined = self.screening.excluded, self.screening.quarantined
        if excluded.any():
            found["excluded_steps"] = {int(r): int(excluded[r]) for r in np.flatnonzero(excluded)}
        if quarantined.any():
            found["quarantined_ranks"] = [int(rank) for rank in np.flatnonzero(quarantined)]
        return found


__all__ = ["Robust"]
