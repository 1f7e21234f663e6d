"""Threads that share a Reader get the right samples and stay within the descriptor limit."""

from __future__ import annotations

import gc
import os
import random
import time
from concurrent.futures import wait
from contextlib import ExitStack, closing

import numpy as np
import pytest

from mpidl.data import LaneSampler, Loader, Reader
from mpidl.data.staging.stage import close_stagings, stage
from mpidl.data.storage import reader as reader_module
from mpidl.data.storage import shard_cache, shard_file
from mpidl.data.storage.arrays import file_bytes
from mpidl.data.storage.arrays.stored_array import StoredArray
from mpidl.data.storage.hdf5 import h5py
from mpidl.data.storage.locations import LocalSource, StageConfig
from mpidl.data.storage.mixture import Mixture
from mpidl.errors import DataError
from mpidl.importers.planning.index import IndexOptions, index_files
from tests.support.raising import raises
from tests.support.security.keys import keys as keys
from tests.support.threads import TIMEOUT, Pause, descriptor_limit, descriptors_below, in_thread

SHARDS, ROWS = 24, 6
SAMPLES = SHARDS * ROWS


def read_shard(reader, index):
    """Return the sample numbers stored in one shard."""
    return reader.read([(index * ROWS, (index + 1) * ROWS)])["x"][:, 0, 0].tolist()


def samples_of(index):
    return list(range(index * ROWS, (index + 1) * ROWS))


@pytest.fixture
def reader(make_dataset):
    with Reader(make_dataset(4 * ROWS, shards=4)[0]) as reader:
        yield reader


def pause_in(monkeypatch, owner, name):
    pause = Pause()
    monkeypatch.setattr(owner, name, pause.before(getattr(owner, name)))
    return pause


@pytest.mark.parametrize("slow", ["read_rows", "_open_descriptor"])
def test_a_slow_shard_is_not_evicted_and_does_not_block_other_shards(reader, monkeypatch, slow):
    monkeypatch.setattr(shard_cache, "MAX_OPEN_FILES", 1)
    pause = pause_in(monkeypatch, file_bytes, slow)
    slow_read = in_thread(read_shard, reader, 0)
    pause.wait_reached()
    for index in (1, 2, 3):
        assert read_shard(reader, index) == samples_of(index)
    pause.resume.set()
    assert slow_read.result(TIMEOUT) == samples_of(0)
    read_shard(reader, 1)
    assert len(set(descriptors_below(reader.folder))) == 1


def test_a_slow_read_does_not_block_reads_of_the_same_shard(reader, monkeypatch):
    pause = pause_in(monkeypatch, file_bytes, "read_rows")
    slow_read = in_thread(read_shard, reader, 0)
    pause.wait_reached()
    assert read_shard(reader, 0) == samples_of(0)
    pause.resume.set()
    assert slow_read.result(TIMEOUT) == samples_of(0)


@pytest.mark.parametrize(
    ("owner", "name", "expected"), [(reader_module, "ShardFile", 1), (shard_file, "StoredArray", 2)]
)
def test_concurrent_first_reads_open_a_shard_and_its_fields_once(
    reader, monkeypatch, owner, name, expected
):
    pause, calls, function = Pause(), [], getattr(owner, name)

    def counted(*args, **kwargs):
        calls.append(args)
        pause()
        return function(*args, **kwargs)

    monkeypatch.setattr(owner, name, counted)
    reads = [in_thread(read_shard, reader, 0) for _ in range(3)]
    pause.wait_reached()
    wait(reads, 0.1)  # the other threads must wait for the first instead of repeating its work
    pause.resume.set()
    assert [read.result(TIMEOUT) for read in reads] == [samples_of(0)] * 3
    assert len(calls) == expected
    assert len(descriptors_below(reader.folder)) == 1


def test_close_leaves_a_file_in_use_to_its_last_reader(reader, monkeypatch):
    pause = pause_in(monkeypatch, file_bytes, "read_rows")
    slow_read = in_thread(read_shard, reader, 0)
    pause.wait_reached()
    reader.close()
    pause.resume.set()
    assert slow_read.result(TIMEOUT) == samples_of(0)
    assert descriptors_below(reader.folder) == []


def test_a_failed_open_is_retried_by_the_next_read(reader):
    path, moved = reader.path(0), reader.folder / "moved"
    path.rename(moved)
    with raises(DataError, match="removed", file=path):
        read_shard(reader, 0)
    assert reader.files_read == []
    moved.rename(path)
    assert read_shard(reader, 0) == samples_of(0)


def test_a_reader_that_is_never_closed_leaks_no_descriptor(make_dataset):
    folder, _ = make_dataset(4 * ROWS, shards=4)
    Reader(folder).read([(0, 4 * ROWS)])
    gc.collect()
    assert descriptors_below(folder) == []


@pytest.mark.ci
def test_descriptors_of_the_rest_of_the_process_reduce_the_cache(make_dataset, monkeypatch):
    folder, arrays = make_dataset(SAMPLES, shards=SHARDS)
    # The readers of earlier tests must not give up descriptors during this test.
    gc.collect()
    monkeypatch.setattr(shard_cache, "_budget", shard_cache.DescriptorBudget())
    with descriptor_limit(free=40), ExitStack() as stack:
        for _ in range(40):
            stack.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        with Reader(folder) as reader:
            np.testing.assert_array_equal(reader.read([(0, SAMPLES)])["x"], arrays["x"])
            assert len(set(descriptors_below(folder))) == 1


@pytest.mark.ci
def test_an_idle_reader_gives_its_files_to_an_active_reader(make_dataset):
    folders = [make_dataset(SAMPLES, shards=SHARDS, name=name)[0] for name in ("idle", "active")]
    gc.collect()
    with descriptor_limit(free=20), Reader(folders[0]) as idle, Reader(folders[1]) as active:
        idle.read([(0, SAMPLES)])
        cached = len(descriptors_below(folders[0]))
        active.read([(0, SAMPLES)])
        assert descriptors_below(folders[0]) == []
        assert len(descriptors_below(folders[1])) >= cached - 1 > 5


# --- stress tests ---
def index_in_place(tmp_path, context):
    paths = [tmp_path / f"part-{index:02d}.h5" for index in range(SHARDS)]
    for index, path in enumerate(paths):
        numbers = np.array(samples_of(index))
        with h5py.File(path, "w") as file:
            file["x"] = np.broadcast_to(numbers[:, None, None], (ROWS, 4, 3)).astype("f4")
            file["label"] = numbers % 5
    index_files(paths, tmp_path / "indexed", IndexOptions(), context)
    return tmp_path / "indexed"


def with_delays(function, rng):
    def delayed(*args, **kwargs):
        time.sleep(rng.choice([0, 0, 0, 0, 0.0005, 0.005]))
        return function(*args, **kwargs)

    return delayed


@pytest.fixture
def open_variant(make_dataset, tmp_path, context, keys, monkeypatch):
    """Return a function that opens a dataset stored in the named way; sample i holds i."""
    options = {"compressed": {"compression": "gzip"}, "encrypted": {"seal_for": ("alice",)}}

    def open_reader(variant):
        if variant == "indexed":
            return Reader(index_in_place(tmp_path, context))
        folder, _ = make_dataset(SAMPLES, shards=SHARDS, **options.get(variant, {}))
        if variant == "mixture":
            return Mixture([Reader(folder), Reader(index_in_place(tmp_path, context))])
        if variant == "staged":
            slow_copy = with_delays(LocalSource.read_into, random.Random(1))
            monkeypatch.setattr(LocalSource, "read_into", slow_copy)
            config = StageConfig(folder=str(tmp_path / "local"))
            staging = stack.enter_context(
                closing(stage([str(folder)], config, context, verify=True))
            )
            folder = staging.folders[0]
        return Reader(folder)

    with ExitStack() as stack:
        yield open_reader


@pytest.mark.slow
@pytest.mark.parametrize(
    "variant", ["plain", "compressed", "encrypted", "indexed", "staged", "mixture"]
)
def test_prefetching_with_delays_and_few_descriptors(
    open_variant, make_dataset, tmp_path, monkeypatch, variant
):
    """Two prefetch threads and the main thread, which reads a validation set, share the limit."""
    validation = Reader(make_dataset(SAMPLES, shards=SHARDS, name="validation")[0])
    reader, rng = open_variant(variant), random.Random(0)
    for owner, name in [(StoredArray, "read"), (shard_file, "read_ranges"), (os, "open")]:
        monkeypatch.setattr(owner, name, with_delays(getattr(owner, name), rng))
    loader = Loader(reader, LaneSampler(len(reader), SHARDS, window=1))
    seen = []
    with descriptor_limit(free=10), reader, validation, closing(loader):
        for batch in loader.epoch(0):
            expected = batch.samples % SAMPLES
            np.testing.assert_array_equal(batch.arrays["x"][:, 3, 2], expected)
            np.testing.assert_array_equal(batch.arrays["label"], expected % 5)
            seen += batch.samples.tolist()
            for index in rng.sample(range(SHARDS), 3):
                assert read_shard(validation, index) == samples_of(index)
    assert sorted(seen) == list(range(len(reader)))
    close_stagings()
    assert [path for path in descriptors_below(tmp_path) if path.endswith(".h5")] == []
