"""Resumes a data loader in the middle of an epoch, at the batch after the last checkpoint.

Within `State.iterate`, this module alone sets the position. It loads the loader's state if that
holds the position, and otherwise replays the epoch from its start.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain, islice
from operator import length_hint
from typing import Any, Generic, TypeVar

import torch

from mpidl.base.usercode import generators
from mpidl.base.usercode.generators import Generators
from mpidl.base.usercode.inspection import is_a, loaded
from mpidl.errors import CheckpointError
from mpidl.fleet.stopping import stops
from mpidl.torch.batches.loader import SharedLoader
from mpidl.torch.batches.order import batch_checksums, order_checks
from mpidl.torch.batches.resumable import ResumableLoader
from mpidl.torch.batches.streams import StreamEpoch
from mpidl.torch.batches.weights import batch_weights
from mpidl.torch.resume import replay, sources
from mpidl.torch.resume.variables import LoopVariables

T = TypeVar("T")


@dataclass
class EpochPosition:
    """The progress of a data loader through an epoch.

    Attributes:
        batches: Number of batches that the loop has received.
        length: Number of batches of the epoch; 0 if the loader has no length.
        start: The states of all generators when the epoch began, if it may be replayed.
        loader: The loader's `state_dict`, if it has one.
        variables: The values of the variables that were given to `State.iterate`.
        loader_starts: The states of mpidl's loaders when the epoch began, if they were saved.
        initial: The packed `state_dict` of another loader when the epoch began. None once that
            state has changed between two batches, which shows that it holds the position.
        first_batch: The checksums of the epoch's first batch, if it may be replayed.
    """

    batches: int
    length: int
    start: dict[str, Any]
    loader: Any = None
    variables: dict[str, Any] = field(default_factory=dict)
    loader_starts: replay.StatesByLoader | None = None
    initial: torch.Tensor | None = None
    first_batch: list[bytes] = field(default_factory=list)


class SizedIterator(Generic[T]):
    """An iterator with the length and the attributes of the loader that it reads."""

    def __init__(self, iterator: Any, source: Any) -> None:
        self._iterator, self._source, self.close = iterator, source, iterator.close

    def __iter__(self) -> Iterator[T]:
        return self

    def __next__(self) -> T:
        return next(self._iterator)  # type: ignore[no-any-return]

    def __len__(self) -> int:
        return len(self._source)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_source"), name)


class LoopIterator(SizedIterator[T]):
    """The result of `State.loop`.

    A progress bar in a variable keeps this object alive after `break`, but closes the generator
    that reads it. The loop then ends with that generator.
    """

    def __iter__(self) -> Iterator[T]:
        is_for_bar = str(sys._getframe(1).f_globals.get("__name__")).startswith("tqdm.")
        return self._delegate() if is_for_bar else self

    def _delegate(self) -> Iterator[T]:
        yield from self._iterator


def _without_progress_bars(iterable: Any) -> Any:
    """Return the loader within tqdm's wrappers, which pass on each batch when it is requested."""
    while is_a(iterable, loaded("tqdm.std", "tqdm")):
        if not type(iterable).__iter__.__module__.startswith("tqdm."):
            break
        iterable = iterable.iterable
    return iterable


class EpochIteration:
    """One call of `State.iterate`.

    Attributes:
        loader: The argument of the call, without progress bars.
        has_custom_state: Whether the loader has a `state_dict` that is not mpidl's.
    """

    position: EpochPosition

    def __init__(self, iterable: Iterable[Any], variables: LoopVariables) -> None:
        self.iterable = iterable
        self.variables = variables
        self.loader = loader = _without_progress_bars(iterable)
        self.is_wrapped = loader is not iterable
        is_copy = isinstance(loader, ResumableLoader)
        self.has_custom_state = sources.has_state(loader) and not is_copy
        self._starts: replay.LoaderStarts | None = None
        self._first_state: torch.Tensor | None = None

    @property
    def is_resumable(self) -> bool:
        """Return whether the loader is one of mpidl's, and saves its position."""
        return isinstance(self.loader, ResumableLoader) and not self.loader.legacy_seeds

    @property
    def has_position(self) -> bool:
        """Return whether the loader may continue from its state, instead of being replayed."""
        return self.is_resumable or (self.has_custom_state and not self.is_wrapped)

    @property
    def is_last(self) -> bool:
        """Return whether the current batch is known to be the last."""
        epoch = self.loader.running_epoch if self.is_resumable else None
        if isinstance(epoch, StreamEpoch):
            return epoch.is_last
        return self.position.batches == self.position.length

    def begin(self, find: Callable[[], Generators]) -> Iterator[Any]:
        """Begin a new epoch, and record what a replay needs."""
        self.position = EpochPosition(0, length_hint(self.iterable), {})
        if not self.is_resumable:
            self.position.start = generators.capture(find())
            self._starts = replay.LoaderStarts()
        if self.has_custom_state:
            self.position.initial = sources.pack_state(self.loader.state_dict)
        return iter(self.iterable)

    def advance(self, batch: object) -> None:
        """Count a batch that the loop receives."""
        self.position.batches += 1
        if self.position.batches == 1:
            self.note_state()
            self.position.first_batch = [] if self.is_resumable else batch_checksums(batch)

    def note_state(self) -> None:
        """Record the state of a custom loader, to see whether later batches change it."""
        if self.has_custom_state:
            self._first_state = sources.pack_state(self.loader.state_dict)

    def has_same_state(self, state_dict: Any) -> bool:
        """Return whether `state_dict` equals the state that `note_state` has recorded."""
        if self._first_state is None:
            return False
        packed = sources.pack_state(lambda: state_dict)
        return packed is not None and torch.equal(packed, self._first_state)

    def capture(self) -> dict[str, Any]:
        """Return the fields of the position to save."""
        position = self.position
        state = None
        if self.is_resumable:
            state = self.loader.state_dict()
        elif self.has_custom_state and self.is_wrapped:  # always replayed
            state = None if position.initial is None else self.loader.state_dict()
        elif self.has_custom_state:
            state = self.loader.state_dict()
            if not self.has_same_state(state):
                position.initial = None
            elif position.initial is None and position.batches > 1:
                position.initial = self._first_state  # it had no state before its first iteration
        if self._starts is not None:
            position.loader_starts = self._starts.capture()
        return vars(position) | {"loader": state, "variables": self.variables.capture()}


def _name_of(loader: Any) -> str:
    return next(
        (name for name, known in sources.registered_loaders().items() if known is loader), ""
    )


def _continue_from_state(iteration: EpochIteration, length: int) -> Iterator[Any]:
    position = iteration.position
    iteration.loader.load_state_dict(position.loader)
    if iteration.is_resumable:
        position.batches = iteration.loader.restored_batches or 0
        position.length = length
        return iter(iteration.iterable)
    by_path = generators.global_generators()
    committed = generators.capture(by_path)

    def open_batches() -> Iterator[Any]:
        batches = iter(iteration.iterable)  # a DataLoader draws a seed, as before the restart
        generators.restore(by_path, committed)
        return batches

    batches = open_batches()
    head = list(islice(batches, 1))
    if not (length and head and position.first_batch):
        return chain(head, batches)
    if batch_checksums(head[0]) != position.first_batch:
        return chain(head, batches)
    # The epoch's first batch has come again. Only a count shows whether the data repeats itself.
    if 1 + sum(1 for _ in islice(batches, length)) == length:
        raise _explain_repeats(position.batches)
    del batches  # closing a generator may change the state
    iteration.loader.load_state_dict(position.loader)
    return open_batches()


def _explain_repeats(done: int) -> CheckpointError:
    return CheckpointError(
        f"cannot resume after batch {done}: the loader's state_dict does not hold its position, so "
        "the epoch starts again",
        where="State.iterate",
        remedy="remove its state_dict and load_state_dict, so that the epoch is replayed",
    )


class Epochs:
    """Counts the batches of the current epoch.

    Attributes:
        current: The iteration in progress, if there is one.
        restored: The position at which the next iteration begins, if it was restored.
    """

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._committed: replay.StatesByLoader = {}
        self.current: EpochIteration | None = None
        self.restored: EpochPosition | None = None

    def capture(self) -> dict[str, Any] | None:
        """Return the fields of the position to save, or None between epochs."""
        if self.current is None:
            return self.restored and vars(self.restored)  # type: ignore[return-value]
        return self.current.capture()

    def restore(self, position: EpochPosition | None, loaders: replay.StatesByLoader) -> None:
        """Set the position of the next iteration, given the committed states of the loaders."""
        self.restored = position
        self._committed = loaders
        if position is not None and self.current is None:
            replay.rewind_unread_iterators(position.loader_starts or {})

    def iterate(
        self,
        loader: Iterable[T],
        find: Callable[[], Generators],
        variables: LoopVariables,
        between: Callable[[], None],
        resume: Callable[[], None] = lambda: None,
    ) -> Iterator[tuple[int, T]]:
        """Yield the indices and batches of an epoch, or those after the restored position.

        Args:
            find: Returns the generators of the loop and of the loader.
            between: Called between two batches.
            resume: Called once the loader is at a restored position.
        """
        iteration = EpochIteration(loader, variables)
        batches = self._open(iteration, find)
        position = iteration.position
        if done := position.batches:
            variables.assign(position.variables)
            resume()
        outer = self.current
        self.current = iteration
        try:
            for batch in self._follow_rollbacks(position, batches):
                iteration.advance(batch)
                is_last = iteration.is_last
                stops.is_postponed = is_last and position.batches > 1
                yield position.batches - 1, batch
                if not is_last:
                    between()
        finally:
            self.current = outer
            stops.is_postponed = False
        if done and not iteration.is_resumable and position.length not in (0, position.batches):
            self._reject_length(position, done)

    def _reject_length(self, position: EpochPosition, done: int) -> None:
        """Raise if a resumed epoch is off by its `done` batches. Other lengths may be estimates."""
        if position.batches == position.length + done:
            raise _explain_repeats(done)
        what = f"the resumed epoch had {position.batches} batches instead of {position.length}"
        if position.batches == max(position.length - done, done):
            raise CheckpointError(
                f"{what}, because the first {done} were skipped twice",
                where="State.iterate",
                remedy="pass the loader that saves its position itself to state.iterate",
            )
        self._warn(what)

    def _follow_rollbacks(self, position: EpochPosition, batches: Iterator[T]) -> Iterator[T]:
        """Yield the batches. A loop that continues after `restore` uses up that position."""
        rewound: list[ResumableLoader] = []
        committed = 0
        for batch in batches:
            if any(loader.restored_batches is None for loader in rewound):
                position.batches = committed
            yield batch
            rewound = []
            if self.restored is not None:
                committed = self.restored.batches
                self.restored = None
                loaders = sources.registered_loaders().values()
                rewound = [loader for loader in loaders if loader.restored_batches is not None]

    def _open(self, iteration: EpochIteration, find: Callable[[], Generators]) -> Iterator[Any]:
        position = self.restored
        self.restored = None
        if position is None:
            return iteration.begin(find)
        iteration.position = position
        if position.loader is None and position.loader_starts is None:
            self._upgrade(position, iteration.loader)
        if position.loader is None and isinstance(iteration.loader, SharedLoader):
            starts = position.loader_starts or {}
            saved = starts.get(_name_of(iteration.loader), {})
            iteration.loader.legacy_seeds = saved.get("legacy_seeds", True)
        length = length_hint(iteration.iterable)
        can_replay = position.length == length and bool(position.start)
        is_stateful = isinstance(iteration.loader, ResumableLoader) or iteration.has_custom_state
        if position.loader is not None and is_stateful:
            if can_replay and position.initial is not None:
                batches = self._replay(iteration, find, position.initial)
                # The state may yet hold a position, which the replay must then have reached.
                lacks_position = position.batches > 1 and not iteration.is_wrapped
                if lacks_position or iteration.has_same_state(position.loader):
                    return batches
                del batches  # closing a generator may change the state
            return _continue_from_state(iteration, length)
        if can_replay:
            return self._replay(iteration, find)
        order_checks.append(False)
        self._warn(
            f"the epoch starts again: State was committed after batch {position.batches} of "
            f"{position.length}, but this is another loader, with {length} batches"
        )
        if isinstance(iteration.loader, ResumableLoader):
            iteration.loader.load_state_dict(iteration.loader.state_dict() | {"finished": True})
        return iteration.begin(find)

    def _upgrade(self, position: EpochPosition, loader: Any) -> None:
        """Complete a position that was saved without `loader_starts`."""
        position.loader_starts = replay.infer_starts(self._committed)
        state = self._committed.get(_name_of(loader))
        if state is not None and not state["legacy_seeds"]:
            position.loader = state | {"finished": False}

    def _replay(
        self,
        iteration: EpochIteration,
        find: Callable[[], Generators],
        initial: torch.Tensor | None = None,
    ) -> Iterator[Any]:
        """Read the epoch again up to its position, which reproduces its order and its seeds."""
        position = iteration.position
        if not isinstance(iteration.loader, ResumableLoader | range) and initial is None:
            self._warn(
                f"loading and discarding {position.batches} batches, which is not exact if the "
                "loader prefetches random data in this process, as Accelerate's does. In new runs, "
                "pass the loader of mpidl.torch.resumable or use_all_ranks itself to state.iterate"
            )
        committed = generators.capture(find())
        if initial is not None:
            iteration.loader.load_state_dict(sources.unpack_state(initial))
        sources.load(find(), position.start)
        starts = position.loader_starts or {}
        batches, first = replay.skip_batches(
            iteration.iterable, position.batches, starts, self._committed, self._warn
        )
        # Augmentation may change the inputs, but not the labels too.
        is_same = not set(position.first_batch).isdisjoint(batch_checksums(first))
        order_checks.append(is_same if position.first_batch else None)
        batch_weights.consume(is_mean=True, is_applied=True)  # no gradient comes from these
        generators.restore(find(), committed)
        iteration.note_state()
        return batches
