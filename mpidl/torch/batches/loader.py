"""A DataLoader that yields this rank's part of each batch of another DataLoader."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
from torch.utils.data import DataLoader, IterableDataset, Subset

from mpidl import distributed as dist
from mpidl.errors import ConfigError
from mpidl.log import logger
from mpidl.torch import ranks
from mpidl.torch.batches.noise import WorkerInit, separate_generators
from mpidl.torch.batches.weights import Epoch, batch_weights, local_range
from mpidl.torch.gradients.guard import batch_problem
from mpidl.torch.resume import sources


class RankBatches:
    """A batch sampler for this rank's part of each batch.

    Rank 0 draws all batches at the start of an epoch, so the seeds need not agree.

    Args:
        batches: The batch sampler of the original loader.

    Attributes:
        sizes: The sizes of the global batches of the latest epoch.
    """

    def __init__(self, batches: Any) -> None:
        self._batches = batches
        self.sizes: list[int] = []

    def __len__(self) -> int:
        """Return the number of batches of an epoch."""
        return len(self._batches)

    def __iter__(self) -> Iterator[list[int]]:
        """Yield this rank's contiguous slice of each global batch.

        If the slice is empty, this rank gets a duplicate of another rank's sample instead.
        """
        rank, size = dist.rank(), dist.size()
        drawn = [list(map(int, batch)) for batch in self._batches] if rank == 0 else None
        batches = dist.broadcast_object(drawn)
        self.sizes = [len(batch) for batch in batches]
        for batch in batches:
            part = local_range(len(batch), rank, size)
            yield batch[part.start : part.stop] or (batch * size)[rank : rank + 1]


class SharedLoader(DataLoader):  # type: ignore[misc]
    """A copy of a DataLoader that yields only this rank's part of each batch.

    Attributes:
        epoch_callbacks: Collective functions that `use_all_ranks` runs before each epoch.
        in_epoch: Whether an iteration is in progress.
    """

    epoch_callbacks: list[Callable[[], None]]
    in_epoch = False
    _batches_to_inspect = 8

    def __iter__(self) -> Iterator[Any]:
        """Yield this rank's part of each batch, and set the loss weight to match. Collective."""
        if self.epoch_callbacks:
            separate_generators()  # the loop may have seeded or restored them again
        for callback in self.epoch_callbacks:
            callback()
        return self._track(super().__iter__())

    def _track(self, batches: Iterator[Any]) -> Iterator[Any]:
        epoch = Epoch(dist.rank(), dist.size(), is_weighted=bool(self.epoch_callbacks))
        self.in_epoch = True
        try:
            for index, batch in enumerate(batches):
                sizes = epoch.sizes = epoch.sizes or self.batch_sampler.sizes
                batch_weights.start_batch(epoch, sizes[index % len(sizes)] if sizes else 0)
                self._warn_if_masked(batch, epoch)
                yield batch
        finally:
            self.in_epoch = False
            batch_weights.end_epoch(epoch)

    def _warn_if_masked(self, batch: Any, epoch: Epoch) -> None:
        """Warn once, on rank 0, if an early batch has targets equal to `ignore_index` (-100)."""
        if not (self._batches_to_inspect and epoch.is_weighted):
            return
        if dist.rank() == 0 and dist.size() > 1:
            self._batches_to_inspect -= 1
            if problem := batch_problem(batch):
                self._batches_to_inspect = 0
                logger.warning(problem)


def share_batches(loader: Any) -> Any:
    """Split each batch of a loader among the ranks. Collective.

    Args:
        loader: A `torch.utils.data.DataLoader` that yields global batches.

    Returns:
        A loader that yields this rank's part of each batch. A loader that is already shared is
        returned as it is.

    Raises:
        ConfigError: The dataset is iterable-style, or the loader has no batch sampler.
    """
    ranks.init()
    if isinstance(loader, SharedLoader):
        return loader
    if isinstance(loader.dataset, IterableDataset) or loader.batch_sampler is None:
        raise ConfigError(
            "cannot split the batches of a stream (an iterable dataset, or no batch sampler)",
            where="share_batches",
            remedy="let each rank read a different part of the data: [hvd.rank() :: hvd.size()]",
        )
    _warn_if_subsets_differ(loader.dataset)
    batch_weights.forget_ended_epochs()
    base = type(loader)
    shared_type: type = SharedLoader
    if base is not DataLoader and isinstance(loader, DataLoader):
        shared_type = type(base.__name__, (SharedLoader, base), {})
    shared: Any = object.__new__(shared_type)
    # DataLoader forbids assigning its batch sampler after construction.
    vars(shared).update(vars(loader), batch_sampler=RankBatches(loader.batch_sampler))
    vars(shared).update(_iterator=None, in_order=True, epoch_callbacks=[])
    if dist.rank():
        shared.worker_init_fn = WorkerInit(loader.worker_init_fn, dist.rank())
    sources.register(shared)
    return shared


def _warn_if_subsets_differ(dataset: Any) -> None:
    """Warn if the ranks have drawn different random splits of a dataset. Collective."""
    checksum = 0
    while isinstance(dataset, Subset):
        checksum = zlib.crc32(np.asarray(dataset.indices).tobytes(), checksum)
        dataset = dataset.dataset
    if len(set(dist.all_gather_object(checksum))) > 1 and dist.rank() == 0:
        logger.warning(
            "the loader's dataset is a different Subset on each rank, so training and validation "
            "samples may overlap; pass generator=torch.Generator().manual_seed(0) to random_split"
        )
