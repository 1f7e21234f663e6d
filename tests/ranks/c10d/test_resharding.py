"""`State` restores DDP and FSDP2 modules with their optimizers on another number of ranks."""

from functools import partial
from importlib import import_module

import pytest

torch = pytest.importorskip("torch")
import torch.distributed as c10d  # noqa: E402

import mpidl.torch as hvd  # noqa: E402

pytestmark = [pytest.mark.mpi, pytest.mark.slow]
nn, data = torch.nn, torch.utils.data
SAMPLES = torch.randn(48, 5, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


def replicated(model, group):
    return nn.parallel.DistributedDataParallel(model, process_group=group)


def replicated_if_several(model, group):
    return replicated(model, group) if group.size() > 1 else model


def sharded(model, group, columns=False):
    fsdp = pytest.importorskip("torch.distributed.fsdp")
    options = {"mesh": c10d.DeviceMesh.from_group(group, "cpu")}
    by_column = {"shard_placement_fn": lambda p: c10d.tensor.Shard(p.dim() - 1)} if columns else {}
    fsdp.fully_shard(model[2], **options, **by_column)
    return fsdp.fully_shard(model, **options)


def train(wrap, group, folder, until):
    """Continue in the middle of an epoch, and return the outputs for all samples."""
    torch.manual_seed(0)
    layers = nn.Linear(5, 6), nn.Tanh(), nn.Linear(6, 6), nn.Linear(6, 7), nn.Linear(7, 1)
    model = wrap(nn.Sequential(*layers).double(), group)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    sampler = data.DistributedSampler(SAMPLES, group.size(), group.rank())
    loader = hvd.resumable(data.DataLoader(SAMPLES, 6 // group.size(), sampler=sampler))
    state = hvd.State(folder, model=model, optimizer=optimizer, step=0)
    state.restore()
    for x in loader:
        optimizer.zero_grad()
        (model(x) - x[:, :1]).square().mean().backward()
        optimizer.step()
        state.step += 1
        if state.step == until:
            with torch.no_grad():
                outputs = model(SAMPLES)
            state.commit()
            return outputs
    raise AssertionError("the epoch has too few batches left")


WRAPPERS = {
    "ddp": replicated,
    "optional ddp": replicated_if_several,
    "fsdp2": sharded,
    "fsdp2 columns": partial(sharded, columns=True),
}


@pytest.mark.ranks(3)
@pytest.mark.parametrize("name", WRAPPERS)
def test_a_run_continues_on_2_3_1_and_2_ranks(world, context, tmp_path, monkeypatch, name):
    folders = [tmp_path]
    c10d.broadcast_object_list(folders, 0)
    loaders = import_module("mpidl.torch.batches.resumable")

    def run(ranks, folder, until):
        group = c10d.new_group(list(range(ranks)), backend="gloo")
        monkeypatch.setattr(hvd.State, "_context", context.select(int(context.rank < ranks)))
        monkeypatch.setattr(loaders, "_rank_and_size", lambda: [context.rank, ranks])
        if context.rank < ranks:
            return train(WRAPPERS[name], group, folders[0] / folder, until)
        return None

    expected = run(2, "whole", 8)
    run(2, "same", 3)
    same = run(2, "same", 8)
    *_, changed = [run(ranks, "parts", until) for ranks, until in ((2, 2), (3, 4), (1, 6), (2, 8))]
    torch.testing.assert_close(same, expected, rtol=0, atol=0)
    torch.testing.assert_close(changed, expected, rtol=0, atol=1e-12)


class Versioned(nn.Linear):
    def state_dict(self, **options):
        state = super().state_dict(**options)
        state["version"] = 3
        return state

    def load_state_dict(self, state):
        self.loaded_version = state.pop("version")
        return super().load_state_dict(state)


@pytest.mark.ranks(3)
def test_a_module_in_ddp_loads_its_own_state_dict(world, tmp_path):
    folders = [tmp_path]
    c10d.broadcast_object_list(folders, 0)
    saved, restored = (replicated(Versioned(2, 2), None) for _ in range(2))
    hvd.State(folders[0], model=saved).commit()
    assert hvd.State(folders[0], model=restored).restore()
    assert restored.module.loaded_version == 3
    assert torch.equal(restored.module.weight, saved.module.weight)
