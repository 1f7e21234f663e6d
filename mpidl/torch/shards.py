"""Read a sharded dataset in a PyTorch loop, with the prefetching loader of `mpidl train`.

For example, `Shards(folder, 4)` divides 10 samples into global batches of 4, 4 and 2. Each of two
ranks gets parts of 2, 2 and 1 samples. After the second batch, `state_dict` has the epoch 0 and the
step 2, from which one rank would continue with the last two samples.

This module reads the batches. `shard_position.py` decides at which one an iteration begins.
"""

from __future__ import annotations

import os
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing
from itertools import combinations, islice
from math import prod
from pathlib import Path
from typing import Any, Literal

from torch import distributed as c10d
from torch.utils.data import IterableDataset, get_worker_info

from mpidl.base.files.outages import declare_job
from mpidl.comm import context as job
from mpidl.comm import launcher
from mpidl.comm.context import Context
from mpidl.data import LaneSampler, Loader
from mpidl.data.admission import open_signed
from mpidl.data.loading.last_batch import choose_last_size, count_regular_steps, divide_last_steps
from mpidl.data.loading.sampler import READ_BYTES, WINDOW_BYTES
from mpidl.data.loading.sequential import FileOrderSampler
from mpidl.data.loading.training import WindowSize, check_window_memory
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.ragged import Ragged
from mpidl.data.storage.verification import ChecksumPolicy
from mpidl.errors import ConfigError, nearest
from mpidl.fleet.stopping import stops
from mpidl.torch.batches.order import order_checks
from mpidl.torch.batches.resumable import report_lost_order
from mpidl.torch.shard_dataset import find_channel_axes, read_indices, to_tensors
from mpidl.torch.shard_position import PositionState, ShardPosition

WHERE = "mpidl.torch.Shards"


class Shards(IterableDataset):  # type: ignore[misc]
    """Yields this rank's part of each batch of a sharded dataset, reshuffled in each epoch.

    Background threads prefetch the data, so iterate over this object directly, or use
    `DataLoader(shards, batch_size=None)` without workers. Each sample occurs once per epoch. A
    look with `next(iter(shards))` takes nothing from the next loop. After a later `break`, the next
    iteration continues a shuffled epoch, and restarts an unshuffled one.

    The global batches do not depend on the number of ranks, except that a last batch with fewer
    samples than ranks borrows some from the batch before it.

    Args:
        folder: The dataset directory.
        global_batch: The batch size over all ranks.
        seed: The seed of the order.
        shuffle: If False, read the samples in file order.
        channels_first: Yield images as (n, c, h, w), as PyTorch's layers expect; see
            `ShardDataset`.
        context: The participating ranks; None for all, also under torchrun.
        drop_last: Omit the last batch of an epoch if it is incomplete.
        window_bytes: Memory for samples over all ranks; None for the default of `mpidl train`.
    """

    batch_sampler = None  # Lightning expects it of any loader that has a sampler

    def __init__(
        self,
        folder: str | Path,
        global_batch: int,
        *,
        seed: int = 0,
        shuffle: bool = True,
        channels_first: bool | Literal["axes"] = True,
        context: Context | None = None,
        drop_last: bool = False,
        window_bytes: int | None = None,
    ) -> None:
        if window_bytes is not None and window_bytes < 1:
            what = f"window_bytes must be positive, but is {window_bytes}"
            raise ConfigError(what, where=WHERE, remedy="omit it for the default")
        self._uses_all_ranks = context is None
        if context is None and _torch_ranks()[1] <= launcher.size():
            context = job.init()
        self._context = context
        self._mpi_ranks = (context.rank, context.size) if context else (0, 1)
        declare_job(self, lambda: stops.requested)
        policy = ChecksumPolicy(WINDOW_BYTES, on_first_read=True, min_shards=global_batch)
        path = Path(folder).absolute()
        self._reader = open_signed(path, context, driver="posix", verification=policy)
        samples = len(self._reader)
        if not 0 < global_batch <= samples:
            raise ConfigError(
                f"global_batch ({global_batch}) is out of range for {samples} samples",
                file=folder,
                remedy="choose a global_batch between 1 and the number of samples",
            )
        self._may_grow = shuffle and window_bytes is None
        size = WindowSize(window_bytes or WINDOW_BYTES, READ_BYTES if self._may_grow else 0)
        window = size.steps(self._reader, samples, global_batch, pairs=False)
        self._settings = {
            "samples": samples,
            "global_batch": int(global_batch),
            "seed": int(seed),
            "shuffle": int(shuffle),
            "drop_last": int(drop_last),
        }
        # What else defines the order. A restored state may lack either key.
        self._order = {"blocks": 1, "window": window or 0}
        self._initial_order = self._order
        self._channels = find_channel_axes(self._reader, channels_first=bool(channels_first))
        self._position = ShardPosition(self._build_sampler().steps, shuffle=shuffle)
        self._loader: Loader | None = None
        self._process = os.getpid()
        self._last_size = 0  # of the last global batch of the epoch in progress
        self._lost_orders: dict[int, str] = {}  # the changed settings of a restored epoch
        self._fields: list[str] = []  # if the program has assigned them

    def __getstate__(self) -> dict[str, Any]:
        """Omit the threads and the communicator, for a spawned process."""
        return vars(self) | {"_loader": None, "_context": None}

    def __len__(self) -> int:
        """Return the number of batches per epoch."""
        return self._position.steps

    @property
    def epoch(self) -> int:
        """The epoch of the next batch."""
        return self._position.epoch

    @epoch.setter
    def epoch(self, epoch: int) -> None:
        self._position.epoch = epoch

    @property
    def step(self) -> int:
        """The number of batches of that epoch before the next one."""
        return self._position.step

    @step.setter
    def step(self, step: int) -> None:
        self._position.step = step

    @property
    def fields(self) -> list[str]:
        """The field names, in the order of the tensors of a batch. Assign them to choose it."""
        return list(self._fields or self._reader.fields)

    @fields.setter
    def fields(self, names: Sequence[str]) -> None:
        for name in names:
            if name not in self._reader.fields:
                remedy = nearest(name, self._reader.fields)
                raise ConfigError(f"has no field {name!r}", where=WHERE, column=name, remedy=remedy)
        self._fields = list(names)

    @property
    def sampler(self) -> Shards:
        """Return this object, for code that calls `loader.sampler.set_epoch`, as Lightning does."""
        return self

    def __iter__(self) -> Iterator[tuple[Any, ...]]:
        """Yield the remaining batches of the epoch, each with one tensor per field."""
        self._check_iteration()
        position = self._position
        iteration = position.begin_iteration()
        try:
            while position.step < len(self):
                with closing(self._read_epoch(position.epoch, position.step)) as batches:
                    for arrays in batches:
                        place = position.advance()
                        yield tuple(
                            to_tensors(arrays[n], self._channels.get(n, ())) for n in self.fields
                        )
                        position.confirm(place)
                        if iteration != position.iteration:
                            if not position.return_to(place):
                                return
                            iteration = position.iteration
                            break  # the other iteration has reused the loader's memory
                        if position.state is PositionState.PLACED:
                            break  # the loop has set another position
            position.mark_reached()
        finally:
            if iteration == position.iteration:
                position.end_exhausted_epoch()

    def _check_iteration(self) -> None:
        if get_worker_info() is not None:
            raise ConfigError(
                "cannot be read in DataLoader workers, which would repeat batches or their order",
                where=WHERE,
                remedy="set num_workers=0, since it prefetches in threads; or use ShardDataset",
            )
        if not self._fields:
            self._check_order()
        if changed := self._lost_orders.get(self.epoch):
            order_checks.append(False)
            folder = self._reader.folder
            report_lost_order(f"the epoch of {folder} starts again, because {changed} changed")
        self._lost_orders = {}

    def _check_order(self) -> None:
        """Raise if `for x, y in shards` could exchange a feature and a label without failing."""
        stored = self._reader.fields
        for (label, first), (feature, second) in combinations(stored.items(), 2):
            has_same_size = prod(first.shape) == prod(second.shape)
            if has_same_size and (first.role, second.role) == ("label", "feature"):
                by_role = sorted(stored, key=lambda name: stored[name].role != "feature")
                raise ConfigError(
                    f"a batch has the label {label!r} before the feature {feature!r}",
                    where=WHERE,
                    remedy=f"choose the order of its tensors, as in shards.fields = {by_role}",
                    agreed=True,
                )

    def _ranks(self) -> tuple[int, int]:
        """Return this rank and the rank count. A trainer may have created its process group."""
        of_torch = _torch_ranks()
        is_larger = self._uses_all_ranks and of_torch[1] > self._mpi_ranks[1]
        return of_torch if is_larger else self._mpi_ranks

    def _build_sampler(self) -> LaneSampler:
        settings = self._settings
        in_file_order = not settings["shuffle"] and "window" in self._order
        return (FileOrderSampler if in_file_order else LaneSampler)(
            settings["samples"],
            settings["global_batch"],
            *self._ranks(),
            seed=settings["seed"],
            shuffle=bool(settings["shuffle"]),
            window=self._order.get("window") or None,
            order="blocks" if self._order.get("blocks") else "lanes",
            drop_last=bool(settings["drop_last"]),
        )

    def _open_loader(self) -> Loader:
        sampler = self._build_sampler()
        if self._loader is None or self._loader.sampler != sampler or self._process != os.getpid():
            if self._may_grow and sampler.window:
                self._check_memory(sampler)
            self._loader = Loader(self._reader, sampler, comm=self._context)
            self._process = os.getpid()  # threads do not survive a fork
        return self._loader

    def _check_memory(self, sampler: LaneSampler) -> None:
        local_ranks = launcher.read_count(["LOCAL_WORLD_SIZE"], launcher.local_size())
        try:
            check_window_memory(sampler, self._reader.manifest.sample_bytes, local_ranks)
        except ConfigError as error:
            remedy = "limit it with window_bytes=, or use more nodes"
            raise ConfigError(error.what, where=WHERE, remedy=remedy) from None

    def _read_epoch(self, epoch: int, first: int) -> Generator[Arrays]:
        """Yield the batches from step `first` on, in memory that the loader does not reuse."""
        loader = self._open_loader()
        sampler = loader.sampler
        # Before the last step, the previous batch has decided which samples remain.
        if first < len(self) - 1 or not self._last_size:
            self._last_size = choose_last_size(sampler)
            if (smallest := min(self._last_size, sampler.global_batch)) < sampler.size:
                raise ConfigError(
                    f"each of the {sampler.size} ranks needs a sample, but a batch has {smallest}",
                    where=WHERE,
                    remedy="choose a global_batch of at least twice the ranks, or drop_last=True",
                    agreed=True,
                )
        is_balanced = "window" in self._order
        regular = count_regular_steps(sampler, self._last_size) if is_balanced else len(self)
        for batch in islice(loader.epoch(epoch, first), max(regular - first, 0)):
            yield {n: a if isinstance(a, Ragged) else a.copy() for n, a in batch.arrays.items()}
        if regular < len(self):
            indices = divide_last_steps(sampler, epoch, self._last_size)
            for step in range(max(first, regular), len(self)):
                yield read_indices(self._reader, indices[step])

    def set_epoch(self, epoch: int) -> None:
        """Select the epoch of the next iteration, like `DistributedSampler.set_epoch`."""
        self._position.set_epoch(epoch)

    def state_dict(self) -> dict[str, int]:
        """Return the epoch and step of the next batch, and the settings that define the order."""
        position = {"epoch": self.epoch, "step": self.step, "last_size": self._last_size}
        return position | self._order | self._settings

    def load_state_dict(self, state: dict[str, int]) -> None:
        """Restore the result of `state_dict`, also from another number of ranks."""
        self._position.restore(state["epoch"], state["step"])
        self._last_size = state.get("last_size", 0)
        self._lost_orders = {}
        self._order = {key: state[key] for key in ("blocks", "window") if key in state}
        if changed := [key for key, now in self._settings.items() if state.get(key, now) != now]:
            if self.step:  # a script that only evaluates the model never reads this epoch
                self._lost_orders[self.epoch] = ", ".join(changed)
            self._position.restore(self.epoch, 0)
            self._last_size = 0
            self._order = self._initial_order


def _torch_ranks() -> tuple[int, int]:
    """Return the rank and size of PyTorch's process group, or of a torchrun job without one."""
    if c10d.is_available() and c10d.is_initialized():
        return c10d.get_rank(), c10d.get_world_size()
    if c10d.is_available() and c10d.is_torchelastic_launched():
        return launcher.read_count(["RANK"], 0), launcher.read_count(["WORLD_SIZE"], 1)
    return 0, 1
