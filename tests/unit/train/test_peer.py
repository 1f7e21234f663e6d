"""A whole CNN step against PyTorch: loss, gradients and updated parameters."""

from __future__ import annotations

import sys

import numpy as np
import pytest

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.comm.context import init
from mpidl.models import build_layers
from mpidl.nn import CrossEntropy, Model
from mpidl.optim import SGD
from mpidl.sync import AllReduce
from mpidl.train.step.engine import StepBatch, TrainingStep
from tests.paths import ROOT

pytestmark = pytest.mark.peer


@pytest.mark.slow
@pytest.mark.parametrize("name", ["cnn", "mlp"])
@pytest.mark.parametrize("nesterov", [False, True])
def test_a_whole_step_equals_pytorch(name: str, nesterov: bool, rng: np.random.Generator) -> None:
    torch = pytest.importorskip("torch")
    sys.path.insert(0, str(ROOT / "scripts" / "bench" / "step"))
    from torch_models import parameters_like_ours, twin

    ops, shape = NumpyOps(), (28, 28, 1)
    model = Model(build_layers(name, shape, 10, {}), shape, ops)
    model.parameters.initialize(3)
    module = twin(model)
    ours = SGD(model.parameters, ops, momentum=0.9, weight_decay=1e-3, nesterov=nesterov)
    theirs = torch.optim.SGD(module.parameters(), 0.05, 0.9, weight_decay=1e-3, nesterov=nesterov)
    strategy = AllReduce(model.parameters, init())
    strategy.start()
    training = TrainingStep(model, CrossEntropy(ops), strategy, ours, init())
    for _ in range(3):
        x, y = rng.standard_normal((32, *shape)).astype(np.float32), rng.integers(0, 10, 32)
        sums = training.run(iter([StepBatch.whole(x, y)]), 0.05)
        theirs.zero_grad()
        reference = torch.nn.functional.cross_entropy(
            module(torch.from_numpy(x.transpose(0, 3, 1, 2).copy())), torch.from_numpy(y)
        )
        reference.backward()
        assert sums.loss / 32 == pytest.approx(float(reference.detach()), rel=1e-4)
        gradients = parameters_like_ours(module, model, gradients=True)
        assert (
            np.abs(model.parameters.gradients - gradients).max() <= 1e-4 * np.abs(gradients).max()
        )
        theirs.step()
        wanted = parameters_like_ours(module, model)
        assert np.abs(model.parameters.values - wanted).max() <= 1e-4 * np.abs(wanted).max()
