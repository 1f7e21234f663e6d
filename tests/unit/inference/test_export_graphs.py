"""The C export of networks that branch, and of limits, beside PyTorch and `load_model`."""

import linecache
import re
from copy import deepcopy
from functools import partial
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl import nn
from mpidl.cli.main import main
from mpidl.inference.chain import compiled
from mpidl.models.weights.module import refresh_module
from mpidl.nn.layers.graph import Node
from tests.support.inference.exported import call_at_each_level, call_from_c, call_from_fortran
from tests.support.inference.surrogates import join
from tests.support.training.outcome import (
    command,
    in_temporary_folder,  # noqa: F401
    shard_arrays,
    train,
)

torch = pytest.importorskip("torch")

from tests.support.inference import dense_graphs  # noqa: E402
from tests.support.inference.dense_graphs import differentiate  # noqa: E402

pytestmark = pytest.mark.needs("compilers")
ROWS = 24
COMPILERS = "gcc -O2", "clang -O2", "g++ -std=c++11 -O1 -DMPIDL_NO_VECTORS", "gcc -O1 -march=native"
SANITIZED = "gcc -fsanitize=address,undefined -fno-sanitize-recover=all"
LIMITS = (
    {"y": {"min": 0, "sum": 1}},
    {"y[0] + y[2] + y[5]": {"min": 0, "max": 0.6, "sum": 0.5}, "y[1]": {"max": 0.3}},
    {"y[0] + y[1]": {"min": 0, "sum": 0.3}, "y[3] + y[4] + y[5]": {"sum": 0.5}},
    {"y": {"min": 0.01, "max": 0.3}},
)


def draw_labels(rng, kind):
    """Return labels (ROWS, 6) that obey LIMITS[kind]."""
    y = rng.uniform(0.02, 0.29, (ROWS, 6))
    sums = {0: [(range(6), 1)], 1: [([0, 2, 5], 0.5)], 2: [([0, 1], 0.3), ([3, 4, 5], 0.5)]}
    for members, total in sums.get(kind, ()):
        y[:, members] *= total / y[:, members].sum(axis=1, keepdims=True)
    return y


def train_module(code, inputs, y, dtype="float64", **sections):
    """Train the class or function Net of some code, and return the loaded run."""
    roles = "".join(f"--feature {name} " for name in inputs)
    shard_arrays(inputs | {"y": y}, 16, f"{roles} --label y")
    Path("net.py").write_text(code)
    linecache.clearcache()  # it may hold the net.py of an earlier test
    model = {"name": "net.py:Net", "kernels": "pytorch"}
    train(model=model, train={"precision": dtype}, **sections)
    return mpidl.load_model("run", "numpy")


def compute_reference(loaded, rows):
    module = refresh_module(loaded.model)
    return differentiate(partial(dense_graphs.predict, module.eval(), loaded._units.spec), rows)


def assert_agrees(results, expected, tolerance=1e-12):
    for actual in results.predictions:
        np.testing.assert_allclose(actual, expected[0], rtol=tolerance, atol=tolerance)
    np.testing.assert_allclose(results.jacobian, expected[1], rtol=tolerance, atol=tolerance)


@pytest.mark.ci("2")
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(100))
def test_drawn_graphs_with_limits_agree_with_pytorch(seed):
    rng = np.random.default_rng(seed)
    shapes = dense_graphs.SHAPES
    inputs = {name: rng.normal(1, 2, (ROWS, *shape)) for name, shape in shapes.items()}
    code = f"from {dense_graphs.__name__} import Drawn\ndef Net():\n    return Drawn({seed})\n"
    kind = seed % len(LIMITS)
    loaded = train_module(code, inputs, draw_labels(rng, kind), task={"limits": LIMITS[kind]})
    command("export run net.c")
    x = join(inputs)[:15] * rng.choice([1, 3], (15, 1))
    expected = compute_reference(loaded, x)
    compiler = SANITIZED if seed % 10 == 9 else COMPILERS[seed // 4 % len(COMPILERS)]
    assert_agrees(call_from_c(x, compiler), expected)
    if compiler == SANITIZED:
        call_from_c(x)
    assert_agrees(call_from_fortran(x), expected)


SPELLINGS = """
import math
import torch
from torch import nn
from torch.nn import functional as F

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.last = nn.Linear(3, 20), nn.LazyLinear(2)
        self.normed = nn.utils.parametrizations.weight_norm(nn.Linear(20, 4))
        self.bilinear, self.groups = nn.Bilinear(3, 20, 2), nn.GroupNorm(2, 20)
        self.members = nn.Parameter(torch.randn(2, 10, 3))
        self.register_buffer("order", torch.tensor([4, 0, 4, 19]))
        self.register_buffer("mask", torch.arange(20) % 3 == 0)
        self.to(torch.{dtype})

    def fill(self, h, a):
        out = h.new_zeros(len(h), 3, 3)
        out[:, 0] = a
        out[:, 1:, 2] += h[:, :2]
        out[:, 2, 0] = 1.5
        view = out[:, 0]
        out.mul_(2)
        return torch.cat([view, (out + out.mT).flatten(1)], 1)

    def forward(self, a, b):
        assert torch.isfinite(a).all()
        h = self.first(a)
        m, positive = h[:, :9].reshape(-1, 3, 3), 1 + h * h
        parts = [{parts}]
        return self.last(torch.cat([part.reshape(len(h), -1) for part in parts], 1))
"""
PARTS = """
self.fill(h, a); self.normed(h); self.bilinear(a, h); self.groups(h); h[:, self.order]; h.flip(1)
h.roll(2, 1); F.pad(a, (1, 2), value=0.5); h.masked_fill(self.mask, 2); a.repeat(1, 2); m.tril()
torch.where(self.mask, h, -h); torch.diag_embed(a); m @ m.transpose(1, 2); m.diagonal(0, 1, 2)
torch.einsum("bij,bji->b", m, m); torch.einsum("bi,bj->bij", a, a); torch.linalg.cross(a, h[:, :3])
torch.einsum("bei,eio->beo", h.view(-1, 2, 10), self.members); h @ self.members[..., 0].flatten()
h * b.view(-1, 1); h / positive; 2 / positive; 2**a; positive**1.5; h**3; positive.sqrt(); -h.abs()
positive.log(); positive.log10(); positive.log1p(); positive.rsqrt(); a.exp(); a.expm1(); h.erf()
h.cos(); (a / 9).tan(); a.sinh(); a.cosh(); h.asinh(); h.atan(); h.clamp(-0.3, 0.4); F.relu6(h)
h.clamp(max=0.1); F.celu(h, 0.5); F.glu(h); F.logsigmoid(h); F.softplus(h, 2, 1); F.hardswish(h)
F.softsign(h); F.tanhshrink(h); F.log_softmax(m, 1); F.normalize(h); h.std(1); h.var(1, False)
h.cumsum(1); torch.lerp(h, positive, 0.3); torch.addcmul(h, h, positive, value=2); m.mean((1, 2))
F.layer_norm(m, (3, 3)); F.layer_norm(m, (3,)); h.split([3, 17], 1)[1] * 2; F.dropout(h, 0.5, False)
torch.where(h > 0, h, 0.1 * h); torch.max(h, 0.2 * h); torch.minimum(h.new_ones(1), h); h * (h >= 0)
h.masked_fill((h < 0.5) & ~(h <= -0.5), 2); torch.where(h > 0.1, h.abs().sqrt(), 0)
torch.stack(a.unbind(1)[::-1], 1); h * torch.rsqrt(h.pow(2).mean(-1, keepdim=True) + 1e-6)
0.5 * h * (1 + torch.tanh(math.sqrt(2 / math.pi) * (h + 0.044715 * h**3))); torch.ones_like(a)
"""


@pytest.mark.ci
@pytest.mark.parametrize("result", ["s.sigmoid()", "(s.sigmoid() + 1e-12).log()", "F.silu(s)"])
def test_tiny_results_keep_their_relative_precision(result, rng):
    code = f"""
import torch
import torch.nn.functional as F

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = torch.nn.Linear(1, 1)

    def forward(self, x):
        s = 5 * x - 12 + 0.01 * self.linear(x)
        return {result}
"""
    x = np.linspace(-2, 2, ROWS)[:, None]
    loaded = train_module(code, {"x": x}, x, "float32", task={"normalize": False})
    command("export run net.c")
    np.testing.assert_allclose(call_from_c(x)[0][0], loaded.predict(x), rtol=1e-4)


def train_spellings(rng, parts, dtype="float64"):
    inputs = {"a": rng.normal(size=(ROWS, 3)), "b": rng.normal(size=(ROWS, 1))}
    code = SPELLINGS.format(parts=parts, dtype=dtype)
    return train_module(code, inputs, rng.normal(size=(ROWS, 2)), dtype), inputs


@pytest.mark.ci("float64")
@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["float64", "float32"])
def test_each_operation(dtype, rng):
    parts = ", ".join(re.split(r"; |\n", PARTS.strip()))
    loaded, inputs = train_spellings(rng, parts, dtype)
    command("export run net.c")
    x = join(inputs)[:13]
    if dtype == "float64":
        assert_agrees(call_from_c(x), compute_reference(loaded, x))
        call_from_fortran(x)  # traps a division by zero in the padding
        return
    module = deepcopy(refresh_module(loaded.model)).double().eval()
    expected = differentiate(partial(dense_graphs.predict, module, loaded._units.spec), x)
    for results in call_at_each_level(x):
        assert_agrees(results, expected, 2e-5)


@pytest.mark.ci("h.sort")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("part", "cause"),
    [
        pytest.param("h.sort(1).values.tanh()", r"operation sort \(net.py:\d+\)", id="h.sort"),
        ("h.amax(1)", "operation amax"),
        ("h.norm(1, dim=1)", "linalg_vector_norm with the order 1"),
        ("h.float()", "convert values to torch.float32"),
        ("h + torch.randn_like(h)", "operation randn_like"),
        ("h if h.sum() > 0 else -h", "branch depends on the values"),
        ("h * h.max().item()", "Python numbers"),
        ("h - 9 * h.mean(0)", "rest of the batch"),
    ],
)
def test_an_error_names_what_cannot_be_exported(part, cause, rng, capsys):
    train_spellings(rng, f"a, {part}")
    capsys.readouterr()
    assert main(["export", "run", "net.c"]) == 1
    assert re.search(rf"{cause}(?s:.*)ONNX", capsys.readouterr().err) and not Path("net.c").exists()


SEVERAL_OUTPUTS = """
import torch

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.last = torch.nn.Linear(3, 5), torch.nn.Linear(5, {units})

    def forward(self, x):
        h = self.first(x).tanh()
        return {result}

def loss(outputs, y):
    return ((outputs[0] - y) ** 2).mean()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("units", "result", "classes", "loss"),
    [
        (2, "self.last(h * h), h", 0, "net.py:loss"),
        (3, "self.last(h * h).log_softmax(1)", 3, "torch.nn:NLLLoss"),
        (1, "self.last(h * h).sigmoid()", 2, "torch.nn:BCELoss"),
        (1, "self.last(h * h).squeeze()", 2, "torch.nn:BCEWithLogitsLoss"),
    ],
)
def test_the_prediction_among_other_forms_of_outputs(units, result, classes, loss, rng):
    x = rng.normal(size=(ROWS, 3))
    y = np.arange(ROWS) % classes if classes else rng.normal(size=(ROWS, 2))
    code = SEVERAL_OUTPUTS.format(units=units, result=result)
    loaded = train_module(code, {"x": x}, y, "float32", loss={"name": loss})
    command("export run net.c")
    np.testing.assert_allclose(call_from_c(x).predictions[0], loaded(x), atol=1e-5)


def make_branching_layers():
    block = [nn.LayerNorm(), nn.Dense(40, activation="gelu"), nn.Dense(19)]
    trunk = [nn.Dense(16, activation="tanh"), nn.Residual(nn.Dense(16)), nn.GroupNorm(2)]
    branches = {"u": [nn.Dense(5, relu=True)], "points": [*trunk, nn.GlobalAvgPool()]}
    nodes = [
        Node([nn.Dense(6), nn.Softmax(), nn.Reshape(2, 3)]),
        Node([nn.Dense(12), nn.Reshape(4, 3), nn.Permute(1, 0)]),
        Node([], (1, 2), "matmul"),
        Node([nn.Constant((1, 4))]),
        Node([nn.Pick(1)], (3, 4), "multiply"),
        Node([nn.RMSNorm()], (5, 0), "concat"),
    ]
    return [
        nn.PerField({"u": (3,), "points": (8, 2)}, branches),
        nn.Residual(nn.Dense(19, activation="silu"), nn.Dense(19), relu=True),
        nn.Residual(block),
        nn.Concat([nn.Identity(), nn.LayerGraph(nodes)]),
        nn.Dense(2),
    ]


@pytest.mark.ci("float32")
@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_layers_that_branch(dtype, rng):
    model = nn.Model(make_branching_layers(), (19,), mpidl.create_ops("numpy"), dtype=dtype)
    model.parameters.initialize(0)
    model.parameters.values += rng.normal(0, 0.1, model.parameters.values.shape)
    command(f"export {mpidl.save_model('model.h5', model)} net.c")
    loaded = mpidl.load_model("model.h5", "numpy")
    x = rng.normal(size=(9, 19))
    assert_agrees(call_from_c(x), (loaded(x), loaded.jacobian(x)), 500 * np.finfo(dtype).eps)


@pytest.mark.core("1-float32-True")
@pytest.mark.slow
@pytest.mark.parametrize("is_log", [False, True])
@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("kind", range(len(LIMITS)))
def test_no_route_of_a_chain_breaks_a_limit(kind, dtype, is_log, rng, monkeypatch):
    shard_arrays({"x": rng.normal(size=(ROWS, 3)), "y": draw_labels(rng, kind)}, 16)
    data = {"log": ["y"]} if is_log else {}
    train(data=data, task={"limits": LIMITS[kind]}, train={"precision": dtype})
    loaded = mpidl.load_model("run", "numpy")
    x = (rng.normal(size=(40, 3)) * np.geomspace(0.1, 10, 40)[:, None]).astype(dtype)
    command(f"export run net.c --input-dtype {dtype}")
    results = call_from_c(x, "gcc -O1 -ffast-math" if kind == 2 else "cc")
    if compiled._extension:
        assert loaded._compiled_chain.run(compiled.JACOBIAN, x) is not None
    in_one_call = loaded(x), loaded.jacobian(x), loaded.gradient(x, np.arange(6.0))
    monkeypatch.setattr(compiled.CompiledChain, "run", lambda *arguments: None)
    general = loaded(x), loaded.jacobian(x), loaded.gradient(x, np.arange(6.0))
    for actual, expected in zip(in_one_call, general, strict=True):
        np.testing.assert_array_equal(actual, expected)
    assert_agrees(results, general, 1000 * np.finfo(dtype).eps)
    limits = loaded._units.spec.target.limits
    lower, upper = limits.bounds
    for y in (*results.predictions, general[0]):
        assert ((lower <= y) & (y <= upper)).all()
        for group in limits.sums:
            error = np.float64(y[:, group.channels]).sum(axis=1) - group.total
            assert (abs(error) < 100 * np.finfo(dtype).eps * abs(y).sum(axis=1)).all()
    assert is_log or np.isclose(general[0][..., None], np.transpose([lower, upper])).any()
    assert np.isnan(call_from_c(x[:1] * np.nan).predictions[0]).all()
    if kind == 1:
        note = '"y[2]", at least 0, at most 0.6, in group 1, which sums to 0.5'
        assert note in Path("net.h").read_text() and note in Path("net_mod.f90").read_text()


@pytest.mark.slow
def test_a_sum_applies_at_each_point_of_a_field(rng):
    y = rng.dirichlet(np.ones(3), (ROWS, 2, 2))
    x = rng.normal(size=(ROWS, 2, 2, 3))
    shard_arrays({"x": x, "y": y}, 16, "--feature x --label y --axes sample,y,x,level")
    data = {"named_axes": True, "layout": "axes"}
    train(data=data, task={"limits": {"y": {"min": 0, "sum": 1}}}, train={"precision": "float64"})
    loaded = mpidl.load_model("run", "numpy")
    command("export run net.c")
    results = call_from_c(5 * x.reshape(ROWS, -1))
    np.testing.assert_allclose(results.predictions[0].reshape(y.shape).sum(axis=-1), 1, 1e-14)
    expected = loaded(5 * x).reshape(ROWS, 12), loaded.jacobian(5 * x).reshape(ROWS, 12, 12)
    assert_agrees(results, expected)
