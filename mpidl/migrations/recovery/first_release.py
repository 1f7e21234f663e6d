"""Keeps the sample order and the `eps` of LAMB in a run that mpidl 0.1.0 has started.

Switching to the current order within an epoch would repeat some samples and skip others.
"""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import TYPE_CHECKING

import numpy as np
from msgspec.structs import replace

from mpidl.data.loading.sampler import LaneSampler
from mpidl.data.schema.ranges import Indices
from mpidl.optim import LAMB, Optimizer, RunState

if TYPE_CHECKING:
    from mpidl.train.feed.batches import Feed

FIRST = 1  # the stored value of "by" in such a run
LAMB_EPS = 1e-8


class FirstReleaseRun:
    """Keeps the behavior of mpidl 0.1.0 for a run that this release started.

    Args:
        window_bytes: The setting `data.window_bytes`.
    """

    def __init__(self, window_bytes: int, feed: Feed, optimizer: Optimizer) -> None:
        self._window_bytes = window_bytes
        self._feed = feed
        self._optimizer = optimizer
        self._by = 0

    def state(self) -> RunState:
        """Return a state that records that mpidl 0.1.0 started the run; empty for other runs."""
        state = RunState()
        if self._by:
            state.set_numbers(by=self._by)
        return state

    def load_state(self, state: RunState) -> None:
        """If mpidl 0.1.0 started the run, restore that release's sample order and LAMB `eps`."""
        if int(state.take_number("by", 0)) != FIRST or self._by:
            return
        self._by, sampler, optimizer = FIRST, self._feed.sampler, self._optimizer
        # 0.1.0 had no weighted sampling
        if type(sampler) is LaneSampler and sampler.strata is None and sampler.order == "lanes":
            sample_bytes = self._feed.loader.reader.manifest.sample_bytes
            self._feed.draw_as(PhiloxSampler.like(sampler, sample_bytes, self._window_bytes))
        if isinstance(optimizer, LAMB) and optimizer.options.eps == LAMB.Options().eps:
            optimizer.options = replace(optimizer.options, eps=LAMB_EPS)


@dataclass(frozen=True)
class PhiloxSampler(LaneSampler):
    """The `LaneSampler` of mpidl 0.1.0, which shuffles with NumPy random generators."""

    @classmethod
    def like(cls, sampler: LaneSampler, sample_bytes: int, window_bytes: int) -> PhiloxSampler:
        """Return this sampler for the same data and ranks as `sampler`.

        Args:
            sampler: A sampler that draws each sample once per epoch.
            sample_bytes: Size of one sample over all fields.
            window_bytes: The setting `data.window_bytes`. In 0.1.0 it limited each group of samples
                that was loaded at once, not all groups in memory together.
        """
        known = {field.name: getattr(sampler, field.name) for field in fields(sampler)}
        if sampler.window is not None:
            known["window"] = max(1, window_bytes // (sampler.global_batch * sample_bytes))
        return cls(**known)

    def draw_lanes(self, epoch: int, lanes: Indices) -> _Drawn:
        return _Drawn(self, epoch, lanes)


class _Drawn:
    """The samples that some positions in the global batch draw in one epoch, in 0.1.0's order."""

    is_whole = True  # nothing is mixed, and what a window reads follows from its samples

    def __init__(self, order: PhiloxSampler, epoch: int, lanes: Indices) -> None:
        self._lanes = [_shuffle(order, epoch, lane) for lane in lanes.tolist()]

    def owned(self) -> Indices:
        return np.sort(np.concatenate(self._lanes))

    def window(self, low: int, high: int) -> tuple[Indices, Indices, Indices]:
        parts = [lane[low:high] for lane in self._lanes]
        samples = np.concatenate(parts)
        return samples, np.r_[0, np.cumsum([len(part) for part in parts])], np.arange(len(samples))


def _shuffle(order: PhiloxSampler, epoch: int, lane: int) -> Indices:
    """Return the samples that position `lane` of the global batch draws in an epoch, in order."""
    start, stop = order.lane(lane)
    length, window = stop - start, order.window
    if not order.shuffle:
        return np.arange(start, stop)
    key = np.random.Philox(key=[order.seed, 1], counter=[0, 0, lane, epoch])
    generator = np.random.Generator(key)
    if window is None or window >= length:
        return start + generator.permutation(length)
    blocks = window * generator.permutation(length // window)
    parts = [block + generator.permutation(window) for block in blocks]
    rest = length % window  # a shorter block stays last
    if rest:
        parts.append(length - rest + generator.permutation(rest))
    return start + np.concatenate(parts)
