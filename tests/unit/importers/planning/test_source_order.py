"""`mpidl shard` decompresses each chunk of its source about once."""

import numpy as np
import pytest

from mpidl.cli.main import main
from mpidl.data import Reader
from mpidl.data.prepare import writer
from mpidl.importers.hdf5 import chunk_cache
from mpidl.importers.hdf5.chunk_cache import ChunkCache, ChunkedArray

X = np.arange(600 * 8, dtype="f4").reshape(600, 8)


@pytest.mark.ci("a.h5", "a.nc")
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Consolidated metadata")
@pytest.mark.parametrize("name", ["a.h5", "a.nc", "a.zarr"])
def test_splits_are_written_in_one_pass(tmp_path, monkeypatch, name):
    data = pytest.importorskip("xarray").Dataset({"u": (("time", "cell"), X)})
    monkeypatch.chdir(tmp_path)
    if name == "a.zarr":
        pytest.importorskip("zarr")
        data.to_zarr(name, encoding={"u": {"chunks": (50, 4)}})
    else:
        data.to_netcdf(
            name, engine="h5netcdf", encoding={"u": {"chunksizes": (50, 4), "zlib": True}}
        )
    arrays = []
    add = ChunkCache.add
    monkeypatch.setattr(ChunkCache, "add", lambda *args: arrays.append(args[1]) or add(*args))
    monkeypatch.setattr(writer, "READ_BYTES", X[:20].nbytes)
    monkeypatch.setattr(chunk_cache, "RECENT_BYTES", X[:60].nbytes)
    assert main(["shard", name, "--split", "0.8,0.1,0.1", "--out", "set"]) == 0
    assert [array.decompressed for array in arrays] == [600]
    parts = []
    for split in ("train", "validation", "test"):
        with Reader(f"set/{split}") as reader:
            parts.append(reader.read([(0, len(reader))])["u"])
    np.testing.assert_array_equal(np.sort(np.concatenate(parts), axis=0), X)


@pytest.mark.ci
@pytest.mark.parametrize("chunk_rows", [1, 37, 1000])
def test_any_reads_give_the_rows_within_the_memory_limit(rng, monkeypatch, chunk_rows):
    monkeypatch.setattr(chunk_cache, "RECENT_BYTES", X[:20].nbytes)
    array = ChunkedArray("x", lambda low, high: X[low:high].copy(), 600, X.nbytes, chunk_rows)
    cache = ChunkCache(X[:100].nbytes)
    cache.add(array)
    for start, count in rng.integers((600, 20), size=(200, 2)):
        rows = cache.read(array, start, start + count)
        np.testing.assert_array_equal(rows, X[start : start + count])
        rows[:] = -1
        assert sum(len(span.rows) for span in cache._spans) <= 120
