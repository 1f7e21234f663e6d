"""Labels that are left out, more on some ranks: a step is the mean over those of all ranks."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.comm.context import Context
from mpidl.nn import CrossEntropy, Dense, Model
from mpidl.optim import SGD
from mpidl.sync import STRATEGIES
from mpidl.train.step.engine import StepBatch, StepOptions, TrainingStep

pytestmark = pytest.mark.mpi
EACH = 6  # samples of a rank


def model() -> Model:
    made = Model([Dense(8, relu=True), Dense(3)], (5,), NumpyOps())
    made.parameters.initialize(3)
    return made


@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("strategy", ["allreduce", "zero", "local_sgd"])
def test_the_loss_is_the_mean_over_the_labels_of_all_ranks(context: Context, strategy: str) -> None:
    rng = np.random.default_rng(0)
    x = rng.standard_normal((context.size * EACH, 5)).astype(np.float32)
    y = rng.integers(0, 3, len(x))
    y[1 : EACH - 1] = -1  # most of the first rank's
    own = slice(context.rank * EACH, (context.rank + 1) * EACH)

    trained = model()
    options: dict[str, Any] = {"start_epoch": 1} if strategy == "local_sgd" else {}
    kind = STRATEGIES[strategy]
    made = kind(trained.parameters, context, kind.Options(**options))
    made.start()
    loss = CrossEntropy(trained.ops)
    loss.lacks_labels = True
    step = TrainingStep(
        trained, loss, made, SGD(made.shard, trained.ops), context, StepOptions(clip_norm=0.5)
    )
    sums = step.run(iter([StepBatch([(x[own], y[own])], EACH, len(x))]), 0.1)

    whole, known = model(), y >= 0
    outputs, backward = whole.forward(x[known], train=True)
    result = CrossEntropy(whole.ops)(outputs, y[known], int(known.sum()))
    backward(result.gradient, None)
    gradients = whole.parameters.gradients
    gradients *= min(1.0, 0.5 / float(np.linalg.norm(gradients)))
    SGD(whole.parameters, whole.ops).step(0.1)
    assert sums.mean_loss == pytest.approx(result.total / known.sum(), rel=1e-5)
    np.testing.assert_allclose(made.values(), whole.parameters.values, rtol=1e-4, atol=1e-6)
