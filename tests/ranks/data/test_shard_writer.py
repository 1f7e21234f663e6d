"""Each rank writes its own samples."""

import tracemalloc

import numpy as np
import pytest

import mpidl
from mpidl.data import Reader, ShardWriter
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import source_from_arrays
from mpidl.data.storage import hdf5
from mpidl.data.writing import meeting, spool
from mpidl.errors import ConfigError, DataError, MpidlError
from tests.ranks.gpus import fresh_gpus
from tests.support.raising import raises

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(2, 3)]
GOOD = {"x": np.arange(6.0).reshape(2, 3), "y": np.arange(2.0)}


@pytest.fixture
def folder(context, tmp_path):
    yield context.comm.bcast(tmp_path) / "set"
    context.barrier()


def read_all(folder):
    with Reader(folder) as reader:
        return reader.read([(0, len(reader))])


def draw_batches(seed, rank):
    rng = np.random.default_rng([seed, rank])
    for count in [] if rank == seed else [*rng.integers(0, 9, rng.integers(6)), 3]:
        x = rng.normal(10 * rank, 2, (5, 4, count)).astype(">f4").T
        yield {"x": x, "mask": x[:, 0] > 0, "label": np.arange(count) % 3}


@pytest.mark.core("0-shared, serial h5py", "2-shared, serial h5py", "3-shared, serial h5py")
@pytest.mark.slow("0-shards")
@pytest.mark.ci
@pytest.mark.ci(on="ranks2")
@pytest.mark.ci(on="ranks1")
@pytest.mark.ranks(1, 2, 3)
@pytest.mark.parametrize("layout", ["shards", "gzip", "shared", "shared, serial h5py"])
@pytest.mark.parametrize("seed", range(4))
def test_the_dataset_has_the_samples_of_all_ranks(seed, layout, folder, context, monkeypatch):
    seed += context.size == 1
    monkeypatch.setattr(spool, "SHARD_BYTES", 700)
    monkeypatch.setattr(spool, "BLOCK_BYTES", 300)
    if "serial" in layout:
        monkeypatch.setattr(hdf5, "is_parallel", lambda comm: False)
    compression = "gzip" if layout == "gzip" else None
    with ShardWriter(folder, shared="shared" in layout, compression=compression) as writer:
        for batch in draw_batches(seed, context.rank):
            writer.append(batch)
            batch["x"][...] = 0
    batches = [batch for rank in range(context.size) for batch in draw_batches(seed, rank)]
    stored = read_all(folder)
    for name in batches[0]:
        np.testing.assert_array_equal(stored[name], np.concatenate([b[name] for b in batches]))
    fields = writer.manifest.fields
    assert fields["x"].statistics.mean == pytest.approx(stored["x"].mean(), abs=1e-4)
    assert fields["x"].statistics.std == pytest.approx(stored["x"].std(), abs=1e-4)
    assert fields["label"].classes == 3


@pytest.mark.core("batch0-False-False", "batch4-True-True", "None-True-False")
@pytest.mark.ci
@pytest.mark.ci(on="ranks2")
@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize("follows_good", [False, True])
@pytest.mark.parametrize(
    "batch",
    [
        GOOD | {"x": np.ones((2, 4))},
        GOOD | {"x": np.ones((2, 3), np.float32)},
        GOOD | {"z": np.ones(2)},
        GOOD | {"y": np.ones(3)},
        GOOD | {"y": [1, np.nan]},
        GOOD | {"y": ["a", "b"]},
        GOOD | {"y": 1.0},
        {"x": GOOD["x"]},
        None,
    ],
)
def test_a_fault_of_one_rank_keeps_the_dataset(batch, follows_good, shared, folder, context):
    with ShardWriter(folder) as writer:
        writer.append(GOOD)
    with (
        pytest.raises(MpidlError) as caught,
        ShardWriter(folder, shared=shared, overwrite=True) as writer,
    ):
        if follows_good or context.rank != 1:
            writer.append(GOOD)
        if context.rank == 1:
            writer.append(batch or 1 / 0)
    assert len(set(context.comm.allgather(str(caught.value)))) == 1
    assert caught.value.rank == 1
    assert list(folder.parent.iterdir()) == [folder]
    assert len(read_all(folder)["y"]) == 2 * context.size


@pytest.mark.ci(on="ranks2")
def test_a_failed_rank_stops_the_others(folder, context, monkeypatch):
    monkeypatch.setattr(meeting, "POLL_SECONDS", 0)
    with raises(MpidlError, match="diverged"), ShardWriter(folder) as writer:
        while context.rank != 1:
            writer.append(x=np.ones((0, 3)))
        raise FloatingPointError("diverged")


@pytest.mark.ci(on="ranks2")
def test_misuse_is_rejected(folder, context):
    with raises(DataError, match="no samples"), ShardWriter(folder) as writer:
        pass
    with raises(DataError, match="not open"):
        writer.append(GOOD)
    with raises(DataError, match="arguments"), ShardWriter(folder / str(context.rank)):
        pass
    with raises(DataError, option="labels"), ShardWriter(folder, labels="z") as writer:
        writer.append(GOOD)


@pytest.mark.ci
@pytest.mark.ci(on="ranks2")
def test_cupy_batches_with_missing_values(folder, context):
    with fresh_gpus() as cupy, ShardWriter(folder, labels="b", missing=True) as writer:
        writer.append(a=cupy.asarray(np.array([[1.0], [np.nan]])) * 2, b=GOOD["y"])
    np.testing.assert_array_equal(read_all(folder)["a"][:, 0], [2, np.nan] * context.size)
    assert writer.manifest.fields["b"].role == "label"


@pytest.mark.slow
@pytest.mark.ranks(2)
@pytest.mark.parametrize("shared", [False, True])
def test_ten_times_the_samples_need_little_more_memory(shared, folder):
    x, peaks = np.random.default_rng(0).normal(size=(128, 1024)), []
    for count in (5, 50):
        tracemalloc.start()
        with ShardWriter(folder, shared=shared, overwrite=True) as writer:
            for _ in range(count):
                writer.append(x=x)
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    assert peaks[1] < 1.1 * peaks[0] + 0.04 * 50 * x.nbytes  # copies of the open shard's index


@pytest.mark.ci
@pytest.mark.ci(on="ranks2")
def test_write_dataset_compares_the_sources(folder, context):
    def write(x):
        options = WriteOptions(context.size, overwrite=True)
        write_dataset(source_from_arrays({"x": x}, "test"), folder, options, context, print)

    with raises(DataError, match="ShardWriter"):
        write(np.ones((6 + context.rank, 2)))
    write(np.ones((6, 2)))
    own_rows = np.zeros((context.size, 2))
    own_rows[context.rank] = 1
    with raises(DataError, match="ShardWriter"):
        write(own_rows)
    assert len(read_all(folder)["x"]) == 6


@pytest.mark.ci
@pytest.mark.ci(on="ranks2")
def test_fit_ignores_no_folder(folder, context):
    local = folder / str(context.rank)
    with ShardWriter(local, comm=context.alone()) as writer:
        writer.append(x=GOOD["x"] + context.rank, y=GOOD["y"])
    for partitioned in (False, True):
        with raises(ConfigError, match="ShardWriter"):
            mpidl.fit(local, partitioned=partitioned, output=folder / "run")
