"""All calls of `mpidl.collectives` accept the same arguments, and reject the same mistakes."""

import numpy as np
import pytest
from mpi4py import MPI

import mpidl
import mpidl.distributed as dist
from mpidl import collectives, nn
from mpidl.errors import CollectiveError
from tests.support.raising import raises

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(3)]


def test_a_window_reads_into_any_layout_and_dtype(context):
    window = collectives.Window(collectives.get_group(context), 6, np.float32)
    values = np.arange(6).reshape(2, 3) + 10 * context.rank
    window.replace(context.rank, np.asfortranarray(values))
    context.barrier()
    outputs = [np.zeros((2, 3), "f4", order="F"), np.zeros((2, 6), "f4")[:, ::2], np.zeros((2, 3))]
    for out in outputs:
        window.get(1, out)
    context.barrier()
    window.free()
    assert all(out.tolist() == [[10, 11, 12], [13, 14, 15]] for out in outputs)
    for call in (window.get, window.accumulate, window.replace):
        with raises(CollectiveError, match="freed"):
            call(0, np.zeros(6, "f4"))
    with raises(CollectiveError, match="freed"):
        window.fetch(0)


@pytest.mark.parametrize("kind", ["group", "communicator"])
def test_each_call_rejects_what_has_been_freed(kind, context):
    comm = collectives.Group(context) if kind == "group" else MPI.COMM_WORLD.Dup()
    x = np.zeros(3)
    for algorithm in ("auto", "ring", "native"):
        collectives.all_reduce(x, comm=comm, algorithm=algorithm)
    comm.free()
    peer = (context.rank + 1) % 3
    calls = [(name, (x,), {}) for name in ("reduce", "broadcast", "gather", "scatter")]
    calls += [(name, (x,), {}) for name in ("reduce_scatter", "all_gather", "all_gather_rows")]
    calls += [("all_reduce", (x,), {"algorithm": name}) for name in ("auto", "ring", "native")]
    calls += [("send", (x, peer), {}), ("recv", (x, peer), {}), ("all_to_all", (x, x.copy()), {})]
    calls += [("run_rounds", ([], x), {"what": "halo"}), ("barrier", (), {})]
    for name, arguments, options in calls:
        with raises(CollectiveError, match="freed"):
            getattr(collectives, name)(*arguments, comm=comm, **options)


@pytest.mark.parametrize("stride", [1, 2])
def test_calls_that_only_copy_take_booleans(stride, context):
    def run(dtype):
        results = []
        for name in ("broadcast", "gather", "scatter", "all_gather", "all_to_all", "send"):
            x = np.random.default_rng(context.rank).integers(0, 2, 12 * stride).astype(dtype)
            x = result = x[::stride]
            if name == "all_to_all":
                collectives.all_to_all(x.copy(), x, comm=context)
            elif name == "scatter":
                result = collectives.scatter(x, comm=context)
            elif name != "send":
                getattr(collectives, name)(x, comm=context)
            elif context.rank < 2:
                call = collectives.recv if context.rank else collectives.send
                call(x, 1 - context.rank, comm=context)
            results.append(result)
        return results

    for flags, numbers in zip(run(bool), run(np.int32), strict=True):
        assert flags.dtype == bool and np.array_equal(flags, numbers)
    with raises(CollectiveError, match="bool"):
        collectives.reduce(np.ones(3, bool), comm=context)


@pytest.mark.parametrize("name", ["SUM", "PROD", "MIN", "MAX"])
def test_the_reductions_of_mpi4py(name, context):
    op = getattr(MPI, name)
    local = np.random.default_rng(context.rank).integers(-9, 9, 3)
    expected = MPI.COMM_WORLD.allreduce(local[0], op)
    for algorithm in ("auto", "ring", "native", "ring", "native"):
        x = local.copy()
        collectives.all_reduce(x, comm=context, op=op, algorithm=algorithm)
        assert x[0] == expected
    dist.init()
    assert dist.all_reduce(local.copy(), op, async_op=True).wait()[0] == expected
    x = local.copy()
    collectives.reduce(x, comm=context, op=op)
    block = collectives.reduce_scatter(local.copy(), comm=context, op=op)
    assert context.rank or x[0] == block[0] == expected
    with raises(CollectiveError, match="unknown operation"):
        collectives.all_reduce(x, comm=context, op=MPI.BAND)


def test_a_model_is_saved_and_predicts_on_a_group(context, tmp_path):
    group = collectives.Group(context)
    model = nn.Model([nn.Dense(1)], (2,), mpidl.create_ops("numpy"))
    model.parameters.initialize(0)
    file = context.bcast_object(str(tmp_path / "model.h5"), str)
    loaded = mpidl.load_model(mpidl.save_model(file, model, comm=group))
    x = np.arange(10.0).reshape(5, 2)
    together = loaded.predict(x, comm=group)
    group.free()
    np.testing.assert_array_equal(together, loaded.predict(x))
