"""Loops of one's own on GPUs: unlike numbers of samples, and checkpoints that CPUs go on from.

On the stand-in, whose kernels run as late as the program allows.
"""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl import fleet
from mpidl.backend import Ops
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.nn import Dense, Model, MSELoss
from mpidl.optim import Adam
from tests.support.strategies.devices import ROUTES, _devices

pytestmark = pytest.mark.mpi
__all__ = ["_devices"]  # a fixture for all tests
SAMPLES = (3, 0, 5, 2)  # of each rank


def make(ops: Ops) -> fleet.DistributedOptimizer:
    model = Model([Dense(40, activation="gelu"), Dense(4)], (6,), ops)
    return fleet.distributed_optimizer(Adam(model.parameters, ops), model)


def train(optimizer: fleet.DistributedOptimizer, steps: Sequence[int], rank: int) -> Any:
    """The parameters after some steps, on the host."""
    loss = MSELoss(optimizer.model.ops)
    for step in steps:
        rng, count = np.random.default_rng([step, rank]), SAMPLES[(rank + step) % len(SAMPLES)]
        x = rng.standard_normal((count, 6)).astype(np.float32)
        outputs, backward = optimizer.model.forward(x, train=True)
        result = loss(outputs, x[:, :4], optimizer.loss_divisor(count))
        backward(result.gradient, optimizer.on_gradients_ready)
        optimizer.step(0.01, loss=result.total, count=count)
    return np.array(optimizer.model.ops.to_host(optimizer.values()))


@pytest.mark.slow
@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("route", ["nccl", "host"])
@pytest.mark.parametrize("name", ["allreduce", "zero"])
def test_a_loop_on_gpus_is_that_on_cpus(
    context: Any, monkeypatch: pytest.MonkeyPatch, route: str, name: str
) -> None:
    from mpidl.backend.cupy_ops import CupyOps

    for variable, value in ROUTES[route].items():
        monkeypatch.setenv(variable, value)
    folder = Path(context.on_root(tempfile.mkdtemp, "making a folder", str))
    fleet.init(name)
    there, here = make(CupyOps(context.rank + 1)), make(NumpyOps())
    wanted = train(here, range(3), context.rank)
    np.testing.assert_allclose(train(there, range(3), context.rank), wanted, rtol=1e-3, atol=1e-5)
    there.save(folder)
    resumed = make(NumpyOps())
    assert resumed.resume(folder) is not None
    found, wanted = (train(one, range(3, 6), context.rank) for one in (resumed, there))
    np.testing.assert_allclose(found, wanted, rtol=1e-3, atol=1e-5)
    context.barrier()
    context.on_root(lambda: shutil.rmtree(folder), "cleaning up")
