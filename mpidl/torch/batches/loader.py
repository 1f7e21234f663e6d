"""A DataLoader that yields this rank's part of each batch of another DataLoader."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain
from typing import Any

import numpy as np
import torch
from torch.utils.data import ConcatDataset, Dataset, Subset

from mpidl import distributed as dist
from mpidl.base.log import logger
from mpidl.base.usercode import generators
from mpidl.data.custom.hashes import SampleHash
from mpidl.data.custom.seeding import private_generators
from mpidl.errors import ConfigError
from mpidl.torch import ranks
from mpidl.torch.batches.noise import WorkerInit, separate_generators
from mpidl.torch.batches.resumable import (
    LoaderEpoch,
    ResumableLoader,
    copy_loader,
    count_batches,
    draw_base_seed,
)
from mpidl.torch.batches.streams import StreamEpoch
from mpidl.torch.batches.weights import WeightedEpoch, batch_weights, local_range
from mpidl.torch.gradients.endings import compare_after
from mpidl.torch.gradients.replica import ReplicaExchange
from mpidl.torch.losses.review import LossReview

ENDLESS = 10**9  # samples of an epoch, whose indices would take 40 GB on each rank
LONG = 1 << 22  # samples that are drawn before a sampler's length is queried
CHUNK = 1 << 14  # samples
KNOWN_SEEDS = 256  # the latest base seeds, among which a loader recognizes a repeated one


class RankBatches:
    """A batch sampler for this rank's part of each batch.

    Rank 0 draws all batches at the start of an epoch, so the seeds need not agree. It draws an
    epoch of `ENDLESS` or more samples in chunks.

    Args:
        batches: The batch sampler of the original loader.

    Attributes:
        sizes: The sizes of the global batches that were drawn in the latest epoch.
    """

    def __init__(self, batches: Any) -> None:
        self._batches = batches
        self.sizes: list[int] = []

    def __len__(self) -> int:
        """Return the number of batches of an epoch."""
        return len(self._batches)

    def draw(self) -> Iterable[list[int]]:
        """Return the global batches of a new epoch. Collective, also while they are iterated."""
        # A sampler may be its own iterator, which restarts in `__iter__` or after its end.
        source = (batch for batch in (self._batches if dist.rank() == 0 else ()))
        drawn = self._draw_start(source) if dist.rank() == 0 else None
        batches: list[list[int]]
        batches, is_complete = dist.broadcast_object(drawn)
        self.sizes = [len(batch) for batch in batches]
        return batches if is_complete else chain(batches, _draw_chunks(source, self.sizes))

    def _draw_start(self, source: Iterator[Iterable[int]]) -> tuple[list[list[int]], bool]:
        """Return the batches that begin an epoch, and whether they are all of them."""
        batches = _take_samples(source, LONG)
        if sum(map(len, batches)) < LONG:
            return batches, True
        samples = self._count_without_effects() * len(batches[0])  # only a long epoch needs it
        if samples >= ENDLESS:
            return batches, False
        batches += _take_samples(source, samples + LONG)
        if (following := next(source, None)) is not None:
            logger.warning(
                "the sampler may be endless, but rank 0 draws a whole epoch before its first "
                "batch\n  what to do: if it is endless, let its __len__ return 10**10, so that it "
                "is drawn in chunks"
            )
            batches += [list(map(int, batch)) for batch in chain([following], source)]
        return batches, True

    def _count_without_effects(self) -> int:
        """Return the sampler's length, or 0. Its `__len__` may fail, or draw an epoch itself."""
        by_path = generators.find({"batch": self._batches})
        states = generators.capture(by_path)
        try:
            with private_generators():
                return count_batches(self._batches)
        except Exception:  # PyTorch's own loop does not need the length
            return 0
        finally:
            generators.restore(by_path, states)

    def __iter__(self) -> Iterator[list[int]]:
        """Yield this rank's part of each global batch."""
        for batch in self.draw():
            yield _part_of(batch, dist.rank(), dist.size())


def _take_samples(source: Iterator[Iterable[int]], samples: int) -> list[list[int]]:
    """Return the next batches, until they have this many samples or `source` ends."""
    batches = []
    for batch in source:
        batches.append(list(map(int, batch)))
        samples -= len(batches[-1])
        if samples <= 0:
            break
    return batches


def _draw_chunks(source: Iterator[Iterable[int]], sizes: list[int]) -> Iterator[list[int]]:
    """Yield rank 0's further batches, and append their sizes. Collective."""
    while chunk := dist.broadcast_object(_take_samples(source, CHUNK)):
        sizes.extend(map(len, chunk))
        yield from chunk


def _part_of(batch: list[Any], rank: int, size: int) -> list[Any]:
    """Return a rank's slice of a batch, or if that is empty, a duplicate of another sample."""
    part = local_range(len(batch), rank, size)
    return batch[part.start : part.stop] or (batch * size)[rank : rank + 1]


class SharedLoader(ResumableLoader):
    """A copy of a DataLoader that yields only this rank's part of each batch.

    Attributes:
        epoch_callbacks: Collective functions that `use_all_ranks` runs before each epoch.
        loss_review: Weights the losses of the batches, under `use_all_ranks`.
    """

    epoch_callbacks: list[Callable[[], None]]
    loss_review: LossReview
    _splits_stream = False
    _epoch_by_seed: dict[int, int]  # the first epoch with each base seed, in the order of last use
    _repeated_epoch: int | None = None

    def __iter__(self) -> Iterator[Any]:
        """Yield this rank's part of each batch, and set the loss weight to match. Collective."""
        self._apply_rewind()
        if self.epoch_callbacks and self._restored is None:
            separate_generators()  # the loop may have seeded or restored them again
        for callback in self.epoch_callbacks:
            callback()
        return super().__iter__()

    @property
    def _seeded_epoch(self) -> int:
        return super()._seeded_epoch if self._repeated_epoch is None else self._repeated_epoch

    def _use_base_seed(self, drawn: int) -> None:
        """Repeat the seeds of an earlier epoch if the script has seeded both alike. Collective.

        Other epochs do not derive their seeds from `drawn`, which depends on the number of ranks.
        """
        initial = (self.generator or torch.default_generator).initial_seed()
        is_first_draw = drawn == draw_base_seed(torch.Generator().manual_seed(initial))
        drawn, is_first_draw = dist.broadcast_object([drawn, is_first_draw])
        super()._use_base_seed(drawn)
        # Without workers, PyTorch uses a loader's own generator only for the order.
        if self.is_stream or (self.generator is not None and not self.num_workers):
            return
        known = dict(self._epoch_by_seed)
        earlier = known.pop(drawn, None)
        known[drawn] = self.epochs_begun - 1 if earlier is None else earlier
        self._epoch_by_seed = dict(list(known.items())[-KNOWN_SEEDS:])
        # A seed that was set for validation must not freeze the augmentation of the next epoch.
        self._repeated_epoch = earlier if is_first_draw or not self.epoch_callbacks else None

    def state_dict(self) -> dict[str, Any]:
        """Return the position after the batches that were yielded, with the seeds."""
        seeds = {"base_seeds": dict(self._epoch_by_seed), "repeated_epoch": self._repeated_epoch}
        return super().state_dict() | seeds

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Make the next iteration continue where `state_dict` was called; {} changes nothing."""
        super().load_state_dict(state_dict)
        if state_dict:
            self._epoch_by_seed = dict(state_dict.get("base_seeds", {}))
            self._repeated_epoch = state_dict.get("repeated_epoch")

    def _index_batches(self) -> Callable[[], Any]:
        return self.batch_sampler.draw  # type: ignore[no-any-return]

    def _follow_restores(self, slot: list[LoaderEpoch], batches: Iterator[Any]) -> Iterator[Any]:
        owners = [getattr(callback, "__self__", None) for callback in self.epoch_callbacks]
        exchanges = [owner for owner in owners if isinstance(owner, ReplicaExchange)]
        return compare_after(super()._follow_restores(slot, batches), exchanges)

    def _deliver(self, epoch: LoaderEpoch, batches: Iterator[Any]) -> Iterator[Any]:
        split = WeightedEpoch(dist.rank(), dist.size(), is_weighted=bool(self.epoch_callbacks))
        try:
            for batch in super()._deliver(epoch, batches):
                if isinstance(epoch, StreamEpoch):
                    if epoch.batches == 1:
                        _require_same_stream(epoch.marks[epoch.next_worker - 1].first)
                    split.sizes, samples = list({*split.sizes, epoch.samples}), epoch.samples
                else:
                    sizes = split.sizes = split.sizes or self.batch_sampler.sizes
                    samples = sizes[(epoch.batches - 1) % len(sizes)] if sizes else 0
                if split.is_weighted:
                    self.loss_review.begin_batch(is_first=not split.samples)
                batch_weights.start_batch(split, samples, batch)
                yield batch
        finally:
            batch_weights.end_epoch(split)


def share_batches(loader: Any) -> Any:
    """Split each batch of a loader among the ranks. Collective.

    Args:
        loader: A `torch.utils.data.DataLoader` that yields global batches.

    Returns:
        A loader that yields this rank's part of each batch. A loader that is already shared is
        returned as it is.

    Raises:
        ConfigError: The loader has no batch size, an iterable dataset has no `state_dict`, or the
            dataset is a `Subset` that differs between the ranks.
    """
    ranks.init()
    if isinstance(loader, SharedLoader):
        return loader
    if loader.batch_sampler is None:
        raise ConfigError(
            "cannot split the batches of a stream without a batch size",
            where="share_batches",
            remedy="let each rank read a different part of the data: "
            "[mpidl.torch.rank() :: mpidl.torch.size()]",
        )
    _require_same_subset(loader.dataset)
    batch_weights.forget_ended_epochs()
    shared = copy_loader(loader, SharedLoader, "share_batches")
    select = partial(_part_of, rank=dist.rank(), size=dist.size())
    shared.__dict__.update(_select=select, _seeds_by_rank=False, epoch_callbacks=[])
    shared._epoch_by_seed = {}
    shared.loss_review = LossReview()
    if not shared.is_stream:
        shared.__dict__.update(batch_sampler=RankBatches(loader.batch_sampler))
    if dist.rank():
        shared.worker_init_fn = WorkerInit(loader.worker_init_fn, dist.rank())
    return shared


def _require_same_stream(first: SampleHash | None) -> None:
    """Raise unless the streams of all ranks begin with the same sample. Collective."""
    by_rank = dist.all_gather_object(first or ("", ""))
    if not all(set(hashes) & set(by_rank[0]) for hashes in by_rank):
        raise ConfigError(
            "the stream must be the same on all ranks, because each keeps a part of every batch",
            where="share_batches",
            remedy="do not split it by rank, or use resumable and DistributedOptimizer",
            agreed=True,
        )


def _require_same_subset(dataset: Any) -> None:
    """Raise if the ranks have drawn different random splits of a dataset. Collective."""
    if len(set(dist.all_gather_object(_hash_subsets(dataset)))) > 1:
        raise ConfigError(
            "the loader's dataset must be the same on all ranks, but each has another Subset, so "
            "that one rank would train on the validation samples of another",
            where="share_batches",
            remedy="seed the split: random_split(..., generator=torch.Generator().manual_seed(0))",
            agreed=True,
        )


def _hash_subsets(dataset: object, checksum: int = 0) -> int:
    """Return a checksum of the indices of each `Subset` in a dataset, or in its wrappers."""
    if isinstance(dataset, Subset):
        checksum = zlib.crc32(np.asarray(dataset.indices).tobytes(), checksum)
    parts = dataset.datasets if isinstance(dataset, ConcatDataset) else ()
    for part in parts or getattr(dataset, "__dict__", {}).values():
        if isinstance(part, Subset | ConcatDataset) or (parts and isinstance(part, Dataset)):
            checksum = _hash_subsets(part, checksum)
    return checksum
