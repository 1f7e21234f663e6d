"""A journal returns the bytes that were written, also after I/O errors, or reports the damage."""

import errno
import os
from functools import partial
from itertools import product

import numpy as np
import pytest

from mpidl.base.files import outages
from mpidl.comm import phases
from mpidl.data.prepare.writer import WriteOptions
from mpidl.data.writing import journal
from mpidl.data.writing.fields import FieldDeclaration
from mpidl.data.writing.journal import JournalSamples, SampleJournal, read_journal
from mpidl.data.writing.spool import SampleSpool
from mpidl.errors import DataError
from mpidl.storage import choose_protection
from tests.support.raising import raises
from tests.support.security.keys import keys  # noqa: F401
from tests.support.thread_ranks import on_ranks

FRAME_BYTES = 32


@pytest.fixture(autouse=True)
def _small_frames(monkeypatch):
    monkeypatch.setattr(journal, "FRAME_BYTES", FRAME_BYTES)


@pytest.fixture(params=["plain", "encrypted"])
def written(request, tmp_path):
    key = None
    if request.param == "encrypted":
        request.getfixturevalue("keys")
        key = choose_protection(["bob"], None).create_key()
    opened = SampleJournal(tmp_path / "journal", key, is_signed=key is not None)
    yield opened
    opened.close()


def read_frames(written):
    return read_journal(written.path, written.start, written.flush(), None)


class FailingDisk:
    """As on Linux, no later fsync stores the pages of a failed one. That handle stays stale."""

    def __init__(self, path, patch):
        self.stored = {}
        self.fails = False
        self.syncs = 0
        self.written_bytes = 0
        self._dirty = dict(enumerate(path.read_bytes()))
        patch.setattr(os, "pwrite", partial(self._write, os.pwrite))
        patch.setattr(os, "fsync", self._sync)

    def _write(self, original, descriptor, data, offset):
        self._dirty.update(enumerate(data, offset))
        self.written_bytes += len(data)
        return original(descriptor, data, offset)

    def _sync(self, descriptor):
        assert not os.lseek(descriptor, 0, os.SEEK_CUR), "the handle is stale"
        dirty = self._dirty
        self._dirty = {}
        if self.fails:
            self.fails = False
            os.lseek(descriptor, 1, os.SEEK_SET)  # marks the handle
            raise OSError(errno.ESTALE, "Stale file handle")
        self.syncs += 1
        self.stored |= dirty


@pytest.mark.parametrize("failures", [(0, 2), (1,)])
def test_bytes_are_written_again_only_after_a_failed_sync(failures, written, rng, monkeypatch):
    monkeypatch.setenv("MPIDL_RETRY_SECONDS", "60")
    monkeypatch.setattr(outages, "FIRST_PAUSE", 0)
    disk = FailingDisk(written.path, monkeypatch)
    blocks = [rng.integers(0, 256, size, np.uint8) for size in (70, 3, 41, 9)]
    for number, block in enumerate(blocks):
        written.write(block)
        written.flush()
        disk.fails = number in failures
        disk.written_bytes = 0
        for _ in range(2):
            written.sync()
        assert disk.stored == dict(enumerate(written.path.read_bytes()))
        assert (disk.syncs, disk.written_bytes > 0) == (number + 1, number in failures)
    assert b"".join(read_frames(written)) == b"".join(blocks)


def test_samples_are_read_in_other_batches_and_dropped(written, rng):
    empty = written.path.read_bytes()
    for width, names in product([1, 5, 20], ["b", "ba", "bca"]):
        types = zip(names, ["f2", "u1", "f4"], strict=False)
        arrays = {name: rng.integers(0, 99, (23, width)).astype(dtype) for name, dtype in types}
        for rows in np.split(np.arange(23), [1, 3, 6]):
            written.add({name: array[rows] for name, array in arrays.items()}, len(rows))
        fields = FieldDeclaration((), False).build_schema(arrays).fields
        frames = partial(read_journal, written.path, written.start, written.flush(), written.cipher)
        samples = JournalSamples(fields, frames)
        before = phases.progress()
        for start, stop in [(0, 2), (0, 9), (9, 10), (10, 23)]:
            expected = {name: array[start:stop] for name, array in arrays.items()}
            np.testing.assert_equal(samples.read(start, stop), expected)
        assert written.samples == 23 and phases.progress() > before
        with raises(DataError, match="fewer samples"):
            samples.read(23, 24)
        written.cut_back(written.start)
        assert written.path.read_bytes() == empty


def test_small_writes_share_a_frame_and_large_ones_are_not_buffered(written):
    for size in (16, 16, 3, 13, 16, 1, 17, 1, 48, 2):
        written.write(np.zeros(size, np.uint8))
    assert list(map(len, read_frames(written))) == [32, 32, 1, 17, 1, 32, 18]
    assert not written.path.stat().st_mode & 0o111


def test_frames_in_another_order_are_detected(written):
    written.write(np.arange(2 * FRAME_BYTES, dtype=np.uint8))
    content = written.path.read_bytes()
    start = written.start.offset
    middle = (start + len(content)) // 2
    written.path.write_bytes(content[:start] + content[middle:] + content[start:middle])
    with raises(DataError, file=written.path) as caught:
        next(read_frames(written))
    assert "published samples" in caught.value.remedy


def test_a_signed_journal_detects_other_samples_with_valid_checksums(tmp_path):
    journals = [SampleJournal(tmp_path / name, None, is_signed=True) for name in "ab"]
    for first, each in enumerate(journals):
        each.write(np.array([first, *range(7)]))
        each.close()
    journals[1].path.replace(journals[0].path)
    with raises(DataError, file=journals[0].path):
        list(read_frames(journals[0]))


def test_each_rank_reads_its_rows_of_a_shared_file_repeatedly(tmp_path):
    def run(context):
        start, stop = bounds[context.rank : context.rank + 2]
        spool = SampleSpool(tmp_path, context, WriteOptions(1, True), is_signed=False)
        spool.journal.add({"x": x[start:stop]}, stop - start)
        source = spool.create_writer(spool.list_stretches(), schema, bounds).source
        assert (source.samples, source.bounds, source.missing) == (len(x), bounds, True)
        for end in (start + 1, stop):
            assert source.read(start, end)["x"].tolist() == x[start:end].tolist()
        spool.clear()

    x = np.arange(7.0)
    bounds = 0, 2, 3, 7
    schema = FieldDeclaration((), True).build_schema({"x": x})
    on_ranks(3, run)
    assert not list(tmp_path.iterdir())
