"""Loops written for 0.1.0 give what those of now give, with every strategy."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from mpidl import fleet, sync
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.models import build_layers
from mpidl.nn import CrossEntropy, Model
from mpidl.optim import SGD

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.filterwarnings("ignore:.*outdated since mpidl:DeprecationWarning"),
]
STEPS = 6
Make = Callable[[Any, Any], Any]
# As 0.1.0 made them, and as they are made now
STRATEGIES: dict[str, tuple[Make, Make]] = {
    "allreduce": (
        lambda flat, context: sync.AllReduce(flat, context, overlap="layers", bucket_bytes=4096),
        lambda flat, context: sync.AllReduce(
            flat, context, sync.AllReduce.Options(overlap="layers", bucket_mib=1 / 256)
        ),
    ),
    "zero": (
        lambda flat, context: sync.Zero(flat, context, stage=2),
        lambda flat, context: sync.Zero(flat, context, sync.Zero.Options(stage=2)),
    ),
    "local_sgd": (
        lambda flat, context: sync.LocalSGD(flat, context, steps=3, slow_momentum=0.5),
        lambda flat, context: sync.LocalSGD(
            flat, context, sync.LocalSGD.Options(steps=3, slow_momentum=0.5)
        ),
    ),
    "gossip": (
        lambda flat, context: sync.Gossip(flat, context, sync.Graph("ring", context.size)),
        lambda flat, context: sync.Gossip(flat, context, sync.Gossip.Options(graph="ring")),
    ),
}


def train(context: Any, make: Make, step: Callable[..., None]) -> Any:
    """The parameters after some steps, each rank with samples of its own."""
    model = Model(build_layers("mlp", (6,), 3, {"hidden": (8,)}), (6,), NumpyOps())
    model.parameters.initialize(0)
    strategy = make(model.parameters, context)
    optimizer = SGD(strategy.shard, model.ops)
    strategy.optimizer = optimizer
    strategy.start()
    rng = np.random.default_rng(context.rank)
    for _ in range(STEPS):
        x, y = rng.standard_normal((4, 6)).astype(np.float32), rng.integers(0, 3, 4)
        outputs, backward = model.forward(x, train=True)
        count = 4 if strategy.averages_locally else 4 * context.size
        result = CrossEntropy(model.ops)(outputs, y, count)
        backward(result.gradient, strategy.on_gradients_ready)
        step(strategy, sync.StepScalars(loss=result.total, count=4), lambda: optimizer.step(0.1))
    strategy.synchronize()
    return np.array(strategy.values())


def step_formerly(strategy: Any, own: Any, apply: Callable[[], None]) -> None:
    """Scalars lay behind the gradients before the exchange."""
    strategy.note(own)
    if isinstance(strategy, sync.AllReduce):
        strategy.finish()
        apply()
    else:
        strategy.step(own=own, apply=apply)


@pytest.mark.parametrize("name", STRATEGIES)
def test_strategies_give_the_same_bits(context: Any, name: str) -> None:
    former, present = STRATEGIES[name]
    now = train(context, present, lambda strategy, *more: strategy.step(*more))
    np.testing.assert_array_equal(train(context, former, step_formerly), now)


def test_a_loop_of_fleet_gives_the_same_bits(context: Any) -> None:
    def run(former: bool) -> Any:
        fleet.init("local_sgd", steps=2)
        model: Any = Model(build_layers("mlp", (6,), 3, {}), (6,), NumpyOps())
        model.parameters.initialize(0)
        adam = SGD(model.parameters, model.ops)
        if former:
            fleet.distributed_model(model)
        optimizer: Any = fleet.distributed_optimizer(adam, *([] if former else [model]))
        names = ("claims", "count_of", "ready", "settle")
        now = ("iterate_steps", "loss_divisor", "on_gradients_ready", "synchronize")
        steps, divisor, ready, settle = (
            getattr(optimizer, name) for name in (names if former else now)
        )
        rng = np.random.default_rng(context.rank)
        for _ in steps(STEPS):
            x, y = rng.standard_normal((4, 6)).astype(np.float32), rng.integers(0, 3, 4)
            outputs, backward = model.forward(x, train=True)
            backward(CrossEntropy(model.ops)(outputs, y, divisor(4)).gradient, ready)
            optimizer.step(0.1, **({} if former else {"count": 4}))
        settle()
        return np.array(optimizer.values())

    np.testing.assert_array_equal(run(True), run(False))


@pytest.mark.ranks(2, 3)
def test_workers_of_a_server_claim_and_push(context: Any) -> None:
    parameters = Model(build_layers("mlp", (6,), 3, {}), (6,), NumpyOps()).parameters
    parameters.initialize(0)
    strategy: Any = sync.ParameterServer(parameters, context, staleness=0)  # type: ignore[call-arg]
    strategy.optimizer = SGD(strategy.part, parameters.ops, momentum=0.0)
    strategy.begin()
    before = np.array(strategy.values())
    strategy.open_epoch(3 * strategy.workers)
    if strategy.serves:
        strategy.serve()
    while not strategy.serves and strategy.claim() is not None:
        parameters.gradients[...] = 1
        strategy.push(0.1, lambda lr: None)
    strategy.close_epoch()
    strategy.settle()
    np.testing.assert_allclose(np.array(strategy.values()), before - 0.3, atol=1e-5)
