"""`from_torch` converts operations by their formula, and rejects what Python code decides."""

import gc
import math
import random
import tracemalloc

import numpy as np
import pytest

from mpidl.adapter.verify.compare import relative_error
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.errors import CheckpointError, ConfigError
from mpidl.models.weights import load_weights, save_tensors, save_weights
from mpidl.nn import Model, from_torch, to_torch
from tests.support.raising import raises

torch = pytest.importorskip("torch")
from mpidl.adapter.convert.check import check_agreement  # noqa: E402
from mpidl.adapter.convert.conversion import Conversion  # noqa: E402
from mpidl.adapter.convert.factory import OwnCounterpart  # noqa: E402

nn, F = torch.nn, torch.nn.functional
ROOT = math.sqrt(2 / math.pi)


class Apply(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function

    def forward(self, x):
        return self.function(x)


FUNCTIONS = {
    "relu6": (nn.ReLU6(), ["clip"]),
    "F.relu6": (F.relu6, ["clip"]),
    "hardtanh": (nn.Hardtanh(0, 20), ["clip"]),
    "distant clamp": (lambda x: x.clamp(max=1e4), ["clip"]),
    "two clamps": (lambda x: x.relu().clamp(max=500), ["relu", "clip"]),
    "clamp at zero": (lambda x: x.clamp(min=0), ["relu"]),
    "silu": (lambda x: x * torch.sigmoid(x), ["silu"]),
    "silu by exp": (lambda x: x / (1 + torch.exp(-x)), ["silu"]),
    "clamped silu": (lambda x: F.silu(x).clamp(max=900), ["silu", "clip"]),
    "tanh": (lambda x: 2 * torch.sigmoid(2 * x) - 1, ["tanh"]),
    "gelu": (lambda x: x * 0.5 * (1 + torch.erf(x / math.sqrt(2))), ["gelu"]),
    "gelu factored": (
        lambda x: 0.5 * x * (1 + torch.tanh(ROOT * x * (1 + 0.044715 * x * x))),
        ["gelu_tanh"],
    ),
    "hard swish": (lambda x: x * F.relu6(x + 3) / 6, ["hard_swish"]),
    "hard sigmoid": (lambda x: (x / 6 + 0.5).clamp(0, 1), ["hard_sigmoid"]),
    "affine": (lambda x: 1 - (x + 2) / 4, ["affine"]),
}


@pytest.mark.ci("relu6", "silu by exp", "hard swish")
@pytest.mark.slow
@pytest.mark.parametrize("name", FUNCTIONS)
def test_functions_are_recognized_by_their_formula(name):
    function, kinds = FUNCTIONS[name]
    model = from_torch(Apply(function), (4,), NumpyOps())
    assert [getattr(layer, "function", layer.kind) for layer in model.layers] == kinds
    x = np.array([[-3e4, -70, -2, -0.1], [0.3, 7, 800, 3e4]], np.float32)
    np.testing.assert_allclose(model.forward(x)[0], function(torch.tensor(x)), 1e-5, 1e-6)


class Dynamic(nn.Module):
    """Applies a function of the module and the hidden values."""

    def __init__(self, function):
        super().__init__()
        self.inner, self.function = nn.Linear(4, 4), function
        self.passes, self.generator = [], np.random.default_rng(0)

    def forward(self, x):
        return self.function(self, self.inner(x))


class ClipGradient(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return x * 1

    @staticmethod
    def backward(ctx, slope):
        return slope.clamp(-1e3, 1e3)


CALLS = []
LINE = r"identity\.py:\d+"


def clamp_view(module, x):
    x[:, 0].clamp_(max=1e4)
    return x


DYNAMIC = {
    "attribute": (lambda module, x: module.passes.append(1) or x, "'passes'"),
    "global": (lambda module, x: CALLS.append(1) or x, "'CALLS'"),
    "random": (lambda module, x: -x if random.random() < 1e-9 else x, "random"),
    "numpy": (lambda module, x: -x if np.random.rand() < 1e-9 else x, "numpy"),  # noqa: NPY002
    "generator": (lambda module, x: -x if module.generator.random() < 0 else x, "'generator'"),
    "values": (lambda module, x: -x if x.max() > 1e9 else x, LINE),
    "len": (lambda module, x: -x if len(x) == 64 else x, LINE),
    "shape": (lambda module, x: -x if x.shape[0] * 4 > 4096 else x, LINE),
    "mode": (lambda module, x: x if module.training else x.clamp(max=1e4), LINE),
    "autograd function": (lambda module, x: ClipGradient.apply(x), LINE),
    "view": (clamp_view, "view"),
    "batch mean": (lambda module, x: x / x.size(0), "differs"),
}


@pytest.mark.ci("attribute", "numpy", "values", "len", "mode")
@pytest.mark.slow
@pytest.mark.parametrize("name", DYNAMIC)
def test_python_decisions_are_rejected_without_a_trace(name):
    function, cause = DYNAMIC[name]
    module, states = Dynamic(function), (random.getstate(), torch.get_rng_state())
    with raises(ConfigError, match=cause):
        from_torch(module, (4,), NumpyOps())
    assert module.passes == [] and module.training and module.inner.weight.dtype == torch.float32
    assert module.generator.random() == np.random.default_rng(0).random()
    assert random.getstate() == states[0] and torch.equal(torch.get_rng_state(), states[1])


def validate(module, x):
    assert x.size(0) < 4096
    if len(x) > 8192:
        raise ValueError
    return F.rms_norm(x, (4,), module.scale) if x.shape[0] > 0 else x


@pytest.mark.slow
def test_assertions_and_real_samples_are_accepted():
    module = Dynamic(validate)
    module.scale = nn.Parameter(torch.ones(4))
    from_torch(module, (4,), NumpyOps(), samples=torch.arange(40.0).reshape(10, 4))
    with raises(ConfigError, match="shapes"):
        from_torch(module, (4,), NumpyOps(), samples=np.zeros((10, 5)))
    assert Conversion(Dynamic(DYNAMIC["attribute"][0]), (4,), check=False).make().layers


def with_noise():
    module = nn.Linear(4, 4)
    module.register_buffer("noise", torch.rand(4))
    return module


@pytest.mark.ci
def test_a_run_does_not_convert_what_its_checkpoints_would_lose():
    with raises(ConfigError, match="'noise'"):
        OwnCounterpart(with_noise, (4,), "Net")
    with raises(ConfigError, match="float64"):
        OwnCounterpart(lambda: nn.Linear(4, 4).double(), (4,), "Net")


class Tied(nn.Module):
    """Calls its third layer "dense1", which is also mpidl's name for its first dense layer."""

    def __init__(self):
        super().__init__()
        self.table, self.dense0, self.dense1 = nn.Embedding(5, 4), nn.Linear(4, 4), nn.Linear(4, 4)
        self.head = nn.Linear(4, 5, bias=False)
        self.head.weight = self.table.weight
        self.register_buffer("shift", torch.arange(5.0))

    def forward(self, x):
        return self.head(self.dense1(self.dense0(self.table(x)))) + self.shift


@pytest.fixture(scope="module")
def counterpart():
    return OwnCounterpart(Tied, (3,), "Tied")


@pytest.mark.ci
def test_frozen_patterns_use_the_names_of_the_module(counterpart):
    def frozen(*patterns):
        model = Model(counterpart.make_layers(), (3,), NumpyOps(), frozen=patterns)
        return set(model.parameters.whole.frozen)

    assert frozen("dense1") == frozen("dense2") == {"dense2.weight", "dense2.bias"}
    assert frozen("head") == frozen("table.weight") == {"embedding1.weight"}
    with raises(ConfigError, match="table", setting="model.frozen"):
        frozen("tabel")


def test_weights_load_under_both_kinds_of_names(counterpart, tmp_path):
    model, other = (Model(counterpart.make_layers(), (3,), NumpyOps()) for _ in range(2))
    module, path = Tied(), tmp_path / "w.safetensors"
    state = {name: tensor.numpy() for name, tensor in module.state_dict().items()}
    save_tensors({k: v for k, v in state.items() if k != "table.weight"}, path, {})
    load_weights(model, path)
    torch.testing.assert_close(to_torch(model, Tied()), dict(module.state_dict()))
    save_weights(model, path)
    load_weights(other, path)
    np.testing.assert_array_equal(other.parameters.values, model.parameters.values)
    for name in ("shift", "head.weight"):
        save_tensors(state | {name: state[name] + 1}, path, {})
        with raises(CheckpointError, match=name, file=path):
            load_weights(model, path)


class Attention(nn.Module):
    def __init__(self):
        super().__init__()
        self.q, self.k, self.v, self.out = (nn.Linear(4, 4) for _ in range(4))

    def forward(self, x):
        heads = (part(x).view(-1, 3, 2, 2).transpose(1, 2) for part in (self.q, self.k, self.v))
        return self.out(F.scaled_dot_product_attention(*heads).transpose(1, 2).flatten(2))


@pytest.mark.slow
def test_fused_projections_are_frozen_together():
    make_layers = OwnCounterpart(Attention, (3, 4), "Attention").make_layers
    model = Model(make_layers(), (3, 4), NumpyOps(), frozen=["[qkv]"])
    assert [name.split(".")[1] for name in model.parameters.slots] == ["out", "out"]
    with raises(ConfigError, match=r"k\.weight", setting="model.frozen"):
        Model(make_layers(), (3, 4), NumpyOps(), frozen=["q"])


@pytest.mark.ci
def test_verification_frees_its_float64_model_without_a_collection():
    module = nn.Sequential(nn.Linear(1000, 1000), nn.Tanh(), nn.Linear(1000, 2))
    conversion = Conversion(module, (1000,))
    check_agreement(conversion, module, (1000,), "warm-up")  # imports modules
    gc.disable()
    tracemalloc.start()
    try:
        check_agreement(conversion, module, (1000,), "module")
        left, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        gc.enable()
    assert left < 1e6 and peak > 16e6  # the parameters and gradients take 8 MB each


@pytest.mark.ci
@pytest.mark.parametrize("dtype", [np.int32, np.float32, np.complex128])
@pytest.mark.parametrize("shape", [(), (0, 3), (700, 300)])
def test_the_error_of_outputs_is_computed_over_all_blocks(rng, dtype, shape):
    actual, expected = (np.array(rng.normal(0, 100, shape)).astype(dtype) for _ in range(2))
    wide = expected.astype(np.complex128)
    error = np.abs(actual - wide).max(initial=0) / np.abs(wide).max(initial=1e-9)
    assert relative_error(actual, np.asarray(expected, order="F")) == pytest.approx(error)
    if actual.size > 1 and dtype != np.int32:
        actual[0, 0] = np.nan
        assert relative_error(actual, expected) == math.inf
        expected[0, 0] = np.inf
        assert relative_error(actual, expected) == pytest.approx(error)
