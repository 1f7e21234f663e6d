"""Loops, Horovod and the "mpidl" backend on the emulated GPU: results, and costs per step."""

import copy
import time

import numpy as np
import pytest

from tests.gpu import mock_torch

torch = pytest.importorskip("torch")
import torch.distributed as c10d  # noqa: E402
from torch import nn  # noqa: E402

import mpidl.distributed as dist  # noqa: E402
import mpidl.torch as hvd  # noqa: E402
from mpidl.distributed import negotiation  # noqa: E402
from mpidl.errors import NumericsError  # noqa: E402
from tests.support.devices.loops import one_order_of_calls, resnet50  # noqa: E402
from tests.support.pytorch.process_group import world  # noqa: E402, F401

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.skipif(not mock_torch.mode, reason="needs the emulated device"),
    pytest.mark.usefixtures("world"),
    pytest.mark.environments("host", "cuda", "rocm"),
    pytest.mark.ci,
]


def step_costs(route, width=2, steps=5):
    """Return the cost of each step of a loop."""
    model = resnet50(width)
    optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9, foreach=True)
    if route == "torch":
        model = nn.parallel.DistributedDataParallel(model)
    elif route == "ddp":
        model = hvd.DistributedDataParallel(model)
    elif route == "horovod":
        optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
    else:
        loader = torch.utils.data.DataLoader(range(8), 4)
        is_joined = route == "synchronized"
        hvd.use_all_ranks(model, optimizer, loader, quiet=False, synchronized=is_joined)
    x, costs = torch.randn(2, 3, 2, 2, device="cuda"), []
    for _ in range(steps):
        with mock_torch.counting() as cost:
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
        costs.append(cost)
    return costs


@pytest.fixture(scope="module")
def reference():
    return step_costs("torch")[-1]


@pytest.mark.ci(on="rocm")
def test_the_backend_adds_no_copies_or_waits(reference):
    assert not reference.waits and not reference.to_host and reference.collectives["allreduce"]


@pytest.mark.ci("use_all_ranks", on="rocm")
@pytest.mark.parametrize("route", ["ddp", "horovod", "use_all_ranks"])
def test_a_step_costs_no_more_than_with_pytorchs_ddp(reference, route):
    _, *later, last = step_costs(route)  # the replicas are compared in the first three
    assert not any(cost.waits for cost in (*later, last)) and not last.to_host
    assert last.operators <= 1.1 * reference.operators
    assert 0 < last.collectives.total() <= reference.collectives.total() + 2
    assert last.collectives["broadcast"] == (route == "ddp")


def test_synchronized_batch_norm_needs_two_collectives_and_no_wait(reference):
    last = step_costs("synchronized")[-1]
    assert not last.waits and last.collectives.total() <= 2 * 53 + 2
    assert last.operators <= reference.operators + 53 * 10


@pytest.mark.ci(on="rocm")
@pytest.mark.parametrize("options", [{}, {"algorithm": "ring"}, {"compression": "bf16"}], ids=str)
def test_a_loop_matches_one_process(options):
    torch.manual_seed(0)
    expected = nn.Sequential(nn.Linear(3, 64), nn.BatchNorm1d(64), nn.Tanh(), nn.Linear(64, 1))
    actual = copy.deepcopy(expected).cuda()
    data = torch.utils.data.DataLoader(torch.randn(19, 3).sort(0).values, 7)
    for model in (expected, actual):
        optimizer, batches = torch.optim.SGD(model.parameters(), 0.01), data
        if model is actual:
            settings = {"bucket_mib": 1e-4, "quiet": False} | options
            batches = hvd.use_all_ranks(model, optimizer, data, **settings)
        for x in batches:
            optimizer.zero_grad()
            model(x.to(model[0].weight)).square().mean().backward()
            optimizer.step()
    tolerance = 1e-3 if "compression" in options else 1e-5
    states = actual.state_dict(), expected.state_dict()
    torch.testing.assert_close(*states, check_device=False, rtol=tolerance, atol=tolerance)


@pytest.mark.ci(on="rocm")
@one_order_of_calls()
def test_ranks_may_use_different_layers_between_batch_norms():
    """Buckets are then complete at different points between the collectives of batch norm."""
    torch.manual_seed(0)
    layers = [
        kind(*sizes)
        for _ in range(3)
        for kind, *sizes in ((nn.Linear, 32, 32), (nn.BatchNorm1d, 32))
    ]
    expected, extra = nn.Sequential(*layers), nn.Linear(32, 32)
    models = (
        nn.ModuleList([expected, extra]),
        copy.deepcopy(nn.ModuleList([expected, extra])).cuda(),
    )
    data = torch.utils.data.DataLoader(torch.randn(32, 32), 8)
    for model, ranks in zip(models, ([0, 1], [hvd.rank()]), strict=True):
        optimizer, batches = torch.optim.SGD(model.parameters(), 0.1), data
        if len(ranks) == 1:
            batches = hvd.use_all_ranks(model, optimizer, data, quiet=False, bucket_mib=1e-3)
        for step, x in enumerate(batches):
            optimizer.zero_grad()
            parts = zip(ranks, model[0](x.to(model[1].weight)).chunk(len(ranks)), strict=True)
            outputs = [model[1](part) if (step + rank) % 2 else part for rank, part in parts]
            torch.cat(outputs).sin().mean().backward()
            optimizer.step()
    torch.testing.assert_close(*(model.state_dict() for model in models), check_device=False)


@pytest.mark.ci(on="rocm")
@one_order_of_calls()
def test_ranks_may_run_two_models_in_either_order():
    models = [hvd.DistributedDataParallel(nn.Linear(8, size).cuda()) for size in (3, 40)]
    for _ in range(3):
        sum(each(filled(8, 1)).sum() for each in models[:: -1 if hvd.rank() else 1]).backward()


@pytest.mark.ci(on="rocm")
@one_order_of_calls()
def test_ranks_may_reach_two_optimizers_in_either_order():
    models = [nn.Linear(8, size).cuda() for size in (3, 40)]
    optimizers = [hvd.DistributedOptimizer(torch.optim.SGD(m.parameters(), 0.1)) for m in models]
    for _ in range(3):
        sum(each(filled(8, 1)).sum() for each in models[:: -1 if hvd.rank() else 1]).backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()


@pytest.mark.ci(on="rocm")
@pytest.mark.parametrize("strategy", ["local_sgd", "gossip"])
def test_strategies_that_average_parameters_match_the_cpu(strategy):
    torch.manual_seed(0)
    models = [nn.Linear(3, 2)]
    models.append(copy.deepcopy(models[0]).cuda())
    for model in models:
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), strategy=strategy)
        for step in range(9):
            optimizer.zero_grad()
            model(torch.full((3,), step + hvd.rank()).to(model.weight)).sin().sum().backward()
            optimizer.step()
    torch.testing.assert_close(*(model.state_dict() for model in models), check_device=False)


@pytest.mark.ci(on="rocm")
def test_diverging_replicas_are_reported_a_step_later():
    model = hvd.DistributedDataParallel(nn.Linear(200, 200).cuda())
    model.module.weight.data[3, 4] += hvd.rank()
    model(torch.ones(200, device="cuda")).sum().backward()
    with pytest.raises(NumericsError, match="weight"):
        model(torch.ones(200, device="cuda")).sum().backward()


@pytest.mark.ci(on="rocm")
def test_buffers_of_any_dtype_and_layout_are_broadcast():
    module = nn.Linear(1, 1)
    buffers = torch.zeros(3).bool(), torch.zeros(2, 3).T, torch.zeros(()).long(), torch.zeros(0)
    for index, buffer in enumerate(buffers):
        module.register_buffer(f"buffer{index}", buffer)
    model = hvd.DistributedDataParallel(module.cuda())
    for buffer in module.buffers():
        buffer.fill_(hvd.rank() == 0)
    model(torch.ones(1, device="cuda")).sum().backward()
    assert all(buffer.all() for buffer in module.buffers())


@pytest.mark.ci(on="rocm")
@pytest.mark.parametrize("sizes", [(3, 2), (0, 4), (3, 1), (0, 0)], ids=str)
@pytest.mark.parametrize("order", [1, 2])
@pytest.mark.parametrize("options", [{}, {"affine": False, "track_running_stats": False}], ids=str)
def test_fused_batch_norm_matches_one_process(sizes, order, options):
    if order == 2 and not sum(sizes):
        pytest.skip("PyTorch has no second derivative of an empty batch")
    torch.manual_seed(1)
    whole, target = torch.randn(2, sum(sizes), 4, 3).double()
    rows = slice(sum(sizes[: hvd.rank()]), sum(sizes[: hvd.rank() + 1]))

    def run(layer, x, target):
        x = x.detach().requires_grad_()
        loss = (layer(x) * target).sin().sum()
        if order == 2:
            loss = torch.autograd.grad(loss, x, create_graph=True)[0].square().sum()
        loss.backward()
        return x.grad

    plain = nn.BatchNorm1d(4, **options).double()
    fused = hvd.SyncBatchNorm(4, **options).double().cuda()
    plain(whole)
    assert "Fused" in fused(whole[rows].cuda().requires_grad_()).grad_fn.name()
    actual, expected = (
        run(fused, whole[rows].cuda(), target[rows].cuda()),
        run(plain, whole, target),
    )
    torch.testing.assert_close(actual.cpu(), expected[rows])
    torch.testing.assert_close(
        *(list(each.buffers()) for each in (fused, plain)), check_device=False
    )
    for ours, theirs in zip(fused.parameters(), plain.parameters(), strict=True):
        torch.testing.assert_close(hvd.allreduce(ours.grad, op=hvd.Sum).cpu(), theirs.grad)


def filled(length, value, dtype=torch.float32):
    return torch.full((length,), value, dtype=dtype, device="cuda")


@pytest.mark.ci(on="rocm")
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.int16], ids=str)
@pytest.mark.parametrize("is_async", [False, True])
def test_collectives_of_the_backend_stay_on_the_gpu(is_async, dtype):
    group, rank, results = c10d.new_group(), hvd.rank(), []

    def run(collective, output, *arguments):
        if work := collective(output, *arguments, group=group, async_op=is_async):
            work.wait()
        results.append(torch.cat(output) if isinstance(output, list) else output.clone())

    c10d.all_reduce(filled(1, 0), group=group)
    with torch.cuda.stream(torch.cuda.Stream()):
        with mock_torch.counting() as cost:
            run(c10d.all_reduce, filled(2, rank + 1, dtype))
            run(c10d.broadcast, filled(2, rank, dtype), 1)
            run(
                c10d.all_gather,
                [filled(1, 9, dtype), filled(2, 9, dtype)],
                filled(rank + 1, rank, dtype),
            )
            run(
                c10d.reduce_scatter, filled(1, 9, dtype), [filled(1, 1, dtype), filled(1, 2, dtype)]
            )
            run(c10d.all_to_all_single, filled(2, 9, dtype), filled(2, rank + 5, dtype))
        values = [result.tolist() for result in results]
    assert values == [[3, 3], [1, 1], [0, 1, 1], [2 * rank + 2], [5, 6]]
    assert not cost.waits and not cost.to_host
    x = filled(2, 9)
    works = c10d.isend(filled(2, rank), 1 - rank, group), c10d.irecv(x, 1 - rank, group)
    assert all(work.wait() for work in works) and x.tolist() == [1 - rank] * 2
    c10d.destroy_process_group(group)


@pytest.mark.ci(on="rocm")
@pytest.mark.parametrize("uses_nccl", [True, False])
@pytest.mark.parametrize("is_async", [False, True])
def test_mpidl_distributed(is_async, uses_nccl, monkeypatch):
    monkeypatch.setenv("MPIDL_NCCL", str(int(uses_nccl)))
    group = dist.new_group([0, 1])
    calls = (dist.all_reduce, [3, 3]), (dist.broadcast, [1, 1]), (dist.alltoall, [1, 2])
    with torch.cuda.stream(torch.cuda.Stream()):
        for operation, expected in calls:
            result = operation(filled(2, group.rank + 1), group=group, async_op=is_async)
            assert (result.wait() if is_async else result).tolist() == expected
    assert (group.group().route.by_nccl is not None) == uses_nccl
    assert np.array_equal(dist.scatter(None if group.rank else filled(2, 4), group=group), [4])
    group.free()


@pytest.mark.ci(on="rocm")
@pytest.mark.parametrize("how", ["blocking", "synchronized", "polled", "late"])
def test_horovod(how, monkeypatch):
    monkeypatch.setattr(negotiation, "HOLD_SECONDS", 0.0 if how == "late" else 100.0)
    pair = hvd.add_process_set([0, 1])
    hvd.allreduce(filled(1, 0), process_set=pair)
    calls = [
        ("allreduce", {"op": hvd.Sum}, [3, 3]),
        ("broadcast", {"root_rank": 1}, [2, 2]),
        ("allgather", {}, [1, 1, 2, 2]),
    ]
    with mock_torch.counting() as cost:
        with torch.cuda.stream(side := torch.cuda.Stream()):
            results = {}
            for name, arguments, _ in calls[:: -1 if hvd.rank() and how != "blocking" else 1]:
                collective = getattr(hvd, name + "_async" * (how != "blocking"))
                x = filled(2, hvd.rank() + 1)
                results[name] = collective(x, name=name, process_set=pair, **arguments)
            if how == "blocking":
                results = {name: result.clone() for name, result in results.items()}
                torch.cuda.default_stream().wait_stream(side)
        while how == "polled" and not all(map(hvd.poll, results.values())):
            time.sleep(0.001)
        if how == "late" and hvd.rank():  # rank 0 gets here only after its calls have completed
            dist.barrier()
        if how != "blocking":
            results = {name: hvd.synchronize(results[name]) for name, _, _ in calls}
    if how == "late" and not hvd.rank():
        dist.barrier()
    assert [results[name].tolist() for name, _, _ in calls] == [call[2] for call in calls]
    assert bool(cost.waits) == bool(cost.to_host) == (how in ("polled", "late"))
    hvd.remove_process_set(pair)


@pytest.mark.ci(on="rocm")
def test_a_rank_that_has_joined_takes_part():
    model = nn.Linear(300, 1, bias=False).cuda()
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
    expected = model.weight.detach() - 2  # the mean gradient is 1 once, and 1/2 twice
    for step in range(1 + 2 * hvd.rank()):
        optimizer.zero_grad()
        model(filled(300, 1)).backward()
        assert hvd.allreduce(filled(1, 1), op=hvd.Sum).item() == (1 if step else 2)
        optimizer.step()
    hvd.join()
    torch.testing.assert_close(model.weight, expected)
