"""Shards are synced beside the writing, without lost errors."""

import errno
import os
import threading
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from mpidl.base.files import early_sync
from mpidl.data import ShardWriter
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import source_from_arrays
from mpidl.data.staging import receiver
from mpidl.data.staging.stage import stage
from mpidl.data.storage.locations import StageConfig
from mpidl.data.writing import choice, spool
from mpidl.data.writing.retried_file import RetriedFile
from mpidl.errors import MpidlError
from tests.support.data.simulations import read_dataset
from tests.support.raising import raises
from tests.support.thread_ranks import on_ranks

X = np.random.default_rng(0).random((6, 5000, 3), "f4")
DATA = Path("data")


@pytest.fixture(autouse=True)
def syncs(tmp_path, monkeypatch):
    """Counts the syncs in the background, and makes the first ones fail with `errors`."""
    record = SimpleNamespace(count=0, errors=[])

    def sync(descriptor):
        if threading.current_thread().name.startswith("mpidl-sync"):
            record.count += 1
            if record.errors:
                code = record.errors.pop()
                raise OSError(code, os.strerror(code))

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "fsync", sync)
    monkeypatch.setattr(os, "fdatasync", sync)
    monkeypatch.setattr(early_sync, "_is_local", lambda folder: True)
    monkeypatch.setattr(early_sync, "SYNC_BYTES", 50_000)
    monkeypatch.setattr(receiver, "SYNC_BYTES", 50_000)
    monkeypatch.setattr(choice, "DIRECT_BYTES", 1000)
    monkeypatch.setattr(spool, "BLOCK_BYTES", 1000)
    return record


def shard(context, **options):
    source = source_from_arrays({"x": X}, "x")
    return write_dataset(source, DATA, WriteOptions(6, overwrite=True, **options), context, int)


def append(context, **options):
    with ShardWriter(DATA, comm=context, **options) as writer:
        writer.append(x=X)


def append_parts(context):
    with ShardWriter(DATA, comm=context) as writer:
        for sample in X:
            writer.append_parts(x=sample)


def copy_to_node(context):
    config = StageConfig(folder="local")
    with closing(stage([str(DATA.absolute())], config, context, verify=True)) as staging:
        staging.wait()
        return read_dataset(staging.folders[0])[0]["x"]


WRITERS = {
    "shard": shard,
    "shared": partial(shard, shared=True),
    "journal": partial(append, direct=False),
    "direct": append,
    "parts": append_parts,
}


@pytest.mark.parametrize("name", WRITERS)
def test_an_error_that_only_an_early_sync_sees(context, syncs, name):
    syncs.errors.append(errno.EDQUOT)
    with raises(MpidlError, match="quota"):
        WRITERS[name](context)
    assert not DATA.exists()


def test_staging_copies_a_file_again_after_such_an_error(context, syncs):
    append(context)
    syncs.errors.append(errno.EDQUOT)
    with raises(MpidlError, match="quota"):
        copy_to_node(context)
    assert np.array_equal(copy_to_node(context), X)


def test_a_later_sync_does_not_hide_an_error(syncs):
    syncs.errors.append(errno.EIO)
    background = early_sync.BackgroundSync(partial(os.fsync, 0))
    with pytest.raises(OSError, match="Input/output"):
        while syncs.count < 2:
            background.start()


def test_pages_are_verified_after_an_outage_of_an_early_sync(syncs, monkeypatch):
    monkeypatch.setenv("MPIDL_RETRY_SECONDS", "60")
    syncs.errors.append(errno.EIO)
    verified = []
    with closing(RetriedFile(DATA, early_sync.EarlySync(DATA))) as file:
        file.write(X.tobytes(), 0)
        file.sync([(0, X.nbytes)], lambda: verified.append(DATA.read_bytes()))
    assert verified == [X.tobytes()]


def test_no_early_sync_on_a_network_file_system(context, syncs, monkeypatch):
    monkeypatch.setattr(early_sync, "_is_local", lambda folder: False)
    shard(context)
    assert syncs.count == 0


@pytest.mark.parametrize("nodes", [1, 2])
@pytest.mark.parametrize("name", ["shared", "parts"])
def test_no_early_sync_of_a_file_of_several_hosts(syncs, name, nodes, monkeypatch):
    monkeypatch.setattr("mpidl.data.storage.hdf5.is_parallel", lambda comm: False)
    on_ranks(2, lambda context: WRITERS[name](replace(context, nodes=nodes)))
    assert bool(syncs.count) == (nodes == 1)
    assert np.array_equal(read_dataset(DATA)[0]["x"], X)


@pytest.mark.parametrize("name", WRITERS)
def test_writing_and_staging_without_threads(context, name, monkeypatch):
    def reject(thread):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", reject)
    WRITERS[name](context)
    assert np.array_equal(copy_to_node(context), X)
