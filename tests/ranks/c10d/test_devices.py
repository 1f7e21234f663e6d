"""Tensors on the mock GPU: every transport respects PyTorch's current stream in both directions."""

import pytest

import mpidl.distributed as dist
from tests.ranks.gpus import fresh_gpus

torch = pytest.importorskip("torch")
import torch.distributed as c10d  # noqa: E402

import mpidl.torch as hvd  # noqa: E402
from tests.standin import torch_streams  # noqa: E402
from tests.standin.torch_streams import Cuda, filled_later  # noqa: E402

pytestmark = pytest.mark.mpi


@pytest.fixture(params=["nccl", "messages", "pinned"])
def transport(request, world, monkeypatch):
    """Run the test on a PyTorch stream that is not the default stream."""
    if request.param == "messages":
        monkeypatch.setenv("MPIDL_NCCL", "0")
    with fresh_gpus("devices=8") as cupy:
        cupy.cuda.Device(world.rank() + 1).use()
        torch_streams.install(monkeypatch, cupy, has_cupy=request.param != "pinned")
        with Cuda.stream(Cuda.Stream()):
            yield request.param


def options(kind, is_async, **fields):
    result = getattr(torch._C._distributed_c10d, kind)()
    for name, value in {"asyncOp": is_async, **fields}.items():
        setattr(result, name, value)
    return result


@pytest.mark.parametrize("is_async", [False, True])
def test_torch_distributed(transport, is_async):
    group = c10d.new_group()
    rank = group.rank()
    x = filled_later(2, rank + 1)
    group.allreduce([x], options("AllreduceOptions", is_async)).wait()
    assert x.tolist() == [3, 3]
    x = filled_later(2, rank)
    group.broadcast([x], options("BroadcastOptions", is_async, rootRank=1)).wait()
    assert x.tolist() == [1, 1]
    x, whole = filled_later(2, rank), filled_later(4, -1)
    group.all_gather_single(whole, x, options("AllgatherOptions", is_async)).wait()
    assert whole.tolist() == [0, 0, 1, 1]
    group.reduce_scatter_single(x, whole, options("ReduceScatterOptions", is_async)).wait()
    assert x.tolist() == [2 * rank] * 2
    sent = filled_later(2, rank + 5)
    group.all_to_all_single(x, sent, [], [], options("AllToAllOptions", is_async)).wait()
    assert x.tolist() == [5, 6]
    works = group.send([filled_later(2, rank)], 1 - rank, 0), group.recv([x], 1 - rank, 0)
    assert all(work.wait() for work in works) and x.tolist() == [1 - rank] * 2
    route = group.connected().route
    assert (route is not None and route.by_nccl is not None) == (transport == "nccl")
    c10d.destroy_process_group(group)


@pytest.mark.parametrize("is_async", [False, True])
def test_mpidl_distributed(transport, is_async):
    group = dist.new_group([0, 1])
    for operation, expected in ((dist.all_reduce, 3), (dist.broadcast, 1)):
        x = filled_later(2, group.rank + 1)
        handle = operation(x, group=group, async_op=is_async)
        if is_async:
            handle.wait()
        assert x.tolist() == [expected] * 2
    group.free()


@pytest.mark.parametrize("is_async", [False, True])
def test_horovod(transport, is_async):
    pair = hvd.add_process_set([0, 1])
    for name, arguments, expected in (
        ("allreduce", {"op": hvd.Sum}, [3, 3]),
        ("broadcast", {"root_rank": 1}, [2, 2]),
        ("allgather", {}, [1, 1, 2, 2]),
    ):
        collective = getattr(hvd, name + "_async" * is_async)
        result = collective(filled_later(2, pair.rank() + 1), process_set=pair, **arguments)
        assert (hvd.synchronize(result) if is_async else result).tolist() == expected
    routes = pair.group.group().route, pair.group.negotiator.group.route
    uses_nccl = any(route is not None and route.by_nccl is not None for route in routes)
    assert uses_nccl == (transport == "nccl" and not is_async)
    hvd.remove_process_set(pair)
