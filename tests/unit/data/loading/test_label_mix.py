"""The orders "uniform" and "blocks", compared with NumPy's uniform shuffle on sorted labels."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mpidl.data.loading.drawing import Strata
from mpidl.data.loading.permutations import permute
from mpidl.data.loading.sampler import LaneSampler, sample_numbers
from mpidl.data.storage import native

ORDERS = ["uniform", "blocks"]


def batches_of(sampler: LaneSampler, epoch: int = 0, first: int = 0) -> list[list[int]]:
    windows = sampler.windows(epoch, first)
    return [sample_numbers(w.pieces, rows).tolist() for w in windows for rows in w.rows]


@st.composite
def samplers(draw: st.DrawFn) -> LaneSampler:
    batch = draw(st.integers(1, 24))
    return LaneSampler(
        draw(st.integers(batch, 400)),
        batch,
        seed=draw(st.integers(0, 1 << 40)),
        window=draw(st.none() | st.integers(1, 9)),
        order=draw(st.sampled_from(ORDERS)),
        drop_last=draw(st.booleans()),
    )


def weighted(sampler: LaneSampler, kind: str) -> LaneSampler:
    """Return a sampler that draws equally often from a large and a small set of samples."""
    half, sizes = sampler.samples // 2, np.array([50, 7])
    members = np.random.default_rng(0).permutation(57) if kind == "classes" else None
    strata = Strata(np.array([half, sampler.samples - half]), sizes, members)
    return replace(sampler, strata=strata) if kind else sampler


@settings(max_examples=30)
@given(samplers(), st.integers(0, 3))
def test_an_epoch_has_each_sample_once(sampler, epoch):
    batches = batches_of(sampler, epoch)
    full, rest = divmod(sampler.samples, sampler.global_batch)
    sizes = [sampler.global_batch] * full + [rest] * (rest > 0 and not sampler.drop_last)
    assert list(map(len, batches)) == sizes == list(map(sampler.count, range(sampler.steps)))
    drawn = {sample for batch in batches for sample in batch}
    assert len(drawn) == sum(sizes) == sampler.seen(sampler.steps)
    assert drawn <= set(range(sampler.samples))


@settings(max_examples=30)
@given(samplers(), st.sampled_from(["", "datasets", "classes"]), st.data())
def test_batches_depend_neither_on_the_ranks_nor_on_a_resume(sampler, kind, data):
    sampler = weighted(sampler, kind)
    size = data.draw(st.integers(1, min(5, sampler.global_batch)))
    first = data.draw(st.integers(0, sampler.steps - 1))
    ranks = [replace(sampler, rank=rank, size=size) for rank in range(size)]
    parts = [batches_of(rank, 1, first) for rank in ranks]
    expected = batches_of(sampler, 1)
    assert [sum(step, []) for step in zip(*parts, strict=True)] == expected[first:]  # noqa: RUF017
    assert [rank.cuts(sampler.steps - 1, 4)[-1] for rank in ranks] == [len(p[-1]) for p in parts]
    if kind and not sampler.drop_last:
        large = range(50) if kind == "datasets" else sampler.strata.members[:50]
        assert np.isin(np.concatenate(expected), large).sum() == sampler.samples // 2


def count_equal_pairs(groups: np.ndarray) -> float:
    """Return the mean number of pairs with equal labels in a row of `groups`."""
    return np.mean([(n * (n - 1) // 2).sum() for n in map(np.bincount, groups)])


@pytest.mark.core("320-32-*", "9600-*")
@pytest.mark.ci
@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize(
    ("samples", "classes", "batch", "window"),
    [(320, 4, 32, None), (320, 32, 32, None), (9600, 10, 128, None), (25600, 100, 64, 5)],
)
def test_micro_batches_have_the_labels_of_a_random_sample(order, samples, classes, batch, window):
    labels, seeds = np.arange(samples) * classes // samples, range(max(2, 10_000 // samples))
    sampler = LaneSampler(samples, batch, window=window, order=order)
    ours = labels[np.concatenate([batches_of(replace(sampler, seed=seed)) for seed in seeds])]
    theirs = np.concatenate([np.random.default_rng(seed).permutation(labels) for seed in seeds])
    for size in (batch, batch // 4):
        actual, expected = (count_equal_pairs(each.reshape(-1, size)) for each in (ours, theirs))
        assert actual == pytest.approx(expected, rel=0.12)


@pytest.mark.core("*-None-*")
@pytest.mark.ci("False-*", "*-10-uniform")
@pytest.mark.slow
@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("window", [None, 10])
@pytest.mark.parametrize("is_weighted", [False, True])
def test_every_rank_trains_on_all_classes_alike(order, window, is_weighted):
    strata = Strata(np.array([9600, 3200]), np.array([6400, 6400])) if is_weighted else None
    for rank in range(4):
        sampler = LaneSampler(12_800, 32, rank, 4, window=window, strata=strata, order=order)
        counts = np.bincount(np.concatenate(batches_of(sampler)) % 6400 // 640, minlength=10)
        assert np.abs(counts - 320).max() < 4 * np.sqrt(320)


def test_the_last_window_of_an_epoch_has_all_classes():
    last = batches_of(LaneSampler(64 * 103, 64, window=10, order="blocks"))[-1]
    assert len({sample * 4 // (64 * 103) for sample in last}) == 4


@pytest.mark.ci
def test_a_window_of_balanced_classes_is_not_limited_to_neighboring_classes():
    sizes = np.full(100, 64)
    strata = Strata(sizes, sizes, np.arange(6400))
    batch = batches_of(LaneSampler(6400, 32, window=4, strata=strata, order="blocks"))[0]
    assert len({sample // 64 for sample in batch}) > 20  # a random sample has 27


@pytest.mark.ci
def test_all_pairs_meet_equally_often_in_the_uniform_order():
    sampler, meetings = LaneSampler(12, 4, order="uniform"), np.zeros((12, 12))
    for epoch in range(330):
        for batch in batches_of(sampler, epoch):
            meetings[np.ix_(batch, batch)] += 1
    assert np.abs(meetings[np.triu_indices(12, 1)] - 90).max() < 4 * np.sqrt(90 * 8 / 11)


@pytest.mark.parametrize("size", [2, 5, 17, 1000, 3_000_000_000])
def test_neighbors_get_independent_places(size):
    keys = native.keys(0, np.arange(20_000))
    first, second = (permute(np.full(len(keys), index), size, keys) for index in (0, 1))
    bins = min(size - 1, 16)
    counts = np.bincount(((second - first) % size - 1) * bins // (size - 1), minlength=bins)
    assert np.abs(counts - len(keys) / bins).max() <= 4.5 * np.sqrt(len(keys) / bins)


@pytest.mark.core("None")
@pytest.mark.ci
@pytest.mark.parametrize("window", [None, 50])
def test_a_rank_reads_only_its_own_blocks_in_every_epoch(window):
    sampler = LaneSampler(1 << 18, 64, 1, 4, window=window, order="blocks")
    first, second = ([p for w in sampler.windows(epoch) for p in w.pieces] for epoch in (0, 1))
    owned = [{s for piece in pieces for s in range(*piece)} for pieces in (first, second)]
    assert owned[0] == owned[1] and len(owned[0]) == sum(b - a for a, b in first) == 1 << 16
    assert len(first) <= 16 * (82 if window else 64)  # one read for each block of a lane


@pytest.mark.parametrize("batch", [16, 32, 100, 128])
def test_the_last_batch_is_not_cut_into_single_samples(batch):
    for rest in range(2, batch):
        sampler = LaneSampler(batch + rest, batch, order="blocks")
        for parts in (2, 4):
            assert 1 not in [high - low for low, high in pairwise(sampler.cuts(1, parts))]


@pytest.mark.parametrize("order", [*ORDERS, "lanes"])
@pytest.mark.parametrize("window", [None, 2, 3])
def test_drop_last_drops_other_samples_in_each_epoch(order, window):
    sampler = LaneSampler(35, 8, window=window, order=order, drop_last=True)
    drawn = [sample for epoch in range(12) for b in batches_of(sampler, epoch) for sample in b]
    assert len(drawn) == 12 * 32 and len(set(drawn)) == 35
