"""Ragged fields, written and read by several ranks."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from mpidl.cli.main import main
from mpidl.data import LaneSampler, Loader, Reader
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.schema.manifest import load_manifest
from mpidl.data.staging.stage import stage
from mpidl.data.storage.described.origins_file import with_origins
from mpidl.data.storage.hdf5 import is_parallel
from mpidl.data.storage.locations import StageConfig
from mpidl.importers.formats.python_dataset import open_python_dataset
from tests.support.data.hdf5_groups import assert_stored, molecule, write_groups
from tests.unit.data.molecules import NAME, assert_samples, shard

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(2, 3), pytest.mark.slow]


@pytest.fixture
def folder(context, tmp_path):
    yield Path(context.bcast_object(str(tmp_path), str))
    context.barrier()


@pytest.mark.core("False-1")
@pytest.mark.parametrize("count", [1, 40])
@pytest.mark.parametrize("shared", [False, True])
def test_the_output_is_that_of_one_rank(context, folder, count, shared):
    manifest = load_manifest(shard(folder / "set", *["--shared"] * shared, count=count))
    alone = context.alone()
    source = open_python_dataset(NAME, {"count": count})
    options = WriteOptions(min(4, count), shared)
    expected = write_dataset(source, folder / f"{context.rank}", options, alone, int)
    assert manifest == with_origins(expected, manifest.origins)  # only the command plans origins


@pytest.mark.ci("mpio-collective")
@pytest.mark.parametrize("driver", ["posix", "mpio", "mpio-collective"])
def test_drivers(context, folder, driver, monkeypatch):
    monkeypatch.setattr("mpidl.data.storage.reader.EAGER_BYTES", 0)  # verify on first read
    if driver != "posix" and not is_parallel():
        pytest.skip("h5py is serial")
    with Reader(shard(folder / "set", "--shared"), comm=context, driver=driver) as reader:
        pieces = [[(0, 1), (1, 4), (5, 6)], [], [(10, 11)]][context.rank]
        indices = [index for piece in pieces for index in range(*piece)]
        assert_samples(reader.fields, reader.read(pieces), indices)
        sampler = LaneSampler(len(reader), 8, context.rank, context.size, window=2)
        loader = Loader(reader, sampler, comm=context)
        for batch in loader.epoch(0):
            assert_samples(reader.fields, batch.arrays, batch.samples)
        batches = loader.epoch(1)
        for batch in [next(batches), next(batches)]:  # those of one window stay valid
            assert_samples(reader.fields, batch.arrays, batch.samples)
        batches.close()
        loader.close()


@pytest.mark.parametrize("command", ["shard", "index"])
def test_groups_are_staged(context, folder, command):
    context.on_root(lambda: len(write_groups(folder / "raw", molecule, 4)), "writing", int)
    out = str(folder / "set")
    assert main([command, str(folder / "raw"), "--sample-per", "group", "--out", out]) == 0
    node = replace(context, local_rank=0, local_size=1, node=context.rank, nodes=context.size)
    staging = stage(
        [out], StageConfig(folder=str(folder / f"node{context.rank}")), node, verify=True
    )
    assert_stored(staging.folders[0], molecule, np.arange(8))
    staging.wait()
    staging.close()
