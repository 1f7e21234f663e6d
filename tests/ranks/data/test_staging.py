"""Data sets copied to several nodes; here each rank stands for a node, with a folder of its own."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from mpidl.comm.context import Context
from mpidl.data import Reader
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import Source
from mpidl.data.staging.stage import Staging, stage
from mpidl.data.storage.locations import LocalSource, StageConfig
from mpidl.errors import DataError, MpidlError

pytestmark = pytest.mark.mpi
SAMPLES = 40_000


@pytest.fixture
def shared(context: Context) -> Iterator[Path]:
    """A folder that all ranks see."""
    import tempfile

    folder = Path(context.bcast_object(tempfile.mkdtemp(), str))
    yield folder
    context.barrier()
    if context.is_root:
        shutil.rmtree(folder)


@pytest.fixture
def data(shared: Path, context: Context) -> Path:
    """40,000 samples of 32 numbers in 5 shards."""
    source = Source(
        SAMPLES,
        lambda low, high: {
            "x": np.broadcast_to(
                np.arange(low, high, dtype="f4")[:, None], (high - low, 32)
            ).copy(),
            "y": np.arange(low, high) % 3,
        },
    )
    write_dataset(source, shared / "data", WriteOptions(5), context, lambda count: None)
    return shared / "data"


@pytest.fixture
def begin(context: Context, shared: Path) -> Callable[..., Staging]:
    """begin(place): each rank is a node."""
    node = replace(context, local_rank=0, local_size=1, node=context.rank, nodes=context.size)
    config = StageConfig(folder=str(shared / f"node{context.rank}"))
    return lambda *places: stage([str(place) for place in places], config, node, verify=True)


def total(context: Context, staging: Staging) -> int:
    return sum(context.allgather_object(staging.bytes_read, int))


def size_of(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.glob("*.h5"))


@pytest.mark.ci
@pytest.mark.ranks(1, 2, 3, 4)
def test_every_byte_is_read_by_one_node(
    context: Context, data: Path, begin: Callable[..., Staging]
) -> None:
    staging = begin(data)
    with Reader(staging.folders[0]) as reader:  # while it arrives
        rows = reader.read([(context.rank * 100, context.rank * 100 + 50), (39_000, 39_500)])
        assert rows["x"][[0, 50], 0].tolist() == [context.rank * 100, 39_000]
        staging.wait()
        assert (reader.read([(0, SAMPLES)])["x"][:, 5] == np.arange(SAMPLES)).all()
    assert total(context, staging) == size_of(data)
    staging.close()


@pytest.mark.ci
@pytest.mark.ranks(2, 3)
def test_a_node_that_lost_its_copy_gets_it_from_the_others(
    context: Context, data: Path, begin: Callable[..., Staging]
) -> None:
    first = begin(data)
    first.wait()
    first.close()
    context.barrier()
    if context.rank == 1:
        shutil.rmtree(first.folders[0])
    again = begin(data)
    again.wait()
    assert total(context, again) == 0
    again.close()


def test_a_stopped_job_goes_on_from_where_it_was(
    context: Context, data: Path, begin: Callable[..., Staging], monkeypatch: pytest.MonkeyPatch
) -> None:
    first = begin(data)
    first.close()
    before = total(context, first)
    again = begin(data)
    again.wait()
    assert before + total(context, again) == size_of(data)
    again.close()


def fail(self, name, offset, out):
    raise DataError("injected failure", where=name, remedy="wait")


@pytest.mark.slow
@pytest.mark.ranks(1)
def test_a_source_that_fails_on_the_only_node_raises_at_the_start(data, begin, monkeypatch):
    monkeypatch.setattr(LocalSource, "read_into", fail)
    with pytest.raises(MpidlError, match="injected failure"):
        begin(data)


@pytest.mark.ranks(2, 3)
def test_a_source_that_fails_on_one_node_is_named_on_all(
    context: Context, data: Path, begin: Callable[..., Staging], monkeypatch: pytest.MonkeyPatch
) -> None:
    if context.rank == context.size - 1:
        monkeypatch.setattr(LocalSource, "read_into", fail)
    staging = begin(data)
    with pytest.raises(DataError, match="injected failure"):
        staging.wait()
    staging.close()


def test_all_nodes_read_in_place_if_one_lacks_space(context, shared, data):
    node = replace(context, local_rank=0, local_size=1, node=context.rank, nodes=context.size)
    folder = shared / f"node{context.rank}"
    config = StageConfig(folder=str(folder), quota_gib=1e-4 if context.rank == 1 else 0)
    staging = stage([str(data)], config, node, verify=True)
    staging.close()
    assert staging.folders == (data,) and not list(folder.rglob("*.h5"))
