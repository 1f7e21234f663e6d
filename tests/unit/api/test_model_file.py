"""`save_model` and `load_model`, and the commands on their files."""

import copy
import runpy
import shutil
from dataclasses import dataclass
from pathlib import Path

import h5py
import numpy as np
import pytest
from msgspec.structs import replace

import mpidl
from mpidl import Normalization, load_model, nn, save_model
from mpidl import checkpoint as ckpt
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.cli.main import main
from mpidl.comm.context import single_rank
from mpidl.data import ShardWriter
from mpidl.errors import CheckpointError, ConfigError, DataError, ShapeError
from tests.support.models.derivatives import assert_gradient
from tests.support.models.layers import LAYERS
from tests.support.raising import raises

pytestmark = pytest.mark.ci

BLOCKS = [
    *LAYERS.values(),
    (lambda: nn.Conv2D(2, 5, pad_mode=("circular", "reflect")), (5, 4, 2)),
    (lambda: nn.Conv3D(2, stride=2, pad_mode=("zeros", "circular", "zeros")), (3, 4, 3, 1)),
]


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))


def build(layers, shape, ops=None, **options):
    model = nn.Model(layers, shape, ops or NumpyOps(), **options)
    model.parameters.initialize(1)
    return model


def make_block(index):
    make, shape = BLOCKS[index % len(BLOCKS)]
    block = make()
    return [block] if isinstance(block, nn.Layer) else list(block), shape


def draw_model(seed, dtype, ops=None):
    """Return a model of block number `seed` and a random block, its normalization, and inputs."""
    rng = np.random.default_rng(seed)
    first, shape = make_block(seed)
    second, inner = make_block(rng.integers(len(BLOCKS)))
    bridge = [nn.Flatten(), nn.Dense(np.prod(inner), activation="tanh"), nn.Reshape(*inner)]
    model = build([*first, *bridge, nn.Sequential(second)], shape, ops, dtype=dtype)
    scales = [rng.uniform(1, 3, (2, size[-1])) for size in (shape, model.output_shape)]
    scaling = Normalization(model, {"u": scales[0]}, {"v": scales[1]})
    x = rng.normal(2, 2, (3, *shape)).astype(dtype)
    model.forward(scaling.inputs(x), train=True)  # changes the running statistics
    outputs = model.ops.to_host(model.forward((x - scales[0][0]) / scales[0][1])[0])
    return model, scaling, x, outputs * scales[1][1] + scales[1][0]


def check_round_trip(seed, dtype, ops=None):
    model, scaling, x, expected = draw_model(seed, dtype, ops)
    loaded = load_model(save_model("model.h5", model, scaling), model.ops)
    original = model.ops.to_host(scaling.restore(model.forward(scaling.inputs(x))[0]))
    np.testing.assert_array_equal(loaded(x), original, strict=True)
    np.testing.assert_allclose(original, expected, atol=1000 * np.finfo(dtype).eps)
    assert original.dtype == dtype and loaded(x[:0]).shape == (0, *original.shape[1:])
    assert loaded.gradient(x[:0]).shape == x[:0].shape
    if dtype == "float64":
        assert_gradient(loaded, loaded.gradient, {"u": x}, np.random.default_rng(seed))
        assert not model.ops.to_host(loaded.model.parameters.gradients).any()
    return loaded, x, original


def write_data(inputs, labels, axes=None):
    with ShardWriter("data", labels=list(labels)) as writer:
        writer.describe(axes=axes)
        writer.append(**inputs, **labels)


def check_commands(inputs, expected, output="value"):
    runtime = pytest.importorskip("onnxruntime")
    assert main(["predict", "model.h5", "data", "--out", "out.h5"]) == 0
    with h5py.File("out.h5") as file:
        tolerance = 1000 * np.finfo(expected.dtype).eps
        np.testing.assert_allclose(file[output][:], expected, tolerance, tolerance, strict=True)
    assert main(["evaluate", "model.h5", "data"]) == 0
    assert main(["export", "model.h5", "model.onnx"]) == 0
    (exported,) = runtime.InferenceSession("model.onnx").run([output], inputs)
    np.testing.assert_allclose(exported, expected, rtol=0, atol=1e-3, strict=True)


@pytest.mark.parametrize("seed", range(len(BLOCKS)))
def test_a_loaded_network_equals_the_original(seed):
    check_round_trip(seed, "float64")


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("seed", range(len(BLOCKS)))
def test_the_commands_agree_with_a_network(seed, dtype):
    _, x, y = check_round_trip(seed, dtype)
    write_data({"u": x}, {"v": y})
    check_commands({"u": x}, y)


def test_arrays_stay_on_their_device(ops):
    loaded, x, y = check_round_trip(len(BLOCKS) - 2, "float64", ops)
    on_host = load_model("model.h5", "numpy")
    results = loaded(ops.to_device(x)), loaded.gradient(ops.to_device(x), ops.to_device(y))
    for result, expected in zip(results, (on_host(x), on_host.gradient(x, y)), strict=True):
        assert isinstance(result, ops.xp.ndarray)
        np.testing.assert_allclose(ops.to_host(result), expected, atol=1e-9)


def make_branches():
    branches = {"a": [nn.Conv1D(2), nn.Flatten()], "b": [nn.Dense(2)]}
    return [nn.PerField({"a": (4, 1), "b": (3,)}, branches), nn.Dense(2)]


# The layers, their input shape, and the shapes of the inputs and of the labels
FIELDS = {
    "scalar": (lambda: [nn.Dense(1)], (1,), [()], [()]),
    "columns": (lambda: [nn.Dense(3)], (3,), [(), (2,)], [(2,), ()]),
    "line": (lambda: [nn.Conv1D(1)], (6, 1), [(6,)], [(6,)]),
    "planes": (lambda: [nn.Conv2D(2)], (4, 5, 3), [(4, 5), (4, 5, 2)], [(4, 5), (4, 5)]),
    "volume": (lambda: [nn.Conv3D(1)], (3, 4, 5, 1), [(3, 4, 5)], [(3, 4, 5)]),
    "flattened": (lambda: [nn.Dense(6)], (24,), [(3, 4, 2)], [(2, 3)]),
    "branches": (make_branches, (7,), [(4,), (3,)], [(2,)]),
}


@pytest.mark.parametrize("case", FIELDS)
def test_the_fields_of_a_dataset(case, rng):
    make, shape, *sides = FIELDS[case]
    x, y = (
        {name: rng.normal(mean, 3, (9, *size)) for name, size in zip(names, sizes, strict=False)}
        for names, sizes, mean in zip(("ab", "cd"), sides, (1e6, -1e6), strict=True)
    )
    write_data(x, y)
    model = build(make(), shape, dtype="float64")
    scaling = Normalization.from_dataset(model, "data")
    for values in (scaling.inputs(x), scaling.targets(y)):
        np.testing.assert_allclose([values.mean(), values.std()], [0, 1], atol=1e-3)
    assert scaling.targets({name: values[:0] for name, values in y.items()}).size == 0
    loaded = load_model(save_model("model.h5", model, scaling))
    assert_gradient(loaded, loaded.gradient, x, rng, step=0.1)
    check_commands(x, scaling.restore(model.forward(scaling.inputs(x))[0]))


def test_a_classifier_with_a_tied_and_frozen_embedding(rng):
    table = nn.Embedding(7, 4, positions=True)
    layers = [table, nn.BatchNorm(), nn.Pick(-1), nn.Dense(7, tied=table)]
    model = build(layers, (5,), frozen=["batch_norm1"])
    x = rng.integers(0, 7, (6, 5))
    loaded = load_model(save_model("model.h5", model, loss=nn.CrossEntropy(model.ops)))
    np.testing.assert_array_equal(loaded.model.forward(x)[0], model.forward(x)[0])
    write_data({"x": x}, {"y": x[:, 0]})
    check_commands({"x": x}, loaded(x), "probability")


@pytest.mark.core
def test_another_grid_and_the_jacobian(rng):
    model = build([nn.Conv1D(2, pad_mode="circular", bias=False)], (4, 2))
    loaded = load_model(save_model("model.h5", model))
    x = rng.normal(size=(3, 4, 2))
    np.testing.assert_allclose(loaded(np.tile(x, (2, 1))), np.tile(loaded(x), (2, 1)), atol=1e-6)
    linear = np.einsum("nabcd,ncd->nab", loaded.jacobian(x), x)
    np.testing.assert_allclose(linear, loaded(x), atol=1e-5)
    for _ in range(2):
        loaded.gradient(x, 0.5, accumulate=True)
    model.forward(x)[1](np.ones(x.shape, np.float32))
    np.testing.assert_allclose(loaded.model.parameters.gradients, model.parameters.gradients)


class Projection(nn.Layer):
    kind = "projection"

    def __init__(self, width, /, *, function=None):
        super().__init__()
        self._matrix = np.random.default_rng().normal(size=(3, width)).astype(np.float32)
        self.gain = 1.0

    def output_shape(self, shape):
        return self._matrix.shape[1:]

    def forward(self, x, *, train):
        return self.gain * x @ self._matrix, lambda dy: self.gain * dy @ self._matrix.T


class Block(nn.Sequential):
    def __init__(self, last):
        super().__init__([Projection(4, function=print), last])


class Wide(nn.Dense):
    pass


@dataclass(eq=False)
class Scaled(nn.Affine):
    size: float

    def __post_init__(self):
        super().__init__(self.size)


def test_custom_and_edited_layers(rng):
    layers = [copy.deepcopy(Projection(3)), Block(Wide(2, relu=True)), Scaled(2.0), nn.Affine()]
    model = build(layers, (3,))
    layers[0].gain = 3.0
    layers[-1].shift = np.float32(5)
    loaded = load_model(save_model("model.h5", model), layers=[Projection, Block, Wide, Scaled])
    x = rng.normal(size=(4, 3))
    np.testing.assert_array_equal(loaded(x), model.forward(x)[0])
    with raises(ConfigError, match="projection1"):
        save_model("model.h5", build([Projection(2, function=print)], (3,)))


@pytest.mark.slow
def test_a_converted_module(rng):
    layers = pytest.importorskip("torch").nn
    module = layers.Sequential(layers.Linear(3, 4), layers.LeakyReLU(), layers.Linear(4, 2))
    model = nn.from_torch(module.append(layers.Tanh()), (3,), NumpyOps())
    x = rng.normal(size=(4, 3))
    np.testing.assert_array_equal(load_model(save_model("m.h5", model))(x), model.forward(x)[0])


SCRIPT = """
import mpidl
from mpidl import nn

class Triple(nn.Affine):
    def __init__(self, shift):
        super().__init__(3.0, shift)

print("training")
mpidl.save_model("model.h5", nn.Model([Triple(1)], (1,), mpidl.create_ops("numpy")))
"""


def edit_first_layer(**changes):
    saved = ckpt.read_checkpoint(ckpt.find(Path("model.h5")))
    first, *others = saved.meta.network.layers
    network = replace(saved.meta.network, layers=(replace(first, **changes), *others))
    ckpt.save_file(saved.path, replace(saved.meta, network=network), saved.buffers, single_rank())


def test_the_code_of_a_layer_needs_consent(tmp_path, monkeypatch, capsys):
    (tmp_path / "script.py").write_text(SCRIPT)
    runpy.run_path(str(tmp_path / "script.py"), run_name="__main__")
    assert load_model("model.h5")([[2]]) == 7
    assert capsys.readouterr().out == "training\n"
    shutil.rmtree("config")
    with raises(ConfigError, match="MPIDL_CODE"):
        load_model("model.h5")
    monkeypatch.setenv("MPIDL_CODE", "code")
    assert mpidl.load("model.h5").predict([[2]]) == 7
    pytest.importorskip("onnx")
    assert main(["export", "model.h5", "model.onnx"]) and "Triple" in capsys.readouterr().err
    edit_first_layer(code=("script.py:Triple", ""))
    with raises(ConfigError, match="checksum"):
        load_model("model.h5")


@pytest.mark.core
@pytest.mark.parametrize(
    "changes",
    [
        {"class_name": "from_torch"},
        {"arguments": {"units": 3}},
        {"arguments": {"units": 2, "other": 1}},
        {"arguments": {"units": {"layer": 0}}},
        {"attributes": {"forward": 1}},
    ],
)
def test_an_invalid_description(changes):
    save_model("model.h5", build([nn.Dense(2)], (3,)))
    edit_first_layer(**changes)
    with raises(CheckpointError):
        load_model("model.h5")


@pytest.mark.core
def test_invalid_arguments():
    model = build([nn.Dense(2)], (3,))
    with raises(ConfigError, column="x"):
        Normalization(model, {"x": (0, [1, 0, 1])})
    with raises(ShapeError, column="x"):
        Normalization(model, {"x": ([0, 0], 1)})
    scaling = Normalization(model, {"a": (0, 1), "b": ([0, 0], 1)})
    loaded = load_model(save_model("model.h5", model, scaling))
    with raises(DataError, column="b"):
        loaded(np.ones((1, 3)))
    with raises(ShapeError, column="b"):
        loaded({"a": np.ones(2), "b": np.ones((1, 2))})
    with raises(CheckpointError, match="load_model"):
        mpidl.load("model.h5").fit(np.ones((9, 3)), np.ones((9, 2)))


def test_fields_with_their_channels_first(rng):
    x = {"u": rng.normal(5, [[[1]], [[100]]], (6, 2, 4, 5))}
    write_data(x, {"v": x["u"]}, axes=dict.fromkeys("uv", ("variable", "y", "x")))
    model = build([nn.Conv2D(2)], (4, 5, 2), dtype="float64")
    scaling = Normalization.from_dataset(model, "data")
    np.testing.assert_allclose(scaling.inputs(x).std(axis=(0, 1, 2)), 1, rtol=1e-4)
    np.testing.assert_allclose(scaling.restore(scaling.targets(x["u"])), x["u"])
    loaded = load_model(save_model("model.h5", model, scaling))
    assert_gradient(loaded, loaded.gradient, x, rng)
    check_commands(x, loaded(x))
