"""Saves and restores the loaders that `use_all_ranks`, `share_batches` and `resumable` return."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import islice
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch.utils.data import DataLoader, IterableDataset

from mpidl.base.environment import ACCEPT_RESTART
from mpidl.base.messages import list_names
from mpidl.base.patches.private import LOADER_ITERATOR_KEY
from mpidl.base.usercode import generators
from mpidl.errors import CheckpointError, ConfigError
from mpidl.torch.batches.loader import SharedLoader
from mpidl.torch.batches.resumable import ResumableLoader, count_batches
from mpidl.torch.resume.sources import UnclaimedStates, registered_loaders

PROBED_SAMPLES = 8
_probed: WeakSet[Any] = WeakSet()  # the loaders whose persistent workers draw nothing


def _restarts_epoch(loader: Any, given: Collection[Any]) -> bool:
    """Return whether only `State.iterate` resumes a loader; the script may skip batches itself."""
    if not isinstance(loader, SharedLoader):
        return False
    return loader.legacy_seeds or loader not in given


def _count_yielded(loader: ResumableLoader) -> int:
    """Return the batches of all epochs so far; for a loader without a length, of this epoch."""
    state = loader.state_dict()
    return int((state["epoch"] - 1) * state["layout"].get("batches", 0) + state["batches"])


def _collate_and_digest(collate: Callable[[Any], Any], owners: Any, samples: Any) -> list[bytes]:
    """Return the states of all generators of a worker after it has read a batch."""
    collate(samples)
    by_path = generators.host_generators() | generators.find({"owners": owners})
    return list(map(generators.fingerprint, by_path.values()))


def _draws_in_workers(loader: Any) -> bool:
    """Return whether reading samples advances a generator. A new worker reads them."""
    dataset, collate = loader.dataset, loader.collate_fn
    indices = None
    if not isinstance(dataset, IterableDataset):
        with _keeping_generators(loader):
            indices = 2 * list(islice(copy.copy(loader.sampler), PROBED_SAMPLES))
    probe = DataLoader(
        dataset,
        batch_size=None if loader.batch_sampler is None else 1,
        sampler=indices,
        num_workers=1,
        collate_fn=partial(_collate_and_digest, collate, (dataset, collate)),
        worker_init_fn=loader.worker_init_fn,
        multiprocessing_context=loader.multiprocessing_context,
        generator=torch.Generator(),
    )
    return len(set(map(tuple, islice(probe, 2 * PROBED_SAMPLES)))) > 1


@contextmanager
def _keeping_generators(loader: Any) -> Iterator[None]:
    by_path = generators.global_generators() | generators.find({"loader": loader})
    states = generators.capture(by_path)
    yield
    generators.restore(by_path, states)


def start_workers(loader: Any) -> None:
    """Start a loader's persistent workers, for which only its first epoch draws a seed."""
    if vars(loader)[LOADER_ITERATOR_KEY] is None:
        with _keeping_generators(loader):
            iter(loader)


def reject_random_workers(loaders: dict[str, Any], ignored: Collection[str]) -> None:
    """Raise if the persistent workers of a plain DataLoader draw random numbers."""
    for name, loader in loaders.items():
        is_plain = isinstance(loader, DataLoader) and not isinstance(loader, ResumableLoader)
        is_persistent = is_plain and getattr(loader, "persistent_workers", False)
        if is_persistent and name not in ignored and loader not in _probed:
            if _draws_in_workers(loader):
                raise ConfigError(
                    f"cannot save the random generators of the persistent workers of {name}",
                    where="mpidl.torch.State",
                    remedy="wrap the loader in mpidl.torch.resumable, or set "
                    "persistent_workers=False. If a restart may draw other numbers, pass "
                    f'ignore=["{name}"] to State',
                )
            _probed.add(loader)


class LoaderStates:
    """The seeds, epochs and positions of the loaders of a process.

    A loader that the script creates after the restore gets its state if it is *lasting*: it has
    served several epochs. A loader that each epoch creates anew must not continue the previous one.

    Attributes:
        saved: The state of each loader in the checkpoint that was restored last.
    """

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self.saved: dict[str, Any] = {}
        self._absent: set[str] = set()  # the saved loaders that did not exist at the restore
        self._unclaimed = UnclaimedStates()
        self._first_epochs: WeakKeyDictionary[Any, int] = WeakKeyDictionary()  # when first saved
        self._limits: WeakKeyDictionary[Any, float] = WeakKeyDictionary()  # see `expect_step`

    def begin_loop(self) -> None:
        """Mark the existing loaders as lasting."""
        self._first_epochs.update(dict.fromkeys(registered_loaders().values(), -1))

    def _is_lasting(self, name: str, loader: Any) -> bool:
        first = self._first_epochs.setdefault(loader, loader.epochs_begun)
        return bool(first != loader.epochs_begun or self.saved.get(name, {}).get("is_lasting"))

    def capture(self, given: Collection[Any]) -> dict[str, Any]:
        """Return the state of each loader.

        Args:
            given: The loaders that were passed to `State`.
        """
        states = {}
        for name, loader in registered_loaders().items():
            is_unread = "is_lasting" in (loader.pending_rewind or ())  # since it was created
            states[name] = state = dict(loader.pending_rewind if is_unread else loader.state_dict())
            state["is_lasting"] = self._is_lasting(name, loader)
            # After `break`, the uninterrupted loop would begin a new epoch.
            state["finished"] = not loader.is_in_epoch or _restarts_epoch(loader, given)
        return states

    def restore(self, states: dict[str, Any] | None) -> None:
        """Restore the result of `capture`; None for a file without the states of loaders."""
        loaders = registered_loaders()
        self.saved = states or {}
        self._absent = {name for name, state in self.saved.items() if state["epoch"]}
        self._absent -= loaders.keys()
        self._unclaimed.clear()
        for name, state in self.saved.items():
            if name in self._absent and state.get("is_lasting"):
                self._unclaimed[name] = state | {"finished": True}
                self._absent.remove(name)
        for name, loader in loaders.items():
            if states is None:
                loader.legacy_seeds = isinstance(loader, SharedLoader)
            elif name in states:
                loader.load_state_dict(states[name])

    def expect_step(self, given: Collection[Any], steps: int) -> None:
        """Limit the batches that the loaders restored in mid-epoch may yield before the next step.

        Args:
            steps: The optimizer steps so far, which show how many batches a step usually takes.
        """
        for loader in given if steps and ACCEPT_RESTART.value != "1" else ():
            if isinstance(loader, ResumableLoader) and loader.restored_batches:
                done = _count_yielded(loader)
                finished = loader.restored_batches
                skipped = min(finished, (count_batches(loader) or math.inf) - finished)
                usual = 2 * math.ceil(done / steps) + 2  # allows for prefetching
                self._limits[loader] = done + max(skipped, usual)

    def require_no_skip(self) -> None:
        """Raise CheckpointError if the script has discarded batches since `expect_step`."""
        while self._limits:
            loader, limit = self._limits.popitem()
            if _count_yielded(loader) > limit:
                raise CheckpointError(
                    "the restarted script has skipped batches of a loader that already continues "
                    "after the finished ones",
                    where="mpidl.torch.State",
                    remedy="remove the code that skips them. If it is intended, set "
                    f"{ACCEPT_RESTART.name}=1",
                )

    def warn_of_omissions(self, given: dict[str, Any], *, is_iterating: bool) -> None:
        """Warn of loaders that will not resume exactly.

        Args:
            is_iterating: Whether `State.iterate` is in progress.
        """
        registered = registered_loaders()
        late = self._absent & registered.keys()
        if names := sorted(name for name in late if self._is_lasting(name, registered[name])):
            self._warn(
                f"the {list_names(names)} has drawn other random numbers than without the restart. "
                "To resume exactly, create it before restore()"
            )
        if not is_iterating and any(
            loader.is_in_epoch and _restarts_epoch(loader, given.values())
            for loader in registered.values()
        ):
            self._warn(
                "State is committed within an epoch, and does not save the position of the loader. "
                "To resume at the next batch, write: for batch in state.iterate(loader)"
            )
