"""Blocks are verified on their first read, and a read costs no more than its own blocks."""

from __future__ import annotations

import hashlib
import os
import pickle
import zlib

import numpy as np
import pytest

from mpidl.data import Reader
from mpidl.data.admission import DataAccess, manifest_digest, open_signed
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import source_from_arrays
from mpidl.data.storage import reader as reader_module
from mpidl.data.storage import shard_file
from mpidl.data.storage.arrays import block_crcs, hash_tree
from mpidl.data.storage.hdf5 import h5py
from mpidl.errors import DataError
from mpidl.importers.planning.index import IndexOptions, index_files
from tests.support.raising import raises
from tests.support.security.keys import keys as keys

VALUES = np.random.default_rng(0).integers(0, 255, (2400, 500), np.uint8)
VARIANTS = {
    "plain": {},
    "shared": {"shared": True},
    "gzip": {"compression": "gzip", "file_sha256": True},
    "lzf": {"compression": "lzf"},
    "encrypted": {"seal_for": ("alice",)},
    "encrypted gzip": {"seal_for": ("alice",), "compression": "gzip"},
    "indexed": {},
}


@pytest.fixture
def write(tmp_path, context, monkeypatch, request):
    monkeypatch.setattr(reader_module, "EAGER_BYTES", 0)

    def run(variant="plain", values=VALUES):
        if "encrypted" in variant:
            request.getfixturevalue("keys")
        if variant == "indexed":
            with h5py.File(tmp_path / "a.h5", "w") as file:
                file.create_dataset("x", data=values, chunks=(50, 200))
            index_files([tmp_path / "a.h5"], tmp_path / "set", IndexOptions(checksum=True), context)
        else:
            source = source_from_arrays({"x": values}, "test")
            options = WriteOptions(2, **VARIANTS[variant])
            write_dataset(source, tmp_path / "set", options, context, lambda count: None)
        return tmp_path / "set"

    return run


def read_all(folder, **options):
    with Reader(folder, **options) as reader:
        assert reader.verifies_on_read
        return reader.read([(0, len(reader))], threads=2)["x"]


def flip(path, offset):
    with open(path, "r+b") as file:
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, offset)[0] ^ 1]), offset)


@pytest.mark.core("False-plain")
@pytest.mark.ci
@pytest.mark.parametrize("variant", VARIANTS)
@pytest.mark.parametrize("signed", [False, True])
def test_no_flipped_bit_reaches_a_sample(write, variant, signed):
    folder = write(variant)
    assert (read_all(folder) == VALUES).all()
    path = Reader(folder).path(0)
    size = path.stat().st_size
    inside = np.random.default_rng(1).integers(size, size=6).tolist()
    failures = 0
    for offset in [*range(0, 3000, 500), *inside, *range(size - 1, size - 3000, -499)]:
        flip(path, offset + 20_000 * ("encrypted" in variant and offset < 20_000))
        try:
            assert (read_all(folder, signed=signed) == VALUES).all()  # the bit is never used
        except DataError as error:
            assert error.file == str(path)
            failures += 1
        flip(path, offset + 20_000 * ("encrypted" in variant and offset < 20_000))
    assert failures >= (10 if signed else 6)  # a reader uses either the tree or the CRCs


def test_only_the_blocks_read_are_hashed_and_only_once(write, monkeypatch):
    folder = write()
    hashed = []
    compute = hash_tree.hash_blocks
    monkeypatch.setattr(hash_tree, "hash_blocks", lambda b: hashed.append(len(b)) or compute(b))
    monkeypatch.delattr(shard_file, "trusted_dataset")  # opening needs no HDF5
    with Reader(folder, signed=True) as reader:
        assert not hashed
        reader.read([(100, 500)])
        assert 200_000 < sum(hashed) < 220_000
        hashed.clear()
        reader.close()
        assert (reader.read([(150, 400)])["x"] == VALUES[150:400]).all()
        assert not hashed


def test_verified_neighbors_do_not_hide_a_damaged_block(write):
    folder = write()
    path = folder / "shard-00000.h5"
    flip(path, path.read_bytes().index(VALUES[600].tobytes()))
    rng = np.random.default_rng(0)
    with Reader(folder) as reader:
        for start, length in rng.integers((400, 1), (800, 40), (200, 2)).tolist():
            rows = (start, start + length)
            if start <= 600 < start + length:
                with raises(DataError, file=path, match="SHA-256"):
                    reader.read([rows])
            elif start > 610 or start + length < 590:
                assert (reader.read([rows])["x"] == VALUES[slice(*rows)]).all()


@pytest.mark.core("plain")
@pytest.mark.slow
@pytest.mark.parametrize("variant", ["plain", "encrypted", "indexed"])
def test_scattered_rows(write, variant):
    folder = write(variant)
    rng = np.random.default_rng(0)
    for count in (60, 300, 1200):
        ranges = np.sort(rng.choice(2401, 2 * count, replace=False)).reshape(-1, 2).tolist()
        expected = np.concatenate([VALUES[start:stop] for start, stop in ranges])
        place = rng.permutation(len(expected))
        with Reader(folder) as reader:
            for _ in range(2):
                assert (reader.read(ranges, None, place, threads=2)["x"][place] == expected).all()
    flip(reader.path(0), 300_000)
    with Reader(folder) as reader, raises(DataError, file=reader.path(0)):
        reader.read(ranges)


def test_rows_that_are_longer_than_a_task_reach_their_places(write):
    values = VALUES.reshape(4, -1)
    place = np.array([2, 0, 1])
    with Reader(write(values=values)) as reader:
        assert (reader.read([(1, 4)], None, place, threads=4)["x"][place] == values[1:]).all()


def test_a_block_with_a_recomputed_digest_is_rejected(write):
    """The manifest, which a signature covers, determines every level of the tree."""
    folder = write()
    path = folder / "shard-00000.h5"
    raw = path.read_bytes()
    old = raw[8192:12288]
    digests = [hashlib.sha256(block).digest() for block in (old, old[::-1])]
    assert digests[0] in raw
    path.write_bytes(raw.replace(old, old[::-1]).replace(*digests))
    with raises(DataError, file=path, match="block checksums"):
        read_all(folder)


@pytest.mark.ci("gzip-*")
@pytest.mark.parametrize("has_kernels", [True, False])
@pytest.mark.parametrize("variant", ["plain", "shared", "gzip", "lzf", "indexed"])
def test_intact_blocks_need_no_sha256_in_any_process(write, variant, has_kernels, monkeypatch):
    folder = write(variant)
    monkeypatch.delattr(hash_tree, "hash_blocks")
    if not has_kernels:
        monkeypatch.setattr(block_crcs, "_has_kernels", lambda: False)
    with pickle.loads(pickle.dumps(Reader(folder))) as reader:
        assert (reader.read([(n, n + 1) for n in range(0, 2400, 30)])["x"] == VALUES[::30]).all()
        assert (reader.read([(0, 2400)], threads=3)["x"] == VALUES).all()


@pytest.mark.core("1", "8")
@pytest.mark.ci
@pytest.mark.parametrize("width", [1, 8, 4096, 4099, 600_001])
def test_generated_reads_match_numpy(write, width):
    rng = np.random.default_rng(width)
    values = rng.integers(255, size=(min(6_000_000 // width, 30_000), width), dtype=np.uint8)
    folder = write(values=values)
    for threads in (1, 2, 3, 7):
        ranges = np.sort(rng.integers(len(values) + 1, size=2 * threads**2)).reshape(-1, 2)
        expected = np.concatenate([values[start:stop] for start, stop in ranges])
        place = rng.permutation(len(expected))
        with Reader(folder) as reader:
            rows = reader.read(ranges.tolist(), None, place, threads=threads)["x"]
        assert (rows[place] == expected).all()


@pytest.mark.ci
def test_a_flipped_bit_in_each_block_is_found(write):
    folder = write()
    path = folder / "shard-00000.h5"
    first = path.read_bytes().index(VALUES[0].tobytes())
    for offset in [*range(first, first + 600_000, 4095), first + 599_999]:
        flip(path, offset)
        with raises(DataError, file=path):
            read_all(folder)
        row = (offset - first) // 500
        with Reader(folder) as reader, raises(DataError, file=path):
            reader.read([(row, row + 1)], place=np.array([0]))
        flip(path, offset)


def test_a_change_that_keeps_the_crc_does_not_pass_a_signature(write, monkeypatch):
    folder = write()
    path = folder / "shard-00000.h5"
    raw = np.fromfile(path, np.uint8)
    before = zlib.crc32(raw[8192:12288])
    raw[9000:9005] ^= np.frombuffer((0x1DB710641).to_bytes(5, "little"), np.uint8)  # the polynomial
    assert zlib.crc32(raw[8192:12288]) == before
    raw.tofile(path)
    monkeypatch.setattr(DataAccess, "data_set", lambda *_: manifest_digest(folder))
    signed = open_signed(folder, None)
    for reader in (signed, signed.reopen(["x"]), pickle.loads(pickle.dumps(signed))):
        with reader, raises(DataError, file=path, match="SHA-256"):
            reader.read([(0, 100)])


def test_encrypted_datasets_do_not_rely_on_crcs(write, monkeypatch):
    monkeypatch.delattr(shard_file, "CrcTable")
    assert (read_all(write("encrypted")) == VALUES).all()


def test_another_shard_of_the_same_size_is_rejected(write):
    folder = write()
    (folder / "shard-00000.h5").write_bytes((folder / "shard-00001.h5").read_bytes())
    with raises(DataError, file=folder / "shard-00000.h5", match="SHA-256"):
        read_all(folder)


def test_a_missing_index_file_is_named(write):
    folder = write("indexed")
    (folder / "index-00000.bin").unlink()
    with raises(DataError, file=folder / "index-00000.bin"):
        read_all(folder)


def test_a_shard_is_a_plain_hdf5_file_with_a_checksum_of_all_its_bytes(write):
    reader = Reader(write("gzip"))
    with h5py.File(reader.path(1)) as file:
        assert (file["x"][()] == VALUES[1200:]).all()
    digest = hashlib.sha256(reader.path(1).read_bytes()).hexdigest()
    assert reader.manifest.shards[1].sha256 == digest
