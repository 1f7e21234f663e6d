"""Poisson sampling: each sample is in each step with the same probability, independently.

Differentially private training counts on it (`mpidl.privacy`). Batches have random sizes, with the
global batch as their mean.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field, fields
from typing import Self

import numpy as np

from mpidl.data.loading.drawing import ascending
from mpidl.data.loading.sampler import EpochWindow, Indices, LaneSampler


@dataclass(frozen=True)
class PoissonSampler(LaneSampler):
    """A sampler whose batches are drawn anew in each step, from all samples.

    A rank has those of its own range, so it reads its own shards only, and what is drawn does not
    depend on the number of ranks.

    Attributes:
        key: Key of the random numbers, the same on all ranks. Who knows it knows which samples a
            step has.
    """

    key: int = field(default=0, repr=False)

    def draw(self, epoch: int, step: int) -> Indices:
        """This rank's samples of a step, ascending."""
        stream = np.random.Philox(key=self.key, counter=[0, 0, step, epoch])
        random = np.random.Generator(stream)
        count = random.binomial(self.samples, self.global_batch / self.samples)
        drawn = np.sort(random.choice(self.samples, count, replace=False, shuffle=False))
        low, high = np.searchsorted(drawn, self.owned_range)
        return drawn[low:high]

    def cuts(self, step: int, parts: int, epoch: int = 0) -> list[int]:
        """As `LaneSampler.cuts`: between the same samples for any number of ranks."""
        starts = [lane * self.samples // self.global_batch for lane in self._borders(parts)]
        found: list[int] = np.searchsorted(self.draw(epoch, step), starts).tolist()
        return found

    def windows(self, epoch: int, first_step: int = 0) -> Iterator[EpochWindow]:
        """The windows of an epoch; the whole range of this rank, where it fits into memory."""
        low, high = self.owned_range
        for start in range(first_step // self.depth * self.depth, self.steps, self.depth):
            steps = range(max(start, first_step), min(start + self.depth, self.steps))
            drawn = [self.draw(epoch, step) for step in steps]
            if self.window is None:
                wanted = np.arange(low, high)
            else:  # a rank that draws nothing reads one sample all the same
                wanted = ascending(np.concatenate([*drawn, [low]]))
            pieces, _ = self._pieces(wanted, None)
            rows = tuple(np.searchsorted(wanted, samples) for samples in drawn)
            yield EpochWindow(steps.start, steps.stop, pieces, rows)

    @classmethod
    def like(cls, sampler: LaneSampler, key: int) -> Self:
        """Of the same data, batch and ranks."""
        return cls(**{each.name: getattr(sampler, each.name) for each in fields(sampler)}, key=key)
