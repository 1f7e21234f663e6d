"""Poisson sampling: probabilities, and the same batches on any number of ranks."""

from __future__ import annotations

from itertools import pairwise

import numpy as np
import pytest

from mpidl.data.loading.poisson import PoissonSampler
from mpidl.data.loading.sampler import sample_numbers

SAMPLES, BATCH = 1000, 32


def batches(rank: int, size: int, window: int | None = None, epoch: int = 1) -> list[np.ndarray]:
    sampler = PoissonSampler(SAMPLES, BATCH, rank, size, key=7, window=window)
    return [
        sample_numbers(window.pieces, rows)
        for window in sampler.windows(epoch)
        for rows in window.rows
    ]


@pytest.mark.parametrize("window", [None, 1, 5])
@pytest.mark.parametrize("size", [2, 3, 4])
def test_batches_do_not_depend_on_the_ranks(size: int, window: int | None) -> None:
    whole = batches(0, 1)
    assert len(whole) == -(-SAMPLES // BATCH)
    parts = [batches(rank, size, window) for rank in range(size)]
    for step, wanted in enumerate(whole):
        np.testing.assert_array_equal(np.concatenate([part[step] for part in parts]), wanted)


def test_a_resumed_epoch_goes_on_with_its_steps() -> None:
    sampler = PoissonSampler(SAMPLES, BATCH, key=7, window=5)
    found = [(w.first_step, w.last_step) for w in sampler.windows(1, 7)]
    assert found[:2] == [(7, 10), (10, 15)] and found[-1][1] == sampler.steps


def test_micro_batches_are_cut_between_the_same_samples() -> None:
    def cut(rank: int, size: int) -> list[list[int]]:
        sampler = PoissonSampler(SAMPLES, BATCH, rank, size, key=7)
        drawn, cuts = sampler.draw(3, 2), sampler.cuts(2, 8, 3)
        assert cuts[0] == 0 and cuts[-1] == len(drawn)
        return [drawn[low:high].tolist() for low, high in pairwise(cuts)]

    assert cut(0, 1) == cut(0, 2) + cut(1, 2)


def test_each_sample_is_drawn_with_the_same_probability() -> None:
    """4,000 steps: counts are binomial, of mean 128 and deviation 11; and batches vary."""
    sampler = PoissonSampler(SAMPLES, BATCH, key=11)
    drawn = [sampler.draw(0, step) for step in range(4000)]
    counts = np.bincount(np.concatenate(drawn), minlength=SAMPLES)
    mean, spread = 4000 * BATCH / SAMPLES, np.sqrt(4000 * BATCH / SAMPLES * (1 - BATCH / SAMPLES))
    assert abs(counts.mean() - mean) < 1 and abs(counts.std() / spread - 1) < 0.1
    assert abs(counts - mean).max() < 5.5 * spread
    sizes = np.array([len(batch) for batch in drawn])
    assert abs(sizes.std() / np.sqrt(BATCH * (1 - BATCH / SAMPLES)) - 1) < 0.1
    assert all((np.diff(batch) > 0).all() for batch in drawn)


def test_epochs_draw_independent_batches() -> None:
    """Privacy accounting assumes it. Two independent batches share BATCH^2 / SAMPLES samples."""
    pairs = zip(batches(0, 1, epoch=0), batches(0, 1, epoch=1), strict=True)
    shared = [len(np.intersect1d(first, second)) for first, second in pairs]
    assert np.mean(shared) == pytest.approx(BATCH**2 / SAMPLES, abs=0.75)  # 4 standard errors
