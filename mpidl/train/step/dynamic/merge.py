"""Combines the changes that the forward passes of different ranks have made to a parameter."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.nn.usage import ATOL, RTOL, ParameterChange

Reduce = Callable[[NDArray[Any], str], None]  # all-reduces a host array in place with an operation
_NOBODY = np.iinfo(np.int32).max


def merge_change(change: ParameterChange, target: NDArray[Any], rank: int, reduce: Reduce) -> bool:
    """Give each element the value of the lowest rank that has changed it. Collective.

    The result equals that of one process if ranks change different elements, or the same elements
    in the same way, as max-norm constraints do.

    Args:
        change: The parameter on this rank.
        target: Flat values of the parameter; the changed elements are overwritten.
        rank: A number that is unique among the ranks.
        reduce: All-reduce over the ranks.

    Returns:
        Whether the result is exact: no rank has written or used a different value.
    """
    owners = np.where(change.changed, rank, _NOBODY).astype(np.int32)
    reduce(owners, "min")
    indices = np.flatnonzero(owners != _NOBODY)
    local = change.values[indices]
    merged = np.where(owners[indices] == rank, local, 0).astype(target.dtype)
    reduce(merged, "sum")
    target[indices] = merged
    differs = ~np.isclose(local, merged, RTOL, ATOL, equal_nan=True)
    conflict = np.array([np.any(differs & (change.changed | change.relied_on)[indices])], np.int32)
    reduce(conflict, "max")
    return not conflict[0]
