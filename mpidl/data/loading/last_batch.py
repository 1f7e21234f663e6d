"""Divides the end of an epoch so that no rank of a PyTorch loop gets an empty batch.

`mpidl train` weights ranks by their samples. A script takes the mean of its batch instead, which is
NaN for an empty one.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from mpidl.data.loading.sampler import LaneSampler, sample_numbers
from mpidl.data.schema.ranges import Indices


def choose_last_size(sampler: LaneSampler) -> int:
    """Return the size of the last global batch, which borrows from the one before if it must."""
    rest = sampler.count(sampler.steps - 1)
    can_borrow = sampler.global_batch + rest >= 2 * sampler.size
    return max(rest, sampler.size) if can_borrow else rest


def count_regular_steps(sampler: LaneSampler, last_size: int) -> int:
    """Return the number of steps before those that `divide_last_steps` replaces."""
    rest = sampler.count(sampler.steps - 1)
    if last_size != rest:
        return sampler.steps - 2
    return sampler.steps - (rest < sampler.global_batch and sampler.size > 1)


def divide_last_steps(sampler: LaneSampler, epoch: int, last_size: int) -> dict[int, Indices]:
    """Return this rank's even share of the samples of each replaced step."""
    first = count_regular_steps(sampler, last_size)
    last = sampler.steps - 1
    # A slot is step * global_batch + lane.
    lengths = np.diff(sampler.lane_starts(np.arange(sampler.global_batch + 1)))
    slots = np.r_[-sampler.global_batch : 0, np.flatnonzero(lengths > last)]
    slots += last * sampler.global_batch
    batches = {last - 1: slots[:-last_size], last: slots[-last_size:]}
    return {
        step: _draw_slots(sampler, epoch, np.array_split(batches[step], sampler.size)[sampler.rank])
        for step in range(first, sampler.steps)
    }


def _draw_slots(sampler: LaneSampler, epoch: int, slots: Indices) -> Indices:
    """Return the samples of consecutive slots, without drawing the lanes of other ranks."""
    steps, lanes = np.divmod(slots, sampler.global_batch)
    samples = np.empty(len(slots), np.int64)
    for step in np.unique(steps).tolist():
        wanted = lanes[steps == step].tolist()
        part = replace(sampler, rank=0, size=1, borders=(wanted[0], wanted[-1] + 1))
        window = next(part.windows(epoch, step))
        samples[steps == step] = sample_numbers(window.pieces, window.rows[0])
    return samples
