"""The single call for narrow dense networks has the bits of the layers, and PyTorch's numbers."""

import ctypes
from contextlib import contextmanager
from functools import partial
from typing import get_args

import numpy as np
import pytest

from mpidl import nn
from mpidl.backend import kernels
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.errors import BackendError, ShapeError
from mpidl.models.architectures import ActivationName
from mpidl.nn.fields import FieldBatch
from mpidl.nn.layers.skip_path import SkipArrays, SkipPath
from mpidl.train.step import dense_passes
from mpidl.train.step.passes import MicroBatchRunner
from tests.support.raising import raises

pytestmark = pytest.mark.skipif(not kernels.load_library(), reason="the C kernels were not built")
ACTIVATIONS = [*get_args(ActivationName), "clip", "separate relu", None]
LOSSES = ["mse", "cross_entropy", "mae", "huber", "bce", "relative_l2"]
ROWS = [1, 7, 64, 65, 200, 256, 257, 512, 700, 1100]


@contextmanager
def splitting_small_arrays():
    serial_work = ctypes.c_long.in_dll(kernels.load_library()[0], "mpidl_serial_work")
    before, serial_work.value = serial_work.value, 0
    try:
        yield
    finally:
        serial_work.value = before


def draw_layers(rng, activation, outputs):
    layers = [nn.Flatten()]
    for units in [*rng.choice([1, 5, 16, 24, 33, 64, 260], rng.integers(4)), outputs]:
        bias = bool(rng.random() < 0.8)
        if activation in ("clip", "separate relu"):
            layers += [nn.Dense(int(units), bias=bias), nn.ReLU()]
            if activation == "clip":
                layers[-1] = nn.Clip(-0.5, 1.0)
        else:
            layers.append(nn.Dense(int(units), activation=activation, bias=bias))
    return layers if rng.random() < 0.2 else [*layers, nn.Dense(outputs)]


def draw_loss(rng, name, ops, outputs):
    options = {}
    if name != "relative_l2" and rng.random() < 0.4:
        key = "class_weights" if name == "cross_entropy" else "weights"
        options[key] = tuple(rng.uniform(0.5, 2, outputs).tolist())
    options |= {"cross_entropy": {"label_smoothing": 0.1}, "huber": {"delta": 0.7}}.get(name, {})
    loss = nn.LOSSES[name](ops, **options)
    if getattr(loss, "leaves_out", False) and rng.random() < 0.4:
        loss.present = 0.7
    loss.gradient_scale = rng.choice([1.0, 8.0]).item()
    return loss


def draw_wrapper(rng, model, inputs, outputs):
    kind = rng.integers(3)
    arrays = SkipArrays(rng.normal(size=outputs).astype("f4"), rng.normal(size=inputs * outputs))
    if kind == 2:
        earlier, visible = rng.integers(2, size=(2, inputs)).astype("f4")
        scale, gain = (rng.uniform(0.5, 2, size).astype("f4") for size in (inputs, outputs))
        latest, origin = (rng.integers(inputs, size=size) for size in (inputs, outputs))
        arrays = SkipArrays(*arrays[:2], latest, earlier, scale, visible, origin, gain)
    return SkipPath(model, arrays) if kind else model


def draw_batch(rng, model, loss, rows):
    dtype, (outputs,) = model.parameters.dtype, model.output_shape
    x = rng.normal(size=(rows, *model.input_shape)).astype(dtype)
    if loss.targets == "classes":
        return x, rng.integers(-1, outputs, rows)
    targets = rng.random((rows, outputs)).astype(dtype)
    if loss.present:
        targets[rng.random(targets.shape) < 0.3] = np.nan
    return x, targets


def run(runner, x, targets):
    parameters = runner.model.parameters
    for name in parameters.slots:
        parameters.gradient(name)[...] = np.nan
    ranges = []
    result = runner.run(x, targets, len(x) + 3, lambda *bounds: ranges.append(bounds))
    assert min(ranges)[0] == 0 and np.isfinite(parameters.gradients).all()
    return result.total, result.correct, result.present, parameters.gradients.copy()


def forbid_layers(monkeypatch, runner):
    for name in "_eager", "_repeat":
        monkeypatch.setattr(runner, name, None)


@pytest.mark.core(*map(str, range(33)))
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(400))
def test_tiles_have_the_bits_of_the_layers(seed, monkeypatch):
    monkeypatch.setattr(dense_passes, "MAX_BYTES", 1 << 30)
    monkeypatch.setattr(dense_passes, "MAX_LAYER_BYTES", 1 << 30)
    monkeypatch.setattr(dense_passes, "_is_mostly_thin", lambda layers: False)
    rng = np.random.default_rng(seed)
    ops = NumpyOps(threads=int(rng.choice([1, 2, 3, 4, 5])))
    shape, outputs = [(3,), (2, 9), (8,), (270,)][rng.integers(4)], int(rng.choice([1, 3, 17, 40]))
    layers = draw_layers(rng, ACTIVATIONS[seed % len(ACTIVATIONS)], outputs)
    model = nn.Model(layers, shape, ops, dtype=rng.choice(["f4", "f8"]))
    model.parameters.initialize(seed)
    loss = draw_loss(rng, LOSSES[seed % len(LOSSES)], ops, outputs)
    through = draw_wrapper(rng, model, int(np.prod(shape)), outputs)
    tiled, eager = (
        MicroBatchRunner(model, loss, graphs=on, through=through) for on in (True, False)
    )
    run(tiled, *draw_batch(rng, model, loss, 2))
    forbid_layers(monkeypatch, tiled)
    for rows in rng.choice(ROWS, 3):
        batch = draw_batch(rng, model, loss, rows)
        expected = run(eager, *batch)
        with splitting_small_arrays():
            np.testing.assert_equal(run(tiled, *batch), expected)
        for name in model.parameters.slots:
            model.parameters.value(name)[...] += rng.normal(0, 0.02)


def start(layers, shape=(6,), loss=nn.MSELoss, threads=1, **options):
    """Return a runner after its first pass, which the layers take."""
    model = nn.Model(layers, shape, NumpyOps(threads), **options)
    runner = MicroBatchRunner(model, loss(model.ops), graphs=True)
    runner.run(*draw_batch(np.random.default_rng(0), model, runner.loss, 2), 2, None)
    return runner


@pytest.mark.ci
def test_a_converted_module_has_the_gradients_of_pytorch(rng, monkeypatch):
    torch = pytest.importorskip("torch")
    from mpidl.adapter.convert.model import convert_with_weights

    parts = torch.nn
    module = parts.Sequential(
        *(parts.Linear(6, 20), parts.SiLU(), parts.Linear(20, 9, bias=False), parts.LeakyReLU(0.2)),
        *(parts.Linear(9, 9), parts.ReLU(), parts.Dropout(0.0), parts.Linear(9, 3)),
    )
    model = convert_with_weights(module, (6,), NumpyOps(), None)
    runner = MicroBatchRunner(model, nn.MSELoss(model.ops), graphs=True)
    x, targets = draw_batch(rng, model, runner.loss, 300)
    runner.run(x, targets, 300, None)
    forbid_layers(monkeypatch, runner)
    model.parameters.gradients[...] = 0
    total = runner.run(x, targets, 300, None).total
    expected = parts.functional.mse_loss(module(torch.tensor(x)), torch.tensor(targets))
    expected.backward()
    assert total / 300 == pytest.approx(expected.item(), rel=1e-5)
    for name, tensor in zip(model.parameters.slots, module.parameters(), strict=True):
        np.testing.assert_allclose(model.parameters.gradient(name).T, tensor.grad, atol=1e-6)


class Doubled(nn.Dense):
    def forward(self, x, *, train):
        return super().forward(2 * x, train=train)


class CustomLoss(nn.MSELoss):
    pass


OTHERS = {
    "dropout": lambda: start([nn.Dense(4), nn.Dropout(0.5), nn.Dense(2)]),
    "subclass": lambda: start([Doubled(2)]),
    "norm": lambda: start([nn.Dense(4), nn.LayerNorm()]),
    "residual": lambda: start([nn.Residual(nn.Dense(6))]),
    "affine": lambda: start([nn.Dense(4), nn.Affine(2.0)]),
    "first activation": lambda: start([nn.ReLU(), nn.Dense(2)]),
    "two activations": lambda: start([nn.Dense(2, activation="tanh"), nn.ReLU()]),
    "sequence": lambda: start([nn.Dense(2), nn.Flatten()], (3, 6)),
    "frozen": lambda: start([nn.Dense(4), nn.Dense(2)], frozen=["dense1"]),
    "bfloat16": lambda: start([nn.Dense(2)], compute_dtype="bfloat16"),
    "custom loss": lambda: start([nn.Dense(2)], loss=CustomLoss),
    "pos_weight": lambda: start([nn.Dense(1)], loss=partial(nn.BCEWithLogitsLoss, pos_weight=(2,))),
    "thin": lambda: start([nn.Dense(3)], (200,)),
    "wide": lambda: start([nn.Dense(160), nn.Dense(160)]),
}


@pytest.mark.parametrize("name", OTHERS)
def test_other_models_keep_their_layers(name):
    assert OTHERS[name]().dense is None


def test_threads_need_enough_rows_for_a_wider_network():
    assert start([nn.Dense(160), nn.Dense(160)], threads=3).dense.min_rows == 384


def test_other_batches_go_through_the_layers(rng):
    runner = start([nn.Dense(4, relu=True), nn.Dense(3)], loss=nn.CrossEntropy)
    x, labels = draw_batch(rng, runner.model, runner.loss, 5)
    expected = run(runner, x, labels)
    for batch in (np.asfortranarray(x), labels), (x.astype("f8"), labels), (x, labels.astype("i4")):
        np.testing.assert_equal(run(runner, *batch), expected)
    total, *_, gradients = run(runner, x[:0], labels[:0])
    assert runner.dense and total == 0 and not gradients.any()
    with raises(ShapeError):
        runner.run(x, labels[1:], 5, None)
    with raises(ShapeError):
        runner.run(x.reshape(5, 2, 3), labels, 5, None)
    with raises(BackendError, match="label 3"):
        runner.run(x, np.full(5, 3), 5, None)


@pytest.mark.parametrize("activation", ["relu", "silu"])
def test_an_input_that_is_not_finite_reaches_the_loss(rng, activation):
    runner = start([nn.Dense(4, activation=activation), nn.Dense(3)])
    x, targets = draw_batch(rng, runner.model, runner.loss, 300)
    x[299, 0] = np.nan
    assert runner.dense and np.isnan(runner.run(x, targets, 300, None).total)


def test_a_batch_of_fields_goes_through_the_layers(ops):
    model = nn.Model([nn.Dense(1)], (3,), ops)
    model.parameters.assign("dense1.weight", 1)
    runner = MicroBatchRunner(model, nn.MSELoss(ops), graphs=ops.records)
    a, b, targets = (ops.xp.ones((2, size), "f4") for size in (1, 2, 1))
    batch = FieldBatch({"a": a, "b": b})
    assert [runner.run(batch, targets, 2, None).total for _ in range(3)] == [8] * 3
