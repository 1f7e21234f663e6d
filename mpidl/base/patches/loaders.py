"""Observes the batches of every DataLoader, for `mpidl check` and to verify restarts."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager
from itertools import count
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from mpidl.base.patches.replace import FETCH_BATCH, NEXT_BATCH, NEXT_INDICES
from mpidl.base.usercode.inspection import attributes_of


class LoaderBatch(NamedTuple):
    """A batch that a DataLoader has yielded.

    Attributes:
        sampler: The batch sampler.
        is_first: Whether a pass begins.
        has_exact_indices: False for another library's iterator, which may skip batches unseen.
    """

    iterator: object
    dataset: object
    sampler: object
    is_first: bool
    indices: Any
    has_exact_indices: bool
    values: object


def observe_fetches(around: Callable[[Any, Any], AbstractContextManager[Any]]) -> None:
    """Read a map-style dataset within `around(dataset, indices)`, also in a worker."""
    fetch = FETCH_BATCH.current()

    def observed_fetch(fetcher: Any, indices: Any) -> Any:
        with around(fetcher.dataset, indices):
            return fetch(fetcher, indices)

    FETCH_BATCH.replace_permanently(observed_fetch)


def observe_loaders(
    on_batch: Callable[[LoaderBatch], None],
    choose_indices: Callable[[str, int, Any], Any] | None = None,
) -> None:
    """Observe all DataLoaders until the process ends.

    Args:
        choose_indices: Returns the indices to read. It receives a name of the loader that is equal
            in all jobs, the number of the batch in its pass, and the sampler's indices. It is not
            called if the order is a function of the epoch.
    """
    from mpidl.base.patches.lengths import known_length, observe_lengths  # imports PyTorch

    observe_lengths()
    next_indices = NEXT_INDICES.current()
    next_batch = NEXT_BATCH.current()
    # By iterator: its pass of the sampler, the indices that workers load ahead, and a counter
    pending: WeakKeyDictionary[Any, tuple[Any, deque[Any], count[int]]] = WeakKeyDictionary()

    def queue_of(iterator: Any) -> deque[Any]:
        if iterator not in pending or pending[iterator][0] is not iterator._sampler_iter:
            pending[iterator] = iterator._sampler_iter, deque(), count()
        return pending[iterator][1]

    def observed_indices(iterator: Any) -> Any:
        indices = next_indices(iterator)
        queue = queue_of(iterator)
        if choose_indices is not None:
            sampler = attributes_of(iterator._index_sampler).get("sampler", iterator._index_sampler)
            name = f"{type(sampler).__name__} {known_length(iterator._dataset)}"
            # Lightning's wrapper has `set_epoch` whether or not the order depends on it.
            if not hasattr(type(sampler), "set_epoch") or "Wrapper" in name:
                indices = choose_indices(name, next(pending[iterator][2]), indices)
        queue.append(indices)
        return indices

    def observed_batch(iterator: Any) -> Any:
        try:
            values = next_batch(iterator)
        finally:  # a script may skip a batch that fails
            queue = queue_of(iterator)
            indices = queue.popleft() if queue else []
        batch = LoaderBatch(
            iterator,
            iterator._dataset,
            iterator._index_sampler,
            iterator._num_yielded == 1,
            indices,
            type(iterator).__module__.startswith("torch."),
            values,
        )
        on_batch(batch)
        return values

    NEXT_INDICES.replace_permanently(observed_indices)
    NEXT_BATCH.replace_permanently(observed_batch)
