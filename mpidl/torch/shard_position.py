"""Decides at which batch each iteration over `Shards` begins.

A program does not only run whole loops. It also takes a single batch to see its shapes, which is a
*look*, and it leaves loops with `break`. The position that it leaves behind is in one of four
states, the members of `PositionState`. This shuffled dataset has three batches per epoch:

    >>> position = ShardPosition(steps=3, shuffle=True)
    >>> def take(count):  # as in list(islice(shards, count))
    ...     position.begin_iteration()
    ...     batches = [position.advance()]
    ...     while len(batches) < count:
    ...         position.confirm(batches[-1])
    ...         batches.append(position.advance())
    ...     return batches, position.state.name
    >>> take(1)  # a look at batch 1 of epoch 0
    ([(0, 1)], 'LOOKED_AT')
    >>> take(2)  # the look has taken nothing from this loop, which ends with a break
    ([(0, 1), (0, 2)], 'IN_EPOCH')
    >>> take(1)  # the epoch continues
    ([(0, 3)], 'EXHAUSTED')
    >>> take(3)
    ([(1, 1), (1, 2), (1, 3)], 'EXHAUSTED')

Without shuffling, an iteration after a look or a `break` begins at the epoch's first batch.
"""

from __future__ import annotations

from enum import Enum, auto

Place = tuple[int, int]  # an epoch, and the number of its batches that were yielded


class PositionState(Enum):
    """How the position came about."""

    PLACED = auto()  # it was set, restored or moved to a new epoch; an iteration begins there
    LOOKED_AT = auto()  # no iteration has asked for a second batch of this epoch
    IN_EPOCH = auto()  # a loop is running, or was left with `break`
    EXHAUSTED = auto()  # the epoch's last batch was yielded


class ShardPosition:
    """The position of the next batch.

    Args:
        steps: The number of batches per epoch.

    Attributes:
        step: The number of batches of `epoch` before the next one.
        iteration: Identifies the iteration that may move the position. A nested one replaces it.
    """

    def __init__(self, steps: int, *, shuffle: bool) -> None:
        self.steps = steps
        self.epoch = 0
        self.step = 0
        self.iteration = 0
        self._shuffle = shuffle
        self._reached: Place | None = None  # where an iteration has left the position
        # For each epoch in which a look can still be undone, the step at which it begins
        self._first_steps = {0: 0}
        self._has_undone_look = False  # since a loop last asked for a second batch

    @property
    def state(self) -> PositionState:
        """The state that the last operation has left."""
        if self._reached != (self.epoch, self.step):
            return PositionState.PLACED
        if self.step >= self.steps:
            return PositionState.EXHAUSTED
        return (
            PositionState.LOOKED_AT if self.epoch in self._first_steps else PositionState.IN_EPOCH
        )

    def begin_iteration(self) -> int:
        """Move to the first batch of a new iteration, and return the iteration's number."""
        self.iteration += 1
        match self.state:
            case PositionState.EXHAUSTED:
                self.end_exhausted_epoch()
            case PositionState.LOOKED_AT | PositionState.IN_EPOCH if not self._shuffle:
                self.step = 0
            case PositionState.LOOKED_AT:
                if self._has_undone_look:  # each `next(iter(shards))` of a loop needs other samples
                    self.epoch += 1
                    self._first_steps = {self.epoch: 0}
                self.step = self._first_steps[self.epoch]
                self._has_undone_look = True
        return self.iteration

    def advance(self) -> Place:
        """Count the batch that is about to be yielded, and return the new position."""
        self.step += 1
        self._reached = (self.epoch, self.step)
        return self._reached

    def confirm(self, place: Place) -> None:
        """Record that an iteration asks for the batch after `place`, so that it is no look."""
        self._first_steps.pop(place[0], None)
        self._has_undone_look = False

    def return_to(self, place: Place) -> bool:
        """Continue a loop within which another one has run. Return whether it has batches left."""
        epoch, step = place
        self.iteration += 1
        self._reached = None
        if step < self.steps:
            self.epoch, self.step = place
        elif self.epoch == epoch + 1:
            self.step = 0  # the inner loop has taken batches of the next epoch
        else:
            self.mark_reached()
        return step < self.steps

    def mark_reached(self) -> None:
        """Treat the position as the result of an iteration, even if that has yielded nothing."""
        self._reached = (self.epoch, self.step)

    def end_exhausted_epoch(self) -> None:
        """Advance the epoch if all its batches were taken; a loop need not exhaust the iterator."""
        if self.state is PositionState.EXHAUSTED:
            self.epoch += 1
            self.step = 0
            self._first_steps[self.epoch] = 0

    def set_epoch(self, epoch: int) -> None:
        """Move to the start of an epoch, unless it is in progress. A look at it is undone."""
        if epoch != self.epoch or self._reached == (epoch, self.steps):
            self.epoch = epoch
            self.step = 0
        if epoch in self._first_steps and self._reached is not None:
            self.step = self._first_steps[epoch]
            self._reached = None
        self._first_steps = {}

    def restore(self, epoch: int, step: int) -> None:
        """Move to a saved position."""
        self.epoch = epoch
        self.step = step
        self._reached = None
        self._first_steps = {epoch: step}
