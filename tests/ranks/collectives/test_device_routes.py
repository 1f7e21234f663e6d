"""How device memory travels is decided together; threads and graphs that use it."""

from __future__ import annotations

import itertools
import random
import sys
import threading
import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import mpidl.distributed as dist
from mpidl import fleet, nn, optim
from mpidl.collectives import Group, all_reduce
from mpidl.collectives.group import share_within_run
from mpidl.comm.device import gpu_aware, nccl
from mpidl.comm.resources import RunResources
from tests.gpu.mock_cupy import nccl as played
from tests.gpu.mock_cupy.settings import configured
from tests.ranks.gpus import fresh_gpus, only_gpu

pytestmark = pytest.mark.mpi


@pytest.fixture(autouse=True)
def cupy(context: Any) -> Iterator[Any]:
    with fresh_gpus("devices=8,seed=3") as cupy:
        cupy.cuda.Device(context.rank + 1).use()
        yield cupy


def words(context: Any) -> str:
    """Of a new group, after a sum that must be right."""
    import cupy

    group = Group(context.comm, name="route")
    array = cupy.full(10, context.rank + 1.0, np.float32)
    all_reduce(array, comm=group)
    assert (array.get() == context.size * (context.size + 1) / 2).all()
    found = group.route.words if group.route is not None else ""
    assert group.stream_ordered == found.startswith("NCCL")
    group.free()
    assert len(set(context.allgather_object(found, str))) == 1
    return found


def test_ranks_that_share_a_gpu_use_messages(context: Any, cupy: Any) -> None:
    with configured("devices=1"):
        cupy.cuda.Device(0).use()
        found = words(context)
    assert "host memory" in found and "0 and 1" in found


def test_a_missing_library_is_named_with_its_remedy(
    context: Any, cupy: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    if context.rank == context.size - 1:  # one rank is enough
        monkeypatch.setattr(sys.modules["cupy.cuda.nccl"], "available", False)
    assert "pip install nvidia-nccl-cu12" in words(context)


@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("fault", ["error", "hang", "wrong"])
@pytest.mark.parametrize("everywhere", [False, True])
def test_a_failed_first_all_reduce_falls_back_once(context, fault, everywhere, monkeypatch, capsys):
    """NCCL connects in its first collective, where the other ranks then wait for this one."""
    release, calls, real = threading.Event(), [], played.NcclCommunicator.allReduce

    def fail(self, sendbuf, recvbuf, count, *args):
        calls.append(count)
        if fault == "error":
            raise played.NcclError("NCCL_ERROR_UNHANDLED_CUDA_ERROR")
        if fault == "hang":
            release.wait()
            raise played.NcclError("aborted")
        real(self, sendbuf, recvbuf, count, args[0], nccl.OPERATIONS["max"], args[2])

    if everywhere or fault == "wrong" or context.rank == context.size - 1:
        monkeypatch.setattr(played.NcclCommunicator, "allReduce", fail)
    if fault == "hang":
        test = nccl.check_connections

        def test_with_fast_clock(*args):
            clock = itertools.count(time.monotonic(), 1000)
            monkeypatch.setattr(nccl, "time", SimpleNamespace(monotonic=lambda: next(clock)))
            test(*args)

        monkeypatch.setattr(nccl, "check_connections", test_with_fast_clock)
    routes = words(context), words(context)
    release.set()
    assert routes[0] == routes[1] and "NCCL_DEBUG" in routes[0] and len(calls) <= 1
    assert capsys.readouterr().err.count("NCCL_DEBUG") == (context.rank == 0)


@pytest.mark.ranks(2, 3)
def test_a_failed_first_send_falls_back(context, monkeypatch):
    """NCCL connects two ranks for messages only when they first send one."""

    def fail(*args):
        raise played.NcclError("NCCL_ERROR_SYSTEM_ERROR")

    if context.rank == context.size - 1:
        monkeypatch.setattr(played.NcclCommunicator, "send", fail)
    assert "NCCL_ERROR_SYSTEM_ERROR" in words(context)


@pytest.mark.parametrize("first_byte", [b"\7", b"\0"])
def test_mpi_gets_no_device_memory_between_mig_instances(context, cupy, first_byte, monkeypatch):
    """They have one PCI address, and CuPy 14.2 truncates their UUIDs at a zero byte."""
    runtime = cupy.cuda.runtime
    uuid = (first_byte + bytes([context.rank + 1] * 15)).partition(b"\0")[0]
    instance = runtime.getDeviceProperties(0) | {"name": b"NVIDIA A100 MIG 3g.40gb", "uuid": uuid}
    monkeypatch.setattr(runtime, "getDeviceProperties", lambda gpu: instance)
    monkeypatch.setattr(gpu_aware, "claimed", lambda: True)
    monkeypatch.setattr(gpu_aware, "tried", lambda gpu: True)
    with configured("devices=1"):
        cupy.cuda.Device(0).use()
        route = words(context)
    assert route.startswith("through host memory") and ("MIG" in route) == bool(uuid)


def test_a_loop_on_its_own_stream_has_the_weights_of_the_default_stream(context, cupy):
    def train():
        layers = [nn.Dense(32, relu=True), nn.Dense(32, relu=True), nn.Dense(4)]
        model, loss = nn.Model(layers, (32,), ops), nn.MSELoss(ops)
        x = ops.to_device(np.random.default_rng(context.rank).normal(size=(16, 32)).astype("f4"))
        with fleet.distributed_optimizer(optim.SGD(model.parameters, ops), model) as optimizer:
            for _ in range(2):
                outputs, backward = model.forward(x, train=True)
                result = loss(outputs, x[:, :4], optimizer.loss_divisor(len(x)))
                backward(result.gradient, optimizer.on_gradients_ready)
                optimizer.step(0.01, loss=result.total, count=len(x))
            return ops.to_host(model.parameters.values)

    fleet.init("allreduce", bucket_mib=0.002)
    ops = fleet.create_ops("cupy")
    wanted = train()
    stream = cupy.cuda.Stream(non_blocking=True).use()
    try:
        np.testing.assert_array_equal(train(), wanted)
        assert cupy.cuda.get_current_stream() == stream
    finally:
        cupy.cuda.Stream.null.use()


def test_the_guard_prevents_graph_capture(context, cupy):
    group = Group(context.comm, name="guarded")
    group.connect_devices()
    assert group.stream_ordered
    group.guard = "on"
    assert not group.stream_ordered
    group.free()


def test_a_library_that_fails_is_not_waited_for(
    context: Any, monkeypatch: pytest.MonkeyPatch
) -> None:

    def refuse(self: Any, *args: Any) -> None:
        raise played.NcclError("cudaErrorUnknown")

    monkeypatch.setattr(played.NcclCommunicator, "__init__", refuse)
    route = words(context)
    assert ": cudaErrorUnknown" in route and "NCCL_DEBUG=WARN" in route


@pytest.mark.ranks(2, 3)
def test_ranks_without_a_gpu_sum_with_those_that_have_one(
    context: Any, cupy: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    without = context.rank == context.size - 1
    monkeypatch.setattr("mpidl.collectives.group.has_device", lambda: not without)
    group = Group(context.comm, name="mixed")
    array = np.full(2000, 1.0, np.float32) if without else cupy.full(2000, 1.0, np.float32)
    all_reduce(array, comm=group)
    assert ((array if without else array.get()) == context.size).all()
    assert group.route is None
    group.free()


@pytest.mark.ci
def test_groups_of_users_and_of_different_runs_share_no_communicator(context, cupy) -> None:
    groups = [Group(context), Group(context), share_within_run(Group(context))]
    for _ in range(2):
        with RunResources().collect():
            groups += [Group(context), share_within_run(Group(context))]
    assert len({group.connect_devices().by_nccl.communicator for group in groups}) == len(groups)
    for group in groups:
        group.free()
    assert not nccl._communicators


@pytest.mark.ci
def test_groups_that_are_not_freed_cannot_fill_the_gpu(context, monkeypatch):
    monkeypatch.setattr(nccl, "MAX_COMMUNICATORS", 2)
    groups = [Group(context), Group(context)]
    assert all(group.connect_devices().by_nccl for group in groups)
    assert "already have 2" in words(context) and len(nccl._communicators) == 2
    groups.pop().free()
    assert words(context).startswith("NCCL")
    groups.pop().free()


def test_a_run_inherits_only_a_communicator_that_all_ranks_have_dropped(context, cupy):
    runs, groups = {}, []

    def connect(name):
        with runs.setdefault(name, RunResources()).collect():
            groups.append(share_within_run(Group(context)))
        return groups[-1].connect_devices().by_nccl.communicator

    first, second = connect("first"), connect("second")
    del runs["first" if context.is_root else "second"]
    assert connect("third") not in (first, second)
    runs.pop("second", None)
    assert connect("fourth") is second and connect("fifth") is not second
    runs["fourth"].free()
    assert connect("sixth") is second
    for group in reversed(groups):
        array = cupy.ones(3)
        all_reduce(array, comm=group)
        assert array.get().tolist() == [context.size] * 3
        group.free()
    assert not nccl._communicators


@pytest.mark.ci("allreduce")
@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["allreduce", "zero", "local_sgd", "gossip"])
def test_a_sweep_that_keeps_its_models_needs_two_communicators(context, cupy, strategy):
    fleet.init(strategy)
    ops = fleet.create_ops("cupy")
    models = [nn.Model([nn.Dense(2), nn.BatchNorm()], (3,), ops) for _ in range(5)]
    for model in models:
        optimizer = fleet.distributed_optimizer(optim.SGD(model.parameters, ops), model)
        for _ in range(2):
            outputs, backward = model.forward(cupy.ones((4, 3), np.float32), train=True)
            backward(outputs)
            optimizer.step(0.1, count=4)
    assert 1 <= len(nccl._communicators) <= 2


def test_groups_of_one_run_share_a_communicator(context: Any, cupy: Any) -> None:
    groups = [share_within_run(Group(context.comm, name=name)) for name in ("one", "other")]
    made = [group.connect_devices().by_nccl for group in groups]
    assert made[0] is not None and made[1] is not None
    assert made[0].communicator is made[1].communicator
    groups[0].free()
    array = cupy.ones(5, np.float32)
    all_reduce(array, comm=groups[1])
    assert (array.get() == context.size).all()
    groups[1].free()
    assert made[1].communicator.lost


def test_a_rank_that_takes_another_gpu_connects_anew(context: Any, cupy: Any) -> None:
    before = Group(context.comm, name="before")
    before.connect_devices()
    if context.rank == 0:
        cupy.cuda.Device(0).use()
    assert words(context).startswith("NCCL")
    cupy.cuda.Device(context.rank + 1).use()
    before.free()


@pytest.mark.ranks(1, 2, 3)
@pytest.mark.parametrize("exact", [False, True])
def test_sums_in_a_graph(context: Any, cupy: Any, exact: bool) -> None:
    group = Group(context.comm, name="graph")
    if context.size > 1:
        group.connect_devices()
    array, ones = cupy.zeros(1001, np.float32), cupy.ones(1001, np.float32)
    stream, pool = cupy.cuda.Stream(non_blocking=True), cupy.cuda.MemoryPool()
    cupy.cuda.Device().synchronize()
    with stream, cupy.cuda.using_allocator(pool.malloc):
        stream.begin_capture()
        array += ones
        all_reduce(array, comm=group, exact=exact)
        graph = stream.end_capture()
        for _ in range(3):
            graph.launch()
            group.launched("test")
    stream.synchronize()
    del graph  # NCCL waits for it
    size = context.size
    assert (array.get() == ((0 + 1) * size + 1) * size * size + size).all()
    group.free()


@pytest.fixture
def world() -> Iterator[None]:
    """A world of its own: other tests want a joinable one."""
    dist.init()
    yield
    dist.shutdown()


@pytest.mark.ranks(1, 2)
@pytest.mark.core(on="ranks1")  # without NCCL, a thread runs the operations
@pytest.mark.parametrize("length", [5, 50_000])
def test_asynchronous_operations(context, cupy, world, length):
    """They see what a stream of the caller's writes, and touch no other GPU."""
    stream = cupy.cuda.Stream(non_blocking=True)
    with only_gpu(context.rank + 1), stream:
        array = cupy.zeros(length, np.float32)
        array += context.rank + 1
        summed = dist.all_reduce(array, async_op=True)
        assert summed.wait() is array
        array *= 2
        gathered = dist.all_gather(array[:3], async_op=True).wait()
        gathered += 1
        total = context.size * (context.size + 1)
        assert (array.get() == total).all()
        assert (gathered.get() == total + 1).all()
        assert gathered.shape == (context.size, 3)


@pytest.mark.core("0")
@pytest.mark.slow
@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("first_seed", range(0, 200, 10))
def test_synchronous_and_asynchronous_operations_interleave(context, cupy, world, first_seed):
    """All ranks make the same calls, but they are delayed, and wait, at different moments."""
    total = context.size * (context.size + 1) // 2
    for seed in range(first_seed, first_seed + 10):
        program, local = random.Random(seed), random.Random(f"{seed} {context.rank}")
        results, handles = [], []
        for index in range(6):
            operation, expected = program.choice([(dist.all_reduce, total), (dist.broadcast, 1)])
            array = cupy.full(program.choice([1, 20_000]), (context.rank + 1.0) * index, np.float32)
            is_async = program.random() < 0.5
            time.sleep(local.choice([0, 0, 0.002]))
            handle = operation(array, async_op=is_async)
            results.append((array, expected * index))
            handles += [handle] * is_async
            if handles and local.random() < 0.3:
                handles.pop(local.randrange(len(handles))).wait()
        for handle in handles:
            handle.wait()
        assert all((array.get() == expected).all() for array, expected in results), seed
