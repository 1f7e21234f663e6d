"""The PyTorch readers follow stored axis names, and a look at a batch costs nothing."""

import numpy as np
import pytest

from tests.support.data.planned import make_runner, write_arrays

pytest.importorskip("torch")
from mpidl.torch import ShardDataset, Shards

run = pytest.fixture(make_runner, name="run")


@pytest.mark.parametrize("command", ["index", "shard"])
@pytest.mark.parametrize("axes", ["time,y,x", "y,x,time", "y,x,other", "other,other,other"])
def test_a_short_last_axis_with_another_meaning_is_not_moved(run, command, axes):
    write_arrays("a.h5", {"u": np.ones((4, 5, 6, 7), "f4")})
    run(f"{command} a.h5 --axes sample,{axes} --out data")
    assert ShardDataset("data")[0][0].shape == (5, 6, 7)
    assert next(iter(Shards("data", 2, channels_first="axes")))[0].shape == (2, 5, 6, 7)


@pytest.mark.parametrize("command", ["index", "shard"])
@pytest.mark.parametrize(
    ("stored", "shape", "expected"),
    [
        ("variable r z", (3, 20, 8), "variable r z"),
        ("r z variable", (20, 8, 17), "variable r z"),
        ("r theta z", (20, 18, 8), "r theta z"),
        ("x y z", (20, 18, 8), "x y z"),
        ("species nx ny", (3, 20, 8), "species nx ny"),
        ("level lat lon", (18, 20, 8), "level lat lon"),
        ("time variable r", (5, 3, 8), "variable time r"),
        ("variable level lat lon", (2, 3, 20, 8), "variable level lat lon"),
        ("a b station", (20, 18, 8), "a b station"),
        ("a b c", (20, 18, 3), "c a b"),
    ],
)
def test_dimension_names_decide_which_axes_move(run, command, stored, shape, expected):
    xarray = pytest.importorskip("xarray")
    values = np.random.default_rng(0).normal(size=(4, *shape)).astype("f4")
    data = xarray.Dataset({"u": (("sample", *stored.split()), values)})
    data.to_netcdf("raw.nc", engine="h5netcdf")
    run(f"{command} raw.nc --feature u --out data")
    wanted = data["u"].transpose("sample", *expected.split()).to_numpy()
    batch = next(iter(Shards("data", 4, shuffle=False)))[0]
    assert sorted(sample.tolist() for sample in batch) == sorted(wanted.tolist())
    assert ShardDataset("data")[0][0].tolist() in wanted.tolist()


@pytest.mark.core("8")
@pytest.mark.ci
@pytest.mark.parametrize("batch", [2, 8])
def test_a_look_before_set_epoch_costs_nothing(run, batch):
    write_arrays("a.h5", {"clean": np.arange(8.0), "noisy": np.ones((8, 2))})
    run("index a.h5 --label clean --out data")
    expected = Shards("data", batch)
    shards = Shards("data", batch)
    for epoch in range(3):
        next(iter(shards))
        shards.set_epoch(epoch)
        assert [y.tolist() for y, _ in shards] == [y.tolist() for y, _ in expected]
    shards.load_state_dict(shards.state_dict() | {"step": len(shards) - 1})
    next(iter(shards))
    shards.set_epoch(3)
    assert len(list(shards)) == 1
