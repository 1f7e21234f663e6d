"""A reader returns the written samples, for drawn shards, ranges, destinations and threads."""

import numpy as np
import pytest

from mpidl.data import Reader, ShardWriter
from mpidl.data.storage import native
from mpidl.data.storage.hdf5 import h5py, read_ranges
from mpidl.data.storage.mixture import Mixture


@pytest.fixture(autouse=True)
def _small_reads_use_threads(monkeypatch):
    monkeypatch.setattr(native, "THREAD_BYTES", 1)


def write_shards(folder, rng, compression=None):
    """Write shards of unequal sizes, and return the samples."""
    parts = []
    for count in rng.integers(1, 60, rng.integers(2, 5)):
        x = rng.standard_normal((count, 6, 50), np.float32)
        parts.append({"x": x, "y": rng.standard_normal(count), "id": rng.integers(99, size=count)})
        with ShardWriter(folder, append=True, compression=compression, labels="y") as writer:
            writer.append(parts[-1])
    return join(parts)


def join(parts):
    return {name: np.concatenate([part[name] for part in parts]) for name in parts[0]}


def draw_ranges(rng, length):
    """Return ascending ranges, of which some are empty and some adjoin, and their rows."""
    ranges = np.sort(rng.integers(length + 1, size=2 * rng.integers(1, 12))).reshape(-1, 2)
    return ranges.tolist(), np.concatenate([np.arange(*pair) for pair in ranges])


def compare_reads(reader, samples, rng):
    assert len(reader) == len(samples["y"])
    memory = None
    for number in range(12):
        ranges, rows = draw_ranges(rng, len(reader))
        place = rng.permutation(len(rows)) if number % 3 else None
        memory = reader.read(ranges, memory, place, threads=int(rng.integers(1, 5)))
        for name, values in samples.items():
            actual = memory[name] if place is None else memory[name][place]
            np.testing.assert_array_equal(actual, values[rows], name)


@pytest.mark.parametrize("compression", [None, "gzip", "lzf"])
def test_a_dataset(tmp_path, compression, rng):
    samples = write_shards(tmp_path / "data", rng, compression)
    for verify in (True, False):
        with Reader(tmp_path / "data", verify=verify) as reader:
            compare_reads(reader, samples, rng)
    with Reader(tmp_path / "data") as reader:
        for sample, expected in enumerate(samples["y"][:70]):
            path, row = reader.locate(sample)
            with h5py.File(path) as file:
                assert file["y"][row] == expected


def test_a_mixture(tmp_path, rng):
    samples = join([write_shards(tmp_path / name, rng) for name in "abc"])
    with Mixture([Reader(tmp_path / name) for name in "abc"]) as mixture:
        compare_reads(mixture, samples, rng)


@pytest.mark.parametrize("chunks", [None, (7, 2)])
def test_the_reads_of_mpi_io(tmp_path, chunks, rng):
    """`read_ranges` makes the same calls of HDF5 with any driver."""
    values = rng.standard_normal((50, 3))
    with h5py.File(tmp_path / "a.h5", "w") as file:
        dataset = file.create_dataset("x", data=values, chunks=chunks)
        for _ in range(10):
            ranges, rows = draw_ranges(rng, len(values))
            out = np.full((len(rows), 3), np.nan)
            read_ranges(dataset, ranges, out)
            np.testing.assert_array_equal(out, values[rows])
