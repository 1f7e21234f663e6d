"""The README's loop trains as a fleet loop does, or an error names the layer that needs ranks."""

import copy

import numpy as np
import pytest
from mpi4py import MPI

import mpidl
from mpidl import collectives, fleet, nn, optim
from mpidl.base.log import logger
from mpidl.errors import ConfigError, DataError
from tests.support.models.drawn_layers import BLOCKS, draw_batches, draw_model
from tests.support.raising import raises

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(3)]
LR = 0.01


@pytest.fixture
def warnings(context, monkeypatch):
    texts = []
    monkeypatch.setattr(logger, "share_warning", None)
    monkeypatch.setattr(logger, "warning", texts.append)
    monkeypatch.setattr("mpidl.fleet.ranks._context", None)
    fleet.init(comm=context)
    return texts


@pytest.fixture
def file(context, tmp_path):
    return context.bcast_object(str(tmp_path / "model.h5"), str)


def train_plainly(seed, model, loss, job):
    sgd = optim.SGD(model.parameters, model.ops)
    for x, y, count in draw_batches(seed, model, loss, job.rank, job.size):
        outputs, backward = model.forward(x, train=True)
        backward(loss(outputs, y, count).gradient)
        collectives.all_reduce(model.parameters.gradients, comm=job, algorithm="ring")
        sgd.step(LR)
    return model.ops.to_host(model.parameters.values)


def train_with_fleet(seed, model, loss, job):
    with fleet.distributed_optimizer(optim.SGD(model.parameters, model.ops), model) as optimizer:
        for x, y, _ in draw_batches(seed, model, loss, job.rank, job.size):
            outputs, backward = model.forward(x, train=True)
            result = loss(outputs, y, optimizer.loss_divisor(len(x)))
            backward(result.gradient, optimizer.on_gradients_ready)
            optimizer.step(LR, count=len(x))
    return model.ops.to_host(model.parameters.values)


def is_close(first, second):
    return np.allclose(first, second, rtol=1e-8, atol=1e-9)


def check_seeds(seeds, ops, job, warnings):
    for seed in seeds:
        warnings.clear()
        expected = train_with_fleet(seed, *draw_model(seed, ops), job)
        model, loss = draw_model(seed, ops, comm=job if seed % 2 else job.comm)
        assert is_close(train_plainly(seed, model, loss, job), expected), (seed, model)
        assert not warnings, seed
        if job.size > 1 and (model.needs_collective or "mixture_of_experts" in repr(model)):
            with raises(ConfigError, match="no communicator"):
                train_plainly(seed, *draw_model(seed, ops), job)
        else:
            assert is_close(train_plainly(seed, *draw_model(seed, ops), job), expected), seed


@pytest.mark.ranks(1, 3)
def test_drawn_models_train_as_with_fleet(context, warnings):
    check_seeds(range(len(BLOCKS)), mpidl.create_ops("numpy"), context, warnings)


@pytest.mark.ci
@pytest.mark.ranks(2)
def test_drawn_models_on_a_gpu(fresh_context, warnings, gpu_ops):
    check_seeds([0, 3], gpu_ops, fresh_context, warnings)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.ranks(1, 2, 3)
def test_many_drawn_models(context, warnings):
    check_seeds(range(200), mpidl.create_ops("numpy"), context, warnings)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.ranks(2)
def test_many_drawn_models_on_a_gpu(fresh_context, warnings, gpu_ops):
    check_seeds(range(200), gpu_ops, fresh_context, warnings)


def build(*middle, **options):
    layers = [nn.Dense(32), *middle, nn.Dense(32), nn.Reshape(4, 4, 2)]
    model = nn.Model(layers, (8,), mpidl.create_ops("numpy"), dtype=np.float64, **options)
    model.parameters.initialize(0)
    return model, nn.MSELoss(model.ops)


def test_batch_norm_equals_one_rank_in_each_loop_and_in_a_copy(context, warnings):
    alone = build(nn.BatchNorm(), comm=MPI.COMM_SELF)
    model, loss = build(nn.BatchNorm(), comm=context)
    for train in (train_with_fleet, train_plainly):  # `close` returns the model to its ranks
        expected = train_plainly(0, *alone, context.alone())
        assert is_close(train_plainly(0, copy.deepcopy(model), loss, context), expected)
        assert is_close(train(0, model, loss, context), expected)
        assert is_close(model.parameters.state, alone[0].parameters.state)
    assert not warnings


@pytest.mark.parametrize("has_callback", [False, True])
def test_batch_norm_weighs_the_ranks_only_if_their_counts_differ(context, warnings, has_callback):
    x = np.random.default_rng(0).normal(size=(21, 8))

    def train(cuts, states_count):
        local = np.split(x, cuts)[context.rank]
        model, loss = build(nn.BatchNorm())
        with fleet.distributed_optimizer(optim.SGD(model.parameters, model.ops), model) as loop:
            for _ in range(3):
                y, backward = model.forward(local, train=True)
                divisor = loop.loss_divisor(len(local)) if states_count else len(x)
                gradient = loss(y, np.ones_like(y), divisor).gradient
                backward(gradient, loop.on_gradients_ready if has_callback else None)
                loop.step(LR, count=len(local))
        return model.parameters.values

    expected = train([7, 14], states_count=False)
    assert np.array_equal(train([7, 14], states_count=True), expected)
    assert np.array_equal(train([7, 14], states_count=context.is_root), expected)
    assert is_close(train([0 if has_callback else 2, 5], states_count=True), expected)


def test_a_copy_divides_its_auxiliary_loss_too(context):
    experts = nn.Reshape(4, 8), nn.MixtureOfExperts(3, 8, balance=1.0), nn.Flatten()
    model, loss = build(*experts, comm=context)
    copied = train_plainly(0, copy.deepcopy(model), loss, context)
    assert is_close(copied, train_plainly(0, model, loss, context))


def test_a_group_has_its_node_before_its_first_collective(context):
    comm = context.select(0).comm
    assert collectives.get_group(comm).node_comm.Get_size() == context.local_size
    comm.Free()


def test_dropout_follows_the_rank_in_the_communicator(context):
    model, _ = build(nn.Dropout(0.5), comm=MPI.COMM_SELF)
    outputs, _ = model.forward(np.ones((1, 8)), train=True)
    assert len(set(context.allgather_object(outputs.tobytes(), bytes))) == 1


def test_saving_averages_local_statistics_and_compares_the_replicas(context, warnings, file):
    model, _ = build(nn.BatchNorm(synchronized=False), comm=context, frozen=["dense1"])
    model.parameters.assign("batch_norm1.running_mean", context.rank)
    mpidl.save_model(file, model, comm=context)
    saved = mpidl.load_model(file).model.parameters.value("batch_norm1.running_mean")
    assert (saved == 1).all() and not warnings
    model.parameters.assign("dense1.bias", context.rank // 2)
    before = mpidl.load_model(file).model.parameters.values.copy()
    with raises(ConfigError, match="rank 2 in dense1.bias\n"):
        mpidl.save_model(file, model, comm=context)
    assert (mpidl.load_model(file).model.parameters.values == before).all()


def test_prediction_is_split_among_the_ranks(context, fresh_context, file, ops, monkeypatch):
    model = mpidl.load_model(mpidl.save_model(file, build()[0], comm=context), ops)
    compute = model._compute_from_fields
    counts = []

    def count_rows(arrays):
        counts.append(len(arrays["x"]))
        return compute(arrays)

    monkeypatch.setattr(model, "_compute_from_fields", count_rows)
    for count in (0, 1, 2, 6, 11):
        x = np.random.default_rng(count).normal(size=(count, 8))
        y = model.predict(ops.to_device(x), comm=fresh_context)
        assert counts[-1] <= -(-count // 3) and isinstance(y, ops.xp.ndarray)
        np.testing.assert_allclose(ops.to_host(y), model(x), atol=1e-12, strict=True)
    assert is_close(model({"x": x}, by_name=True, comm=MPI.COMM_WORLD)["y"], model(x))
    with raises(DataError, match="rank 1 in the input"):
        model.predict(x + (context.rank == 1), comm=context)
    with raises(DataError):
        model.predict({"z" if context.rank else "x": x}, comm=context)
    model.model.parameters.assign("dense1.bias", context.rank)
    with raises(DataError, match="dense1"):
        model.predict(x, comm=context)
