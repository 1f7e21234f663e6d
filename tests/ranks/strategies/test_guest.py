"""mpidl returns what it takes from an mpi4py program, and respects the program's choices."""

import threading
from types import SimpleNamespace

import numpy as np
import pytest

import mpidl
from mpidl import collectives, fleet
from mpidl.base.accelerator.process import this_process
from mpidl.collectives import backend
from mpidl.comm import mpi
from mpidl.errors import CollectiveError
from mpidl.nn import BatchNorm, Dense, Model
from mpidl.optim import SGD
from mpidl.sync import STRATEGIES
from tests.ranks.gpus import fresh_gpus
from tests.support.raising import raises

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(3)]
X = np.random.default_rng(0).normal(size=(64, 3))


def count_resources():
    """Return figures that grow with each leak. MPI reuses the handles of freed communicators."""
    probes = [mpi.load().COMM_SELF.Dup() for _ in range(64)]
    handles = sorted(probe.py2f() for probe in probes)
    for probe in probes:
        probe.Free()
    threads = [thread for thread in threading.enumerate() if thread.name == "mpidl-exchange"]
    return handles, len(mpi._hooks), len(threads)


@pytest.mark.ci
@pytest.mark.parametrize("name", STRATEGIES)
def test_a_closed_optimizer_leaks_nothing(name, context, monkeypatch):
    monkeypatch.setattr("mpidl.fleet.ranks._context", None)
    options = {"allreduce": {"overlap": "thread"}, "zero": {"stage": 3}}.get(name, {})
    model = Model([Dense(4), BatchNorm(), Dense(1)], (3,), mpidl.create_ops("numpy"))
    counts = []
    for _ in range(2):
        fleet.init(name, comm=mpi.load().COMM_WORLD, **options)
        with fleet.distributed_optimizer(SGD(model.parameters, model.ops), model) as optimizer:
            view = optimizer.values()
        np.testing.assert_allclose(view, model.parameters.values, rtol=1e-6)
        counts.append(count_resources())
    assert counts[0] == counts[1]


@pytest.mark.ci
@pytest.mark.parametrize("strategy", ["allreduce", "hogwild"])
def test_groups_fit_their_own_models_and_leak_nothing(strategy, context, tmp_path):
    sign = 1 if context.rank else -1
    part = mpi.load().COMM_WORLD.Split(sign + 1)
    folder = context.comm.bcast(tmp_path)
    settings = {"sync": strategy, "batch_size": 8, "epochs": 3, "verbose": False}
    run = mpidl.fit(X, X[:, 0] + 9 * sign, comm=part, output=folder / f"run{sign}", **settings)
    part.Free()
    before = count_resources()
    run.fit(epochs=1, verbose=False)
    assert count_resources() == before
    assert abs(mpidl.load(run.save(folder / f"copy{sign}")).predict(X).mean() - 9 * sign) < 1
    assert mpidl.init().size == context.size
    context.barrier()


@pytest.mark.parametrize("selected", [(2, 1, 0), (3, 3, 3), (0, 0, 1)])
def test_the_gpu_of_a_cupy_program_is_kept(selected, context, monkeypatch):
    warnings = []
    monkeypatch.setattr(backend, "_warn_once", warnings.append)
    with fresh_gpus("devices=4") as cupy:
        cupy.cuda.Device(selected[context.rank]).use()
        for _ in range(2):
            assert backend.create_ops_together("cupy", context).device == selected[context.rank]
        assert mpidl.create_ops("cupy").device == selected[context.rank]
    assert bool(warnings) == (context.is_root and len(set(selected)) < 3)


@pytest.mark.ci
def test_a_backend_on_a_spare_gpu_selects_nothing(context):
    with fresh_gpus("devices=4"):
        mpidl.create_ops("cupy", 3)
        assert mpidl.create_ops("cupy").device == context.rank
        mpidl.create_ops("cupy", 3)
        assert backend.create_ops_together("cupy", context).device == context.rank


def test_a_backend_takes_the_gpu_and_the_threads_of_its_rank(context, monkeypatch):
    with fresh_gpus("devices=4"):
        assert mpidl.create_ops("cupy").device == context.gpu == context.rank
        assert mpidl.create_ops("cupy", 0).device == 0
    assert this_process.threads == context.threads
    monkeypatch.setattr(this_process, "threads", 5)
    monkeypatch.setattr("mpidl.backend.numpy_ops.NumpyOps", lambda n: SimpleNamespace(threads=n))
    assert [mpidl.create_ops("numpy", threads=n).threads for n in (None, 2)] == [5, 2]


def test_groups_get_different_gpus(context):
    assert set(context.comm.allgather(mpidl.init(mpi.load().COMM_SELF).gpu)) == {0, 1, 2}


def test_a_window_replaces_exactly(context):
    window, values = collectives.Window(context.comm, 1, np.float32), np.float32([1e9])
    window.replace(context.rank, values)
    window.replace(context.rank, np.float32([1.5]))
    window.get(context.rank, values)
    window.free()
    assert values[0] == 1.5


@pytest.mark.core("shape0", "shape1", "shape2")
@pytest.mark.ci
@pytest.mark.parametrize("shape", [(), (5, 7), (2, 0, 3), (300, 2, 200)])
def test_collectives_take_any_shape(shape, context):
    for seed, algorithm in enumerate(["ring", "ring", "ring", "auto"]):
        values = np.array(np.random.default_rng([seed, context.rank]).integers(99, size=shape))
        expected = context.comm.allreduce(values.copy())
        collectives.all_reduce(values, comm=context.comm, algorithm=algorithm)
        np.testing.assert_array_equal(values, expected)
    values += context.rank
    collectives.broadcast(values, comm=context.comm, root=1)
    np.testing.assert_array_equal(values, expected + 1)
    transposed = np.ones((7, 5), int).T
    collectives.all_reduce(transposed, comm=context.comm, algorithm="ring")
    assert (transposed == context.size).all()


@pytest.mark.ci("*-mean-f8-1", "*-max-i2-1", "ring-max-i2-1600001")
@pytest.mark.slow("*-1600001")
@pytest.mark.parametrize("length", [1, 2, 100, 5000, 1_600_001])
@pytest.mark.parametrize(
    ("op", "dtype"), [("sum", "f4"), ("mean", "f8"), ("mean", "i8"), ("max", "i2"), ("sum", "c8")]
)
@pytest.mark.parametrize("algorithm", ["ring", "native"])
def test_a_repeated_call_has_the_bits_of_the_first(algorithm, length, op, dtype, context):
    group = collectives.Group(context.comm)
    local = np.random.default_rng(context.rank).normal(0, 99, length).astype(dtype)
    results = [local.copy() for _ in range(3)]
    for number, values in enumerate(results):
        if number == 2 and context.rank == 1:  # the ranks need not take the same path
            group.rings.clear()
        collectives.all_reduce(values, comm=group, op=op, algorithm=algorithm)
    local.flags.writeable = False
    with raises(CollectiveError, match="read-only"):
        collectives.all_reduce(local, comm=group, op=op, algorithm=algorithm)
    group.free()
    assert len({values.tobytes() for values in results}) == 1
