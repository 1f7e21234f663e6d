"""Each call of the core takes its ranks as `comm=`, in each form."""

import pickle
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
from mpi4py import MPI

import mpidl
from mpidl import collectives, data, fleet, nn, optim
from mpidl.errors import ConfigError
from tests.support.raising import raises

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(3)]


@pytest.fixture
def folder(context, tmp_path, monkeypatch):
    monkeypatch.setattr("mpidl.fleet.ranks._context", None)
    monkeypatch.setattr("mpidl.fleet.stopping.stops.listen", lambda seconds: None)
    return Path(context.bcast_object(str(tmp_path), str))


def check_collectives(comm, rank, size):
    ranks = np.arange(1.0, size + 1)
    total = np.full(size, ranks.sum())
    for name, expected in [
        ("all_reduce", total),
        ("reduce", total),
        ("reduce_scatter", total[:1]),
        ("broadcast", np.ones(size)),
        ("scatter", [1]),
        ("gather", ranks),
        ("all_gather", ranks),
    ]:
        values = np.full(size, ranks[rank])
        block = getattr(collectives, name)(values, comm=comm)
        if rank == 0 or name not in ("reduce", "gather"):
            np.testing.assert_array_equal(values if block is None else block, expected, name)
    collectives.all_to_all(np.full(size, ranks[rank]), values, comm=comm)
    np.testing.assert_array_equal(values, ranks)
    values = np.full(2, ranks[rank])
    shift = collectives.Exchange((rank + 1) % size, (0, 1), (rank - 1) % size, (1, 2), False)
    collectives.run_rounds([shift], values, comm=comm, what="shift")
    assert values[1] == ranks[rank - 1]
    if rank == 0:
        collectives.send(values, 1, comm=comm)
    elif rank == 1:
        collectives.recv(values, 0, comm=comm)
        assert values[0] == 1
    collectives.barrier(comm=comm)
    assert collectives.get_group(comm=comm).size == size
    for made in collectives.Group(comm=comm), collectives.Window(comm=comm, count=1, dtype="f8"):
        assert made.comm.Get_size() == size
        made.free()


def check_data(comm, rank, size, folder):
    with data.ShardWriter(folder / "data", comm=comm) as writer:
        writer.append(x=4.0 * rank + np.arange(4), y=np.zeros(4))
    sampler = data.LaneSampler(4 * size, size, comm=comm)
    assert pickle.loads(pickle.dumps(sampler)) == data.LaneSampler(4 * size, size, rank, size)
    with data.Reader(folder / "data", comm=comm) as reader:
        assert (reader.context.rank, reader.context.size) == (rank, size)
        if rank == 1:  # a loader is not collective
            with closing(data.Loader(reader, sampler, comm=comm)) as loader:
                assert sorted(batch.arrays["x"][0] for batch in loader.epoch(0)) == [4, 5, 6, 7]


def check_training(comm, rank, size, folder):
    assert mpidl.init(comm=comm).size == size
    fleet.init(comm=comm)
    assert (fleet.worker_index(), fleet.worker_num()) == (rank, size)
    model = nn.Model([nn.Dense(1)], (1,), fleet.create_ops("numpy"))
    with fleet.distributed_optimizer(optim.SGD(model.parameters, model.ops), model) as optimizer:
        assert optimizer.step(0.1, count=1).count == size
    assert not fleet.should_stop(comm=comm)
    model.parameters.values[...] = 1
    assert mpidl.load_model(mpidl.save_model(folder / "m.h5", model, comm=comm))([[1.0]]) == 2


@pytest.mark.core("init-2")
@pytest.mark.ci
@pytest.mark.parametrize("size", [3, 2])
@pytest.mark.parametrize("form", ["mpi4py", "init", "init.comm", "select"])
def test_each_call_takes_each_form(form, size, context, folder):
    takes_part = context.rank >= 3 - size
    comm = MPI.COMM_WORLD.Split(takes_part)
    rank = comm.rank
    if form == "select":
        comm = context.select(takes_part)
    if takes_part:
        if form.startswith("init"):
            comm = mpidl.init(comm)
        if form == "init.comm":
            comm = comm.comm
        check_collectives(comm, rank, size)
        check_data(comm, rank, size, folder)
        check_training(comm, rank, size, folder)
    assert mpidl.init() is context
    MPI.COMM_WORLD.Barrier()


def list_free_handles():
    """Open MPI hands out the lowest free numbers, so each communicator that is kept shifts them."""
    comms = [MPI.COMM_SELF.Dup() for _ in range(4)]
    handles = {comm.py2f() for comm in comms}
    for comm in comms:
        comm.Free()
    return handles


@pytest.mark.ci("20")
@pytest.mark.slow
@pytest.mark.parametrize("count", [20, 1000])
def test_readers_leak_no_communicator(count, folder):
    with data.ShardWriter(folder / "data", comm=MPI.COMM_WORLD) as writer:
        writer.append(x=np.ones(4), y=np.ones(4))
    before = list_free_handles()
    for _ in range(count):
        comm = MPI.COMM_WORLD.Dup()
        data.Reader(folder / "data", comm=comm).close()
        comm.Free()
    assert list_free_handles() == before


def test_contradicting_or_invalid_ranks_are_rejected(context):
    for arguments in {"comm": 3}, {"comm": MPI.COMM_NULL}:
        with raises(ConfigError, option="comm"):
            data.Reader("data", **arguments)
    with raises(ConfigError, option="comm"):
        data.LaneSampler(8, 4, 1, 2, comm=context)
