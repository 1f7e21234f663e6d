"""The ranks of a shared file write the index that one process would compute from the whole file."""

import hashlib
import io
import zlib
from dataclasses import replace
from pathlib import Path

import h5py
import numpy as np
import pytest

from mpidl.base.files import sharedfs
from mpidl.base.files.sharedfs import PAGE
from mpidl.data import ShardWriter
from mpidl.data.prepare import shared_file
from mpidl.data.storage.arrays import shard_index
from mpidl.data.storage.arrays.shard_index import read_index
from mpidl.data.writing import spool
from mpidl.errors import DataError
from mpidl.storage import Operation
from mpidl.storage.reading import open_plaintext
from tests.support.data.simulations import read_dataset
from tests.support.raising import raises
from tests.support.security.keys import keys  # noqa: F401
from tests.support.thread_ranks import on_ranks

SET = Path("set")


@pytest.fixture(autouse=True)
def _without_mpi_io(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("mpidl.data.storage.hdf5.is_parallel", lambda comm: False)
    monkeypatch.setattr("mpidl.data.writing.shard_writer.confirm_shared", lambda *_: None)


def write(shares, nodes=1):
    def run(context):
        with ShardWriter(SET, comm=replace(context, nodes=nodes), shared=True) as writer:
            writer.append(shares[context.rank])

    on_ranks(len(shares), run)


def split_blocks(content):
    return [content[start : start + 4096] for start in range(0, len(content), 4096)]


@pytest.mark.parametrize(
    "seed", [*range(8), *(pytest.param(n, marks=pytest.mark.slow) for n in range(8, 200))]
)
def test_the_index_is_that_of_hashlib_and_zlib(seed, monkeypatch):
    rng = np.random.default_rng(seed)
    ranks = 1 + seed % 4
    width = rng.choice([1, 7, 1024, 5001, 70_000])
    counts = rng.integers(0, rng.choice([2, 2_000_000 // width]), ranks)
    counts[rng.integers(ranks)] += 1
    shares = [
        {"x": rng.integers(256, size=(count, width), dtype="u1"), "y": rng.random(count, "f4")}
        for count in counts
    ]
    monkeypatch.setattr(spool, "BLOCK_BYTES", int(rng.choice([30_001, 1 << 21])))
    write(shares, nodes=int(rng.choice([1, ranks])))
    (shard,) = read_dataset(SET)[1].shards
    with h5py.File(SET / shard.file) as file:
        for name in "xy":
            assert np.array_equal(file[name], np.concatenate([share[name] for share in shares]))
    check_index((SET / shard.file).read_bytes(), shard)


def check_index(content, shard):
    index = read_index(lambda at, size: np.frombuffer(content, np.uint8, size, at), shard.index)
    levels = [content[: index.size]]
    while len(levels[-1]) > 32:
        levels.append(b"".join(hashlib.sha256(part).digest() for part in split_blocks(levels[-1])))
    assert (content[: shard.index.offset], index.root) == (b"".join(levels[:-1]), levels[-1])
    salt = int.from_bytes(index.root[:4], "little")
    table = np.frombuffer(content[shard.index.offset + shard.index.bytes :], "<u4")
    assert table.tolist() == [zlib.crc32(part) ^ salt for part in split_blocks(levels[0])]
    assert len(content) == shard.bytes


@pytest.mark.parametrize("is_encrypted", [False, True])
@pytest.mark.parametrize("size", [10, 3_000_001, 7_500_000])
@pytest.mark.usefixtures("keys")
def test_a_file_of_parts_needs_few_crcs_in_memory(size, is_encrypted, monkeypatch):
    def add(table, crcs, original=shard_index._CrcWriter.add):
        original(table, crcs)
        assert len(table._held) <= 1500

    monkeypatch.setattr(shard_index, "HELD_CRC_BYTES", 1500)
    monkeypatch.setattr(shard_index._CrcWriter, "add", add)
    with (
        Operation(seal_for=["bob"] * is_encrypted),
        ShardWriter(SET, shared=not is_encrypted) as writer,
    ):
        writer.append_parts(u=np.random.default_rng(size).integers(256, size=size, dtype="u1"))
    (shard,) = writer.manifest.shards
    with io.BufferedReader(open_plaintext(SET / shard.file)) as file:
        check_index(file.read(), shard)


def test_rank_0_receives_no_checksums_and_reads_few_pages(monkeypatch):
    def gather(comm, value, kind, original=shared_file.gather_to_root):
        sent.append(sum(len(item[1]) if isinstance(item[1], bytes) else 16 for item in value))
        return original(comm, value, kind)

    def read(file, offset, size, original=shared_file.WrittenFile.read_at):
        fetched.append(size)
        return original(file, offset, size)

    sent, fetched = [], []
    monkeypatch.setattr(shared_file, "gather_to_root", gather)
    monkeypatch.setattr(shared_file.WrittenFile, "read_at", read)
    monkeypatch.setattr(spool, "BLOCK_BYTES", 100_000)
    x = np.ones((12_000, 1001), np.uint8)
    write([{"x": x}] * 2, nodes=2)
    assert max(sent) <= 4 * PAGE  # the ends of its values and of its digests
    assert sum(fetched) < 2 * x.nbytes / 128 + 8 * PAGE


@pytest.mark.parametrize("part", ["values", "digests", "crcs"])
def test_each_rank_reads_its_checksums_back_too(part, monkeypatch):
    def lose(file, data, offset, original=sharedfs.PageWriter.write):
        start, stop = {"values": (0, size), "digests": (size, table), "crcs": (table, np.inf)}[part]
        original(file, bytes(len(data)) if start <= offset < stop else data, offset)

    shares = [{"x": np.ones((300, 1001))}] * 2
    write(shares)
    (shard,) = read_dataset(SET)[1].shards
    size, table = 2 * shares[0]["x"].nbytes + PAGE, shard.index.offset
    SET.rename("intact")
    monkeypatch.setattr(sharedfs.PageWriter, "write", lose)
    with raises(DataError, match="other data"):
        write(shares)
    assert not SET.exists()
