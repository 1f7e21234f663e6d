"""Horovod's `elastic` API: resume a loop from its last commit when the job restarts.

The ranks of a running job are fixed. If a rank fails, the job ends, and the batch system or `mpidl
submit` restarts it, possibly with another number of ranks. `run` then restores the last commit.
"""

from __future__ import annotations

import atexit
import functools
import random
import sys
import zlib
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch

from mpidl.base.files import remove_tree, write_file
from mpidl.base.log import logger
from mpidl.comm import context as job
from mpidl.errors import STOPPED, MpidlError
from mpidl.fleet.stopping import should_stop, stops
from mpidl.torch import ranks
from mpidl.torch.resume.contents import LoopContents, OtherNamesError
from mpidl.torch.resume.files import Entries
from mpidl.torch.state import State as SavedState

FOLDER = "elastic"  # default parent directory of the commits
# Keys of a sampler's position. A state with "used" has another order, which its epoch keeps.
_POSITION, _USED = "processed_num", "used"
ENDED = "ended"  # an empty file in a default folder whose program has run to its end
_created = Counter[tuple[Path, str]]()  # the states of each default folder and set of names
_has_returned: dict[Path, bool] = {}  # on rank 0, for the latest `run` of each default folder


@atexit.register
def _mark_ended() -> None:
    """Let the next program start anew, as in Horovod, unless this one was interrupted."""
    is_interrupted = hasattr(sys, "last_value") or stops.requested or stops.agreed
    if all(_has_returned.values()) and not is_interrupted:
        for folder in filter(Path.is_dir, _has_returned):
            with suppress(OSError, MpidlError):  # the next program then resumes, and logs that
                write_file(folder / ENDED, b"")


def _set_aside_if_ended(folder: Path) -> None:
    if (folder / ENDED).exists():
        aside = folder.with_name(f"{folder.name}.{ENDED}")
        if aside.exists():
            remove_tree(aside)
        folder.rename(aside)
        logger.notice(f"starting anew; the commits of the program that has ended are in {aside}")


class State(SavedState):
    """The state of an elastic loop.

    Args:
        folder: Directory of the checkpoints. Defaults to `elastic/NAME`, where NAME is the script's
            name. If that directory belongs to a state with different keyword names, a checksum of
            the names is appended to the path. Further states with the same names, as in
            cross-validation, get `elastic/NAME-2` and so on.
        keep: Number of commits to keep.
        values: The objects and values to save, as for `mpidl.torch.State`.
    """

    def __init__(self, folder: str | Path | None = None, *, keep: int = 2, **values: Any) -> None:
        default = Path(FOLDER) / (Path(sys.argv[0]).stem or "python")
        self._names_digest = f"{zlib.crc32(' '.join(sorted(values)).encode()):08x}"
        if not folder:
            key = default.absolute(), self._names_digest
            _created[key] += 1
            if _created[key] > 1:
                default = Path(f"{default}-{_created[key]}")
        self._default_folder = None if folder else default
        self._last_path: Path | None = None
        super().__init__(folder or default, keep=keep, **values)
        self._resets: list[Callable[[], None]] = []
        self._committed: dict[str, Any] | None = None  # the plain values of the latest commit
        self._initial: Entries | None = None
        self._keep_initial()

    def __setattr__(self, name: str, value: Any) -> None:
        """Set an attribute. If it replaces a module, optimizer or sampler, save the new object."""
        super().__setattr__(name, value)
        contents = vars(self).get("_contents")
        if contents is not None and contents.parts.get(name, value) is not value:
            given = contents.parts | contents.loaders | contents.values | {name: value}
            self._contents = LoopContents(given, self._warn, self._ignored)
            if self._committed is None:
                self._keep_initial()

    def _keep_initial(self) -> None:
        """Copy the current state into memory, for a `restore` before the first commit."""
        self._initial = None
        with suppress(Exception):  # a lazy module has no state yet; `commit` reports other causes
            entries = self._contents.capture(vars(self))
            self._initial = {name: [a.copy() for a in arrays] for name, arrays in entries.items()}

    def _note_commit(self) -> None:
        self._initial = None
        self._committed = {name: vars(self)[name] for name in self._contents.values}

    def register_reset_callbacks(self, callbacks: list[Callable[[], None]]) -> None:
        """Register functions to call after a restarted job has restored the state."""
        self._resets += callbacks

    def reset(self) -> None:
        """Do nothing; a subclass may adapt to a new number of ranks here."""

    def on_reset(self) -> None:
        """Call `reset` and the registered callbacks."""
        self.reset()
        for callback in self._resets:
            callback()

    def commit(self, step: int | None = None) -> Path:
        """Save the state, then exit if the batch system has requested a stop."""
        self._last_path = None
        if type(self).save is not State.save:
            self.save()
        path = self._last_path or self._write_commit(step)
        self.check_host_updates()
        return path

    def save(self) -> None:
        """Save the state without checking for a stop request."""
        self._write_commit(None)

    def _write_commit(self, step: int | None) -> Path:
        self._last_path = path = super().commit(step)
        self._note_commit()
        return path

    def restore(self) -> bool:
        """Load the last commit, and return whether a commit exists. Collective.

        If there is no commit, reset to the state after `sync`, or to the initial state if `sync`
        has not been called.
        """
        if self._resume():
            return True
        if self._initial is not None:
            self._contents.restore(self._initial, vars(self), same_ranks=True)
        return False

    def _resume(self) -> bool:
        try:
            has_commit = self._restore_unless_ended()
        except OtherNamesError:
            if self._folder != self._default_folder:
                raise
            alternative = Path(f"{self._folder}-{self._names_digest}")
            self._warn(
                f"{self._folder} holds the commits of a state with other names, so this state "
                f"uses {alternative}. To resume from those commits, give it the same names"
            )
            self._folder = alternative
            has_commit = self._restore_unless_ended()
        if has_commit:
            if self._committed is None and self._context.is_root:
                logger.notice(
                    f"the elastic state resumes from commit {self._commits} in {self._folder}. To "
                    "start over, delete that folder, or pass another folder=..."
                )
            self._note_commit()
        return has_commit

    def _restore_unless_ended(self) -> bool:
        if self._default_folder:
            set_aside = functools.partial(_set_aside_if_ended, self._folder)
            self._context.on_root(set_aside, f"looking into {self._folder}")
        return super().restore()

    def check_host_updates(self) -> None:
        """Exit with `STOPPED` if any rank has received a stop request. Collective."""
        if any(job.init().allgather_object(should_stop() or stops.requested, bool)):
            raise SystemExit(STOPPED)

    def sync(self) -> None:
        """Resume from the last commit of an earlier job, or broadcast rank 0's state. Collective.

        As in Horovod, modules and optimizers are broadcast in their current state, while plain
        values such as counters are first reset to their last committed values.
        """
        if self._committed is None and self._resume():
            self.on_reset()
            return
        vars(self).update(self._committed or {})
        self._contents.broadcast(vars(self))
        for part in self._contents.parts.values():
            if isinstance(part, ElasticSampler):
                part.reset()
        if self._committed is None:
            self._keep_initial()


class TorchState(State):
    """The state of an elastic PyTorch loop.

    Args:
        model: The module.
        optimizer: The optimizer.
        values: Further objects and values to save, and the options of `State`.
    """

    model: Any = None
    optimizer: Any = None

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
        is_default = isinstance(state, State) and state._default_folder is not None
        folders = [state._folder.absolute()] if is_default and ranks.rank() == 0 else []
        _has_returned.update(dict.fromkeys(folders, False))
        result = function(state, *args, **options)
        _has_returned.update(dict.fromkeys(folders, True))
        return result

    return start


class ElasticSampler(torch.utils.data.Sampler):  # type: ignore[misc]
    """Partitions a dataset among the ranks, skipping samples already used in this epoch.

    Args:
        dataset: A dataset with a length.
        shuffle: Whether to use a new random order in each epoch.
        seed: The seed of the order.

    Attributes:
        epoch: The current epoch.
        processed_num: The number of samples of this epoch that all ranks together have processed.
    """

    def __init__(self, dataset: Any, shuffle: bool = True, seed: int = 0) -> None:
        self.dataset, self.shuffle, self.seed = dataset, shuffle, seed
        self.set_epoch(0)

    @property
    def used(self) -> int:
        """Return `processed_num`."""
        return self.processed_num

    @used.setter
    def used(self, samples: int) -> None:
        self.processed_num = samples
        self.reset()

    @property
    def num_replicas(self) -> int:
        """Return the number of ranks."""
        return ranks.size()

    @property
    def rank(self) -> int:
        """Return the rank of this process."""
        return ranks.rank()

    @property
    def num_samples(self) -> int:
        """Return the number of indices that each rank yields."""
        return -(-len(self.remaining_indices) // self.num_replicas)

    @property
    def total_size(self) -> int:
        """Return the number of indices that all ranks together yield."""
        return self.num_samples * self.num_replicas

    def set_epoch(self, epoch: int) -> None:
        """Begin an epoch."""
        self.load_state_dict({"epoch": epoch, _POSITION: 0})

    def record_batch(self, batch_idx: int, batch_size: int) -> None:
        """Record that every rank has processed one more batch; `batch_idx` is not used."""
        self.processed_num += batch_size * self.num_replicas

    def reset(self) -> None:
        """Recompute the indices that remain in this epoch, for the next iteration."""
        order = list(range(len(self.dataset)))
        if self.shuffle and self._position_key == _POSITION:
            random.Random(self.seed + self.epoch).shuffle(order)
        elif self.shuffle:
            generator = torch.Generator().manual_seed(self.seed + self.epoch)
            order = torch.randperm(len(order), generator=generator, device="cpu").tolist()
        self.remaining_indices = order[self.processed_num :]

    def __iter__(self) -> Iterator[int]:
        """Yield this rank's indices, padded with repeats to the same count on all ranks."""
        remaining = self.remaining_indices
        positions = range(self.rank, self.total_size, self.num_replicas)
        return (remaining[position % len(remaining)] for position in positions)

    def __len__(self) -> int:
        """Return `num_samples`, which `record_batch` does not change."""
        return self.num_samples

    def state_dict(self) -> dict[str, int]:
        """Return the position in the epoch."""
        return {"epoch": self.epoch, self._position_key: self.processed_num}

    def load_state_dict(self, state: dict[str, int]) -> None:
        """Restore the result of `state_dict`."""
        self._position_key = _POSITION if _POSITION in state else _USED
        self.epoch, self.processed_num = state["epoch"], state[self._position_key]
        self.reset()
