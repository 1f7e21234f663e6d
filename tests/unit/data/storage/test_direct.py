"""Reading without HDF5 gives exactly h5py's values, or an error that names the file."""

from __future__ import annotations

import multiprocessing
import os
import tracemalloc
import zlib

import numpy as np
import pytest

from mpidl.backend.kernels import load_library
from mpidl.data import Reader
from mpidl.data.schema.field import Part
from mpidl.data.storage import native, shard_cache, shard_file
from mpidl.data.storage.arrays import chunk_codec, hash_tree
from mpidl.data.storage.hdf5 import h5py
from mpidl.errors import DataError
from tests.support.raising import raises
from tests.support.threads import TIMEOUT
from tests.unit.data.storage.generated import open_in_place, write_random_file

VALUES = np.random.default_rng(0).integers(0, 99, (2500, 301), np.uint8)


@pytest.fixture(params=["c", "numpy"])
def either_kernels(request, monkeypatch):
    if request.param == "numpy":
        monkeypatch.setattr(native.LibraryKernel, "is_available", False)
        monkeypatch.setattr(native, "_bound", lambda name: None)


def test_the_kernels_find_their_libraries():
    has_kernels = load_library() is not None
    assert chunk_codec._DECODE_CHUNKS.is_available == has_kernels
    assert hash_tree._HASH_BLOCKS.is_available == has_kernels


def compare_random_ranges(reader, expected, rng):
    ranges = np.sort(rng.integers(len(expected) + 1, size=8)).reshape(-1, 2).tolist()
    rows = np.concatenate([expected[start:stop] for start, stop in ranges])
    out = np.full((len(rows) + 3, *rows.shape[1:]), 5, reader.fields["x"].dtype)
    place = rng.permutation(len(out))[: len(rows)]
    reader.read_into(ranges, {"x": out}, place, threads=int(rng.integers(1, 5)))
    np.testing.assert_array_equal(out[place], rows)
    assert (np.delete(out, place, axis=0) == 5).all()


@pytest.mark.core("c-0")
@pytest.mark.slow
@pytest.mark.parametrize("first", range(0, 500, 25))
def test_generated_files_equal_h5py(tmp_path, either_kernels, first):
    for seed in range(first, first + 25):
        rng = np.random.default_rng(seed)
        path = tmp_path / f"{seed}.h5"
        needs_hdf5 = write_random_file(path, rng)
        is_sample = rng.random() < 0.2
        with h5py.File(path) as file:
            expected = file["x"][()][None] if is_sample else file["x"][()]
        with open_in_place(path, is_sample=is_sample) as reader:
            whole = reader.read([(0, len(reader))], threads=3)["x"]
            np.testing.assert_array_equal(whole, expected, f"seed {seed}")
            assert reader._cache.open_files()[0].is_light != needs_hdf5, seed
            compare_random_ranges(reader, expected, rng)
            if expected.ndim > 1 and expected.shape[1] % 2 == 0:
                reader.divide(["x"], Part(seed % 2, 2))
                compare_random_ranges(reader, np.split(expected, 2, axis=1)[seed % 2], rng)


def write_values(tmp_path, values=VALUES, **options):
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file.create_dataset("x", data=values, **options)
    return tmp_path / "a.h5"


@pytest.mark.core("None", "chunks1", "chunks2")
@pytest.mark.ci
@pytest.mark.parametrize("chunks", [None, (1100, 301), (1, 301), (1, 30)])
def test_long_ranges_and_many_chunks(tmp_path, chunks):
    rng = np.random.default_rng(0)
    with open_in_place(write_values(tmp_path, chunks=chunks)) as reader:
        place = rng.permutation(len(VALUES))
        np.testing.assert_array_equal(reader.read([(0, 2500)], None, place)["x"][place], VALUES)
        compare_random_ranges(reader, VALUES, rng)


def test_numbers_with_padding_bits_are_converted_by_hdf5(tmp_path):
    kind = h5py.h5t.STD_I16LE.copy()
    kind.set_precision(12)
    kind.set_offset(3)
    with h5py.File(tmp_path / "a.h5", "w") as file:
        h5py.h5d.create(file.id, b"x", kind, h5py.h5s.create_simple((3,)))
        file["x"][:] = [-5, 0, 9]
    with open_in_place(tmp_path / "a.h5") as reader:
        assert reader.read([(0, 3)])["x"].tolist() == [-5, 0, 9]


@pytest.mark.parametrize("compression", [None, "gzip"])
def test_places_outside_the_result_are_rejected(tmp_path, compression):
    with open_in_place(write_values(tmp_path, VALUES[:9], compression=compression)) as reader:
        for place in ([0, 1, 3], [0, 1, -1], [0, 1]):
            with pytest.raises(ValueError, match="fit"):
                reader.read([(0, 3)], None, np.array(place))


@pytest.mark.parametrize("options", [{"compression": "gzip"}, {"fletcher32": True}], ids=str)
def test_a_flipped_bit_in_a_chunk(tmp_path, either_kernels, options):
    path = write_values(tmp_path, VALUES[:30], chunks=(9, 301), **options)
    with h5py.File(path) as file:
        chunk = file["x"].id.get_chunk_info(1)
    intact = path.read_bytes()
    for at in (0, chunk.size // 2, chunk.size - 1):
        raw = bytearray(intact)
        raw[chunk.byte_offset + at] ^= 4
        path.write_bytes(raw)
        with open_in_place(path) as reader, raises(DataError, file=path, match="chunk"):
            reader.read([(0, 30)])


@pytest.mark.core("*-300", "*-302")
@pytest.mark.ci
@pytest.mark.parametrize("size", [300, 302, 1 << 24])
def test_a_chunk_of_another_size_than_declared(tmp_path, either_kernels, size):
    path = write_values(tmp_path, VALUES[:3], chunks=(1, 301), compression="gzip")
    with h5py.File(path, "r+") as file:
        file["x"].id.write_direct_chunk((1, 0), zlib.compress(bytes(size), 1))
    with open_in_place(path) as reader:
        tracemalloc.start()
        try:
            with raises(DataError, file=path, match="declared size"):
                reader.read([(0, 3)])
            assert tracemalloc.get_traced_memory()[1] < 1 << 22
        finally:
            tracemalloc.stop()


@pytest.mark.parametrize("at", [0, 5, 27, 32, 60], ids=["magic", "level", "size", "key", "address"])
def test_a_damaged_chunk_index(tmp_path, at):
    path = write_values(tmp_path, VALUES[:30], chunks=(9, 301), compression="gzip")
    raw = bytearray(path.read_bytes())
    raw[raw.index(b"TREE\x01") + at] ^= 1
    path.write_bytes(raw)
    with raises(DataError, file=path), open_in_place(path) as reader:
        reader.read([(0, 30)])


@pytest.mark.parametrize("compression", [None, "gzip"])
def test_a_file_that_became_shorter(tmp_path, compression):
    path = write_values(tmp_path, compression=compression)
    with open_in_place(path) as reader:
        reader.read([(0, 1)])
        os.truncate(path, 50_000)
        with raises(DataError, file=path, match="50,000"):
            reader.read([(0, 2500)], threads=2)


def test_reopening_a_file_does_not_call_hdf5(tmp_path, monkeypatch):
    with open_in_place(write_values(tmp_path, compression="gzip")) as reader:
        reader.read([(0, 1)])
        reader.close()
        monkeypatch.delattr(shard_file, "open_file")
        np.testing.assert_array_equal(reader.read([(9, 99)])["x"], VALUES[9:99])


def read_all(reader: Reader):
    values = reader.read([(0, 2500)], None, np.arange(2500), threads=2)["x"]
    assert (values == VALUES).all()


@pytest.mark.core("None-fork")
@pytest.mark.ci("gzip-fork")
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize(
    ("compression", "method"),
    [(None, "fork"), ("gzip", "fork"), ("lzf", "fork"), ("gzip", "spawn")],
)
def test_a_reader_in_use_works_in_a_worker_process(tmp_path, compression, method):
    with open_in_place(write_values(tmp_path, compression=compression)) as reader:
        read_all(reader)
        worker = multiprocessing.get_context(method).Process(target=read_all, args=(reader,))
        with shard_cache._budget.lock:  # as if another thread were reading
            worker.start()
        worker.join(4 * TIMEOUT)
        worker.kill()
        assert worker.exitcode == 0
        read_all(reader)
