"""Finds the bounds and fixed sums that a sample of the labels suggests."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np

from mpidl.data.schema.decades import NEGLIGIBLE, is_only_round_off
from mpidl.task.log_scale import Doubles

NATURAL_BOUNDS = (0.0, 1.0)
ROUND_OFF = 1e-6  # relative to a target's range, or to the magnitude of a sum's terms
SUM_ROUND_OFF = 1e-5  # text files often have six digits, and each term adds its error
NEAR = 1e-3  # of the range
PRESSING = 0.01  # fraction of the rows that must be near a bound
MIN_FRACTION = 0.1  # that the largest value must exceed, to suggest an upper bound of 1
MIN_ROWS = 30
MAX_SUMMED = 256  # channels among which sums are searched


@dataclass(frozen=True)
class BoundCandidate:
    """A natural bound that the labels of some channels keep.

    Attributes:
        name: The name of these channels.
        slack: How far round-off may take a label beyond the bound.
        is_pressed: Whether enough labels are close to the bound to show that it is a limit.
    """

    name: str
    side: Literal["min", "max"]
    value: float
    slack: float
    is_pressed: bool

    def holds(self, values: Doubles) -> bool:
        """Return whether no value lies beyond the bound by more than round-off."""
        excess = self.value - values if self.side == "min" else values - self.value
        return not (excess > self.slack).any()


@dataclass(frozen=True)
class SumCandidate:
    """Channels whose labels add up to `total`, within `slack`."""

    channels: tuple[int, ...]
    total: float
    slack: float

    def holds(self, rows: Doubles) -> bool:
        """Return whether all complete rows (n, channels) have the total."""
        return not (abs(rows[:, self.channels].sum(axis=1) - self.total) > self.slack).any()


def find_natural_bounds(name: str, values: Doubles) -> Iterator[BoundCandidate]:
    """Yield the tightest natural bound on each side of a target's values, if there is one."""
    values = values[np.isfinite(values)]
    if len(values) < MIN_ROWS:
        return
    if is_only_round_off(values):
        yield BoundCandidate(name, "min", 0.0, NEGLIGIBLE, is_pressed=True)
        yield BoundCandidate(name, "max", 0.0, NEGLIGIBLE, is_pressed=True)
        return
    width = float(np.ptp(values))
    sides: dict[Literal["min", "max"], Sequence[float]] = {
        "min": NATURAL_BOUNDS[::-1],
        "max": NATURAL_BOUNDS,
    }
    for side, bounds in sides.items():
        for bound in bounds:
            is_pressed = np.mean(abs(values - bound) <= NEAR * width) >= PRESSING
            slack = ROUND_OFF * max(width, bound)
            candidate = BoundCandidate(name, side, bound, slack, bool(is_pressed))
            # A temperature is above 1 too, and a viscosity below it, but neither is a fraction.
            may_be_fraction = values.min() >= -slack and values.max() > MIN_FRACTION
            is_plausible = bound == 0 or (side == "max" and may_be_fraction)
            if (is_pressed or is_plausible) and candidate.holds(values):
                yield candidate
                break


def find_sums(names: Sequence[str], rows: Doubles) -> list[SumCandidate]:
    """Return disjoint groups of channels whose sums are constant to round-off."""
    rows = rows[np.isfinite(rows).all(axis=1)]
    if not 1 < len(names) <= MAX_SUMMED or len(rows) < max(MIN_ROWS, 4 * len(names)):
        return []
    sums: list[SumCandidate] = []
    # Conserved elements add further linear relations, which can hide a group, so names come first.
    families = defaultdict(list)
    for channel, name in enumerate(names):
        families[re.sub(r"[\W_][^_]*$", "", name)].append(channel)
    for channels in families.values():
        if candidate := _test_sum(rows, channels):
            sums.append(candidate)
    taken = {channel for candidate in sums for channel in candidate.channels}
    others = [channel for channel in range(len(names)) if channel not in taken]
    for channels in _group_by_relations(rows, others):
        unused = [channel for channel in others if channel not in {*taken, *channels}]
        if candidate := _test_sum(rows, _add_small_terms(rows, channels, unused)):
            sums.append(candidate)
            taken.update(candidate.channels)
    return sums


def _test_sum(rows: Doubles, channels: Sequence[int]) -> SumCandidate | None:
    terms = rows[:, channels]
    slack = SUM_ROUND_OFF * float(abs(terms).sum(axis=1).max())
    if np.count_nonzero(terms.std(axis=0) > 100 * slack) < 2:
        return None  # the terms are nearly constant themselves, so nothing cancels
    totals = terms.sum(axis=1)
    middle, scatter = float(np.median(totals)), float(np.ptp(totals))
    short = [0.0, *(float(f"{middle:.{digits}g}") for digits in range(1, 18))]
    total = next(value for value in short if abs(value - middle) <= scatter)
    candidate = SumCandidate(tuple(sorted(channels)), total, slack)
    return candidate if candidate.holds(rows) else None


def _group_by_relations(rows: Doubles, channels: Sequence[int]) -> Iterator[list[int]]:
    """Yield the channels that linear relations connect, which are the null space of the rows."""
    varying = [n for n in channels if rows[:, n].std() > 100 * ROUND_OFF * abs(rows[:, n]).max()]
    if len(varying) < 2:
        return
    centered = rows[:, varying] - rows[:, varying].mean(axis=0)
    _, sizes, directions = np.linalg.svd(centered / np.sqrt(len(rows)), full_matrices=False)
    magnitudes = abs(directions) @ abs(rows[:, varying]).max(axis=0)
    relations = directions[sizes < SUM_ROUND_OFF * magnitudes]
    projector = relations.T @ relations
    # The relation nearest to "all coefficients are 1" has only ones and zeros if it is a sum.
    unvisited = set(np.flatnonzero(projector.sum(axis=1) > 0.5).tolist())
    while unvisited:
        group = [min(unvisited)]
        for member in group:
            unvisited.discard(member)
            linked = [n for n in sorted(unvisited) if abs(projector[member, n]) > 1e-3]
            unvisited.difference_update(linked)
            group += linked
        yield [varying[member] for member in group]


def _add_small_terms(rows: Doubles, channels: Sequence[int], others: Sequence[int]) -> list[int]:
    """Add the channels that make the sum more constant, such as trace species."""
    group = list(channels)
    totals = rows[:, group].sum(axis=1)
    for channel in sorted(others, key=lambda channel: -rows[:, channel].std()):
        extended = totals + rows[:, channel]
        if extended.std() < 0.9 * totals.std():
            group.append(channel)
            totals = extended
    return group
