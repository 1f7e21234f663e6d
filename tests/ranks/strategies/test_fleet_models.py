"""The hand-built model of a fleet loop: its files, and gradients through several solver steps."""

from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl import fleet, nn
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.errors import CheckpointError
from mpidl.optim import SGD
from tests.support.raising import raises

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(3), pytest.mark.ci]
X = np.random.default_rng(0).normal(size=(2, 6, 1))  # so the third rank has no sample


@pytest.fixture
def folder(context, tmp_path):
    yield Path(context.bcast_object(str(tmp_path), str))
    context.barrier()  # once rank 0 has ended, pytest may remove its folder


def build(last=None, dtype="float64", **options):
    layers = [nn.Conv1D(4, **options), nn.Dense(1, activation="tanh"), last or nn.Identity()]
    model = nn.Model(layers, (6, 1), NumpyOps(), dtype=dtype, input_gradient=True)
    model.parameters.initialize(0)
    return model


def distribute(model, mean=1e5):
    scaling = mpidl.Normalization(model, "u", {"p": (mean, 1e3)})
    return fleet.distributed_optimizer(
        SGD(model.parameters, model.ops), model, normalization=scaling
    )


@pytest.mark.parametrize(("strategy", "options"), [("allreduce", {}), ("zero", {"stage": 3})])
def test_each_rank_loads_the_model(context, folder, strategy, options):
    fleet.init(strategy, **options)
    model = build(pad_mode="circular")
    with distribute(model) as optimizer:
        optimizer.save(folder / "run")
    x = X[context.rank :: context.size]
    expected = model.forward(x)[0].copy()
    together = mpidl.save_model(folder / "together.h5", model, comm=context.comm)
    for path in (together, mpidl.save_model(folder / "each.h5", model)):
        np.testing.assert_array_equal(mpidl.load_model(path)(x), expected)
    for load in (mpidl.load_model, mpidl.load):
        np.testing.assert_array_equal(load(folder / "run").predict(x), expected * 1e3 + 1e5)


@pytest.mark.parametrize(
    ("options", "mean", "term"),
    [
        ({"pad": 1}, 1e5, ""),
        ({"pad_mode": "reflect"}, 1e5, "pad_mode of conv1d1"),
        ({"last": nn.ReLU()}, 1e5, "ReLU"),
        ({"dtype": "float32"}, 1e5, "dtype"),
        ({}, 2e5, "another mean"),
    ],
)
def test_resume_names_the_first_difference(context, folder, capsys, options, mean, term):
    fleet.init()
    with distribute(build()) as optimizer:
        optimizer.save(folder / "model.h5")
    with distribute(build(**options), mean) as optimizer:
        optimizer.resume(folder / "model.h5")
    if context.is_root:
        log = capsys.readouterr().err
        assert term in log and ("another model" in log) == bool(term)


def test_an_input_that_is_no_longer_scaled_changes_the_normalization(folder, monkeypatch):
    def start():
        model = build()
        scaling = mpidl.Normalization(model, {"u": (300.0, 1e-11)}, "p")
        optimizer = SGD(model.parameters, model.ops)
        return fleet.distributed_optimizer(optimizer, model, normalization=scaling)

    fleet.init()
    with monkeypatch.context() as patch:  # as up to 0.14.0
        patch.setattr("mpidl.task.rounding.MEAN_TOLERANCE", 0.0)
        with start() as optimizer:
            optimizer.save(folder / "run")
    with start() as optimizer:
        with raises(CheckpointError, match="'u' has another std"):
            optimizer.resume(folder / "run")
        optimizer.resume(folder / "run", accept_changes=True)


@pytest.mark.slow
def test_a_layer_without_a_description_is_saved_and_resumed(folder):
    class Observed(nn.Identity):
        def __init__(self, callback):
            super().__init__()

    fleet.init()
    with distribute(build(Observed(print))) as optimizer:
        path = optimizer.save(folder / "model.h5", 7)
        assert optimizer.resume(path).step == 7
    with raises(CheckpointError, match="Observed"):
        mpidl.load_model(path)


def unroll(model, x, divisor, ready=None):
    middle, first = model.forward(x, train=True)
    end, second = model.forward(middle, train=True)
    first(second(end / max(divisor, 1)), ready, accumulate=True)


@pytest.mark.parametrize(
    ("strategy", "options"),
    [("allreduce", {}), ("allreduce", {"overlap": "thread"}), ("zero", {"stage": 1})],
)
def test_accumulated_gradients_equal_those_of_one_rank(context, strategy, options):
    fleet.init(strategy, **options)
    model, alone = build(), build()
    reference = SGD(alone.parameters, alone.ops)
    x = X[context.rank :: context.size]
    with distribute(model) as optimizer:
        for _ in range(3):
            unroll(model, x, optimizer.loss_divisor(len(x)), optimizer.on_gradients_ready)
            optimizer.step(0.1, count=len(x))
            unroll(alone, X, len(X))
            reference.step(0.1)
    np.testing.assert_allclose(model.parameters.values, alone.parameters.values, atol=1e-12)
