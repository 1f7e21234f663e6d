"""Each way to use PyTorch with mpidl gives the results of plain PyTorch in one process.

This file runs on 2 ranks, once for each environment.
"""

import copy
import os
from pathlib import Path
from unittest.mock import MagicMock

import numpy as np
import pytest

torch = pytest.importorskip("torch")
import torch.distributed as c10d  # noqa: E402
from torch import nn  # noqa: E402

import mpidl  # noqa: E402
import mpidl.torch as hvd  # noqa: E402
from mpidl import distributed as dist  # noqa: E402
from mpidl.base.patches.lookup import torch_at_least  # noqa: E402
from mpidl.check.job import check_job  # noqa: E402
from mpidl.cli.export import ExportCommand  # noqa: E402
from mpidl.config import build_config  # noqa: E402
from mpidl.errors import CollectiveError, PlatformError  # noqa: E402
from mpidl.nn import from_torch  # noqa: E402
from tests.ranks.check import models  # noqa: E402
from tests.ranks.custom_step import runs as custom  # noqa: E402
from tests.ranks.differential.outcomes import run_case  # noqa: E402
from tests.ranks.differential.recipes import Recipe  # noqa: E402
from tests.support.jobs.small_run import blobs, write  # noqa: E402
from tests.support.pytorch.ddp import batch, network, train, weights  # noqa: E402
from tests.support.pytorch.process_group import world  # noqa: E402, F401

VERSIONS = os.environ.get("MPIDL_TEST_VERSIONS", "oldest 2.8@3.12 2.16@3.13").split()
pytestmark = [
    pytest.mark.mpi,
    pytest.mark.usefixtures("world"),
    pytest.mark.environments(*(f"torch-{version}" for version in VERSIONS)),
    pytest.mark.slow,
]
BLOCKS = "batch norm 2d", "tied", "unused", "bool and int buffers", "extra state"
CALLS = "checkpoint", "reentrant", "once", "once", "once"
STATEFUL = {"blocks": BLOCKS, "calls": CALLS, "samples": 25, "optimizer": "adamw", "resume_at": 1}
RECIPES = {
    "module": Recipe(0, "run", **STATEFUL, micro_batches=1, evaluates=True),
    "zero-3": Recipe(2, "run", ("batch norm", "tied"), ("once", "twice"), samples=26, zero=3),
    "loop": Recipe(1, "loop", **STATEFUL, overlap="thread"),
}


@pytest.fixture
def folder(context, tmp_path):
    return context.bcast_object(tmp_path, Path)


def trained_alone(steps):
    """Return the weights that plain PyTorch reaches on the batches of all ranks."""
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    for step in range(steps):
        optimizer.zero_grad()
        model(torch.cat([batch(step, r) for r in range(hvd.size())])).square().mean().backward()
        optimizer.step()
    return weights(model)


@pytest.mark.parametrize("name", RECIPES)
def test_runs_and_loops_with_batch_norm(name, context, folder):
    outcome = run_case(RECIPES[name], context, folder)
    assert outcome.verdict == "equal", str(outcome)


@pytest.mark.parametrize("module", ["Weighted", "Contrastive", "Forces"])
def test_custom_step(module, context, folder):
    custom.write_data(context, folder)
    custom.Run(context, folder, module).check_against_pytorch()


@pytest.mark.parametrize(("loss", "status"), [("Tempered", "passed"), ("root_entropy", "failed")])
def test_check(loss, status, context, folder):
    write(folder / "data", blobs(30, 0))
    tree = {
        "data": {"train": str(folder / "data"), "validation": str(folder / "data")},
        "model": {"name": f"{models.__file__}:Net", "dropout": 0.3},
        "loss": {"name": f"{models.__file__}:{loss}"},
        "train": {"global_batch": 12, "output": str(folder / "run")},
    }
    tree["train"] |= {"micro_batches": 4, "loss_per_micro_batch": True}
    report = check_job(build_config(tree, "test"), context)
    statuses = {row.name: row.finding.status for row in report.rows}
    others = dict.fromkeys(("ranks", "resume", "reload", "evaluation"), "passed")
    assert statuses == others | {"pytorch": status}


@pytest.mark.skipif(torch_at_least("2.5"), reason="this PyTorch can convert")
def test_conversion_names_the_version_that_it_needs():
    with pytest.raises(PlatformError, match=r"2\.5"):
        from_torch(nn.Linear(2, 2), (2,))


@pytest.mark.skipif(not torch_at_least("2.5"), reason="conversion needs PyTorch 2.5")
def test_conversion():
    class Block(nn.Module):
        def __init__(self):
            super().__init__()
            self.features = nn.Sequential(nn.Conv2d(3, 8, 3), nn.BatchNorm2d(8), nn.MaxPool2d(2))
            self.attention = nn.TransformerEncoderLayer(8, 2, 16, 0.0, batch_first=True)
            self.last = nn.Sequential(nn.Dropout(0.1), nn.Linear(8, 2))

        def forward(self, x):
            return self.last(self.attention(self.features(x).flatten(2).transpose(1, 2)).mean(1))

    module, x = Block().eval(), torch.randn(5, 3, 6, 6)
    outputs, _ = from_torch(module, (6, 6, 3)).forward(x.permute(0, 2, 3, 1).contiguous().numpy())
    np.testing.assert_allclose(outputs, module(x).detach(), atol=1e-5)


def test_fit_and_export(context, folder):
    import onnxruntime
    from safetensors.torch import load_file

    torch.manual_seed(0)
    module = nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Tanh(), nn.Linear(6, 1))
    x, loaded = torch.randn(32, 4).numpy(), copy.deepcopy(module).eval()
    settings = {
        "data": {"mean": 0.0, "std": 1.0},
        "task": {"name": "regression", "normalize": False},
    }
    run = mpidl.fit(x, x.sum(1), model=module, epochs=1, output=folder / "run", **settings)
    ExportCommand(
        checkpoint=folder / "run", output=folder / "net.safetensors", names="module"
    ).run()
    loaded.load_state_dict(load_file(folder / "net.safetensors"))
    expected = loaded(torch.from_numpy(x)).detach().numpy().ravel()
    np.testing.assert_allclose(np.ravel(run.predict(x)), expected, atol=1e-5)
    export = ExportCommand(checkpoint=folder / "run", output=folder / "net.onnx")
    if not torch_at_least("2.4"):
        with pytest.raises(PlatformError, match=r"2\.4"):
            export.run()
    else:
        export.run()
        session = onnxruntime.InferenceSession(str(folder / "net.onnx"))
        outputs = session.run(None, {session.get_inputs()[0].name: x})[0]
        np.testing.assert_allclose(outputs.ravel(), expected, atol=1e-5)


def test_horovod_api():
    model = network()
    hvd.broadcast_parameters(model.state_dict(), 0)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
    for step in range(3):
        optimizer.zero_grad()
        model(batch(step, hvd.rank())).square().mean().backward()
        optimizer.step()
    torch.testing.assert_close(weights(model), trained_alone(3))
    rows = [torch.full((rank + 1, 2), rank, dtype=torch.bfloat16) for rank in range(hvd.size())]
    assert torch.equal(hvd.allgather(rows[hvd.rank()]), torch.cat(rows))


def test_collectives_write_into_tensors():
    total = dist.all_reduce(torch.ones(2, 3, dtype=torch.bfloat16).T)
    assert torch.equal(total, torch.full_like(total, dist.size()))


@pytest.mark.parametrize("wrapper", [nn.parallel, hvd], ids=["backend", "mpidl.torch"])
def test_distributed_data_parallel(wrapper):
    model = train(wrapper.DistributedDataParallel(network()), c10d.get_rank(), 3)
    torch.testing.assert_close(weights(model), trained_alone(3))


def test_backend_raises_on_mismatches_and_allows_other_backends():
    x = torch.ones(1 + c10d.get_rank())
    with pytest.raises(CollectiveError):
        c10d.all_reduce(x)
    with pytest.raises(CollectiveError):  # before 2.7, the next collective raises
        c10d.group.WORLD.allreduce([x]).wait()
        c10d.barrier()
    c10d.all_reduce(x[:1], async_op=True).wait(c10d.default_pg_timeout)
    c10d.all_reduce(x[:1], group=c10d.new_group(backend="gloo"))
    assert x[0] == c10d.get_world_size() ** 2


def test_fsdp2(monkeypatch):
    from torch.distributed._composable.fsdp import fully_shard  # public since 2.6
    from torch.distributed.device_mesh import init_device_mesh

    model, mesh = network(), init_device_mesh("cpu", (c10d.get_world_size(),))
    if not torch_at_least("2.7"):  # its FSDP2 needs the streams of a GPU
        module = torch.cpu if torch_at_least("2.6") else torch.cuda
        for name in ("Stream", "Event", "stream", "current_stream", "is_available"):
            monkeypatch.setattr(module, name, MagicMock())
    fully_shard(model[0], mesh=mesh)
    train(fully_shard(model, mesh=mesh), c10d.get_rank(), 3)
    torch.testing.assert_close(weights(model), trained_alone(3))
