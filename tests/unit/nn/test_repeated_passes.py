"""Packed weights, replayed passes and inference on CPUs give the bits of an ordinary pass."""

import tracemalloc

import numpy as np
import pytest

from mpidl import nn
from mpidl.backend import host_memory
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.errors import BackendError
from mpidl.models import build_layers
from mpidl.nn.layers.containers import as_layer
from mpidl.nn.layers.embedding import ClassToken, PositionalEmbedding
from mpidl.nn.layers.reshape import Pick
from mpidl.nn.model import constant_weights
from mpidl.train.step.passes import MicroBatchRunner
from tests.support.models.layers import LAYERS

pytestmark = pytest.mark.ci


def resnet():
    def conv_norm(channels, kernel, stride=1, relu=False, bias=False):
        return [nn.Conv2D(channels, kernel, stride=stride, bias=bias), nn.BatchNorm(relu=relu)]

    body = [*conv_norm(32, 1, relu=True), *conv_norm(32, 3), nn.Activation("silu")]
    body += [*conv_norm(270, 3, 2, relu=True), *conv_norm(70, 1)]
    block = nn.Residual(body, conv_norm(70, 1, 2), relu=True)
    return [*conv_norm(20, 1, bias=True), block, nn.GlobalAvgPool(), nn.Dense(5)], (20, 20, 3)


def vit():
    stem = [nn.Conv2D(96, 2, stride=2, pad=0), nn.Reshape(64, 96), ClassToken()]
    attention = nn.Residual([nn.LayerNorm(), nn.SelfAttention(3)])
    mlp = nn.Residual([nn.Dense(300, activation="gelu"), nn.Dense(96), nn.Dropout(0.1)])
    return [*stem, PositionalEmbedding(), attention, mlp, Pick(), nn.Dense(5)], (16, 16, 3)


def gpt():
    options = {"width": 96, "depth": 2, "heads": 2, "tied": True, "context": 70}
    return build_layers("gpt", (64,), 5, options), (64,)


def recurrent():
    return [nn.LSTM(352), nn.GRU(20, sequences=False), nn.Dense(5)], (4, 7)


def encoder():
    repeats = np.eye(2)[np.zeros(64, int)]
    table = [nn.Constant((2, 96)), nn.AlongAxis(0, repeats)]
    graph = nn.LayerGraph([nn.Node(table), nn.Node((), (0, 1), "add")])
    mirror = nn.AlongAxis(0, np.eye(64)[[2, 1, *range(64)]])
    head = [nn.Permute(1, 0), nn.GlobalAvgPool(), nn.Dense(5)]
    return [nn.Embedding(5, 96, padding=0), graph, mirror, *head], (64,)


def build(make, threads=1):
    model = nn.Model(*make(), NumpyOps(threads))
    model.parameters.initialize(0)
    return model


def draw(model, rng):
    shape = 3, *model.input_shape
    return rng.integers(0, 5, shape) if model.takes_ids else rng.standard_normal(shape, np.float32)


def perturb(rng, *models):
    for name in ("values", "state"):
        noise = 0.01 * rng.random(getattr(models[0].parameters, name).shape)
        for model in models:
            getattr(model.parameters, name)[...] += noise


def run(model, x, train):
    y, backward = model.forward(x, train=train)
    outputs = y.copy()
    backward(np.cos(outputs))
    return np.concatenate([outputs.ravel(), model.parameters.gradients])


@pytest.mark.core("1-200000-vit")
@pytest.mark.parametrize("make", [resnet, vit, gpt, recurrent])
@pytest.mark.parametrize(("threads", "room"), [(1, 200_000), (3, host_memory.PACKED_BYTES)])
def test_packed_weights_are_exact_and_never_stale(make, threads, room, rng, monkeypatch):
    monkeypatch.setattr(host_memory, "PACKED_BYTES", room)
    model = build(make, threads)
    plain = build(make)
    x = draw(model, rng)
    for _ in range(2):
        with constant_weights(model):
            for part in (x, x[:1], x):
                np.testing.assert_array_equal(run(model, part, True), run(plain, part, True))
        perturb(rng, model, plain)
        np.testing.assert_array_equal(model.forward(x)[0], plain.forward(x)[0])


@pytest.mark.core
def test_weights_are_kept_unless_a_custom_layer_might_change_them():
    class Custom(nn.Dense):
        pass

    x = np.ones((2, 8), np.float32)
    for kind in (nn.Dense, Custom):
        model = build(lambda kind=kind: ([kind(4)], (8,)))
        with constant_weights(model):
            model.forward(x)
        model.parameters.values[...] = 0  # shows whether the kernel reads them again
        with constant_weights(model, unchanged=True):
            assert model.forward(x)[0].any() == (kind is nn.Dense and model.ops.has_c_kernels)


@pytest.mark.core("recurrent")
@pytest.mark.parametrize("make", [resnet, vit, gpt, recurrent])
def test_inference_equals_separate_layers_and_has_a_backward_pass(make, rng):
    model = build(make, 2)
    plain = build(make)
    plain.ops.folds_norms = False
    for _ in range(2):
        perturb(rng, model, plain)
        x = draw(model, rng)
        np.testing.assert_array_equal(run(model, x, False), run(plain, x, False))
    first = model.layers[0].name
    np.testing.assert_array_equal(*(each.forward(x, until=first)[0] for each in (model, plain)))


def test_the_memory_of_inference_does_not_grow_with_depth():
    model = build(lambda: ([nn.Residual([nn.Dense(16), nn.ReLU()]) for _ in range(20)], (16,)))
    x = np.ones((8192, 16), np.float32)
    tracemalloc.start()
    try:
        model.forward(x)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert (peak < 6 * x.nbytes) == model.ops.folds_norms


@pytest.mark.parametrize("make", [vit, gpt, encoder, recurrent])
def test_sequence_models_are_replayed_exactly(make, rng):
    model = build(make)
    plain = build(make)
    replayed = MicroBatchRunner(model, nn.CrossEntropy(model.ops), graphs=True)
    eager = MicroBatchRunner(plain, nn.CrossEntropy(plain.ops))
    x = draw(model, rng)
    y = np.zeros((len(x), *model.output_shape[:-1]), np.int64)
    for step in range(4):
        model.runtime.step = plain.runtime.step = step
        x[...] = draw(model, rng)
        y[...] = rng.integers(0, 5, y.shape)
        assert replayed.run(x, y, 3, None).total == eager.run(x, y, 3, None).total
        np.testing.assert_array_equal(model.parameters.gradients, plain.parameters.gradients)
        model.forward(x)
        perturb(rng, model, plain)
    assert replayed._recorded
    if model.takes_ids:
        x[0, 0] = 5
        with pytest.raises(BackendError, match="range"):
            replayed.run(x, y, 3, None)


@pytest.mark.slow
@pytest.mark.parametrize("use_c", [True, False], ids=["C", "NumPy"])
def test_every_layer_works_in_pooled_memory_and_in_replays(use_c, rng, monkeypatch):
    monkeypatch.setattr(host_memory, "POOLED_BYTES", 1)
    monkeypatch.setattr("mpidl.backend.ops.TRANSIENT_ELEMENTS", 1)
    for name, (make, shape) in LAYERS.items():
        # The first layer has parameters, so that input gradients are compared too.
        model, plain = (
            nn.Model([PositionalEmbedding(), as_layer(make())], shape, NumpyOps(use_c=use_c))
            for _ in range(2)
        )
        plain.ops.folds_norms = False
        model.runtime.key = plain.runtime.key = 0, 0, 0
        passes = [MicroBatchRunner(m, nn.MSELoss(m.ops), graphs=m is model) for m in (model, plain)]
        x = draw(model, rng)
        y = np.ones((len(x), *model.output_shape), np.float32)
        for _ in range(3):
            x[...] = draw(model, rng)
            assert len({each.run(x, y, 3, None).total for each in passes}) == 1, name
            assert np.array_equal(model.parameters.gradients, plain.parameters.gradients), name
            perturb(rng, model, plain)
        assert np.array_equal(model.forward(x)[0], plain.forward(x)[0]), name
