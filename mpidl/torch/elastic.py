"""Horovod's `elastic` API: resume a loop from its last commit when the job restarts.

The ranks of a running job are fixed. If a rank fails, the job ends, and the batch system or `mpidl
submit` restarts it, possibly with another number of ranks. `run` then restores the last commit.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch

from mpidl.comm import context as job
from mpidl.errors import STOPPED
from mpidl.fleet.stopping import should_stop, stops
from mpidl.torch import ranks
from mpidl.torch.state import State as SavedState

FOLDER = "elastic"  # default parent directory of the commits


class State(SavedState):
    """The state of an elastic loop.

    Args:
        folder: Directory of the commits. Defaults to `elastic/NAME` for the program NAME.
        keep: Number of commits to keep.
        values: The objects and values to save, as for `mpidl.torch.State`.
    """

    def __init__(self, folder: str | Path | None = None, *, keep: int = 2, **values: Any) -> None:
        name = Path(sys.argv[0]).stem or "python"
        super().__init__(folder or Path(FOLDER) / name, keep=keep, **values)
        self._resets: list[Callable[[], None]] = []

    def register_reset_callbacks(self, callbacks: list[Callable[[], None]]) -> None:
        """Register functions to call after the state has been restored."""
        self._resets += callbacks

    def commit(self, step: int | None = None) -> Path:
        """Save the state, then exit if the batch system has requested a stop."""
        path = super().commit(step)
        self.check_host_updates()
        return path

    def save(self) -> None:
        """Save the state without checking for a stop request."""
        super().commit()

    def check_host_updates(self) -> None:
        """Exit with `STOPPED` if any rank has received a stop request. Collective."""
        if any(job.init().allgather_object(should_stop() or stops.requested, bool)):
            raise SystemExit(STOPPED)

    def sync(self) -> None:
        """Restore the last commit, or broadcast rank 0's values if there is none. Collective."""
        if self.restore():
            for callback in self._resets:
                callback()
            return
        self._contents.broadcast(vars(self))


class TorchState(State):
    """The state of an elastic PyTorch loop.

    Args:
        model: The module.
        optimizer: The optimizer.
        values: Further objects and values to save, and the options of `State`.
    """

    def __init__(self, model: Any = None, optimizer: Any = None, **values: Any) -> None:
        parts = {"model": model, "optimizer": optimizer}
        super().__init__(**{n: part for n, part in parts.items() if part is not None}, **values)


def run(function: Callable[..., Any]) -> Callable[..., Any]:
    """Decorate a training function so that its state is restored before it runs.

    Args:
        function: A function whose first argument is a `State`.
    """

    @functools.wraps(function)
    def start(state: State, *args: Any, **options: Any) -> Any:
        ranks.init()
        state.sync()
        return function(state, *args, **options)

    return start


class ElasticSampler(torch.utils.data.Sampler):  # type: ignore[misc]
    """Partitions a dataset among the ranks, skipping samples already used in this epoch.

    Args:
        dataset: A dataset with a length.
        shuffle: Whether to use a new random order in each epoch.
        seed: The seed of the order.
    """

    def __init__(self, dataset: Any, shuffle: bool = True, seed: int = 0) -> None:
        self._samples, self._shuffle, self._seed = len(dataset), shuffle, seed
        self.epoch, self.used = 0, 0

    def set_epoch(self, epoch: int) -> None:
        """Begin an epoch."""
        self.epoch, self.used = epoch, 0

    def record_batch(self, batch_idx: int, batch_size: int) -> None:
        """Record that every rank has processed the batch `batch_idx`."""
        self.used = min((batch_idx + 1) * batch_size * ranks.size(), self._samples)

    def _left(self) -> list[int]:
        order = torch.arange(self._samples)
        if self._shuffle:
            generator = torch.Generator().manual_seed(self._seed + self.epoch)
            order = torch.randperm(self._samples, generator=generator)
        left: list[int] = order[self.used :].tolist()
        return left

    def __iter__(self) -> Iterator[int]:
        """Yield this rank's indices, padded with repeats to the same count on all ranks."""
        left = self._left()
        missing = len(self) * ranks.size() - len(left)
        return iter((left + left[:missing])[ranks.rank() :: ranks.size()])

    def __len__(self) -> int:
        """Return the number of remaining samples per rank."""
        return -(-(self._samples - self.used) // ranks.size())

    def state_dict(self) -> dict[str, int]:
        """Return the position in the epoch."""
        return {"epoch": self.epoch, "used": self.used}

    def load_state_dict(self, state: dict[str, int]) -> None:
        """Restore the result of `state_dict`."""
        self.epoch, self.used = state["epoch"], state["used"]
