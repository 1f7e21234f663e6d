"""Tracks the progress of `State.loop`, and lets the ranks agree on when to commit and stop."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from enum import IntEnum
from itertools import islice
from operator import length_hint
from typing import Any, TypeVar

from torch.utils.data import DataLoader

from mpidl.comm import objects
from mpidl.comm.context import Context
from mpidl.errors import CheckpointError, ConfigError
from mpidl.fleet.stopping import stops
from mpidl.launch.steps import StepCounter
from mpidl.torch.resume.interval import CommitInterval
from mpidl.torch.resume.variables import LoopVariables

T = TypeVar("T")
_WHERE = "State.loop"


class LoopAction(IntEnum):
    """What to do between two steps. The largest value of any rank applies to all."""

    CONTINUE = 0
    COMMIT = 1
    STOP = 2
    ACCUMULATING = 3  # no optimizer has stepped since the previous batch
    LEAVE = 4  # the loop has ended on a rank


class ResumableLoop:
    """The outermost loop of a script.

    Attributes:
        steps: Number of optimizer steps, including those before a restart.
        is_in_item: Whether the body of the loop is running.
        iterations: Number of calls of `State.iterate` in the current item.
        is_left: Whether the body was left by `break` or by an exception.
        has_break: Whether the loop was left by `break` or `return`, in this job.
    """

    def __init__(
        self, variables: LoopVariables, minutes: float, steps: int, *, has_optimizer: bool
    ) -> None:
        self.variables = variables
        self._interval = CommitInterval(minutes, steps)
        self._has_optimizer = has_optimizer
        self._has_stepped = False  # since the ranks last agreed
        self._finished = self.steps = self.iterations = 0
        self._first: Any = None  # the first item, if it is an integer
        self._extent: list[int] = []  # the end and step of a range, or the number of other items
        self._left_extent: list[int] | None = None  # the extent of a loop that has been left
        self.is_in_item = self.is_left = self.has_break = False
        self.note_commit()

    def capture(self) -> dict[str, Any]:
        """Return the progress and the variables."""
        progress = {"finished": self._finished, "first": self._first, "steps": self.steps}
        if self.is_over or (self.is_left and not (stops.requested or stops.agreed)):
            progress["left_extent"] = self._extent
        return progress | {"variables": self.variables.capture()}

    def restore(self, saved: dict[str, Any]) -> None:
        """Restore the result of `capture`."""
        self._finished, self._first, self.steps = saved["finished"], saved["first"], saved["steps"]
        self._left_extent = saved.get("left_extent")
        self.variables.assign(saved["variables"])
        self.note_commit()

    @property
    def is_over(self) -> bool:
        """Return whether an earlier job has left this loop, and its items are the same."""
        return self._left_extent == self._extent

    def note_commit(self) -> None:
        """Start the interval until the next periodic commit."""
        self._interval.restart(self.steps)

    def remaining(self, items: Iterable[T]) -> Iterable[T]:
        """Return the items that are not finished."""
        if isinstance(items, DataLoader):
            remedy = "write for epoch in state.loop(range(1)): for batch in state.iterate(loader)"
            raise ConfigError("cannot loop over a DataLoader", where=_WHERE, remedy=remedy)
        self._extent = (
            [items.stop, items.step] if isinstance(items, range) else [length_hint(items)]
        )
        if self.is_over:
            return ()
        if isinstance(items, range):  # the script's own resume code may have moved its start
            self._first = items.start if self._first is None else self._first
            return range(self._first, items.stop, items.step)[self._finished :]  # type: ignore[return-value]
        return islice(self._with_same_start(items), self._finished, None)

    def _with_same_start(self, items: Iterable[T]) -> Iterator[T]:
        for index, item in enumerate(items):
            if index == 0 and type(item) is int:
                if self._first not in (None, item):
                    raise CheckpointError(
                        f"the loop must begin with {self._first} as before, but begins with {item}",
                        where=_WHERE,
                        remedy="pass all items, also the finished ones, or pass a range",
                    )
                self._first = item
            yield item

    def run(
        self,
        items: Iterable[T],
        before_item: Callable[[], None],
        after_item: Callable[[bool], None],
    ) -> Iterator[T]:
        """Yield the items, and after each call `after_item` with whether it was the last."""
        counter = StepCounter(self._count_step)
        start = self._finished
        try:
            for item in items:
                if self._finished > start:
                    after_item(False)
                before_item()
                self.is_in_item, self.iterations = True, 0
                try:
                    yield item
                except GeneratorExit:
                    self.is_left = True
                    raise
                finally:
                    self.is_in_item, self._finished = False, self._finished + 1
            if self._finished > start:
                after_item(True)
        finally:
            counter.close()

    def _count_step(self, optimizer: Any) -> None:
        self.steps += 1
        self._has_optimizer = self._has_stepped = True

    def agree(self, context: Context, *, is_due: bool = False) -> LoopAction:
        """Return what all ranks do now. Collective on the host; it does not wait for the GPU."""
        action, has_stepped, self._has_stepped = LoopAction.CONTINUE, self._has_stepped, False
        if not self._has_optimizer:
            self.steps += 1
        if self._has_optimizer and self.is_in_item and not has_stepped:
            action = LoopAction.ACCUMULATING
        elif stops.requested or stops.agreed:
            action = LoopAction.STOP
        elif is_due or self._interval.has_passed(self.steps):
            action = LoopAction.COMMIT
        if context.size == 1:
            return action
        action = LoopAction(int(objects.largest(context.comm, action)))
        if action == LoopAction.LEAVE:
            raise ConfigError(
                "another rank has left the loop, but this rank continues",
                where=_WHERE,
                remedy="let all ranks break in the same item, for example on an averaged loss",
            )
        return action

    def leave(self, context: Context) -> None:
        """Make the ranks that continue raise an error, instead of waiting for this one."""
        if context.size > 1:
            objects.largest(context.comm, LoopAction.LEAVE)
