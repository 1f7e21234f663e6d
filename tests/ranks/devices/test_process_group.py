"""Tensors travel through PyTorch's process group: Gloo on CPUs, a mock NCCL on the emulated GPU."""

import gc
import itertools
import threading

import numpy as np
import pytest

from mpidl import collectives
from mpidl.base.accelerator import gpus
from mpidl.base.accelerator.array import tensor_module
from mpidl.collectives import Group
from mpidl.collectives.reduction import BFLOAT16
from mpidl.collectives.schedule import block_range
from mpidl.comm import losses
from mpidl.comm.device import nccl
from mpidl.errors import RankLostError
from tests.gpu import mock_torch
from tests.support.devices.arrays import xp  # noqa: F401

torch = pytest.importorskip("torch")
pytestmark = [pytest.mark.mpi, pytest.mark.environments("host", "cuda", "rocm"), pytest.mark.ci]
on_gpus = pytest.mark.skipif(not mock_torch.mode, reason="needs the emulated device")
DTYPES = "f4", "f8", "f2", BFLOAT16, "c8", "i1", "u1", "i2", "i4", "u4", "i8"


def summed(comm, xp):
    """Return the route of a new group, after a sum that must be right."""
    group = Group(comm, name="tensors")
    values = xp.asarray(np.full(5, group.rank + 1.0))
    collectives.all_reduce(values, comm=group)
    assert values.get().tolist() == [group.size * (group.size + 1) / 2] * 5
    route = group.route
    group.free()
    return route


@pytest.mark.ci("host", "aware")
@pytest.mark.slow
@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("transport", ["group", "host", "aware"])
def test_collectives_match_those_of_host_arrays(context, xp, transport, monkeypatch):
    monkeypatch.setenv("MPIDL_NCCL", str(int(transport == "group")))
    monkeypatch.setenv("MPIDL_GPU_AWARE", str(int(transport == "aware")))
    group, rng = Group(context.comm, name="tensors"), np.random.default_rng(context.rank)
    last, reductions = group.size - 1, ("all_reduce", "reduce", "reduce_scatter")
    calls = [(name, {"op": op}) for name in reductions for op in ("sum", "mean", "max")]
    calls += [(name, {}) for name in ("broadcast", "all_gather", "gather", "scatter")]
    calls += [("all_reduce", {"exact": True}), ("all_reduce", {"algorithm": "ring"})]
    for (name, options), dtype, length in itertools.product(calls, DTYPES, (1, 6)):
        if dtype == "c8" and options.get("op") == "max":
            continue
        is_rooted = name in ("reduce", "broadcast", "gather", "scatter")
        expected = rng.integers(0, 20, length).astype(dtype)
        actual = xp.asarray(expected)
        for array in (expected, actual):
            getattr(collectives, name)(
                array, comm=group, **options, **{"root": last} if is_rooted else {}
            )
        defined = slice(None)
        if name in ("reduce_scatter", "scatter"):
            defined = slice(*block_range(group.rank, group.size, length))
        elif name in ("reduce", "gather") and group.rank != last:
            continue
        np.testing.assert_allclose(
            *(x[defined].astype("c16") for x in (actual.get(), expected)), 1e-6, 0, err_msg=name
        )
    assert (group.route.by_nccl is not None) == group.stream_ordered == (transport == "group")
    assert group.route.aware == (transport == "aware")
    group.free()


@pytest.mark.core
@pytest.mark.ranks(3)
def test_a_subgroup_has_its_own_process_group(context, xp):
    comm = context.comm.Split(min(context.rank, 1), -context.rank)
    if context.rank:
        assert summed(comm, xp).by_nccl.size == 2
    assert summed(context.comm, xp).by_nccl.size == 3
    comm.Free()


@pytest.mark.ci(on="rocm")
def test_no_store_server_is_started(context, xp, monkeypatch):
    monkeypatch.delattr(torch.distributed, "TCPStore")
    assert summed(context.comm, xp).by_nccl is not None


@pytest.mark.ci(on="rocm")
def test_a_failure_on_one_rank_makes_all_use_mpi(context, xp, monkeypatch):
    def fail(*_, **__):
        raise RuntimeError("no network")

    monkeypatch.setattr(nccl, "CONNECT_SECONDS", 2.0)  # the other rank's thread ends then
    if context.rank:
        monkeypatch.setattr("mpidl.base.patches.private.create_backend", fail)
    route = summed(context.comm, xp)
    assert route.by_nccl is None and "no network" in route.words


@pytest.mark.ci(on="rocm")
def test_an_aborted_group_is_rebuilt(context, xp, monkeypatch):
    """Rank 0 waits for a rank that never arrives, until its communicator is revoked."""
    monkeypatch.setattr(losses, "end_ranks", lambda ranks: None)
    monkeypatch.setattr(losses, "_count", losses.count())  # restored after the test
    group, values = Group(context.comm, name="tensors"), xp.zeros(4)
    communicator = group.connect_devices(values).by_nccl.communicator

    def report_loss():
        losses._count += 1
        communicator.Revoke()

    def all_reduce_until_lost(*args):
        reporter.start()
        type(communicator).all_reduce(communicator, *args)

    if context.rank == 0:
        reporter = threading.Timer(0.1, report_loss)
        monkeypatch.setattr(communicator, "all_reduce", all_reduce_until_lost)
        with pytest.raises(RankLostError) as raised:
            collectives.all_reduce(values, comm=group)
        reporter.join()
        del raised
        gc.collect()  # Gloo's destructor would block here if the traceback had held the group
    context.comm.Barrier()
    communicator.Revoke()
    assert summed(context.comm, xp).by_nccl.communicator is not communicator
    group.free()


@pytest.mark.ci(on="rocm")
@on_gpus
@pytest.mark.parametrize("has_ids", [True, False])
def test_ranks_that_share_a_gpu_use_mpi(context, xp, monkeypatch, has_ids):
    if not has_ids:  # PyTorch 2.3: only NCCL can tell
        monkeypatch.setattr(gpus, "hardware_id", lambda device: "")
        monkeypatch.setattr(gpus, "visible_gpus", lambda: 1)
    route = summed(context.comm, tensor_module(torch.device("cuda", 0)))
    assert route.by_nccl is None and ("share" if has_ids else "Duplicate") in route.words


@pytest.mark.ci(on="rocm")
@on_gpus
def test_a_rank_can_use_a_second_gpu(context, xp):
    group = Group(context.comm, name="tensors")
    for index in (context.rank, 3 * context.rank):
        values = tensor_module(torch.device("cuda", index)).asarray(np.ones(2))
        collectives.all_reduce(values, comm=group)
        assert values.get().tolist() == [2, 2]
    group.free()


@pytest.mark.ci(on="rocm")
@on_gpus
def test_the_watchdog_sees_a_collective_until_the_gpu_completes_it(context, xp):
    group, values = Group(context.comm, name="tensors"), xp.zeros(4)
    group.connect_devices(values)
    if context.rank == 0 and mock_torch.mode != "cupy":
        collectives.all_reduce(values, comm=group, name="late")
        assert group.call is None and group.awaited()[1].name == "late"
    context.comm.Barrier()
    if context.rank or mock_torch.mode == "cupy":
        collectives.all_reduce(values, comm=group, name="late")
    values.get()
    assert group.awaited()[1] is None
    group.free()
