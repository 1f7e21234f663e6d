"""Chunks of records give every rank a similar amount of work."""

import heapq

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from mpidl.inference.jobs.chunks import ChunkLimits, cut_chunks

SKEWED = np.random.default_rng(0).lognormal(4, 1, 100_000).clip(5, 2048).astype(np.int64)
SIZES = {
    "random": SKEWED,
    "ascending": np.sort(SKEWED),
    "descending": np.sort(SKEWED)[::-1],
    "long tail": np.repeat([6, 500], [97_000, 3000]),
}


def cut(sizes, limits):
    return cut_chunks(np.arange(len(sizes) + 1), np.cumsum(np.r_[0, sizes]), limits)


@pytest.mark.ci
@pytest.mark.parametrize("limits", [ChunkLimits(1, 1024, False, 16_000), ChunkLimits(32, 128)])
@pytest.mark.parametrize("name", SIZES)
def test_a_thousand_ranks_get_similar_work(name, limits):
    loads = [0] * 1000
    for size in np.add.reduceat(SIZES[name], cut(SIZES[name], limits)[:-1]):
        heapq.heapreplace(loads, loads[0] + size)
    assert min(loads) > 0 and max(loads) <= 1.3 * np.mean(loads)


@pytest.mark.ci
@given(st.lists(st.integers(1, 10**6), min_size=1), st.integers(1, 9), st.booleans())
def test_chunks_cover_all_records(sizes, batch, keeps_batches):
    lengths = np.diff(cut(sizes, ChunkLimits(batch, 4 * batch, keeps_batches)))
    assert lengths.sum() == len(sizes) and 1 <= lengths.min() <= lengths.max() <= 4 * batch


@pytest.mark.parametrize("count", [7, 1000, 70_001])
def test_records_of_one_size_keep_whole_batches(count):
    assert not (cut([4] * count, ChunkLimits(32, 128, True))[:-1] % 32).any()
