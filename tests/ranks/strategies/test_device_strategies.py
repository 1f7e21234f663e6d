"""Strategies on GPUs: every way between these trains the model that CPUs do.

On the stand-in, whose kernels run as late as the program allows.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from mpidl.backend import Ops
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.errors import MpidlError
from mpidl.models import build_layers
from mpidl.nn import CrossEntropy, Model
from mpidl.optim import SGD, AdamW
from mpidl.options import Place
from mpidl.sync import STRATEGIES, RunInfo, Strategy
from mpidl.train.step.device_step import QueuedModelExecutor, can_queue
from mpidl.train.step.engine import StepBatch, StepOptions, TrainingStep
from tests.gpu.mock_cupy.counters import counted
from tests.ranks.gpus import only_gpu
from tests.support.queued import queued_step
from tests.support.strategies.devices import (
    ROUTES,
    _devices,  # noqa: F401
)

pytestmark = [pytest.mark.mpi, pytest.mark.slow]
STEPS, BATCH = 5, 4
CASES: list[tuple[str, dict[str, Any]]] = [
    *(("allreduce", {"overlap": overlap}) for overlap in ("auto", "thread", "layers", "off")),
    *(("allreduce", {"compression": {"name": name}}) for name in ("bf16", "int8")),
    *(("zero", {"stage": stage}) for stage in (1, 2, 3)),
    ("local_sgd", {"steps": 2}),
    ("gossip", {}),
    ("gossip", {"push_sum": True, "graph": "exponential"}),
    *(  # with the same buckets on both backends
        ("allreduce", {"compression": {"name": name}, "overlap": "layers"})
        for name in ("fp16", "sign", "powersgd")
    ),
    ("allreduce", {"compression": {"name": "sign"}, "overlap": "layers", "recipe": True}),
    ("allreduce", {"compression": {"name": "topk", "ratio": 1}, "recipe": True}),
    ("gossip", {"recipe": True}),
]


def divide(staged: Any, micro_batches: int, context: Any) -> StepBatch:
    """The samples of a rank in as many parts."""
    if isinstance(staged, Exception):
        raise staged
    size = BATCH // micro_batches
    parts = [slice(start, start + size) for start in range(0, BATCH, size)]
    return StepBatch([(staged[0][p], staged[1][p]) for p in parts], BATCH, BATCH * context.size)


def train(
    context: Any,
    ops: Ops,
    name: str,
    settings: dict[str, Any],
    micro_batches: int = 1,
    broken: int = -1,
) -> tuple[Any, Strategy]:
    """The parameters after some steps, on the host; rank 0 has no samples for step `broken`."""
    model = Model(build_layers("mlp", (12,), 5, {"hidden": (60, 50, 40)}), (12,), ops)
    kind = STRATEGIES[name]
    small = {"bucket_mib": 4000 / 2**20} if name in ("allreduce", "zero") else {}
    settings = settings | small
    recipe = settings.pop("recipe", False)
    options = kind.Options.read(settings, Place())
    run = RunInfo(
        ranks=context.size,
        micro_batches=micro_batches * context.size,
        host_memory=ops.name == "numpy",
        warmup_steps=2 * recipe,
        recipe=recipe,
    )
    strategy: Any = kind(model.parameters, context, options, run)
    optimizer = SGD(strategy.shard, ops)
    if recipe and name == "gossip":
        optimizer = AdamW(strategy.shard, ops, eps=0.01)
    strategy.initialize(0)
    strategy.start()
    made = StepOptions(micro_batches, clip_norm=0.5, graphs="auto")
    step_kind = queued_step if can_queue(ops, strategy, optimizer, made) else TrainingStep
    training = step_kind(model, CrossEntropy(ops), strategy, optimizer, context, made)
    held = ops.workspace()  # a graph finds its inputs in the same memory
    for step in range(STEPS):
        rng = np.random.default_rng([step, context.rank])
        x, y = rng.standard_normal((BATCH, 12)).astype(np.float32), rng.integers(0, 5, BATCH)
        staged = [held.get(str(array.ndim), array.shape, array.dtype) for array in (x, y)]
        for own, array in zip(staged, (x, y), strict=True):
            own[...] = ops.stage(array, str(array.ndim))
        given: Any = OSError("gone") if (step, context.rank) == (broken, 0) else staged
        batches = (divide(each, micro_batches, context) for each in [given])
        sums = training.run(batches, 0.1, step=step)
        assert not sums.failed
    strategy.synchronize()
    return np.array(ops.to_host(strategy.values())), strategy


@pytest.mark.ci("allreduce-settings1-nccl", "zero-settings7-nccl")
@pytest.mark.ranks(3, 4)
@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize(("name", "settings"), CASES)
def test_gpus_train_what_cpus_do(
    context: Any, monkeypatch: pytest.MonkeyPatch, route: str, name: str, settings: dict[str, Any]
) -> None:
    from mpidl.backend.cupy_ops import CupyOps

    for variable, value in ROUTES[route].items():
        monkeypatch.setenv(variable, value)
    wanted, _ = train(context, NumpyOps(), name, settings)
    own = context.rank + 1  # not the first one, which is that of a new thread
    with only_gpu(own):
        got, strategy = train(context, CupyOps(own), name, settings)
    np.testing.assert_allclose(got, wanted, rtol=1e-3, atol=1e-3)
    assert strategy.group.stream_ordered == (route == "nccl")


@pytest.mark.ranks(4)
def test_gradients_use_nccl_all_reduce_by_default(context, monkeypatch):
    from mpidl.backend.cupy_ops import CupyOps

    monkeypatch.setenv("MPIDL_NCCL", "1")
    monkeypatch.delattr("mpidl.comm.device.nccl.Communicator.exchange")
    with only_gpu(context.rank + 1):
        got, _ = train(context, CupyOps(context.rank + 1), "allreduce", {})
    np.testing.assert_allclose(got, train(context, NumpyOps(), "allreduce", {})[0], atol=1e-5)


@pytest.mark.core("1")
@pytest.mark.ci
@pytest.mark.ranks(1, 2, 4)
@pytest.mark.parametrize("stage", [1, 2])
def test_a_step_of_zero_is_one_graph(
    context: Any, monkeypatch: pytest.MonkeyPatch, stage: int
) -> None:
    """Also with several micro-batches, each of which is exchanged."""
    from mpidl.backend.cupy_ops import CupyOps

    launched = []
    launch = QueuedModelExecutor._launch
    monkeypatch.setenv("MPIDL_NCCL", "1")

    def count(self: Any, *args: Any) -> None:
        with counted() as asked:
            launch(self, *args)
        launched.append((asked.graphs, asked.launches))

    monkeypatch.setattr(QueuedModelExecutor, "_launch", count)
    settings = {"stage": stage}
    wanted, _ = train(context, NumpyOps(), "zero", settings, 2)
    got, _ = train(context, CupyOps(context.rank + 1), "zero", settings, 2)
    np.testing.assert_allclose(got, wanted, rtol=1e-3, atol=1e-3)
    assert len(launched) == STEPS and set(launched[2:]) == {(1, 0)}


@pytest.mark.ranks(2, 3)
def test_a_rank_without_samples_keeps_nobody_waiting(
    context: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It makes the calls one by one that are in the graphs of the others."""
    from mpidl.backend.cupy_ops import CupyOps

    monkeypatch.setenv("MPIDL_NCCL", "1")
    with pytest.raises(MpidlError, match="gone"):
        train(context, CupyOps(context.rank + 1), "zero", {"stage": 2}, 2, broken=3)


def train_asynchronously(context, ops, name, settings, only_rank=None):
    """Return the parameters after two epochs, whose steps `only_rank` or any worker takes."""
    model = Model(build_layers("mlp", (12,), 5, {"hidden": (20,)}), (12,), ops)
    kind = STRATEGIES[name]
    run = RunInfo(ranks=context.size, host_memory=ops.name == "numpy")
    strategy = kind(model.parameters, context, kind.Options.read(settings, Place()), run)
    optimizer = SGD(strategy.shard, ops, momentum=0.0)
    strategy.initialize(0)
    strategy.start()
    step = TrainingStep(model, CrossEntropy(ops), strategy, optimizer, context, StepOptions())
    x = np.random.default_rng(0).standard_normal((BATCH, 12)).astype(np.float32)
    staged = ops.to_device(x), ops.to_device(np.arange(BATCH))
    losses = []
    for _ in range(2):
        strategy.begin_epoch(STEPS * strategy.workers)
        strategy.serve()
        while only_rank in (None, context.rank) and strategy.next_step() is not None:
            losses.append(step.run(iter([StepBatch([staged], BATCH, BATCH)]), 0.1).mean_loss)
        strategy.end_epoch()
        strategy.synchronize()
    return np.array(ops.to_host(strategy.values())), losses


@pytest.mark.ci("hogwild-*")
@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("hogwild", {}),
        ("hogwild", {"sparse": True}),
        ("async_gossip", {}),
        ("one_sided_server", {}),
    ],
)
def test_asynchronous_strategies_train_on_gpus(context, name, settings):
    """With one active worker, the result is deterministic and must equal that of CPUs."""
    from mpidl.backend.cupy_ops import CupyOps

    expected, _ = train_asynchronously(context, NumpyOps(), name, settings, only_rank=0)
    with only_gpu(context.rank + 1):
        ops = CupyOps(context.rank + 1)
        actual, _ = train_asynchronously(context, ops, name, settings, only_rank=0)
        values, losses = train_asynchronously(context, ops, name, settings)
    np.testing.assert_allclose(actual, expected, rtol=1e-4, atol=1e-5)
    assert len(set(context.allgather_object(values.tobytes(), bytes))) == 1
    every = np.concatenate(context.allgather_object(losses, list[float]))
    assert min(every) < 0.7 * max(every)
