"""A job that grows from one rank, and datasets whose order depends on the ranks."""

import random

import numpy as np
import pytest

from mpidl import create_ops, fleet, nn, optim
from mpidl.cli.main import main
from mpidl.data import FieldPart, Reader, ShardWriter
from mpidl.errors import MpidlError
from tests.support.data.simulations import read_dataset

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(2, 3)]


@pytest.fixture
def folder(context, tmp_path):
    yield context.comm.bcast(tmp_path)
    context.barrier()


def run_writer(folder, context, values, confirms=False):
    with ShardWriter(folder, comm=context, append=True) as writer:
        resumed = writer.resume(all_ranks=True)[0] if confirms else writer.resume()
        writer.append(x=np.ones((2, 3)))
        writer.commit(**values)
    return resumed


def run_loop(folder, context, values, confirms=False):
    fleet.init(comm=context)
    model = nn.Model([nn.Dense(1)], (2,), create_ops("numpy"))
    with fleet.distributed_optimizer(optim.SGD(model.parameters, model.ops), model) as optimizer:
        resumed = optimizer.resume(folder, accept_changes=confirms)
        optimizer.save(folder, resumed.step + 1 if resumed else 1, **values)
    return resumed.values if resumed else {}


GENERATORS = {
    "none": [1.0, 2.0],
    "numpy": np.random.default_rng(0).bit_generator.state,
    "nested": {"all": [random.Random(0).getstate()]},
    "legacy": np.random.RandomState(0).get_state(),
}


@pytest.mark.parametrize("kind", GENERATORS)
@pytest.mark.parametrize("run", [run_writer, run_loop])
def test_the_generator_of_one_rank_is_not_copied_unasked(run, kind, folder, context):
    values = {"time": 0.5, "rng": GENERATORS[kind]}
    if context.is_root:
        for _ in range(2):
            run(folder / "job", context.alone(), values)
    context.barrier()
    if kind != "none":
        with pytest.raises(MpidlError, match="generator in 'rng'"):
            run(folder / "job", context, values)
    # The second job has several saved ranks to compare.
    for confirms in kind != "none", False:
        np.testing.assert_equal(run(folder / "job", context, values, confirms), values)


@pytest.mark.parametrize("has_run", [False, True])
def test_windows_over_the_trajectories_of_several_ranks(has_run, folder, context, capfd):
    with ShardWriter(folder / "set", comm=context) as writer:
        writer.describe(others=["run"] * has_run)
        for step in range(6):
            run = {"run": np.array([context.rank])} if has_run else {}
            writer.append(u=np.full((1, 4), 100.5 * context.rank + step), **run)
            writer.commit(step=step)
    line = f"shard {folder}/set --feature u --label u --frames 1 --ahead 1 --out {folder}/cut"
    assert bool(main((line + " --read run=series" * has_run).split())) != has_run
    assert context.comm.bcast("--rows-as-steps" in capfd.readouterr().err) != has_run
    if has_run:
        with Reader(folder / "cut") as reader:
            windows = reader.read([(0, len(reader))])
        assert (windows["u"] - windows["u_past"][:, 0] == 1).all()


def test_a_slice_with_a_step_places_a_cyclic_part(folder, context):
    whole = np.arange(14.0).reshape(7, 2)
    cyclic = slice(context.rank, None, context.size)
    with ShardWriter(folder / "set", comm=context) as writer:
        writer.append_parts(u=FieldPart(whole[cyclic], cyclic, whole.shape))
    np.testing.assert_array_equal(read_dataset(folder / "set")[0]["u"], [whole])
