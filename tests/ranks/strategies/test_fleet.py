"""The fleet-style API: a loop of one's own with every strategy."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from mpidl import fleet
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.errors import ConfigError
from mpidl.models import build_layers
from mpidl.nn import BatchNorm, CrossEntropy, Dense, Dropout, Model
from mpidl.optim import LAMB, SGD, Adam
from mpidl.sync import STRATEGIES
from tests.support.raising import raises
from tests.support.strategies.fleet_choices import CHOICES

pytestmark = pytest.mark.mpi


def small_model(seed: int = 0) -> Model:
    model = Model(build_layers("mlp", (6,), 3, {"hidden": (16,)}), (6,), NumpyOps())
    model.parameters.initialize(seed)
    return model


@pytest.mark.core("async_gossip-options13-Adam")
@pytest.mark.slow
@pytest.mark.ranks(1, 3, 4)
@pytest.mark.parametrize("optimizer_of", [Adam, LAMB])
@pytest.mark.parametrize(("name", "options"), CHOICES)
def test_a_loop_of_ones_own(
    context: Any, name: str, options: dict[str, Any], optimizer_of: Any
) -> None:
    fleet.init(name, **options)
    model = small_model(context.rank)  # rank 0's count
    kind = STRATEGIES[name]
    if not kind.training_ranks(kind.Options(**options), context.size):
        pytest.skip("needs more ranks than servers")
    optimizer = fleet.distributed_optimizer(optimizer_of(model.parameters, model.ops), model)
    loss, rng = CrossEntropy(model.ops), np.random.default_rng(context.rank)
    assert fleet.is_worker() != fleet.is_server() and fleet.worker_num() in (
        context.size,
        context.size - 1,
    )
    for _ in optimizer.iterate_steps(60):
        x = rng.standard_normal((16, 6)).astype(np.float32)
        logits, backward = model.forward(x, train=True)
        result = loss(logits, x[:, :3].argmax(axis=1), optimizer.loss_divisor(len(x)))
        backward(result.gradient, optimizer.on_gradients_ready)
        optimizer.step(0.05, loss=result.total, count=len(x))
    optimizer.synchronize()
    whole = np.array(optimizer.values())
    for other in context.allgather_object(whole, np.ndarray):
        np.testing.assert_allclose(other, whole, rtol=1e-5, atol=1e-6)
    x = np.random.default_rng(99).standard_normal((200, 6)).astype(np.float32)
    hits = float((model.forward(x)[0].argmax(axis=1) == x[:, :3].argmax(axis=1)).mean())
    assert hits > 0.8, (name, options, hits)
    sent = sum(context.allgather_object(int(optimizer.report()["sent_bytes"]), int))
    assert (sent > 0) == (context.size > 1 and name != "hogwild")  # which shares memory


@pytest.mark.slow
@pytest.mark.ranks(1)
@pytest.mark.parametrize("name", [name for name in STRATEGIES if "server" in name])
def test_a_parameter_server_without_a_worker_is_rejected(context, name):
    fleet.init(name)
    model = small_model()
    with raises(ConfigError, "worker", setting="sync.servers"):
        fleet.DistributedOptimizer(Adam(model.parameters, model.ops), model)


def test_wrong_options_are_refused_on_all_ranks(context: Any) -> None:
    with pytest.raises(ConfigError, match=r"'ring'(?s:.*)allreduce"):
        fleet.init("ring")
    with pytest.raises(ConfigError, match=r"steps.* 0\b"):
        fleet.init("local_sgd", steps=0)
    with pytest.raises(ConfigError, match=r"works with sync\.strategy"):
        fleet.init("gossip", compression="int8")
    with pytest.raises(ConfigError, match="setps"):
        fleet.init(fleet.DistributedStrategy("local_sgd", {"steps": 4}), setps=2)
    fleet.init()


def test_options_replace_those_of_a_strategy_object(context: Any) -> None:
    fleet.init(fleet.DistributedStrategy("local_sgd", {"steps": 4, "start_epoch": 1}), steps=2)
    model = small_model()
    optimizer = fleet.distributed_optimizer(SGD(model.parameters, model.ops), model)
    options: Any = optimizer.strategy.options
    assert (options.steps, options.start_epoch) == (2, 1)


@pytest.mark.parametrize(("name", "ranks"), [("allreduce", None), ("local_sgd", 1)])
def test_losses_of_layers_have_the_weight_of_a_sample(
    context: Any, name: str, ranks: int | None
) -> None:
    """As in `mpidl train`: the balance of experts was too strong by the size of the batch."""
    fleet.init(name)
    model = small_model()
    optimizer = fleet.distributed_optimizer(SGD(model.parameters, model.ops), model)
    assert optimizer.loss_divisor(16) == 16 * (ranks or context.size)
    assert model.runtime.sample_weight == 1 / optimizer.loss_divisor(16)


@pytest.mark.parametrize(("name", "options"), CHOICES)
def test_all_ranks_begin_with_the_model_of_rank_0(
    context: Any, name: str, options: dict[str, Any]
) -> None:
    fleet.init(name, **options)
    model = Model([Dense(4), BatchNorm(synchronized=False), Dense(3)], (6,), NumpyOps())
    model.parameters.values[...] = model.parameters.state[...] = context.rank + 1
    optimizer = fleet.distributed_optimizer(SGD(model.parameters, model.ops), model)
    assert (optimizer.values() == 1).all() and (model.parameters.state == 1).all()


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("allreduce", {"overlap": "off"}),
        ("allreduce", {"overlap": "layers", "bucket_mib": 0.0001}),
        ("zero", {}),
        ("local_sgd", {"steps": 1}),
    ],
)
def test_gradients_of_several_passes_add_up(
    context: Any, name: str, options: dict[str, Any]
) -> None:
    rng = np.random.default_rng(context.rank)
    x, y = rng.standard_normal((16, 6)).astype(np.float32), rng.integers(0, 3, 16)
    found = []
    for passes in (1, 2):
        fleet.init(name, **options)
        model = small_model()
        optimizer = fleet.DistributedOptimizer(
            SGD(model.parameters, model.ops), model, micro_batches=passes * context.size
        )
        loss = CrossEntropy(model.ops)
        for inputs, targets in zip(np.split(x, passes), np.split(y, passes), strict=True):
            outputs, backward = model.forward(inputs, train=True)
            result = loss(outputs, targets, optimizer.loss_divisor(len(x)))
            backward(result.gradient, optimizer.on_gradients_ready)
        optimizer.step(1.0, count=len(x))
        found.append(np.array(optimizer.values()))
    np.testing.assert_allclose(found[1], found[0], rtol=1e-5, atol=1e-6)


def test_each_pass_drops_other_activations(context: Any) -> None:
    fleet.init()
    model = Model([Dense(64), Dropout(0.5)], (6,), NumpyOps())
    model.parameters.initialize(0)
    plain = SGD(model.parameters, model.ops)
    optimizer = fleet.DistributedOptimizer(plain, model, micro_batches=2 * context.size)
    dropped = []
    for _ in range(2):
        for _ in range(2):
            outputs, backward = model.forward(np.ones((1, 6), np.float32), train=True)
            dropped.append((outputs == 0).tobytes())
            backward(outputs, optimizer.on_gradients_ready)
        optimizer.step(0.0, count=2)
    everywhere = [own for rank in context.allgather_object(dropped, list[bytes]) for own in rank]
    assert len(set(everywhere)) == 4 * context.size


def test_backward_passes_are_counted(context: Any) -> None:
    fleet.init()
    model = small_model()
    plain = SGD(model.parameters, model.ops)
    optimizer = fleet.DistributedOptimizer(plain, model, micro_batches=2 * context.size)
    optimizer.on_gradients_ready(0, model.parameters.length)
    with pytest.raises(ConfigError, match=r"2 backward passes.* 1\b"):
        optimizer.step(0.1, count=1)
    optimizer.on_gradients_ready(0, model.parameters.length)
    with pytest.raises(ConfigError, match=r"2 backward passes.* 3\b"):
        optimizer.on_gradients_ready(0, model.parameters.length)
    optimizer = fleet.DistributedOptimizer(plain, model, micro_batches=3 * context.size)
    for _ in range(3):
        optimizer.on_gradients_ready(0, model.parameters.length)
    optimizer.step(0.1, count=1)


COUNTS = [(8, 8, 8, 8), (15, 1, 4, 2), (0, 16, 3, 0), (0, 0, 0, 0)]  # samples of each rank


@pytest.mark.slow
@pytest.mark.ranks(2, 3, 4)
@pytest.mark.parametrize("passes", [1, 2])
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("allreduce", {}),
        ("allreduce", {"overlap": "layers", "bucket_mib": 0.0001}),
        ("robust", {"aggregate": "mean", "screen": 0}),
        ("zero", {"stage": 1}),
        ("zero", {"stage": 2}),
        ("zero", {"stage": 3}),
        ("local_sgd", {"steps": 1}),
        ("local_sgd", {"steps": 1, "start_epoch": 9}),
    ],
)
def test_ranks_are_weighed_by_their_samples(
    context: Any, name: str, options: dict[str, Any], passes: int
) -> None:
    """The step is that of one rank with all samples, also where some have none."""
    fleet.init(name, **options)
    for counts in COUNTS:
        own = counts[: context.size]
        rng = np.random.default_rng(1)
        x, y = rng.standard_normal((sum(own), 6)).astype(np.float32), rng.integers(0, 3, sum(own))
        model, alone = small_model(), small_model()
        optimizer = fleet.DistributedOptimizer(
            SGD(model.parameters, model.ops), model, micro_batches=passes * context.size
        )
        loss, start = CrossEntropy(model.ops), sum(own[: context.rank])
        mine = slice(start, start + own[context.rank])
        runs = own[context.rank] or options.get("stage") == 3  # else the rank only takes the step
        total = 0.0
        for inputs, targets in zip(
            np.array_split(x[mine], passes), np.array_split(y[mine], passes), strict=True
        ):
            if runs:
                outputs, backward = model.forward(inputs, train=True)
                result = loss(outputs, targets, optimizer.loss_divisor(own[context.rank]))
                total += result.total
                backward(result.gradient, optimizer.on_gradients_ready)
        sums = optimizer.step(0.5, loss=total, count=own[context.rank])
        if x.size:
            outputs, backward = alone.forward(x, train=True)
            result = loss(outputs, y, len(x))
            backward(result.gradient)
            SGD(alone.parameters, alone.ops).step(0.5)
            assert sums.loss / sums.count == pytest.approx(result.total / len(x), rel=1e-5)
        optimizer.synchronize()
        found = np.array(optimizer.values())
        np.testing.assert_allclose(found, alone.parameters.values, rtol=1e-4, atol=1e-6)


def test_a_model_that_nobody_has_initialized_learns(context: Any) -> None:
    fleet.init()
    made, wanted = (
        Model(build_layers("mlp", (6,), 3, {"hidden": (16,)}), (6,), NumpyOps()) for _ in range(2)
    )
    wanted.parameters.initialize(5)
    fleet.DistributedOptimizer(SGD(made.parameters, made.ops), made, seed=5)
    np.testing.assert_array_equal(made.parameters.values, wanted.parameters.values)
    zeros = small_model()  # somebody may want them
    zeros.parameters.values[...] = 0
    fleet.distributed_optimizer(SGD(zeros.parameters, zeros.ops), zeros)
    assert not zeros.parameters.values.any()


def test_moments_without_their_steps_are_rejected(context: Any) -> None:
    """Somebody has filled the state of the optimizer by hand."""
    fleet.init()
    for filled, count in (0.0, 0), (0.1, 0), (0.1, 50):
        model = small_model()
        optimizer = fleet.distributed_optimizer(Adam(model.parameters, model.ops), model)
        optimizer.state["first"][...] = filled
        optimizer.optimizer.count = count
        _, backward = model.forward(np.ones((2, 6), np.float32), train=True)
        backward(np.ones((2, 3), np.float32), optimizer.on_gradients_ready)
        if filled and not count:
            with pytest.raises(ConfigError, match="step count of 0"):
                optimizer.step(0.1, count=2)
            optimizer.optimizer.count = 1
        optimizer.step(0.1, count=2)
