"""Observes the batches of every DataLoader, for the trials of `mpidl check`."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager
from itertools import count
from operator import length_hint
from typing import Any
from weakref import WeakKeyDictionary

from mpidl.patches.replace import FETCH_BATCH, NEXT_BATCH, NEXT_INDICES


def known_length(sized: object) -> int:
    """Return the length of a dataset or sampler, or 0 if it has none."""
    try:
        return length_hint(sized)
    except Exception:  # such as NotImplementedError
        return 0


def observe_loaders(
    on_batch: Callable[[Any, bool, Any, Any, Any], None],
    around_fetch: Callable[[Any, Any], AbstractContextManager[Any]],
    choose_indices: Callable[[str, int, Any], Any],
) -> None:
    """Observe all DataLoaders until the process ends.

    Args:
        on_batch: Receives the dataset, whether a pass begins, the indices, the batch and the
            batch sampler.
        around_fetch: Returns a context in which a map-style dataset is read, also in a worker. It
            receives the dataset and the indices.
        choose_indices: Returns the indices to read. It receives a name of the loader that is equal
            in all jobs, the number of the batch in its pass, and the sampler's indices. It is not
            called if the order is a function of the epoch.
    """
    next_indices, next_batch = NEXT_INDICES.current(), NEXT_BATCH.current()
    fetch = FETCH_BATCH.current()
    # By iterator: its pass of the sampler, the indices that workers load ahead, and a counter
    pending: WeakKeyDictionary[Any, tuple[Any, deque[Any], count[int]]] = WeakKeyDictionary()

    def queue_of(iterator: Any) -> deque[Any]:
        if iterator not in pending or pending[iterator][0] is not iterator._sampler_iter:
            pending[iterator] = iterator._sampler_iter, deque(), count()
        return pending[iterator][1]

    def observed_indices(iterator: Any) -> Any:
        indices = next_indices(iterator)
        queue = queue_of(iterator)
        sampler = getattr(iterator._index_sampler, "sampler", iterator._index_sampler)
        name = f"{type(sampler).__name__} {known_length(iterator._dataset)}"
        # Lightning's wrapper has `set_epoch` whether or not the order depends on it.
        if not hasattr(sampler, "set_epoch") or "Wrapper" in name:
            indices = choose_indices(name, next(pending[iterator][2]), indices)
        queue.append(indices)
        return indices

    def observed_batch(iterator: Any) -> Any:
        batch, queue = next_batch(iterator), queue_of(iterator)
        on_batch(
            iterator._dataset,
            iterator._num_yielded == 1,
            queue and queue.popleft(),
            batch,
            iterator._index_sampler,
        )
        return batch

    def observed_fetch(fetcher: Any, indices: Any) -> Any:
        with around_fetch(fetcher.dataset, indices):
            return fetch(fetcher, indices)

    NEXT_INDICES.replace_permanently(observed_indices)
    NEXT_BATCH.replace_permanently(observed_batch)
    FETCH_BATCH.replace_permanently(observed_fetch)
