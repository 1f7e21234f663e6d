"""Horovod's `elastic`: a loop that goes on from its last commit when a job begins again.

The ranks of a job are those that it was started with. Where one is lost the job ends, the batch
system or `mpidl submit` starts it again, perhaps with another number of ranks, and `run` restores
what was committed.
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

FOLDER = "elastic"  # beside the program's other files, where none is named


class State(SavedState):
    """Values that a loop commits.

    Args:
        folder: Where commits are kept; None: `elastic/NAME` for the program NAME.
        keep: How many.
        values: See `mpidl.torch.State`.
    """

    def __init__(self, folder: str | Path | None = None, *, keep: int = 2, **values: Any) -> None:
        name = Path(sys.argv[0]).stem or "python"
        super().__init__(folder or Path(FOLDER) / name, keep=keep, **values)
        self._resets: list[Callable[[], None]] = []

    def register_reset_callbacks(self, callbacks: list[Callable[[], None]]) -> None:
        """Functions to call when the loop has begun again, perhaps with other ranks."""
        self._resets += callbacks

    def commit(self, step: int | None = None) -> Path:
        """Keep the values; where the job is about to end, also end it, to begin again later."""
        path = super().commit(step)
        self.check_host_updates()
        return path

    def save(self) -> None:
        """As `commit`, without ending anything."""
        super().commit()

    def check_host_updates(self) -> None:
        """End the job where the batch system has asked for that: it begins again by itself."""
        if any(job.init().allgather_object(should_stop() or stops.requested, bool)):
            raise SystemExit(STOPPED)

    def sync(self) -> None:
        """Restore what was committed, or give all ranks the values of the first. Collective."""
        if self.restore():
            for callback in self._resets:
                callback()
            return
        self._contents.broadcast(vars(self))


class TorchState(State):
    """The state of a loop of PyTorch.

    Args:
        model: The module.
        values: See `State`.
    """

    def __init__(self, model: Any = None, optimizer: Any = None, **values: Any) -> None:
        parts = {"model": model, "optimizer": optimizer}
        super().__init__(**{n: one for n, one in parts.items() if one is not None}, **values)


def run(function: Callable[..., Any]) -> Callable[..., Any]:
    """A decorator: the function gets its state as it was last committed.

    Args:
        function: Called with a `State` first.
    """

    @functools.wraps(function)
    def start(state: State, *args: Any, **options: Any) -> Any:
        ranks.init()
        state.sync()
        return function(state, *args, **options)

    return start


class ElasticSampler(torch.utils.data.Sampler):  # type: ignore[misc]
    """Shares samples among the ranks, and leaves out those of an epoch that were used already.

    Args:
        dataset: Has a length.
        shuffle: In a new order in each epoch.
        seed: The seed of the order.
    """

    def __init__(self, dataset: Any, shuffle: bool = True, seed: int = 0) -> None:
        self._samples, self._shuffle, self._seed = len(dataset), shuffle, seed
        self.epoch, self.used = 0, 0

    def set_epoch(self, epoch: int) -> None:
        """Begin an epoch."""
        self.epoch, self.used = epoch, 0

    def record_batch(self, batch_idx: int, batch_size: int) -> None:
        """The ranks have used one more batch each."""
        self.used = min((batch_idx + 1) * batch_size * ranks.size(), self._samples)

    def _left(self) -> list[int]:
        order = torch.arange(self._samples)
        if self._shuffle:
            generator = torch.Generator().manual_seed(self._seed + self.epoch)
            order = torch.randperm(self._samples, generator=generator)
        left: list[int] = order[self.used :].tolist()
        return left

    def __iter__(self) -> Iterator[int]:
        """This rank's samples; all ranks have as many, some twice if need be."""
        left = self._left()
        missing = len(self) * ranks.size() - len(left)
        return iter((left + left[:missing])[ranks.rank() :: ranks.size()])

    def __len__(self) -> int:
        """Samples of this rank that are left."""
        return -(-(self._samples - self.used) // ranks.size())

    def state_dict(self) -> dict[str, int]:
        """Where the epoch is."""
        return {"epoch": self.epoch, "used": self.used}

    def load_state_dict(self, state: dict[str, int]) -> None:
        """Go on from there."""
        self.epoch, self.used = state["epoch"], state["used"]
