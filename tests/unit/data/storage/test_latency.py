"""Reads overlap if the file system is slow, and a run's start does not visit all files."""

import os
import threading
import time

import numpy as np
import pytest

from mpidl.data import Reader
from mpidl.data.schema.ranges import list_indices
from mpidl.data.storage import shard_checks
from mpidl.data.storage.arrays import latency
from mpidl.data.storage.hdf5 import h5py
from mpidl.data.storage.shard_file import ShardFile
from mpidl.data.storage.verification import ChecksumPolicy
from mpidl.errors import DataError
from mpidl.importers.planning.index import IndexOptions, index_files
from tests.support.raising import raises
from tests.support.threads import TIMEOUT

FILES = 40


@pytest.mark.core("*-1")
@pytest.mark.ci
@pytest.mark.parametrize("shards", [1, FILES])
@pytest.mark.parametrize("seed", range(3))
def test_slow_reads_overlap_and_keep_their_order(make_dataset, monkeypatch, shards, seed):
    folder, arrays = make_dataset(400, shards=shards)
    calls, read, lock = [], ShardFile.read, threading.Lock()
    meeting = threading.Barrier(8, timeout=TIMEOUT)

    def read_slowly(file, *arguments, **options):
        with lock:
            calls.append(file)
            number = len(calls)
        if number == 1:
            time.sleep(2 * latency.LONG_WAIT)
        elif number <= 1 + meeting.parties:
            meeting.wait()  # breaks unless all of these reads are in flight at once
        read(file, *arguments, **options)

    monkeypatch.setattr(ShardFile, "read", read_slowly)
    rng = np.random.default_rng(seed)
    pieces = [(n, n + 1) for n in sorted(rng.choice(200, 64, replace=False) * 2)]
    place = rng.permutation(64)
    with Reader(folder, fields=["x"], verify=False) as reader:
        found = reader.read(pieces, None, place)["x"]
    np.testing.assert_array_equal(found[place], arrays["x"][list_indices(pieces)])


@pytest.fixture(params=["shards", "in place", "with checksums"])
def many_files(request, make_dataset, tmp_path, context):
    if request.param == "shards":
        return make_dataset(FILES, shards=FILES)[0]
    paths = [tmp_path / f"{number:02}.h5" for number in range(FILES)]
    for path in paths:
        with h5py.File(path, "w") as file:
            file["x"] = np.ones((1, 3), "f4")
    options = IndexOptions(checksum=request.param == "with checksums")
    index_files(paths, tmp_path / "index", options, context)
    return tmp_path / "index"


@pytest.mark.ci("shards-*")
@pytest.mark.slow
@pytest.mark.parametrize("verify", [False, True])
def test_a_file_is_checked_once_before_its_first_read(many_files, monkeypatch, verify):
    checked, stat = [], shard_checks._stat_file
    monkeypatch.setattr(shard_checks, "_stat_file", lambda path: checked.append(path) or stat(path))
    with Reader(many_files, verify=verify, verification=ChecksumPolicy(1 << 30, None)) as reader:
        assert len(checked) == 8
        reader.read([(1, 2)])
        reader.read([(1, 2)])
        assert checked[8:] == [reader.path(1)]
        reader.path(2).unlink()
        with raises(DataError, "is missing"):
            reader.read([(2, 3)])
        os.truncate(reader.path(3), 100)
        with raises(DataError, reader.path(3).name):
            reader.read([(3, 4)])
