"""A shard's hash tree covers each of its bytes, and reading checks each block that it uses."""

import os
from contextlib import contextmanager

import numpy as np
import pytest

from mpidl.data import Reader, ShardWriter
from mpidl.data.storage import shard_checks
from mpidl.data.storage.arrays import hash_tree, shard_index
from mpidl.data.storage.arrays.block_crcs import BLOCK
from mpidl.data.storage.verification import ChecksumPolicy
from mpidl.errors import DataError
from tests.support.raising import raises


def write_shard(folder, size, width, **options):
    x = np.random.default_rng(0).integers(256, size=(size // width, width), dtype=np.uint8)
    with ShardWriter(folder, **options) as writer:
        writer.append(x=x)
    (shard,) = writer.manifest.shards
    path = folder / shard.file
    return x, shard, path, path.read_bytes().index(x.tobytes()[:64])


@contextmanager
def flipping(path, offset):
    with path.open("r+b") as file:
        original = os.pread(file.fileno(), 1, offset)
        os.pwrite(file.fileno(), bytes([original[0] ^ 1 << offset % 8]), offset)
        yield
        os.pwrite(file.fileno(), original, offset)


@pytest.mark.parametrize("file_sha256", [False, True])
def test_the_tree_replaces_the_serial_hash(tmp_path, monkeypatch, file_sha256):
    x, shard, path, start = write_shard(tmp_path / "set", 1_100_000, 1001, file_sha256=file_sha256)
    monkeypatch.setattr(shard_index, "COMPARED_BYTES", 100 * BLOCK)
    with monkeypatch.context() as patch:
        patch.delattr(shard_checks, "content_sha256")
        shard_checks.verify_shard(path, shard, checksum=True)
    borders = start + x.nbytes, shard.index.offset, shard.index.offset + shard.index.bytes
    offsets = [*range(0, borders[0], 200_001), *range(shard.bytes - 1, borders[0], -701)]
    for offset in (*offsets, *borders, *(border - 1 for border in borders)):
        with flipping(path, offset), raises(DataError, match="SHA-256"):
            shard_checks.verify_shard(path, shard, checksum=True)
    os.truncate(path, shard.bytes + 1)
    assert shard_checks.find_shard_damage(path, shard)


def test_the_tree_does_not_trust_its_stored_levels(tmp_path, monkeypatch):
    _, shard, path, start = write_shard(tmp_path / "set", 9000, 100)
    stored = np.memmap(path, np.uint8)
    size = shard_index.read_index(lambda at, n: stored[at : at + n], shard.index).size
    crcs = shard_index.crc_blocks(np.fromfile(path, np.uint8, size))
    monkeypatch.setattr(shard_index, "crc_blocks", lambda data: crcs)
    assert shard_index.matches_index(path, shard.index, bool)
    stored[start] ^= 1
    assert not shard_index.matches_index(path, shard.index, bool)
    digests = hash_tree.hash_blocks(np.array(stored[:size]))
    stored[size : shard.index.offset] = list(digests)
    assert not shard_index.matches_index(path, shard.index, bool)


@pytest.mark.parametrize("step", [29, pytest.param(1, marks=pytest.mark.slow)])
@pytest.mark.parametrize("is_shuffled", [False, True])
@pytest.mark.parametrize("width", [100, 1024, 5001, 300_007])
def test_reading_checks_each_block(tmp_path, width, is_shuffled, step):
    x, _, path, start = write_shard(tmp_path / "set", 1_250_000, width)
    ranges = [(len(x) // 2, len(x)), (1, len(x) // 2)]
    place = np.random.default_rng(0).permutation(len(x) - 1) if is_shuffled else None

    def read(threads=1):
        with Reader(path.parent, verification=ChecksumPolicy(0)) as reader:
            rows = reader.read(ranges, None, place, threads=threads)["x"]
        return rows[place] if is_shuffled else rows

    for threads in (1, 3):
        assert np.array_equal(read(threads), np.vstack([x[low:high] for low, high in ranges]))
    end = start + x.nbytes
    for offset in (*range(start + width, end, step * BLOCK - 1), end - 1):
        with flipping(path, offset), raises(DataError):
            read()
