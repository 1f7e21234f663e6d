"""The warmup and the recipe of the lossy methods, against the exact all-reduce and plain NumPy."""

import numpy as np
import pytest

from mpidl import checkpoint as ckpt
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.collectives import Group
from mpidl.compression import create
from mpidl.nn import FlatParameters, ParameterSpec
from mpidl.optim import AdamW
from mpidl.report.metrics import read_metrics
from mpidl.sync import STRATEGIES, RunInfo, StepScalars
from tests.support.training.resume import (
    TREES,
    folder,  # noqa: F401
    train,
)

pytestmark = [pytest.mark.mpi, pytest.mark.ci]
METHODS = {
    "sign": {"compression": "sign", "overlap": "thread", "bucket_mib": 0.002},
    "topk": {"compression": "topk"},
    "powersgd": {"compression": "powersgd"},
    "local_sgd": {"strategy": "local_sgd"},
    "gossip": {"strategy": "gossip", "period": 2},
}
# 42 steps, 21 per epoch
LENGTHS = {"steps": ({"warmup_steps": 7}, 7), "epochs": ({"warmup_epochs": 0.5}, 10)}


def read_losses(context, path):
    context.barrier()
    return [row["loss"] for row in read_metrics(path / "metrics.jsonl") if row["kind"] == "step"]


@pytest.mark.ci("sign", "gossip")
@pytest.mark.slow
@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("method", METHODS)
def test_the_warmup_is_exact_and_ends_at_its_step(context, folder, monkeypatch, method):
    base = {"optim": {"name": "adamw", "lr": 0.003}, "train": {"max_steps": 14}}
    monkeypatch.setitem(TREES, "exact", base)
    train(context, folder, "exact", "exact")
    exact = read_losses(context, folder / "exact")
    recipe = {"recipe": True}, {"topk": 10, "powersgd": 8}.get(method, 6)
    for name, (settings, steps) in (LENGTHS | {"recipe": recipe}).items():
        monkeypatch.setitem(TREES, "lossy", base | {"sync": METHODS[method] | settings})
        train(context, folder, "lossy", name)
        same = np.isclose(read_losses(context, folder / name), exact, rtol=2e-6, atol=0)
        if "strategy" in METHODS[method]:  # these report the local loss after the warmup
            assert np.argmin(same) == steps, name
        else:  # the loss of a step precedes its update
            assert np.argmin(same) == steps + 1, name


@pytest.mark.ranks(3)
@pytest.mark.parametrize("method", ["sign", "gossip"])
def test_ranks_without_samples_take_part_in_the_warmup(context, folder, monkeypatch, method):
    """The last batch has 2 samples."""
    ends = []
    for sync in ({}, METHODS[method] | {"warmup_epochs": 2}):
        monkeypatch.setitem(TREES, "run", {"sync": sync})
        train(context, folder, "run", "idle", train_global_batch=31)
        path = ckpt.list_checkpoints(folder / "idle" / "checkpoints")[0]
        ends.append(ckpt.read_checkpoint(path).buffers["parameters"])
        context.barrier()
    np.testing.assert_allclose(*ends, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("method", ["topk", "gossip"])
def test_a_warmup_that_is_over_does_not_begin_on_resume(context, folder, monkeypatch, method):
    sent = []
    for output, warmup in (("late", {"warmup_steps": 5}), ("none", {})):
        monkeypatch.setitem(TREES, "lossy", {"sync": METHODS[method] | warmup})
        train(context, folder, "allreduce", output, train_max_steps=6)
        train(context, folder, "lossy", output, resume=True, train_max_steps=12)
        sent.append(read_losses(context, folder / output))
    assert sent[0] == sent[1]


@pytest.mark.parametrize("method", ["topk", "local_sgd"])
def test_the_recipe_leaves_sgd_unchanged(context, folder, monkeypatch, method):
    losses = []
    for recipe in False, True:
        monkeypatch.setitem(TREES, "sgd", {"sync": METHODS[method] | {"recipe": recipe}})
        train(context, folder, "sgd", f"sgd-{recipe}", train_max_steps=12)
        losses.append(read_losses(context, folder / f"sgd-{recipe}"))
    assert losses[0] == losses[1]


def test_a_longer_warmup_first_merges_the_replicas(context, folder, monkeypatch):
    sync = {"strategy": "local_sgd", "slow_momentum": 0.5, "steps": 4, "recipe": True}
    monkeypatch.setitem(TREES, "slow", {"sync": sync, "optim": {"name": "adam", "lr": 0.003}})
    train(context, folder, "slow", "longer", train_max_steps=12)
    train(context, folder, "slow", "longer", resume=True, train_epochs=8, train_max_steps=22)
    end = ckpt.read_checkpoint(ckpt.list_checkpoints(folder / "longer" / "checkpoints")[0])
    assert end.meta.step == 22 and "strategy.parameters" not in end.meta.own


@pytest.mark.ranks(1, 3)
def test_damped_feedback_follows_its_formula_and_loses_nothing(context):
    """Each rank has a different constant gradient, as with sorted data."""

    def quantize(values, residual):
        residual += values
        blocks = (values + 0.03 * residual).reshape(-1, 128)
        sent = (np.where(blocks < 0, -1, 1) * np.abs(blocks).mean(axis=1, keepdims=True)).ravel()
        residual -= sent
        return sent

    size = context.size
    gradients = np.random.default_rng(0).uniform(-1, 1, (size, size, 256))
    senders = np.zeros_like(gradients)
    owners = np.zeros_like(gradients[0])
    group = Group(context.comm, name="damped")
    sign = create("sign")
    sign._use_recipe()
    received = []
    for step in range(600):
        values = gradients[context.rank].astype(np.float32).ravel()
        sign.reduce(values, group, "bucket")
        received.append(values)
        for owner in range(size if step < 3 else 0):
            others = [rank for rank in range(size) if rank != owner]
            total = sum(quantize(gradients[rank, owner], senders[rank, owner]) for rank in others)
            expected = quantize(total + gradients[owner, owner], owners[owner])
            np.testing.assert_allclose(values.reshape(size, -1)[owner], expected, rtol=1e-4)
    group.free()
    exact = gradients.sum(axis=0).ravel()
    errors = [np.linalg.norm(np.mean(part, axis=0) - exact) for part in (received[:1], received)]
    assert errors[1] < errors[0] / 3


@pytest.mark.slow
@pytest.mark.ranks(4)
@pytest.mark.parametrize("name", ["local_sgd", "gossip"])
@pytest.mark.parametrize("deviation", [0.0, 8.0])
def test_local_adam_moves_as_far_as_with_the_global_batch(context, name, deviation):
    """The first half of the parameters has gradients; the second half only decays."""

    def run(name, recipe):
        parameters = FlatParameters([ParameterSpec("p", (2048,))], NumpyOps())
        parameters.values[...] = 1
        strategy = STRATEGIES[name](parameters, context, None, RunInfo(ranks=4, recipe=recipe))
        adam = strategy.optimizer = AdamW(parameters, parameters.ops, weight_decay=0.01)
        rng = np.random.default_rng(context.rank)
        for _ in range(160):
            parameters.gradients[...] = 0
            parameters.gradients[:1024] = rng.normal(1, deviation, 1024)
            strategy.step(StepScalars(count=1), lambda: adam.step(0.01))
        strategy.synchronize()
        return (1 - parameters.values).reshape(2, -1).mean(axis=1)

    moved, decayed = run("allreduce", False)
    with_recipe = run(name, True)
    assert with_recipe[0] == pytest.approx(moved, rel=0.15)
    assert with_recipe[1] == pytest.approx(decayed, rel=1e-3)
    assert (run(name, False)[0] < 0.7 * moved) == bool(deviation)
