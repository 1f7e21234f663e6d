"""The loader delivers the stored samples that the sampler has drawn, on any number of ranks."""

import itertools
import threading
from contextlib import closing

import numpy as np
import pytest

from mpidl.data import LaneSampler, Loader, Reader, ShardWriter
from mpidl.data.loading import loader as loading
from mpidl.data.loading import training
from mpidl.data.loading.sampler import sample_numbers
from mpidl.errors import ConfigError
from tests.support.data.lanes import lane_order
from tests.support.raising import raises

X = np.random.default_rng(0).normal(size=(37, 3)).astype("f4")


def read_epochs(reader, rank, ranks, start, **options):
    """Return the samples of each step from `start` on, after comparing their values."""
    steps = {}
    with closing(Loader(reader, LaneSampler(len(X), 6, rank, ranks, **options))) as loader:
        for epoch in range(start[0], 3):
            for batch in loader.epoch(epoch, start[1] if epoch == start[0] else 0):
                for each in filter(None, (batch, batch.partner)):
                    assert np.array_equal(each.arrays["x"], X[each.samples])
                steps[epoch, batch.step] = batch.samples.tolist()
    return steps


@pytest.mark.parametrize("order", ["blocks", "uniform", "lanes"])
def test_batches_depend_on_neither_ranks_nor_resuming(tmp_path, order):
    with ShardWriter(tmp_path / "data") as writer:
        writer.append(x=X)
    with Reader(tmp_path / "data") as reader:
        for window, pairs in itertools.product([None, 3], [False, True]):
            options = {"order": order, "window": window, "pairs": pairs}
            whole = read_epochs(reader, 0, 1, (0, 0), **options)
            epochs = np.concatenate(list(whole.values())).reshape(3, -1)
            assert (np.sort(epochs) == np.arange(len(X))).all()
            assert len(np.unique(epochs, axis=0)) == 3
            parts = [read_epochs(reader, rank, 4, (1, 4), **options) for rank in range(4)]
            joined = {step: [n for part in parts for n in part[step]] for step in parts[0]}
            assert joined == {step: whole[step] for step in whole if step >= (1, 4)}


@pytest.mark.parametrize("order", ["blocks", "uniform", "lanes"])
def test_a_full_batch_has_the_order_that_its_epoch_draws(order):
    sampler = LaneSampler(len(X), len(X), 1, 3, order=order)
    for epoch in range(3):
        (window,) = sampler.windows(epoch)
        drawn = [lane_order(sampler, epoch, lane)[0] for lane in sampler.lanes]
        assert sample_numbers(window.pieces, window.rows[0]).tolist() == drawn


def test_cached_epochs_need_no_thread_and_few_file_checks(tmp_path, monkeypatch):
    with ShardWriter(tmp_path / "data") as writer:
        writer.append(x=X)
    with Reader(tmp_path / "data") as reader:
        checked = []
        monkeypatch.setattr(reader, "check_unchanged", lambda: checked.append(epoch))
        with closing(Loader(reader, LaneSampler(len(X), 10))) as loader:
            for epoch in range(160):
                assert len(list(loader.epoch(epoch))) == 4
                loader._pool.shutdown()
    assert checked == [*range(101), 125, 150]


@pytest.fixture
def large(tmp_path, monkeypatch):
    """Open more data than the default budget, which holds three windows of two steps."""
    monkeypatch.setattr(training, "WINDOW_BYTES", 3 * 2 * 6 * X[0].nbytes)
    with ShardWriter(tmp_path / "data") as writer:
        writer.append(x=X)
    with Reader(tmp_path / "data") as reader:
        yield reader


@pytest.mark.parametrize("order", ["blocks", "lanes"])
def test_the_default_window_depends_on_neither_ranks_nor_memory(large, monkeypatch, order):
    expected = read_epochs(large, 0, 1, (0, 0), order=order, window=2)
    assert expected != read_epochs(large, 0, 1, (0, 0), order=order, window=None)
    for ranks, memory in ((1, 1 << 20), (4, 1 << 40)):
        monkeypatch.setattr(training, "read_memory_limit", lambda memory=memory: memory)
        parts = [read_epochs(large, rank, ranks, (0, 0), order=order) for rank in range(ranks)]
        assert {step: [n for part in parts for n in part[step]] for step in expected} == expected


def test_loaders_with_one_sampler_have_one_order(large, tmp_path):
    with ShardWriter(tmp_path / "labels") as writer:
        writer.append(y=np.arange(len(X), dtype="u1"))
    with Reader(tmp_path / "labels") as small:
        for readers, window in (((large, small), 2), ((small, large), None)):
            sampler = LaneSampler(len(X), 6, order="blocks")
            assert sampler.layouts  # which depend on the window
            orders = []
            for reader in readers:
                with closing(Loader(reader, sampler)) as loader:
                    orders.append([batch.samples.tolist() for batch in loader.epoch(0)])
            expected = read_epochs(large, 0, 1, (0, 0), order="blocks", window=window)
            assert sampler.window == window
            assert orders == 2 * [[expected[0, step] for step in range(sampler.steps)]]


def test_a_default_window_that_exceeds_the_memory_is_an_error(large, monkeypatch):
    monkeypatch.setattr(training, "grown_steps", lambda *sizes: 4)
    monkeypatch.setattr(training, "read_memory_limit", lambda: 1000)
    with raises(ConfigError, option="window"):
        Loader(large, LaneSampler(len(X), 6))
    assert read_epochs(large, 0, 1, (0, 0), window=4)


@pytest.mark.parametrize("order", ["blocks", "lanes", "uniform"])
@pytest.mark.parametrize("first_step", [0, 2, 6])
def test_the_first_batch_does_not_wait_for_its_window(large, monkeypatch, order, first_step):
    def read(loader, window, memory, original=Loader._read):
        assert has_batch.wait(60)
        return original(loader, window, memory)

    def describe(batch):
        assert np.array_equal(batch.arrays["x"], X[batch.samples])
        assert not batch.arrays["x"].flags.writeable
        has_batch.set()
        return batch.step, batch.count, batch.global_count, batch.samples.tolist()

    def list_batches():
        sampler = LaneSampler(len(X), 6, window=3, order=order)
        with closing(Loader(large, sampler)) as loader:
            return [describe(batch) for n in (0, 1) for batch in loader.epoch(n, first_step)]

    has_batch = threading.Event()
    expected = list_batches()
    has_batch.clear()
    for name in ("SAMPLE_READ_BYTES", "EARLY_BYTES", "EARLY_STEPS"):
        monkeypatch.setattr(loading, name, 1)
    monkeypatch.setattr(Loader, "_read", read)
    assert list_batches() == expected
