"""Resumes a data loader in the middle of an epoch, at the batch after the last checkpoint."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from operator import length_hint
from typing import Any, TypeVar

from mpidl.torch.batches.weights import batch_weights
from mpidl.torch.resume import sources
from mpidl.usercode import generators
from mpidl.usercode.generators import Generators

T = TypeVar("T")


@dataclass
class EpochPosition:
    """The progress of a data loader through an epoch.

    Attributes:
        batches: Number of batches that the loop has received.
        length: Number of batches of the epoch; 0 if the loader has no length.
        start: The states of all generators when the epoch began.
    """

    batches: int
    length: int
    start: dict[str, Any]


class Epochs:
    """Counts the batches of the current epoch.

    Attributes:
        current: The position of the iteration in progress, if there is one.
        restored: The position at which the next iteration begins, if it was restored.
    """

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self.current: EpochPosition | None = None
        self.restored: EpochPosition | None = None

    def iterate(self, loader: Iterable[T], find: Callable[[], Generators]) -> Iterator[T]:
        """Yield the batches of an epoch, or the batches after the restored position.

        Args:
            find: Returns the generators of the loop and of the loader.
        """
        by_path = find()
        position, self.restored = self.restored, None
        length = length_hint(loader)
        if position is not None and position.length != length:
            self._warn(
                f"the epoch starts again: State was committed after batch {position.batches} of "
                f"{position.length}, but the loader has {length} batches"
            )
            position = None
        if position is None:
            position, batches = EpochPosition(0, length, generators.capture(by_path)), iter(loader)
        else:
            # Replaying the epoch's start reproduces its order and the seeds of worker processes.
            committed = generators.capture(by_path)
            sources.load(by_path, position.start)
            batches = iter(loader)
            for _ in islice(batches, position.batches):
                pass
            batch_weights.consume(is_mean=True, is_applied=True)  # no gradient comes from these
            generators.restore(by_path, committed)
        outer, self.current = self.current, position
        try:
            for batch in batches:
                position.batches += 1
                yield batch
        finally:
            self.current = outer
