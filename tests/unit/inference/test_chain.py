"""The one C call of a loaded dense chain has the bits of the general path."""

import copy
import gc
import os
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from unittest.mock import patch

import numpy as np
import pytest

import mpidl
from mpidl import nn
from mpidl.errors import ShapeError
from mpidl.inference.chain import compiled
from mpidl.nn.storage import WholeStorage
from tests.support.inference.surrogates import KINDS, draw_surrogate
from tests.support.requirements import needs_c_kernels
from tests.support.training.outcome import in_temporary_folder  # noqa: F401

pytestmark = [
    needs_c_kernels,
    pytest.mark.skipif(not compiled._extension, reason="the C bindings were not built"),
]
SEEDS = int(os.environ.get("MPIDL_TEST_SURROGATES", "42"))


def general_path():
    return patch.object(compiled.CompiledChain, "run", return_value=None)


@contextmanager
def only_one_call(model):
    with patch.object(model.model.ops, "matmul", side_effect=AssertionError("the general path")):
        yield


def call_all(model, x, dy=0.3):
    results = [model(x), model.gradient(x, dy), model.jacobian(x)]
    return [each if isinstance(each, dict) else {None: each} for each in results]


def assert_same(actual, expected):
    for ours, theirs in zip(actual, expected, strict=True):
        assert list(ours) == list(theirs)
        for name in ours:
            np.testing.assert_array_equal(ours[name], theirs[name], strict=True)


def compare_paths(model, x, dy=0.3):
    with general_path():
        expected = call_all(model, x, dy)
    with only_one_call(model):
        assert_same(call_all(model, x, dy), expected)


@pytest.mark.core(*map(str, range(len(KINDS))))
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEEDS))
def test_drawn_models_keep_their_bits(seed, rng):
    surrogate = draw_surrogate(seed)
    for count, raw in ((1, surrogate.cast("f8")), (37, surrogate.cast("f4")), (201, surrogate.raw)):
        rows = rng.integers(0, 40, count)
        x = {name: np.asfortranarray(values[rows]) for name, values in raw.items()}
        compare_paths(surrogate.loaded, x, rng.normal(size=surrogate.loaded(x).shape))
    compare_paths(surrogate.loaded, surrogate.loaded._units.impute(x))


def load(inputs=None, threads=1, width=5):
    inner = nn.Sequential([nn.Dense(5, relu=True), nn.Affine(0.7, 0.1), nn.Clip(0.2, 1)])
    layers = [nn.Dense(width, activation="tanh"), inner, nn.Activation("silu"), nn.Dense(2)]
    model = nn.Model(layers, (3,), mpidl.backend.numpy_ops.NumpyOps(threads))
    model.parameters.initialize(0)
    model.parameters.values += 0.1
    scales = inputs or {"x": (0.1, 0.7)}, {"y": ([5, 0], [3, 1e-30])}
    path = mpidl.save_model("model.h5", model, mpidl.Normalization(model, *scales))
    return mpidl.load_model(path, model.ops)


def test_any_form_of_real_arguments_takes_the_one_call(rng):
    model = load()
    x = rng.normal(size=(8, 6))
    for given in (x[::-2, ::2], x[:, :3].tolist(), {"x": np.float32(x[:, :3]), "other": None}):
        for dy in (1, [0, 2], np.float32([[1, 3]])):
            compare_paths(model, given, dy)
    model = load({"a": (0.1, 0.7), "b": ([0.3, 0.1], [3, 7])})
    for a in (x[:, 0], np.float32(x[:, :1])):
        compare_paths(model, {"b": np.float32(x[:, 1:3]), "a": a})
    with pytest.raises(ShapeError):
        model({"a": x[1:, 0], "b": x[:, :2]})
    with pytest.raises(ShapeError):
        model.gradient({"a": x[:, 0], "b": x[:, :2]}, x[1:, :2])


def test_other_arguments_take_the_general_path(rng):
    model = load()
    x = rng.normal(size=(4, 3))
    gaps = np.ma.masked_greater(x, 1)
    for given in (x[:0], x.astype(">f8"), x.astype(int), gaps, gaps.filled(np.nan)):
        actual = call_all(model, given)
        with general_path():
            assert_same(actual, call_all(model, given))
    with pytest.warns(RuntimeWarning, match="overflow"):
        model(x * 1e300)
    model.gradient(x, accumulate=True)
    assert model.model.parameters.gradients.any()


def test_wide_layers_on_two_threads(rng):
    compare_paths(load(threads=2, width=300), rng.normal(size=(1700, 3)))


class Doubling(nn.Activation):
    def forward(self, x, *, train):
        return 2 * x, lambda dy: 2 * dy


def use_other_storage(network, assign):
    parameters = network.parameters
    parameters.use(WholeStorage(parameters.values / 2, parameters.message))


CHANGES = {
    "weights": lambda network, assign: network.parameters.initialize(1),
    "storage": use_other_storage,
    "activation": lambda network, assign: assign(network.layers[0], "activation", "gelu"),
    "bias": lambda network, assign: vars(network.layers[0]).update(bias=False),
    "nested": lambda network, assign: assign(network.layers[1].parts[1][1], "factor", 0.5),
    "parts": lambda network, assign: network.layers[1].parts.pop(),
    "list": lambda network, assign: network.layers.insert(1, network.layers.pop(2)),
    "new list": lambda network, assign: assign(network, "layers", network.layers[::3]),
    "class": lambda network, assign: assign(network.layers[2], "__class__", Doubling),
    "method": lambda network, assign: assign(
        network.layers[2], "forward", Doubling("relu").forward
    ),
    "class method": lambda network, assign: assign(nn.Activation, "forward", Doubling.forward),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_later_change_is_not_missed(change, rng, monkeypatch):
    model = load()
    x = rng.normal(size=(9, 3))
    before = model(x)
    CHANGES[change](model.model, monkeypatch.setattr)
    actual = call_all(model, x)
    assert not np.array_equal(model(x), before)
    with general_path():
        assert_same(actual, call_all(model, x))


def test_threads_and_copies(rng):
    model = load()
    twin = copy.deepcopy(model)
    batches = [rng.normal(size=(count, 3)) for count in range(1, 200, 9)]
    expected = [call_all(model, x) for x in batches]
    model.model.parameters.values[...] = 0
    network = weakref.ref(model.model)
    del model
    gc.collect()
    assert network() is None
    with ThreadPoolExecutor(4) as pool, only_one_call(twin):
        for pair in zip(pool.map(call_all, [twin] * len(batches), batches), expected, strict=True):
            assert_same(*pair)
