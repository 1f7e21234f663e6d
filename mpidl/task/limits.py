"""The physical limits of `task.limits`: bounds of targets, and groups with a fixed sum.

They are the last stage of a prediction, in the data's units. The training loss does not see them,
so that a network never stalls at a bound, and noisy labels may lie beyond one.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache

import msgspec
import numpy as np
from numpy.typing import DTypeLike, NDArray

from mpidl.comm.transport import array_module
from mpidl.task.log_scale import Doubles

LIMITS = "task.limits"
MAX_TERMS = 4  # of a sum in a message


class Limit(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """An entry of the setting: the bounds of each of some targets, and the sum of them all."""

    min: float | None = None
    max: float | None = None
    sum: float | None = None

    def __post_init__(self) -> None:
        if any(n is not None and not math.isfinite(n) for n in (self.min, self.max, self.sum)):
            raise ValueError("min, max and sum must be finite")


class FixedSum(msgspec.Struct, frozen=True):
    """Target channels that add up to `total` at each point.

    What their predictions lack is added to them in proportion to the variance of their errors,
    which is `variance + growth * prediction**2`. A trace species therefore keeps its precision.

    Attributes:
        variance: Positive, for each of `channels`.
        growth: 0 unless the channel has a logarithmic scale.
        reach: No member gets a larger magnitude, which would overflow or swamp the others.
    """

    channels: tuple[int, ...]
    total: float
    variance: tuple[float, ...]
    growth: tuple[float, ...]
    reach: float


class TargetLimits(msgspec.Struct, frozen=True):
    """The stored limits of a model.

    Attributes:
        lower: The bound of each target channel, or one for all; None if there is no such bound.
        sums: No channel is in two of them, and each total can be reached within the bounds.
        names: The name of each entry of `lower`.
    """

    lower: tuple[float | None, ...]
    upper: tuple[float | None, ...]
    sums: tuple[FixedSum, ...] = ()
    names: tuple[str, ...] = ()

    @property
    def bounds(self) -> tuple[Doubles, Doubles]:
        """`lower` and `upper`, with infinities in place of None."""
        lower = [-np.inf if bound is None else bound for bound in self.lower]
        upper = [np.inf if bound is None else bound for bound in self.upper]
        return np.array(lower, np.float64), np.array(upper, np.float64)

    def equals(self, other: TargetLimits) -> bool:
        """Return whether both allow the same predictions."""
        ours, theirs = (
            (each.lower, each.upper, [(group.channels, group.total) for group in each.sums])
            for each in (self, other)
        )
        return ours == theirs

    def _describe_bounds(self, channel: int) -> str:
        return describe_bounds(self.names[channel], self.lower[channel], self.upper[channel])

    def describe_sum(self, group: FixedSum) -> str:
        """Return one of `sums` as an equation."""
        return describe_sum([self.names[channel] for channel in group.channels], group.total)

    def describe(self) -> list[str]:
        """Return each sum and each bounded target as a formula."""
        bounds = filter(None, map(self._describe_bounds, range(len(self.names))))
        return [*map(self.describe_sum, self.sums), *dict.fromkeys(bounds)]

    def describe_counts(self, counts: Doubles) -> dict[str, dict[str, int]]:
        """Name the result of `count_beyond`, and omit the limits that all labels keep."""
        bounds = map(self._describe_bounds, range(len(self.names)))
        totals: dict[str, Doubles] = {}
        for text, pair in zip(
            [*bounds, *map(self.describe_sum, self.sums)], counts.T, strict=False
        ):
            totals[text] = totals.get(text, 0) + pair
        return {
            text: {"beyond": int(beyond), "labels": int(labels)}
            for text, (beyond, labels) in totals.items()
            if beyond
        }

    @lru_cache(maxsize=16)  # noqa: B019 (it is read for every batch)
    def make_projection(self, dtype: DTypeLike) -> LimitProjection:
        """Return the projection whose results keep the bounds after rounding to `dtype`."""
        lower, upper = self.bounds
        # A bound such as 0.1 is no float32, so its neighbor on the inside takes its place.
        inner_lower, inner_upper = _round_up(lower, dtype), -_round_up(-upper, dtype)
        has_room = inner_lower <= inner_upper
        lower = np.where(has_room, inner_lower, lower)
        upper = np.where(has_room, inner_upper, upper)
        # These bounds keep the terms of a sum moderate, however far a network extrapolates.
        for group in self.sums:
            members = list(group.channels)
            lows, highs = np.clip([[-group.reach], [group.reach]], lower[members], upper[members])
            for index, channel in enumerate(members):
                lower[channel] = max(lows[index], group.total - np.delete(highs, index).sum())
                upper[channel] = min(highs[index], group.total - np.delete(lows, index).sum())
        return LimitProjection(lower, upper, self.sums)


def describe_bounds(name: str, low: float | None, high: float | None) -> str:
    """Return an inequality such as "0 <= albedo <= 1", or "" if there is no bound."""
    if low is None:
        return "" if high is None else f"{name} <= {high:g}"
    if low == high:
        return f"{name} = {low:g}"
    return f"{name} >= {low:g}" if high is None else f"{low:g} <= {name} <= {high:g}"


def describe_sum(names: Sequence[str], total: float) -> str:
    """Return an equation such as "a + b + ... + z = 1"."""
    terms = list(dict.fromkeys(names))
    if len(terms) > MAX_TERMS:
        terms[MAX_TERMS - 2 : -1] = ["..."]
    summed = " + ".join(terms) if len(terms) > 1 else f"sum({terms[0]})"
    return f"{summed} = {total:g}"


@np.errstate(over="ignore")
def _round_up(values: Doubles, dtype: DTypeLike) -> Doubles:
    rounded = values.astype(dtype)
    above = np.nextafter(rounded, rounded.dtype.type(np.inf))
    return np.asarray(np.where(rounded < values, above, rounded), np.float64)


@dataclass(frozen=True)
class LimitProjection:
    """Moves float64 predictions (..., channels) to the nearest ones within their limits.

    It first clips all channels. Each member c of a sum then becomes clip(c + shift * weight), with
    the one shift for which the members add up to the total.

    Attributes:
        lower: (channels,), possibly -inf.
        upper: (channels,), possibly inf.
    """

    lower: Doubles
    upper: Doubles
    sums: tuple[FixedSum, ...]

    def apply(self, values: Doubles) -> Doubles:
        """Return the limited values of a host or device array. NaN stays NaN."""
        xp = array_module(values)
        lower, upper = xp.asarray(self.lower), xp.asarray(self.upper)
        limited: Doubles = xp.minimum(xp.maximum(values, lower), upper)
        for group in self.sums:
            members = list(group.channels)
            clipped = limited[..., members]
            weights, shift, _ = self._find_shift(group, clipped)
            moved = clipped + shift * weights
            limited[..., members] = xp.minimum(xp.maximum(moved, lower[members]), upper[members])
        return limited

    def _find_shift(
        self, group: FixedSum, clipped: Doubles
    ) -> tuple[Doubles, Doubles, NDArray[np.bool_]]:
        """Return the members' weights, the shift (..., 1), and which members reach no bound."""
        xp = array_module(clipped)
        members = list(group.channels)
        weights = xp.asarray(group.variance) + xp.asarray(group.growth) * clipped * clipped
        deficit = group.total - clipped.sum(axis=-1, keepdims=True)
        rises = deficit >= 0
        lower, upper = xp.asarray(self.lower[members]), xp.asarray(self.upper[members])
        room = xp.where(rises, upper - clipped, clipped - lower)
        # A member that runs out of room leaves the rest of its share to the others. The size of
        # the shift only grows, so each round stops a further member or is the last.
        size = xp.zeros_like(deficit)
        is_free = room > 0
        for _ in members:
            free_weight = xp.where(is_free, weights, 0.0).sum(axis=-1, keepdims=True)
            rest = abs(deficit) - xp.where(is_free, 0.0, room).sum(axis=-1, keepdims=True)
            size = xp.maximum(size, rest / xp.where(free_weight > 0, free_weight, np.inf))
            was_free, is_free = is_free, room > size * weights
            if (was_free == is_free).all():
                break
        return weights, xp.where(rises, size, -size), is_free

    def pull(self, values: NDArray[np.floating], gradient: NDArray[np.floating]) -> Doubles:
        """Return the gradient with respect to `values`, given that of `apply(values)`."""
        pulled = np.array(gradient, np.float64)
        limited = np.clip(values, self.lower, self.upper)
        for group in self.sums:
            members = list(group.channels)
            clipped = limited[..., members]
            weights, shift, is_free = self._find_shift(group, clipped)
            shares = np.where(is_free, weights, 0.0)
            total = shares.sum(axis=-1, keepdims=True)
            shares /= np.where(total > 0, total, 1.0)
            outer = pulled[..., members]
            centered = outer - (shares * outer).sum(axis=-1, keepdims=True)
            slopes = 1 + 2 * shift * np.array(group.growth) * clipped
            pulled[..., members] = np.where(is_free, centered * slopes, 0.0)
        return np.where((values > self.lower) & (values < self.upper), pulled, 0.0)
