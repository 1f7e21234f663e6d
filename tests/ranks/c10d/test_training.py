"""PyTorch's parallel training methods give the same weights over mpidl as over gloo."""

import pytest

torch = pytest.importorskip("torch")
import torch.distributed as c10d  # noqa: E402
from torch import nn  # noqa: E402

from tests.support.pytorch.ddp import STEPS, batch, network, train, weights  # noqa: E402

pytestmark = pytest.mark.mpi


def mesh_of(backend, *shape):
    from torch.distributed.device_mesh import DeviceMesh

    ranks, groups = torch.arange(c10d.get_world_size()).view(shape), []
    for axis, length in enumerate(shape):
        rows = ranks.movedim(axis, -1).reshape(-1, length).tolist()
        groups.append(c10d.new_subgroups_by_enumeration(rows, backend=backend)[0])
    # DTensor caches by mesh. Different names keep it from using one backend's groups for the other.
    names = tuple(f"{backend}{axis}" for axis in range(len(shape)))
    return DeviceMesh.from_group(groups, "cpu", ranks, mesh_dim_names=names)


def sharded(model, mesh):
    from torch.distributed.fsdp import fully_shard

    fully_shard(model[0], mesh=mesh)
    return fully_shard(model, mesh=mesh)


def split(model, mesh):
    from torch.distributed.tensor import parallel

    plan = {"0": parallel.ColwiseParallel(), "2": parallel.RowwiseParallel()}
    return parallel.parallelize_module(model, mesh, plan)


def fsdp(backend, folder):
    model = sharded(network(), mesh_of(backend, c10d.get_world_size()))
    return weights(train(model, c10d.get_rank()))


def tensor_parallel(backend, folder):
    return weights(train(split(network(), mesh_of(backend, c10d.get_world_size())), 0))


def two_axes(backend, folder):
    mesh = mesh_of(backend, c10d.get_world_size() // 2, 2)
    replicas, columns = (mesh[name] for name in mesh.mesh_dim_names)
    model = sharded(split(network(), columns), replicas)
    return weights(train(model, replicas.get_local_rank()))


def pipeline(backend, folder):
    from torch.distributed.pipelining import PipelineStage, Schedule1F1B

    rank, size = c10d.get_rank(), c10d.get_world_size()
    torch.manual_seed(rank)
    layer = nn.Sequential(nn.Linear(8, 8), nn.Tanh())
    stage = PipelineStage(
        layer, rank, size, torch.device("cpu"), group=c10d.new_group(backend=backend)
    )
    schedule = Schedule1F1B(stage, 4, loss_fn=nn.functional.mse_loss)
    optimizer = torch.optim.SGD(layer.parameters(), 0.1)
    for step in range(STEPS):
        optimizer.zero_grad()
        inputs = [batch(step, 0)] if rank == 0 else []
        schedule.step(*inputs, target=batch(step, 1) if rank == size - 1 else None)
        optimizer.step()
    return weights(layer)


def checkpoints(backend, folder):
    import torch.distributed.checkpoint as dcp

    mesh, group = mesh_of(backend, c10d.get_world_size()), c10d.new_group(backend=backend)
    model = train(sharded(network(), mesh), c10d.get_rank())
    dcp.save(model.state_dict(), checkpoint_id=folder / "blocking", process_group=group)
    saving = dcp.async_save(model.state_dict(), checkpoint_id=folder / "async", process_group=group)
    expected = [weight.clone() for weight in weights(model)]
    train(model, c10d.get_rank(), 2)
    saving.result()
    for name in ("blocking", "async"):
        dcp.load(model.state_dict(), checkpoint_id=folder / name, process_group=group)
        torch.testing.assert_close(weights(model), expected, rtol=0, atol=0)
    return expected


def replicated(backend, model=None):
    group = c10d.new_group(backend=backend)
    return nn.parallel.DistributedDataParallel(model or network(), process_group=group)


def uneven_inputs(backend, folder):
    model = replicated(backend)
    with model.join():
        train(model, c10d.get_rank(), STEPS - c10d.get_rank())
    return weights(model)


def power_sgd(backend, folder):
    from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as power

    model = replicated(backend)
    state = power.PowerSGDState(model.process_group, start_powerSGD_iter=2)
    model.register_comm_hook(state, power.powerSGD_hook)
    return weights(train(model, c10d.get_rank()))


def compiled(backend, folder):
    model = replicated(backend, nn.Sequential(*network(), nn.BatchNorm1d(7)))
    return weights(train(torch.compile(model, backend="eager"), c10d.get_rank()))


METHODS = [fsdp, tensor_parallel, two_axes, pipeline, checkpoints, uneven_inputs, power_sgd]


@pytest.mark.slow
@pytest.mark.ranks(2, 4)
@pytest.mark.parametrize("method", [*METHODS, compiled])
def test_weights_equal_gloo(world, tmp_path, method):
    folders = [tmp_path]
    c10d.broadcast_object_list(folders, 0)
    actual, expected = (method(backend, folders[0] / backend) for backend in ("mpidl", "gloo"))
    tolerance = 0 if world.size() == 2 else 1e-5  # with more ranks, the order of a sum differs
    torch.testing.assert_close(actual, expected, rtol=0, atol=tolerance)
