"""Reads a map-style dataset with a seed for each sample, in an order that can be resumed."""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import count, islice
from numbers import Integral
from typing import Any, NamedTuple

import torch
from torch.utils.data import BatchSampler, Subset, TensorDataset

from mpidl.adapter.snapshot import codec
from mpidl.base.usercode import generators
from mpidl.base.usercode.generators import Generators
from mpidl.data.custom.dataset import collate_seed, read_sample, runs_code
from mpidl.data.custom.seeding import (
    ORDER,
    READ,
    OwnedGenerators,
    mix_seed,
    private_generators,
    stream_seed,
)
from mpidl.torch.batches.order import PackedAttributes, SamplerAttributes, order_checks

Select = Callable[[list[Any]], list[Any]]  # from the items of a batch, those of this rank


def pack_generators(by_path: Generators) -> Any:
    """Return the states of generators as one tensor, which `torch.load` reads without pickle."""
    return torch.from_numpy(codec.encode(generators.capture(by_path), "generators").copy())


def unpack_generators(by_path: Generators, packed: Any) -> None:
    """Restore the result of `pack_generators`."""
    generators.restore(by_path, codec.decode(packed.cpu().numpy(), "generators"))


class BatchRequest(NamedTuple):
    """The samples of a batch.

    Attributes:
        keys: The indices that the sampler has drawn.
        numbers: For each key, the number that selects the seed of the sample.
    """

    keys: list[Any]
    numbers: list[int]
    seed: int
    epoch: int


class SeededSamples:
    """A dataset that reads and collates a `BatchRequest`, seeded as `mpidl train` seeds it.

    Args:
        is_batched: Whether `collate` takes a list of samples rather than one sample.
    """

    def __init__(self, samples: Any, collate: Callable[[Any], Any], *, is_batched: bool) -> None:
        self.dataset, self._collate, self._is_batched = samples, collate, is_batched
        while type(samples) is Subset:
            samples = samples.dataset
        self._is_plain = type(samples) is TensorDataset or not runs_code(samples)
        bulk_read = getattr(type(samples), "__getitems__", None)
        self._reads_batches = is_batched and bulk_read not in (None, Subset.__getitems__)
        self._owned: dict[int, OwnedGenerators] = {}  # of the current epoch

    def __getitems__(self, request: BatchRequest) -> Any:
        keys, numbers, seed, epoch = request
        if epoch not in self._owned:  # the loop may have replaced transforms
            self._owned = {epoch: OwnedGenerators()}
        samples, owned, base = self.dataset, self._owned[epoch], stream_seed(READ, seed, epoch)
        with private_generators() as reseed:
            try:
                if self._is_plain:
                    batch = [samples[key] for key in keys]
                elif self._reads_batches:
                    owned.seed(samples, mix_seed(base, numbers[0]), reseed)
                    batch = samples.__getitems__(keys)
                else:
                    batch = [
                        read_sample(samples, key, mix_seed(base, number), owned, reseed)
                        for key, number in zip(keys, numbers, strict=True)
                    ]
                owned.seed(self._collate, collate_seed(numbers or [0], seed, epoch), reseed)
                return self._collate(batch if self._is_batched else batch[0])
            finally:
                owned.restore()


@dataclass(eq=False)
class SampledEpoch:
    """One pass over a batch sampler. A restored pass draws the indices again, but not the samples.

    Attributes:
        draw: Returns the batches of indices.
        find: Returns the generators of the sampler. Holding them here would shorten their paths
            in a checkpoint.
        saved: The result of `position` to continue from.
        batches: Number of batches that the loop has received.
    """

    draw: Callable[[], Iterable[Any]]
    find: Callable[[], Generators]
    attributes: SamplerAttributes
    select: Select
    warn: Callable[[str], None]
    seed: int
    epoch: int
    saved: dict[str, Any] | None = None
    batches: int = 0
    _start: Any = None  # the generator states before the first draw
    _start_attributes: PackedAttributes = field(default_factory=dict)
    _drawn: int = 0  # with prefetching this is ahead of `batches`
    _checksum: int = 0
    _seen: Counter[int] = field(default_factory=Counter)

    def position(self) -> dict[str, Any] | None:
        """Return what is needed to draw the same order again; None before the first draw."""
        if self._start is None:
            return self.saved
        return {
            "start": self._start,
            "drawn": self._drawn,
            "checksum": self._checksum,
            "attributes": self.attributes.changes(self._start_attributes),
        }

    def advance(self) -> None:
        """Count a batch that the loop receives."""
        self.batches += 1

    def requests(self) -> Iterator[BatchRequest]:
        """Yield a request for each batch that the loop has not yet received."""
        by_path = generators.host_generators() | self.find()
        requests = self._draw_all()
        if (saved := self.saved) is None:
            self._start = pack_generators(by_path)
            self._start_attributes = self.attributes.pack()
        else:
            now, self._start = generators.capture(by_path), saved["start"]
            unpack_generators(by_path, self._start)
            current = self.attributes.pack()
            self.attributes.restore(saved.get("attributes", {}))
            self._start_attributes = self.attributes.pack()
            prefetched = list(islice(requests, self.batches, saved["drawn"]))
            generators.restore(by_path, now)
            if saved.get("attributes"):
                self.attributes.restore(current)
            is_known = saved["checksum"] is not None
            order_checks.append(saved["checksum"] == self._checksum if is_known else None)
            if saved["checksum"] not in (None, self._checksum):
                self.warn(
                    "the sampler draws another order than before the restart, so this epoch "
                    "repeats some samples and omits others. To resume exactly, build the sampler "
                    "from a fixed seed, and keep its state in generators, numbers, lists or arrays"
                )
            yield from prefetched
        yield from requests

    def _draw_all(self) -> Iterator[BatchRequest]:
        # PyTorch's samplers use the global generators for the first batch only. Later draws of
        # other samplers are seeded, because the loop's own draws in between cannot be replayed.
        source: Any = self.draw()
        sampler = source.sampler if type(source) is BatchSampler else source
        is_builtin = type(sampler).__module__.startswith("torch.")
        draws_once = type(sampler) is list or (is_builtin and type(sampler) is not BatchSampler)
        batches = iter(source)
        self._drawn, keys = 1, next(batches, None)
        for number in count(1):
            if keys is None:
                return
            keys = list(keys)
            numbers = list(map(self._number_of, keys))
            self._checksum = zlib.crc32(repr(numbers).encode(), self._checksum)
            yield BatchRequest(self.select(keys), self.select(numbers), self.seed, self.epoch)
            self._drawn += 1
            keys = next(batches, None) if draws_once else self._draw_seeded(batches, number)

    def _draw_seeded(self, batches: Iterator[Any], number: int) -> Any:
        with private_generators() as reseed:
            reseed(mix_seed(stream_seed(ORDER, self.seed, self.epoch), number))
            return next(batches, None)

    def _number_of(self, key: Any) -> int:
        """Return the index, or another number for each repetition of it within the epoch."""
        if isinstance(key, torch.Tensor):
            key = key.tolist()
        is_index = type(key) is int or isinstance(key, Integral)
        index = int(key) if is_index else zlib.crc32(repr(key).encode())
        repeats = self._seen.get(index, 0)
        self._seen[index] = repeats + 1
        return mix_seed(index, repeats) if repeats else index


class RequestSampler:
    """The batch sampler of the loader that reads, whose persistent workers serve many epochs.

    Other attributes are those of the user's sampler, on which Accelerate calls `set_epoch`.
    """

    epoch_in_progress: SampledEpoch

    def __init__(self, original: Any) -> None:
        self._original = original

    def without_epoch(self) -> RequestSampler:
        """Return a copy that has no epoch in progress."""
        return RequestSampler(self._original)

    def __iter__(self) -> Iterator[BatchRequest]:
        return self.epoch_in_progress.requests()

    def __len__(self) -> int:
        return len(self._original)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_original"), name)
