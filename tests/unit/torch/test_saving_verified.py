"""`save_model`, `fit(model=net)` and exports equal the module, or fail and leave no file."""

import random
import sys
import threading
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.cli.main import main
from mpidl.errors import CheckpointError, ConfigError
from mpidl.models.weights import load_weights
from tests.support.raising import raises

torch = pytest.importorskip("torch")
from safetensors.torch import load_file  # noqa: E402
from torch import nn  # noqa: E402
from torch.nn.utils import parametrizations, prune  # noqa: E402

import mpidl.torch as hvd  # noqa: E402

pytestmark = [
    pytest.mark.filterwarnings("ignore::FutureWarning"),
    pytest.mark.slow,
]  # the older weight norm
X = torch.randn(8, 4, generator=torch.Generator().manual_seed(0))
Y = X[:, :1]
FAST = {"epochs": 1, "test": None, "verbose": False, "optim": {"name": "sgd", "lr": 1e-12}}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    torch.manual_seed(1)


class Net(nn.Module):
    def __init__(self, activation=torch.relu, gain=1.0):
        super().__init__()
        self.first, self.second, self.head = nn.Linear(4, 4), nn.Linear(4, 4), nn.Linear(4, 1)
        self.activation, self._gain = activation, gain

    def forward(self, x):
        return self.head(self.second(self.activation(self.first(x)))) * self._gain


class Stateful(Net):
    """Has every kind of state that is not an ordinary entry of a `state_dict`."""

    def __init__(self):
        super().__init__()
        self.noise, self.lock, self.shift = torch.rand(4), threading.Lock(), 0.0
        self.register_buffer("table", torch.rand(4), persistent=False)
        self.register_buffer("late", None)
        self.register_buffer("growing", torch.zeros(0))
        self.first.register_buffer("shared", torch.rand(4))
        self.second.register_buffer("shared", self.first.shared)

    def get_extra_state(self):
        return {"shift": self.shift}

    def set_extra_state(self, state):
        self.shift = state["shift"]

    def forward(self, x):
        x = x + self.noise + self.table + self.second.shared + self.growing.sum() + self.shift
        return super().forward(x if self.late is None else x * self.late)


class Annotated(Net):
    """Adds an entry that is not a tensor, as the models of neuraloperator do."""

    def state_dict(self, *args, **options):
        state = super().state_dict(*args, **options)
        state["_metadata"] = {"version": "1"}
        return state


class Lazy(Net):
    def __init__(self):
        super().__init__()
        self.first = nn.Sequential(nn.LazyLinear(4), nn.LazyBatchNorm1d())


def changed(module, change):
    change(module)
    return module


def with_state(module):
    module.late, module.growing, module.shift = torch.rand(4), torch.rand(3), 0.5


def tie(module):
    module.second.weight = module.first.weight


def stack(wrap):
    return nn.Sequential(wrap(nn.Linear(4, 4)), nn.Tanh(), nn.Linear(4, 1))


MODULES = {
    "function": lambda: Net(torch.tanh),
    "private": lambda: Net(gain=3.0),
    "state": lambda: changed(Stateful(), with_state),
    "metadata": Annotated,
    "tied": lambda: changed(Net(), tie),
    "shared layer": lambda: nn.Sequential(*[nn.Linear(4, 4)] * 2, nn.Linear(4, 1)),
    "float64": lambda: Net().double(),
    "lazy": lambda: changed(Lazy(), lambda module: module(X)),
    "weight norm": lambda: stack(nn.utils.weight_norm),
    "spectral norm": lambda: stack(nn.utils.spectral_norm),
    "new weight norm": lambda: stack(parametrizations.weight_norm),
    "new spectral norm": lambda: stack(parametrizations.spectral_norm),
    "orthogonal": lambda: stack(parametrizations.orthogonal),
    "pruned": lambda: changed(Net(), lambda net: prune.l1_unstructured(net.first, "weight", 0.5)),
}


def predict(module):
    return module.eval()(X.to(next(module.parameters()).dtype)).detach()


@pytest.mark.core("function")
@pytest.mark.ci("state", "weight norm")
@pytest.mark.parametrize("name", MODULES)
def test_a_saved_module_predicts_the_same(name, capfd):
    module = MODULES[name]()
    module(X.to(next(module.parameters()).dtype)).sum().backward()
    attributes, states = dict(vars(module)), (torch.get_rng_state(), random.getstate())
    hvd.save_model("saved", module, X, Y)
    assert all(vars(module)[key] is value for key, value in attributes.items())
    assert torch.equal(torch.get_rng_state(), states[0]) and random.getstate() == states[1]
    assert "warning" not in capfd.readouterr().err
    np.testing.assert_allclose(mpidl.load("saved").predict(X), predict(module), atol=1e-6)


@pytest.mark.parametrize("name", ["state", "spectral norm"])
def test_fit_begins_with_all_state_of_a_module(name):
    module = MODULES[name]()
    for _ in range(50):  # the power iteration converges
        module(X)
    run = mpidl.fit(X.numpy(), Y.numpy(), model=module, **FAST)
    torch.testing.assert_close(predict(run.module), predict(module))


def test_fit_takes_a_lazy_module_and_leaves_it_lazy():
    module = stack(lambda _: nn.LazyLinear(4))
    mpidl.fit(X.numpy(), Y.numpy(), model=module, **FAST)
    assert type(module[0]) is nn.LazyLinear and module[0].has_uninitialized_params()


def double_output(layer, inputs, output):
    return 2 * output


def hooked():
    return changed(Net(), lambda net: net.first.register_forward_hook(double_output))


@pytest.mark.ci
def test_a_difference_is_named_and_leaves_no_file():
    with raises(ConfigError, match="hook 'double_output'"):
        hvd.save_model("runs/saved", hooked(), X, Y)
    with raises(ConfigError, match="attribute 'activation'"):
        hvd.save_model("runs/saved", Net(lambda x: x * x), X, Y)
    with raises(CheckpointError, match="weight_orig"):
        hvd.save_model("runs/saved", MODULES["pruned"](), X, Y, model=Net)
    assert not list(Path().iterdir())
    hvd.save_model("runs/saved", hooked(), X, Y, model=hooked)


@pytest.mark.core
def test_fit_rejects_a_module_that_it_cannot_rebuild():
    with raises(ConfigError, match="hook 'double_output'"):
        mpidl.fit(X.numpy(), Y.numpy(), model=hooked(), **FAST)
    assert not list(Path().iterdir())


def test_a_difference_that_the_samples_do_not_show_is_a_warning(capfd):
    module = changed(Net(), lambda net: net.head.register_forward_hook(lambda *given: None))
    hvd.save_model("saved", module, X, Y)
    assert "'head'" in capfd.readouterr().err


class Branching(nn.Linear):
    def __init__(self, kind):
        super().__init__(4, 1)
        self.kind = kind

    def forward(self, x):
        assert x.isfinite().all()
        if self.kind == "values" and x.abs().max() > 1e6:
            x = -x
        if self.kind == "batch" and x.size(0) > 100:
            x = -x
        if self.kind == "len":
            x = x.reshape(len(x), -1).reshape(-1, 4) * torch.ones(len(x), 1)
        if self.kind == "operation":
            x = x.lgamma()
        if self.kind == "dropout":
            x = nn.functional.dropout(x, 0.5)
        return super().forward(x)


@pytest.mark.ci("values")
@pytest.mark.parametrize("kind", ["values", "batch", "len", "operation"])
def test_a_wrong_onnx_model_is_not_written(kind, capfd):
    hvd.save_model("saved", Branching(kind), X.abs(), Y)
    assert main(["export", "saved", "model.onnx"]) == 1
    output = capfd.readouterr()
    assert ("lgamma" if kind == "operation" else "test_saving_verified.py:") in output.err
    assert not output.out and not Path("model.onnx").exists()


def test_onnx_exports_are_verified_on_given_samples_with_either_runtime(monkeypatch):
    np.save("x.npy", X.numpy())
    hvd.save_model("random", Branching("dropout"), X, Y)
    assert main(["export", "random", "random.onnx"]) == 0
    hvd.save_model("saved", Branching(""), X, Y)
    monkeypatch.setitem(sys.modules, "onnxruntime", None)
    assert main(["export", "saved", "model.onnx", "--samples", "x.npy"]) == 0
    assert main(["export", "saved", "other.onnx", "--samples", "missing.npy"]) == 1


@pytest.mark.parametrize("name", ["state", "float64"])
def test_an_onnx_model_has_all_state_of_the_module(name, capfd):
    module = MODULES[name]()
    hvd.save_model("saved", module, X, Y)
    assert main(["export", "saved", "model.onnx"]) == 0
    session = pytest.importorskip("onnxruntime").InferenceSession("model.onnx")
    np.testing.assert_allclose(
        session.run(["raw"], {"x": X.numpy()})[0], predict(module), atol=1e-5
    )
    assert main(["export", "saved", "weights.safetensors", "--names", "module"]) == (
        name == "state"
    )
    assert ("_extra_state" in capfd.readouterr().err) == (name == "state")


class Typed(Net):
    def __init__(self):
        super().__init__()
        tie(self)
        self.register_buffer("count", torch.tensor(2**40 + torch.randint(9, ()).item()))
        self.register_buffer("mask", torch.rand(4) > 0.5)
        self.register_buffer("phase", torch.rand(2, dtype=torch.complex64))


def converted():
    return nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.ReLU6(), nn.Linear(4, 1))


@pytest.mark.ci("pytorch")
@pytest.mark.parametrize("kernels", ["pytorch", "mpidl"])
def test_exported_weights_are_the_state_dict(kernels):
    make = Typed if kernels == "pytorch" else converted
    module = make()
    hvd.save_model("saved", module, X, Y, model={"name": make, "kernels": kernels})
    assert main(["export", "saved", "module.safetensors", "--names", "module"]) == 0
    tensors = load_file("module.safetensors")
    torch.testing.assert_close(tensors, dict(module.state_dict()), rtol=0, atol=0)
    make().load_state_dict(tensors, strict=True)
    assert main(["export", "saved", "own.safetensors"]) == 0
    flat = mpidl.load("saved").predictor.model.parameters
    assert load_file("own.safetensors").keys() == {*flat.slots, *flat.state_slots}
    for name in ("module", "own"):
        model = mpidl.load("saved").predictor.model
        model.parameters.values[...] = 0
        load_weights(model, f"{name}.safetensors")
        np.testing.assert_array_equal(model.parameters.values, flat.values)
