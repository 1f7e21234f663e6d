"""Tracks the progress of `State.loop`, and lets the ranks agree on when to commit and stop."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from enum import IntEnum
from itertools import islice
from typing import Any, TypeVar

from torch.utils.data import DataLoader

from mpidl.comm import objects
from mpidl.comm.context import Context
from mpidl.errors import CheckpointError, ConfigError
from mpidl.fleet.stopping import stops
from mpidl.launch.steps import StepCounter
from mpidl.log import logger
from mpidl.torch.resume.group import is_first_rank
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


class ResumableLoop:
    """The outermost loop of a script.

    Attributes:
        steps: Number of optimizer steps, including those before a restart.
        is_in_item: Whether the body of the loop is running.
        iterations: Number of calls of `State.iterate` in the current item.
        is_left: Whether the body was left by `break` or by an exception.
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
        self._was_left = False  # before the restored commit
        self.is_in_item = self.is_left = False
        self.note_commit()

    def capture(self) -> dict[str, Any]:
        """Return the progress and the variables."""
        progress = {"finished": self._finished, "first": self._first, "steps": self.steps}
        if self.is_left:
            progress["is_left"] = True
        return progress | {"variables": self.variables.capture()}

    def restore(self, saved: dict[str, Any]) -> None:
        """Restore the result of `capture`."""
        self._finished, self._first, self.steps = saved["finished"], saved["first"], saved["steps"]
        self._was_left = saved.get("is_left", False)
        self.variables.assign(saved["variables"])
        self.note_commit()

    def note_commit(self) -> None:
        """Start the interval until the next periodic commit."""
        self._interval.restart(self.steps)

    def remaining(self, items: Iterable[T]) -> Iterable[T]:
        """Return the items that are not finished."""
        if isinstance(items, DataLoader):
            remedy = "write for epoch in state.loop(range(1)): for batch in state.iterate(loader)"
            raise ConfigError("cannot loop over a DataLoader", where=_WHERE, remedy=remedy)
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

    def run(self, items: Iterable[T], after_item: Callable[[bool], None]) -> Iterator[T]:
        """Yield the items, and after each call `after_item` with whether it was the last."""
        counter = StepCounter(self._count_step)
        start = self._finished
        try:
            for item in items:
                if self._finished > start:
                    after_item(False)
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
        if self._was_left and is_first_rank():
            logger.warning(
                "an earlier job has left state.loop with break, but this one continues to train\n"
                "  what to do: to keep an early stop, set a flag before the break, list it in "
                "variables=, and begin the loop's body with `if flag: break`"
            )
        self._was_left = False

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
        return LoopAction(int(objects.largest(context.comm, action)))
