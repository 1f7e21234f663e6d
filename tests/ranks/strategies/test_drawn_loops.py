"""Hand-written loops, drawn from a seed. `TEST_LOOPS=0:500` selects other seeds."""

import os
import random
from contextlib import nullcontext
from types import SimpleNamespace

import numpy as np
import pytest

import mpidl
from mpidl import fleet
from mpidl.collectives import all_reduce
from mpidl.comm import mpi
from mpidl.errors import ConfigError, NumericsError
from mpidl.nn import Activation, Dense, Dropout, Layer, LayerNorm, Model, MSELoss, Residual
from mpidl.optim import SGD, clip_by_global_norm
from mpidl.sync import STRATEGIES, AllReduce
from tests.ranks.gpus import fresh_gpus
from tests.support.raising import raises

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(1, 2, 3)]
SEEDS = range(*map(int, os.environ.get("TEST_LOOPS", "0:24").split(":")))
STEPS, BATCH, RATE, LIMIT = 40, 24, 0.05, 1.0
SERVERS = ("parameter_server", "one_sided_server")
EXACT = ("ring", "allreduce", "zero")  # "ring" is the loop of examples/minimal


class ShiftInPlace(Layer):
    kind = "shift"

    def output_shape(self, shape):
        return shape

    def forward(self, x, *, train):
        x -= 0.25
        return x, lambda dy: dy


BLOCKS = {
    "tanh": lambda: Activation("tanh"),
    "norm": LayerNorm,
    "residual": lambda: Residual(Dense(16, activation="tanh")),
    "custom": ShiftInPlace,
    "dropout": lambda: Dropout(0.1),
}


@pytest.fixture(autouse=True)
def _fresh_fleet(monkeypatch):
    monkeypatch.setattr("mpidl.fleet.ranks._context", None)


def draw(seed, size):
    rng = random.Random(seed)
    names = ["ring", "allreduce", "allreduce", *STRATEGIES]
    case = SimpleNamespace(seed=seed, strategy=names[seed % len(names)], options={})
    case.blocks = rng.sample(list(BLOCKS), rng.randint(0, 2))
    case.ranks = max(1, size - (rng.random() < 0.3))
    case.gpu = rng.random() < 0.2
    case.clipping = rng.choice(["none", "global", "local"])
    case.is_plain = rng.random() < 0.5
    case.has_idle_rank = case.strategy in EXACT and rng.random() < 0.3
    if case.ranks < {"robust": 3, **dict.fromkeys(SERVERS, 2)}.get(case.strategy, 1):
        case.strategy = "allreduce"
    if case.strategy == "allreduce":
        overlap = rng.choice(["off", "thread", "layers", "auto"])
        algorithm = rng.choice(["auto", "ring"])
        case.options = {"overlap": overlap, "algorithm": algorithm, "bucket_mib": 0.0002}
    if case.strategy == "zero":
        case.options = {"stage": rng.randint(1, 3)}
    return case


def build(blocks, ops):
    layers = [Dense(16, relu=True), *(BLOCKS[name]() for name in blocks), Dense(1)]
    model = Model(layers, (4,), ops)
    model.parameters.initialize(1)
    return model


def draw_batch(step):
    x = np.random.default_rng(step).normal(size=(BATCH, 4)).astype(np.float32)
    return x, x[:, :1] - x[:, 1:2]


def local_batch(case, step, comm):
    x, y = draw_batch(step)
    sharing = max(1, comm.size - case.has_idle_rank)
    order = np.argsort(y[:, 0]) if case.strategy in EXACT else np.arange(BATCH)
    rows = [*np.array_split(order, sharing), order[:0]][comm.rank]
    return x[rows], y[rows]


def measure(model):
    x, y = draw_batch(1000)
    return float(np.mean((model.ops.to_host(model.forward(x)[0]) - y) ** 2))


def train_alone(case):
    model = build(case.blocks, mpidl.create_ops("numpy"))
    for x, y in map(draw_batch, range(STEPS)):
        outputs, backward = model.forward(x, train=True)
        backward(2 * (outputs - y) / BATCH)
        gradients = model.parameters.gradients
        if case.clipping == "global":
            gradients *= min(1, LIMIT / np.linalg.norm(gradients))
        model.parameters.values -= RATE * gradients
    return model.parameters.values


def train_with_ring(case, model, comm):
    loss, optimizer = MSELoss(model.ops), SGD(model.parameters, model.ops, momentum=0)
    for step in range(STEPS):
        x, y = local_batch(case, step, comm)
        outputs, backward = model.forward(x, train=True)
        backward(loss(outputs, y, BATCH).gradient)
        if case.clipping == "local":
            clip_by_global_norm(model.parameters, model.ops, LIMIT)
        all_reduce(model.parameters.gradients, comm=comm, algorithm="ring")
        if case.clipping == "global":
            clip_by_global_norm(model.parameters, model.ops, LIMIT)
        optimizer.step(RATE)


def train_with_fleet(case, model, comm):
    fleet.init(case.strategy, comm=comm, **case.options)
    loss, sgd = MSELoss(model.ops), SGD(model.parameters, model.ops, momentum=0)
    clip_norm = LIMIT if case.clipping == "global" else 0

    def run(steps):
        for step in steps:
            x, y = local_batch(case, step, comm)
            outputs, backward = model.forward(x, train=True)
            result = loss(outputs, y, optimizer.loss_divisor(len(x)))
            backward(result.gradient, optimizer.on_gradients_ready)
            if case.clipping == "local":
                clip_by_global_norm(model.parameters, model.ops, LIMIT)
            optimizer.step(RATE, loss=result.total, count=len(x))

    with fleet.distributed_optimizer(sgd, model, clip_norm=clip_norm) as optimizer:
        if case.is_plain and case.strategy in (*SERVERS, "async_gossip"):
            with raises(ConfigError, match="iterate_steps"):
                run(range(1))
            case.is_plain = False
        run(range(STEPS) if case.is_plain else optimizer.iterate_steps(STEPS))
        if optimizer.strategy.has_identical_parameters(False):
            assert_identical(model.ops.to_host(optimizer.values()), comm)


def assert_identical(values, comm):
    assert len(set(comm.allgather(values.tobytes()))) == 1


@pytest.mark.core("0", "1", "2")
@pytest.mark.ci("8", "11", "12", "14", "15", "18", "20", "21", "22", "23")
@pytest.mark.slow
@pytest.mark.slow("3", "6", "7", "9", "10", on="ranks2")
@pytest.mark.ci(on="ranks2")
@pytest.mark.slow("7", "9", "10", on="ranks1")
@pytest.mark.ci(on="ranks1")
@pytest.mark.parametrize("seed", SEEDS)
def test_a_drawn_loop_learns(seed, context):
    case = draw(seed, context.size)
    takes_part = context.rank >= context.size - case.ranks
    comm = mpi.load().COMM_WORLD.Split(int(takes_part), context.rank)
    with fresh_gpus("devices=4") if case.gpu else nullcontext():
        if takes_part:
            check_loop(
                case, comm, mpidl.create_ops("cupy" if case.gpu else "numpy", context.rank + 1)
            )
        comm.Free()
    context.barrier()


def check_loop(case, comm, ops):
    model = build(case.blocks, ops)
    before = measure(model)
    train = train_with_ring if case.strategy == "ring" else train_with_fleet
    train(case, model, comm)
    values = ops.to_host(model.parameters.values)
    assert_identical(values, comm)
    assert measure(model) < before / 2, case
    if case.strategy in EXACT and case.clipping != "local" and "dropout" not in case.blocks:
        np.testing.assert_allclose(values, train_alone(case), atol=1e-4, err_msg=str(case))


@pytest.mark.ci(on="ranks2")
@pytest.mark.ci(on="ranks1")
def test_masks_differ_by_rank_and_update(context):
    model = Model([Dense(64), Dropout(0.5)], (4,), mpidl.create_ops("numpy"))
    model.parameters.initialize(0)
    optimizer, masks = SGD(model.parameters, model.ops), []
    for _ in range(3):
        masks.append((model.forward(np.ones((2, 4)), train=True)[0] != 0).tobytes())
        optimizer.step(0.0)
    assert len(set(context.comm.allreduce(masks))) == 3 * context.size


@pytest.mark.ci(on="ranks2")
@pytest.mark.ci(on="ranks1")
def test_backward_returns_the_finished_sum_without_fleet(context):
    model = build([], mpidl.create_ops("numpy"))
    strategy = AllReduce(model.parameters, context, AllReduce.Options(overlap="thread"))
    outputs, backward = model.forward(draw_batch(context.rank)[0], train=True)
    backward(np.ones_like(outputs), strategy.on_gradients_ready)
    assert model.parameters.gradient("dense2.bias")[0] == BATCH * context.size
    strategy.group.free()


@pytest.mark.slow
@pytest.mark.ranks(2, 3)
def test_replicas_that_differ_are_reported_and_never_mixed(context, tmp_path):
    fleet.init()
    model = Model([Dense(2048)], (2048,), mpidl.create_ops("numpy"))
    with fleet.distributed_optimizer(SGD(model.parameters, model.ops), model) as optimizer:
        weight = model.parameters.value("dense1.weight")
        weight[...] = context.rank
        folder = context.comm.bcast(tmp_path / "run")
        with raises(NumericsError, where="dense1.weight"):
            optimizer.save(folder)
        weight[...] = 5
        optimizer.resume(folder)
        assert not weight.any()
    with raises(ConfigError, match="closed"):
        optimizer.step(0.1, count=0)
