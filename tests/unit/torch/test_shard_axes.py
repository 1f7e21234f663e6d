"""The PyTorch readers follow stored axis names, and a look at a batch costs nothing."""

import numpy as np
import pytest

from tests.support.data.planned import make_runner, write_arrays

pytest.importorskip("torch")
from mpidl.torch import ShardDataset, Shards

run = pytest.fixture(make_runner, name="run")


def test_a_short_spatial_axis_is_not_moved_if_the_names_count(run, capsys):
    write_arrays("a.h5", {"u": np.ones((4, 5, 6, 7), "f4")})
    for command in ("index", "shard"):
        run(f"{command} a.h5 --axes sample,time,y,x --out {command}")
    assert ShardDataset("index")[0][0].shape == (5, 6, 7)
    assert next(iter(Shards("shard", 2, channels_first="axes")))[0].shape == (2, 5, 6, 7)
    assert ShardDataset("shard")[0][0].shape == (7, 5, 6)  # as in 0.6.0
    assert 'channels_first="axes"' in capsys.readouterr().err


@pytest.mark.core("8")
@pytest.mark.ci
@pytest.mark.parametrize("batch", [2, 8])
def test_a_look_before_set_epoch_costs_nothing(run, capsys, batch):
    write_arrays("a.h5", {"clean": np.arange(8.0), "noisy": np.ones((8, 2))})
    run("index a.h5 --label clean --out data")
    expected = Shards("data", batch)
    shards = Shards("data", batch)
    for epoch in range(3):
        next(iter(shards))
        shards.set_epoch(epoch)
        assert [y.tolist() for y, _ in shards] == [y.tolist() for y, _ in expected]
    assert "'clean' (label)" in capsys.readouterr().err
    shards.load_state_dict(shards.state_dict() | {"step": len(shards) - 1})
    next(iter(shards))
    shards.set_epoch(3)
    assert len(list(shards)) == 1
