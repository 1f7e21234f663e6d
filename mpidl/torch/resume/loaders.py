"""Saves and restores the loaders that `use_all_ranks`, `share_batches` and `resumable` return."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

from torch.utils.data import DataLoader

from mpidl.errors import ConfigError
from mpidl.messages import list_names
from mpidl.torch.batches.loader import SharedLoader
from mpidl.torch.batches.resumable import ResumableLoader
from mpidl.torch.resume.sources import registered_loaders


def _restarts_epoch(loader: Any, given: Collection[Any]) -> bool:
    """Return whether only `State.iterate` resumes a loader; the script may skip batches itself."""
    if not isinstance(loader, SharedLoader):
        return False
    return loader.legacy_seeds or loader not in given


def reject_persistent_workers(loaders: dict[str, Any], ignored: Collection[str]) -> None:
    """Raise if the workers of a plain DataLoader keep their random generators between epochs."""
    for name, loader in loaders.items():
        is_plain = isinstance(loader, DataLoader) and not isinstance(loader, ResumableLoader)
        if is_plain and getattr(loader, "persistent_workers", False) and name not in ignored:
            raise ConfigError(
                f"cannot save the random generators of the persistent workers of {name}",
                where="mpidl.torch.State",
                remedy="wrap the loader in mpidl.torch.resumable, or set persistent_workers=False. "
                f'If a restart may draw other numbers, pass ignore=["{name}"] to State',
            )


class LoaderStates:
    """The seeds, epochs and positions of the loaders of a process.

    Attributes:
        saved: The state of each loader in the checkpoint that was restored last.
    """

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self.saved: dict[str, Any] = {}
        self._absent: set[str] = set()  # the saved loaders that did not exist at the restore

    def capture(self, given: Collection[Any]) -> dict[str, Any]:
        """Return the state of each loader.

        Args:
            given: The loaders that were passed to `State`.
        """
        states = {}
        for name, loader in registered_loaders().items():
            states[name] = state = dict(loader.state_dict())
            # After `break`, the uninterrupted loop would begin a new epoch.
            state["finished"] = not loader.is_in_epoch or _restarts_epoch(loader, given)
        return states

    def restore(self, states: dict[str, Any] | None) -> None:
        """Restore the result of `capture`; None for a file without the states of loaders."""
        loaders = registered_loaders()
        self.saved = states or {}
        self._absent = {name for name, state in self.saved.items() if state["epoch"]}
        self._absent -= loaders.keys()
        for name, loader in loaders.items():
            if states is None:
                loader.legacy_seeds = isinstance(loader, SharedLoader)
            elif name in states:
                loader.load_state_dict(states[name])

    def warn_of_omissions(self, given: dict[str, Any], *, is_iterating: bool) -> None:
        """Warn of loaders that will not resume exactly.

        Args:
            is_iterating: Whether `State.iterate` is in progress.
        """
        registered = registered_loaders()
        if names := sorted(self._absent & registered.keys()):
            self._warn(
                f"did not restore the {list_names(names)}. If it is used for several epochs, "
                "create it before restore() or loop()"
            )
        if not is_iterating and any(
            loader.is_in_epoch and _restarts_epoch(loader, given.values())
            for loader in registered.values()
        ):
            self._warn(
                "State is committed within an epoch, and does not save the position of the loader. "
                "To resume at the next batch, write: for batch in state.iterate(loader)"
            )
