"""The small collectives of a custom step: agreement on what its code does next, and exact sums."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import IntEnum
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from mpidl.collectives import Group, all_reduce
from mpidl.comm.context import Context
from mpidl.errors import ConfigError

T = TypeVar("T")
_NEUTRAL = -(2**31)


class PassEvent(IntEnum):
    """Where the forward passes of a rank have arrived."""

    BATCH_NORM = 0
    GATHER = 1
    RETURN = 2


class PeerFailure(BaseException):
    """Another rank has failed. Not an `Exception`, because it passes through the user's code."""


def diverged(first: tuple[int, int], second: tuple[int, int], where: str) -> ConfigError:
    """Return the error for two micro-batches with different events or numbers of loss terms."""
    if first[0] == second[0]:
        what = (
            "the loss must have the same number of terms in every micro-batch of a step, but has "
            f"{first[1]} in one and {second[1]} in another"
        )
        remedy = "return (0, 0) for a term that a micro-batch lacks"
    else:
        actions = "runs a batch norm", "calls step.gather", "returns"
        what = (
            "all micro-batches of a step must make the same sequence of collective calls, but one "
            f"{actions[first[0]]} when another {actions[second[0]]}"
        )
        remedy = "make these calls regardless of the samples; a gathered tensor may have no rows"
    return ConfigError(what, where=where, setting="model.name", remedy=remedy)


class BatchPeers:
    """Connects the ranks that share a global batch.

    Args:
        context: These ranks; None if this rank has the whole batch.
        exact: Sum along one binary tree, so that the bits do not depend on the number of ranks.
        before: Called before each collective.

    Attributes:
        is_expected: The other ranks will call `agree` next, so `fail` can reach them.
    """

    def __init__(
        self,
        context: Context | None = None,
        *,
        exact: bool = False,
        before: Callable[[], None] = lambda: None,
    ) -> None:
        self._before = before
        self._context = context if context is not None and context.size > 1 else None
        self._group = Group(self._context.comm, name="custom step") if self._context else None
        self._exact = exact
        self.is_expected = False

    @property
    def is_shared(self) -> bool:
        """Return whether there are other ranks."""
        return self._context is not None

    def agree(self, state: tuple[int, int] | None, where: str) -> tuple[int, int]:
        """Compare the event and the number of loss terms with those of the other ranks.

        Args:
            state: None on a rank without samples, which follows the others.

        Raises:
            PeerFailure: Another rank has called `fail`.
            ConfigError: The ranks differ; on all ranks.
        """
        if self._group is None:
            return state or (PassEvent.RETURN, 1)
        row = [_NEUTRAL] * 4 if state is None else [*state, -state[0], -state[1]]
        failed, *extremes = self._maximum([0, *row])
        highest, lowest = (extremes[0], extremes[1]), (-extremes[2], -extremes[3])
        if failed or highest != lowest:
            self.is_expected = False
            raise PeerFailure if failed else diverged(lowest, highest, where).replace(agreed=True)
        return highest

    def fail(self) -> None:
        """Make the other ranks give up the step, if they are still in its forward passes."""
        if self.is_expected and self._group is not None:
            self._maximum([1, *[_NEUTRAL] * 4])
        self.is_expected = False

    def _maximum(self, values: list[int]) -> list[int]:
        row = np.array(values, np.int64)
        self._before()
        all_reduce(row, comm=self._group, op="max", name="progress of the step")
        return list(row.tolist())

    def collect(self, items: list[T], kind: Any) -> tuple[list[T], int]:
        """Return the items of all ranks in rank order, and the index of this rank's first item."""
        if self._context is None:
            return items, 0
        self._before()
        lists = self._context.allgather_object(items, list[kind])
        return [item for part in lists for item in part], sum(map(len, lists[: self._context.rank]))

    def sum(self, rows: Sequence[NDArray[Any]]) -> NDArray[Any]:
        """Sum one flat array for each micro-batch of each rank, in the order of the gradients."""
        while len(rows) > 1:
            rows = [a + b for a, b in zip(rows[::2], rows[1::2], strict=True)]
        total = rows[0]
        if self._group is not None and total.size:
            total = total.copy()
            self._before()
            all_reduce(total, comm=self._group, exact=self._exact, name="sums of the step")
        return total
