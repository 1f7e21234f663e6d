"""Poisson sampling: each step includes each sample independently with equal probability.

Differentially private training requires it (`mpidl.train.privacy`). Batches have random sizes, with
the global batch as their mean.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field, fields
from typing import Self

import numpy as np

from mpidl.data.loading.drawing import ascending
from mpidl.data.loading.sampler import EpochWindow, LaneSampler
from mpidl.data.schema.ranges import Indices


@dataclass(frozen=True)
class PoissonSampler(LaneSampler):
    """A sampler that draws each batch independently from the whole dataset.

    Each rank keeps the drawn samples in its own range, so it reads only its own shards, and the
    batches do not depend on the number of ranks.

    Attributes:
        key: Random key, identical on all ranks. Keep it secret: it determines the samples of each
            step.
    """

    key: int = field(default=0, repr=False)

    def draw(self, epoch: int, step: int) -> Indices:
        """Return this rank's samples of a step in ascending order."""
        stream = np.random.Philox(key=self.key, counter=[0, 0, step, epoch])
        random = np.random.Generator(stream)
        count = random.binomial(self.samples, self.global_batch / self.samples)
        drawn = np.sort(random.choice(self.samples, count, replace=False, shuffle=False))
        low, high = np.searchsorted(drawn, self.owned_range)
        return drawn[low:high]

    def cuts(self, step: int, parts: int, epoch: int = 0) -> list[int]:
        """Return micro-batch boundaries that do not depend on the number of ranks."""
        starts = self.lane_starts(np.array(self._borders(parts)))
        positions: list[int] = np.searchsorted(self.draw(epoch, step), starts).tolist()
        return positions

    def windows(self, epoch: int, first_step: int = 0) -> Iterator[EpochWindow]:
        """Yield the groups of steps whose samples are loaded into memory together."""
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
        """Return a Poisson sampler with the data, batch size and ranks of `sampler`."""
        return cls(**{each.name: getattr(sampler, each.name) for each in fields(sampler)}, key=key)
