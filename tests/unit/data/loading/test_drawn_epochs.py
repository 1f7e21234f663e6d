"""Samplers and loaders keep their guarantees for drawn sizes, orders, weights and rank counts."""

import os
import random
import threading
import zlib
from contextlib import closing
from dataclasses import replace
from itertools import islice, product
from unittest.mock import Mock

import numpy as np
import pytest

from mpidl.comm.context import Context
from mpidl.data import LaneSampler, Loader, Reader
from mpidl.data.loading import last_batch
from mpidl.data.loading.drawing import Strata, apportion
from mpidl.data.loading.sampler import contiguous_batches, grown_steps, sample_numbers, window_steps
from mpidl.data.loading.sequential import FileOrderSampler
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import source_from_arrays
from mpidl.errors import DataError
from tests.support.data.lanes import lane_order

X = np.random.default_rng(0).normal(size=(61, 2)).astype("f4")
KINDS = list(product(["lanes", "blocks", "uniform"], ["plain", "datasets", "classes"]))


def draw_sampler(rng, order, kind):
    samples = rng.randint(8, len(X))
    batch = rng.randint(2, min(samples, 13))
    strata = None
    if kind != "plain":
        labels = np.array([0, 1, 2, *rng.choices(range(3), [6, 2, 1], k=rng.randrange(58))])
        members = np.argsort(labels, kind="stable") if kind == "classes" else None
        strata = Strata(apportion(samples, [1, 1, rng.random()]), np.bincount(labels), members)
    window = rng.choice([None, None, 1, 2, 3, 5])
    return LaneSampler(
        samples,
        batch,
        seed=rng.randrange(9),
        shuffle=rng.random() < 0.8,
        window=window,
        strata=strata,
        pairs=window != 1 and samples >= 2 * batch and rng.random() < 0.4,
        order=order,
        drop_last=rng.random() < 0.4,
    )


def draw_ranks(rng, sampler):
    size = rng.randint(2, min(sampler.global_batch, 5))
    inner = sorted(rng.sample(range(1, sampler.global_batch), size - 1))
    borders = rng.choice([None, None, (0, *inner, sampler.global_batch)])
    return [replace(sampler, rank=rank, size=size, borders=borders) for rank in range(size)]


def list_batches(sampler, epoch, first=0, field="rows"):
    windows = list(sampler.windows(epoch, first))
    assert [n for w in windows for n in range(w.first_step, w.last_step)] == [
        *range(first, sampler.steps)
    ]
    if sampler.window:  # a dropped last step is read too
        most = (sampler.window + sampler.drop_last) * len(sampler.lanes)
        assert all(sum(stop - start for start, stop in w.pieces) <= most for w in windows)
    return [sample_numbers(w.pieces, rows).tolist() for w in windows for rows in getattr(w, field)]


def join(lists):
    return [item for items in lists for item in items]


def check_counts(sampler, batches):
    full, rest = divmod(sampler.samples, sampler.global_batch)
    sizes = [sampler.global_batch] * full + [rest] * (rest > 0 and not sampler.drop_last)
    assert list(map(len, batches)) == sizes == list(map(sampler.count, range(sampler.steps)))
    assert [sampler.seen(n) for n in range(3 * len(sizes) + 1)] == [0, *np.cumsum(3 * sizes)]
    drawn = join(batches)
    if (strata := sampler.strata) is None:
        assert len(set(drawn) & set(range(sampler.samples))) == len(drawn)
        return
    labels = np.repeat(range(3), strata.sizes)
    if strata.members is not None:
        labels = labels[np.argsort(strata.members)]
    assert (np.bincount(labels[drawn], minlength=3) <= strata.draws).all()


@pytest.mark.parametrize(("order", "kind"), KINDS)
def test_batches_depend_on_neither_ranks_nor_the_first_step(order, kind):
    rng = random.Random(order + kind)
    for epoch in range(20 if kind == "plain" else 3):
        sampler = draw_sampler(rng, order, kind)
        batches = list_batches(sampler, epoch)
        check_counts(sampler, batches)
        lane = [batch[1] for batch in batches if len(batch) == sampler.global_batch]
        assert lane_order(sampler, epoch, 1).tolist()[: len(lane)] == lane
        if kind == "plain" and not sampler.shuffle:
            assert lane == [sampler.samples // sampler.global_batch + n for n in range(len(lane))]
        first = rng.randrange(sampler.steps)
        ranks = draw_ranks(rng, sampler)
        parts = [list_batches(rank, epoch, first) for rank in ranks]
        assert list(map(join, zip(*parts, strict=True))) == batches[first:]
        for rank, part in zip(ranks, parts, strict=True):
            cuts = rank.cuts(sampler.steps - 1, 2 * len(ranks))
            assert len(cuts) == 3 and 0 == cuts[0] <= cuts[1] <= cuts[2] == len(part[-1])
            assert np.ptp(np.diff(rank.cuts(0, 3 * len(ranks)))) <= 1
        for step in (0, sampler.steps - 1) * (ranks[0].borders is None):
            sizes = join(np.diff(rank.cuts(step, 2 * len(ranks))) for rank in ranks)
            assert sizes == np.diff(sampler.cuts(step, 2 * len(ranks))).tolist()
        if sampler.pairs:
            partners = list_batches(sampler, epoch, field="partners")
            assert sampler.drop_last or sorted(join(partners)) == sorted(join(batches))
            assert all(
                partners[n] == batches[n + 1]
                for n in range(len(lane) - 1)
                if (n + 1) % sampler.depth
            )


def list_orders():
    """Return one checksum of drawn epochs for each of `KINDS`."""
    rng = random.Random(0)
    epochs = [
        [list_batches(draw_sampler(rng, *kind), n) for n in range(20 if "plain" in kind else 10)]
        for kind in KINDS
    ]
    return [zlib.crc32(str(each).encode()) % 10**6 for each in epochs]


def test_the_order_is_the_one_that_stored_checkpoints_continue():
    of_release_0_9 = [361511, 364026, 802266, 70208, 644746, 805002, 754788, 291465, 558283]
    assert list_orders() == of_release_0_9


@pytest.mark.parametrize("order", ["lanes", "blocks", "uniform"])
@pytest.mark.parametrize("window", [None, 2, 3])
def test_no_sample_is_dropped_in_every_epoch(order, window):
    sampler = LaneSampler(23, 5, window=window, order=order, drop_last=True)
    assert {n for epoch in range(12) for n in join(list_batches(sampler, epoch))} == set(range(23))


def test_a_last_batch_leaves_no_micro_batch_with_one_sample():
    for rest, parts in product(range(2, 30), [2, 4]):
        assert 1 not in np.diff(LaneSampler(32 + rest, 32, order="blocks").cuts(1, parts))


def test_loops_get_even_last_batches_in_any_order():
    rng = random.Random(0)
    for kind in [LaneSampler, FileOrderSampler] * 20:
        whole = kind(rng.randint(8, 30), rng.randint(5, 8), window=rng.choice([None, 2]))
        size = rng.randint(1, 5)
        parts = []
        for rank in range(size):
            sampler = replace(whole, rank=rank, size=size)
            replaced = last_batch.divide_last_steps(
                sampler, 1, last_batch.choose_last_size(sampler)
            )
            parts.append([replaced.get(*pair) for pair in enumerate(list_batches(sampler, 1))])
        expected = join(list_batches(whole, 1)) if kind is LaneSampler else [*range(whole.samples)]
        assert join(map(join, zip(*parts, strict=True))) == expected
        sizes = np.array([list(map(len, part)) for part in parts])
        assert np.ptp(sizes, axis=0).max() <= 1 and (sizes.all() or sizes[:, -2:].sum() < 2 * size)


def test_windows_and_evaluation_batches_have_the_documented_sizes():
    for samples, batch, size in product([40, 1500, 10**6], [3, 32], [7, 1000]):
        for budget in (1, 9000, samples * size - 1):
            steps = window_steps(samples, batch, size, budget)
            if budget < samples * size:  # three windows are in memory
                assert steps == max(1, int(budget / 3 / batch / size))
        assert window_steps(samples, batch, size, samples * size) is None
        limits = np.ceil(9001 / size), 1024, int(samples / 16 / 3 / batch)
        assert grown_steps(samples, batch, size, 9001) == min(limits)
        length = min(batch, max(16, np.ceil(samples / 64)))
        assert next(contiguous_batches(samples, 0, 1, batch)) == (0, length)
    for order, batch, depth in [
        ("uniform", 2**10, 256),
        ("uniform", 2**19, 2),
        ("lanes", 2**10, 999),
    ]:
        assert LaneSampler(2**22, batch, window=999, order=order).depth == depth


@pytest.fixture
def reader(tmp_path, context):
    source = source_from_arrays({"x": X}, "values")
    write_dataset(source, tmp_path / "data", WriteOptions(4), context, lambda count: None)
    with Reader(tmp_path / "data") as opened:
        yield opened


@pytest.mark.parametrize(("order", "kind"), KINDS)
def test_a_loader_delivers_the_rows_of_its_sampler(order, kind, reader, monkeypatch):
    rng = random.Random(kind + order)
    for _ in range(8 if kind == "plain" else 2):
        sampler = draw_sampler(rng, order, kind)
        sampler = rng.choice([sampler, rng.choice(draw_ranks(rng, sampler))])
        monkeypatch.setattr("mpidl.data.loading.loader.STAGE_SAMPLES", rng.choice([3, 256]))
        with closing(Loader(reader, sampler, keep=rng.random() < 0.8)) as loader:
            if rng.random() < 0.3:
                loader._pool = None  # as with collective reads
            for epoch, count in enumerate([None, 2, None]):
                first = rng.choice([0, rng.randrange(loader.steps)])
                expected = list_batches(sampler, epoch, first)[:count]
                partners = list_batches(sampler, epoch, first, "partners") if sampler.pairs else []
                for step, batch in enumerate(islice(loader.epoch(epoch, first), count), first):
                    assert (batch.epoch, batch.step) == (epoch, step)
                    for each, rows in [(batch, expected), (batch.partner, partners)][
                        : 1 + sampler.pairs
                    ]:
                        assert (each.count, each.global_count) == (
                            len(rows[0]),
                            sampler.count(step),
                        )
                        assert each.samples.tolist() == rows.pop(0)
                        assert np.array_equal(each.arrays["x"], X[each.samples])
                assert not expected


class EagerPool:
    """Prefetches at the earliest possible moment."""

    def submit(self, function, *arguments):
        function(*arguments)

    def shutdown(self, **options):
        pass


@pytest.mark.parametrize("stage", [3, 256])
@pytest.mark.parametrize(("window", "keep"), [(None, True), (None, False), (2, True)])
def test_a_loader_reads_ahead_within_its_memory(window, keep, stage, reader, monkeypatch):
    def count(reader, arrays, *arguments):
        reads.append(arrays["x"])

    reads = []
    monkeypatch.setattr("mpidl.data.loading.loader.check_values", count)
    monkeypatch.setattr("mpidl.data.loading.loader.STAGE_SAMPLES", stage)
    loader = Loader(reader, LaneSampler(60, 5, window=window), keep=keep)
    loader._pool = EagerPool()
    for epoch in range(3):
        before = sum(map(len, reads))
        for batch in loader.epoch(epoch):
            expected = 0 if keep and epoch else 60
            if window:
                expected = min(60, 10 * (batch.step // 2 + 3))
            assert sum(map(len, reads)) - before == expected
            assert np.array_equal(batch.arrays["x"], X[batch.samples])
            assert not (expected and batch.arrays["x"].flags.writeable)
        assert ([len(array) for array in reads[:2]] == [5, 3]) == (stage == 3)
    if stage == 256:
        assert len({array.ctypes.data for array in reads}) <= (9 if window else 3)


@pytest.mark.parametrize("window", [None, 2])
def test_a_changed_file_is_an_error_unless_it_is_cached(window, reader, capfd):
    threads = set(threading.enumerate())
    with closing(Loader(reader, LaneSampler(60, 5, window=window))) as loader:
        list(loader.epoch(0))
        assert set(threading.enumerate()) - threads
        os.truncate(reader.folder / reader.manifest.shards[0].file, 100)
        if window:
            with pytest.raises(DataError):
                next(loader.epoch(1))
        else:
            assert [len(list(loader.epoch(epoch))) for epoch in (1, 2)] == [12, 12]
            assert capfd.readouterr().err.count("in memory") == 1
    assert not [each for each in set(threading.enumerate()) - threads if "prefetch" in each.name]


@pytest.mark.parametrize("step", ["loader.check_values", "sampler.EpochWindow"])
@pytest.mark.parametrize("stage", [3, 256])
def test_an_error_of_a_prefetch_thread_is_raised_and_not_cached(step, stage, reader, monkeypatch):
    monkeypatch.setattr("mpidl.data.loading.loader.STAGE_SAMPLES", stage)
    with closing(Loader(reader, LaneSampler(60, 5))) as loader:
        with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):
            patch.setattr(f"mpidl.data.loading.{step}", lambda *_: 1 / 0)
            next(loader.epoch(0))
        assert all(np.array_equal(b.arrays["x"], X[b.samples]) for b in loader.epoch(0))


@pytest.mark.parametrize("driver", ["posix", "mpio", "mpio-collective"])
@pytest.mark.parametrize("allows_threads", [None, False, True])
def test_only_threads_that_may_call_mpi_read(driver, allows_threads, reader):
    class Recording:
        uses_mpi = driver != "posix"
        is_cpu_bound = True

        def __getattr__(self, name):
            return driver if name == "driver" else getattr(reader, name)

        def read(self, *arguments, threads):
            callers.add(threading.current_thread())
            assert threads == 3 or context is None
            return reader.read(*arguments)

    callers = set()
    context = None
    if allows_threads is not None:
        context = Mock(Context, threads_allowed=allows_threads, threads=3, cores=Mock(used=1))
    with closing(Loader(Recording(), LaneSampler(60, 5, window=3), comm=context)) as loader:
        assert len(list(loader.epoch(0))) == 12
    prefetches = driver == "posix" or (driver, allows_threads) == ("mpio", True)
    assert (threading.current_thread() not in callers) == prefetches
    assert driver == "posix" or len(callers) == 1


def test_a_failed_prefetch_matters_only_at_its_step(reader, monkeypatch):
    loader = Loader(reader, LaneSampler(60, 5, window=1))
    loader._pool = EagerPool()
    epochs = [loader.epoch(0), loader.epoch(0)]
    assert [next(batches).step for batches in epochs] == [0, 0]
    monkeypatch.setattr(reader, "read", lambda *_, **options: 1 / 0)
    assert [batch.step for batches in epochs for batch in islice(batches, 2)] == [1, 2, 1, 2]
    epochs[0].close()  # as after a stop signal
    with pytest.raises(ZeroDivisionError):
        next(epochs[1])
