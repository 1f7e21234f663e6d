"""Steps of PyTorch modules on a GPU, with a loss of PyTorch too: those of processors."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.nn import CrossEntropy, Dense, Loss, Model
from mpidl.optim import OPTIMIZERS
from mpidl.sync import STRATEGIES
from mpidl.train.step.engine import StepOptions, TrainingStep
from tests.support.queued import queued_step
from tests.support.training.device_step import batch, train

torch = pytest.importorskip("torch")
from mpidl.adapter.loss import TorchLoss  # noqa: E402  (needs PyTorch)
from mpidl.adapter.module import TorchModule  # noqa: E402

pytestmark = [pytest.mark.environments("host", "cupy"), pytest.mark.ci, pytest.mark.slow(on="cupy")]

nn = torch.nn


@pytest.fixture(params=["torch_ops", "cupy_with_torch"])
def ops(request: pytest.FixtureRequest) -> Any:
    return request.getfixturevalue(request.param)


def body(dropout: float) -> Any:
    return nn.Sequential(
        nn.Conv2d(1, 4, 3, bias=False), nn.BatchNorm2d(4), nn.ReLU(), nn.Dropout(dropout),
        nn.Flatten(), nn.Linear(144, 10),
    )  # fmt: skip


def entropy(ops: Any) -> Loss:
    return TorchLoss(ops, nn.functional.cross_entropy, "entropy")


def make(
    kind: Any, ops: Any, context: Any, *, loss: Any = entropy, dropout: float = 0.0, **options: Any
) -> TrainingStep:
    layers = [TorchModule(lambda: body(dropout))] if dropout >= 0 else [Dense(10)]
    model = Model(layers, (8, 8, 1) if dropout >= 0 else (6,), ops)
    model.parameters.initialize(1)
    strategy = STRATEGIES["allreduce"](model.parameters, context)
    optimizer = OPTIMIZERS["adam"](strategy.shard, ops)
    step: TrainingStep = kind(
        model, loss(ops), strategy, optimizer, context, StepOptions(clip_norm=0.5, **options)
    )
    strategy.start()
    return step


@pytest.mark.core("cupy_with_torch-*")
@pytest.mark.ci("torch_ops-CrossEntropy")
@pytest.mark.slow
@pytest.mark.parametrize("loss", [entropy, CrossEntropy])
def test_gpu_steps_are_those_of_processors(ops: Any, context: Any, loss: Any) -> None:
    options = {"loss": loss, "graphs": "auto", "micro_batches": 2}
    wanted, expected = train(make(TrainingStep, NumpyOps(), context, **options))
    losses, values = train(make(queued_step, ops, context, **options))
    np.testing.assert_allclose(losses, wanted, rtol=1e-4)
    np.testing.assert_allclose(values, expected, rtol=1e-3, atol=1e-5)


@pytest.mark.core("cupy_with_torch")
def test_gpu_steps_draw_the_same_whoever_takes_them(ops: Any, context: Any) -> None:
    """Each micro-batch has masks of its own, which follow from the step."""
    taken = [
        train(make(kind, ops, context, dropout=0.5, micro_batches=2))
        for kind in (TrainingStep, queued_step)
    ]
    np.testing.assert_allclose(taken[0][0], taken[1][0], rtol=1e-5)


@pytest.mark.core("cupy_with_torch")
def test_gpu_graphs_are_left_out_where_pytorch_computes(ops: Any, context: Any) -> None:
    """Also where it only computes the loss."""
    for dropout in (0.0, -1.0):
        for kind in (TrainingStep, queued_step):
            step = make(kind, ops, context, dropout=dropout, graphs="on")
            for number in range(3):
                step.run(iter([batch(step, number)]), 0.01, step=number)
            assert not step._passes.runner.graphs
            assert step._passes.graphs is None
