"""Ranks on a node of mock GPUs: lost and isolated GPUs, the ring, and the forms of arguments."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial

import numpy as np
import pytest

import mpidl
import mpidl.distributed as dist
from mpidl import collectives, fleet, nn, optim
from mpidl.collectives import Exchange, Group, all_reduce, ring
from mpidl.comm.device import gpu_aware
from tests.gpu.mock_cupy.counters import counted
from tests.gpu.mock_cupy.settings import configured
from tests.ranks.gpus import fresh_gpus
from tests.support.devices import forms
from tests.support.strategies.devices import ROUTES

pytestmark = [pytest.mark.mpi, pytest.mark.ci]


@pytest.fixture(autouse=True)
def cupy(monkeypatch):
    monkeypatch.setenv("MPIDL_BACKEND", "auto")
    with fresh_gpus("devices=8") as cupy:
        yield cupy


@pytest.fixture
def group(context, cupy):
    group = Group(context.comm)
    yield group
    group.free()


def exchange_halo(x, comm):
    right, left = (comm.rank + 1) % comm.size, (comm.rank - 1) % comm.size
    rounds = [Exchange(right, (0, 1), left, (1, 2), adds) for adds in (False, True)]
    collectives.run_rounds(rounds if x.size else [], x, comm=comm, what="halo")
    return x


def all_to_all_into_host(x, comm):
    received = np.empty(x.shape, x.dtype)
    collectives.all_to_all(x, received, comm=comm)
    return received


def in_place(function, **options):
    return lambda x, comm: function(x, comm=comm, **options) or x


FLAT = {
    "sum": in_place(all_reduce),
    "ring": in_place(all_reduce, algorithm="ring", op="mean"),
    "native": in_place(all_reduce, algorithm="native", op="max"),
    "broadcast": in_place(collectives.broadcast, root=np.int64(1)),
    "all_gather": in_place(collectives.all_gather),
    "scatter": collectives.scatter,
    "reduce_scatter": collectives.reduce_scatter,
    "all_to_all": all_to_all_into_host,
    "halo": exchange_halo,
}
SHAPED = {
    **{name: getattr(dist, name) for name in ("all_reduce", "reduce", "broadcast", "all_gather")},
    **{name: getattr(dist, name) for name in ("reduce_scatter", "alltoall")},
    "scatter": lambda x: dist.scatter(None if dist.rank() else x),
    "gather": lambda x: [dist.gather(x), x][dist.rank() > 0],
    "grouped": lambda x: dist.grouped_all_reduce([np.ones(2, x.dtype), x])[1],
    "async": lambda x: dist.all_reduce(x, async_op=True).wait(),
}


def list_calls(group):
    flat = {f"flat {name}": partial(call, comm=group) for name, call in FLAT.items()}
    return flat | SHAPED


@pytest.fixture
def world(cupy):
    dist.init()
    yield
    dist.shutdown()


@pytest.mark.slow
@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("route", ROUTES)
def test_all_forms_agree(route, group, world, monkeypatch):
    for name, value in ROUTES[route].items():
        monkeypatch.setenv(name, value)
    ops, differences = mpidl.create_ops("cupy", group.rank + 1), []
    for name, call in list_calls(group).items():

        def run(ops, form, call=call):
            return [call(form(forms.draw(6, 2, seed=group.rank)))]

        for form in forms.ANYWHERE:
            outcomes = [
                forms.find_outcome(run, ops, forms.ARRAYS[f"{place} {form}"])
                for place in ("host", "device")
            ]
            if difference := forms.compare(*outcomes, form, is_valid=form == "plain"):
                differences.append(f"{name}, {form}: {difference}")
    assert not differences, "\n".join(differences)


def check_each_call(ops, group, run=lambda call, x: call(x)):
    for name, call in list_calls(group).items():
        x = np.arange(12.0) + group.rank
        actual = ops.to_host(run(call, ops.to_device(x.copy())))
        np.testing.assert_array_equal(actual, call(x), name)


@pytest.mark.ci(on="ranks2")
@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("lost", [0, 1])
@pytest.mark.parametrize("cause", ["full", "full after a helper", "numpy"])
def test_a_rank_on_the_cpu_joins_earlier_and_later_groups(
    lost, cause, context, group, world, capsys
):
    if "helper" in cause:
        mpidl.create_ops("numpy")
    is_lost = group.rank == lost
    name = "numpy" if cause == "numpy" and is_lost else "auto"
    with configured(f"full={lost + 1}"):
        ops = mpidl.create_ops(name, group.rank + 1)
    assert (ops.name == "numpy") == is_lost
    later = Group(context.comm)
    check_each_call(ops, group)
    check_each_call(ops, later)
    later.free()
    output = capsys.readouterr().err
    assert ("memory is full" in output) == (is_lost and name == "auto")
    assert context.comm.allreduce(output.count("through host memory")) == 1


def test_a_loss_after_the_gpus_are_connected_limits_the_waits(group, cupy, capsys):
    with cupy.cuda.Device(group.rank):
        all_reduce(cupy.ones(3), comm=group)
    with configured("full=4"):
        mpidl.create_ops("auto", group.rank + 4)
    assert group.may_mismatch == ("time out" in capsys.readouterr().err) == (group.rank == 0)


def test_a_helper_on_the_cpu_keeps_nccl(group):
    mpidl.create_ops("numpy")
    all_reduce(mpidl.create_ops("auto", group.rank + 1).xp.ones(3), comm=group)
    assert group.route.by_nccl is not None


@pytest.mark.parametrize("strategy", ["allreduce", "zero", "local_sgd"])
def test_a_fleet_loop_survives_a_full_gpu(strategy, context):
    fleet.init(strategy)
    with configured("full=1"):
        backends = fleet.create_ops("numpy"), fleet.create_ops()
    results = []
    for ops in backends:
        model = forms.build(ops, [nn.Dense(8), nn.BatchNorm(), nn.Dense(2)], (4,))
        with fleet.distributed_optimizer(optim.SGD(model.parameters, ops), model) as optimizer:
            x = forms.draw(4, 4, seed=context.rank)
            outputs, backward = model.forward(x, train=True)
            result = nn.MSELoss(ops)(outputs, x[:, :2], optimizer.loss_divisor(4))
            backward(result.gradient, optimizer.on_gradients_ready)
            optimizer.step(np.float32(0.1), count=np.int64(4), loss=result.losses.sum())
        results.append(ops.to_host(model.parameters.values))
    np.testing.assert_allclose(*results, atol=1e-5)


def test_collectives_find_the_gpu_in_a_new_thread(group, world):
    def run(call, x):
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(call, x).result()

    check_each_call(mpidl.create_ops("cupy", group.rank + 1), group, run)


def test_gpu_0_can_be_a_selection(context, cupy):
    selected = context.size - 1 - context.rank
    cupy.cuda.Device(selected).use()
    job = mpidl.init(context.comm)
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(lambda: job.gpu).result() == job.gpu == selected
    assert fleet.create_ops("cupy").device == selected


@pytest.mark.parametrize("isolated", [0, 1])
def test_isolated_gpus_go_through_the_host(isolated, group, cupy, monkeypatch, capsys):
    monkeypatch.setattr(gpu_aware, "claimed", lambda: True)
    monkeypatch.setattr(gpu_aware, "tried", lambda device: True)
    values = cupy.ones(9)
    with configured(f"isolated={isolated}"), counted() as counts:
        for _ in range(2):
            all_reduce(values, comm=group, algorithm="ring")
    assert (values.get() == group.size**2).all() and bool(counts.to_host) == isolated
    assert capsys.readouterr().err.count("--gpus-per-node") == (isolated and group.rank == 0)


def test_a_user_can_insist_on_gpu_aware_mpi(group, cupy, monkeypatch):
    monkeypatch.setenv("MPIDL_GPU_AWARE", "1")
    with configured("isolated=1"), pytest.raises(RuntimeError, match="cuIpcOpenMemHandle"):
        all_reduce(cupy.ones(9), comm=group, algorithm="ring")


def trace_ring(length, dtype, group, cupy, monkeypatch):
    """Check the bits of a ring on GPUs. Return the bytes of its messages, and its waits."""
    monkeypatch.setenv("MPIDL_GPU_AWARE", "1")
    host = np.random.default_rng(group.rank).random(length, np.float32).astype(dtype)
    values, sizes, sendrecv = cupy.asarray(host), [], group.comm.Sendrecv
    all_reduce(host, comm=group, algorithm="ring")
    group.comm.Sendrecv = lambda sent, *rest: (sizes.append(sent.nbytes), sendrecv(sent, *rest))
    with counted() as counts:
        all_reduce(values, comm=group, algorithm="ring")
    assert np.array_equal(values.get(), host)
    return sizes, counts.waits.total()


@pytest.mark.slow
@pytest.mark.ranks(4)
def test_the_ring_moves_whole_blocks(group, cupy, monkeypatch):
    sizes, waits = trace_ring(25_557_032, "f4", group, cupy, monkeypatch)  # ResNet-50: 102 MB
    assert (len(sizes), waits) == (2 * (group.size - 1), group.size + 1)


@pytest.mark.parametrize("dtype", ["f4", "f2"])
def test_the_ring_bounds_its_messages(dtype, group, cupy, monkeypatch):
    monkeypatch.setattr(ring, "DEVICE_SEGMENT_BYTES", 400)
    monkeypatch.setattr("mpidl.collectives.dispatch.for_devices", ring.for_devices.__wrapped__)
    assert max(trace_ring(1001, dtype, group, cupy, monkeypatch)[0]) == 400


def test_a_window_takes_device_arrays(context, cupy):
    window, values = collectives.Window(context.comm, 2, np.float64), cupy.ones(2)
    window.replace(context.rank, values)
    window.accumulate(context.rank, values)
    window.get(context.rank, values)
    window.free()
    assert values.tolist() == [2, 2]
