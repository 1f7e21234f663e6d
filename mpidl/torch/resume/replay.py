"""Rewinds the loaders that an iterable reads, so that `State.iterate` can replay it.

A wrapper may read several loaders, read ahead, or drop batches, so its position says nothing about
theirs. It is therefore replayed from the states that they had at its start.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any
from weakref import ref

from mpidl.torch.resume.sources import registered_loaders

StatesByLoader = dict[str, dict[str, Any]]
_EPOCH_START = {"batches": 0, "finished": False}


class LoaderStarts:
    """The states of the registered loaders at the start of an iteration.

    A replay treats each loader according to its state at that moment:

    * Between epochs: its state is marked "finished", and the replay begins a new epoch.
    * Within an epoch, as in `zip(a, cycle(b))`: the replay continues at the saved batch.
    * Within an epoch that nobody reads, as after `next(iter(loader))`. This looks like the second
      case until the loader begins another epoch, and `capture` then marks it "finished".

    Apart from that mark, the states never change. `skip_batches` offers each to its loader as
    `pending_rewind`, which the loader applies and clears only if it is read.
    """

    def __init__(self) -> None:
        self._states: StatesByLoader = {}
        self._running = {}
        for name, loader in registered_loaders().items():
            self._states[name] = loader.state_dict() | {"finished": not loader.is_in_epoch}
            if loader.running_epoch is not None:
                self._running[name] = ref(loader), loader.running_epoch

    def capture(self) -> StatesByLoader:
        """Return the states from which a replay starts."""
        for name, (reference, epoch) in self._running.items():
            state = self._states[name]
            loader = reference()
            if loader is not None and loader.epochs_begun > state["epoch"]:
                # An idle iterator, as from a look at the first batch, is not the wrapper's.
                is_idle = epoch in loader.running_epochs and epoch.batches == state["batches"]
                state["finished"] |= is_idle
        return self._states


def rewind_unread_iterators(starts: StatesByLoader) -> None:
    """Prepare for wrappers such as `enumerate`, which call `iter` before `State.iterate` runs.

    That call would otherwise begin a new epoch, and draw from the restored generators.
    """
    for name, loader in registered_loaders().items():
        state = starts.get(name)
        if state and not (state["finished"] or state["batches"] or loader.restored_batches):
            loader.pending_rewind = state


def skip_batches(
    iterable: Iterable[Any],
    count: int,
    starts: StatesByLoader,
    committed: StatesByLoader,
    warn: Callable[[str], None],
) -> tuple[Iterator[Any], object]:
    """Return an iterator after `count` batches, and the first of them.

    Only the loaders that the iterator reads are rewound.
    """
    known = starts.keys() & committed.keys()
    loaders = {name: loader for name, loader in registered_loaders().items() if name in known}
    for name, loader in loaders.items():
        loader.pending_rewind = starts[name] | {"seed": committed[name]["seed"]}
    try:
        batches = iter(iterable)
        first = next(islice(batches, count), None)
        # A pass that began later drew its order from generators that the loop's body had advanced.
        for name, loader in loaders.items():
            if not loader.is_stream:
                loader.pending_epoch = committed[name] | _EPOCH_START | {"subclass": None}
        deque(islice(batches, max(count - 1, 0)), maxlen=0)
        read = {name: loader for name, loader in loaders.items() if loader.pending_rewind is None}
    finally:
        for loader in loaders.values():
            loader.pending_rewind = None
            loader.pending_epoch = None
    for name, loader in read.items():
        # The body may also have made passes of its own, which the replay omits.
        loader.epochs_begun = max(loader.epochs_begun, committed[name]["epoch"])
        if starts[name].get("is_inferred") and loader.is_stream:
            warn(
                "this epoch omits some batches: the checkpoint does not record where the stream "
                "within the argument of state.iterate began"
            )
    return batches, first


def infer_starts(committed: StatesByLoader) -> StatesByLoader:
    """Return the start of each loader's latest epoch, for a position without `loader_starts`."""
    start = _EPOCH_START | {"is_inferred": True}
    return {name: state | start for name, state in committed.items() if state["epoch"]}
