"""From a PyTorch MLP, or a part of one, to C; test_surrogate_routes.py draws further modules."""

import re
import shlex
import shutil
import sys
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl import nn
from mpidl.cli.main import main
from mpidl.errors import ConfigError
from tests.support.inference.exported import call_from_c
from tests.support.raising import raises
from tests.support.training.outcome import (
    command,
    in_temporary_folder,  # noqa: F401
    shard_arrays,
    train,
)

torch = pytest.importorskip("torch")

from tests.support.inference.scaled_modules import Scaled  # noqa: E402

pytestmark = pytest.mark.skipif(not shutil.which("cc"), reason="there is no C compiler")


def convert(module, shape):
    return nn.from_torch(module, shape, mpidl.create_ops("numpy"))


@pytest.mark.core("3-float64", "4-float64", "5-float64")
@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("seed", range(30))
def test_a_module_with_its_own_scaling(seed, dtype, rng):
    module = Scaled(seed, getattr(torch, dtype))
    model = convert(module, (module.inputs,))
    assert model.parameters.dtype == dtype
    assert ("dense1.weight" in model.parameters.slots) == module.net[0].weight.requires_grad
    for name, tensor in nn.to_torch(model, module).items():
        assert torch.equal(tensor, module.state_dict()[name])
    command(f"export {mpidl.save_model('model.h5', model)} net.c")
    x = rng.normal(0, 3, (7, module.inputs))
    y, jacobian = module.compute(x)
    results, loaded = call_from_c(x), mpidl.load_model("model.h5", "numpy")
    tolerance = {"rtol": 0, "atol": 1e-12 if dtype == "float64" else 2e-5}
    for actual in (results.predictions[0], loaded(x)):
        np.testing.assert_allclose(actual.reshape(y.shape), y, **tolerance)
    for actual in (results.jacobian, loaded.jacobian(x)):
        np.testing.assert_allclose(actual.reshape(jacobian.shape), jacobian, **tolerance)


class Function(torch.nn.Module):
    def __init__(self, function, **parts):
        super().__init__()
        self.function = function
        self.net = torch.nn.Linear(3, 3)
        for name, part in parts.items():
            setattr(self, name, part)

    def forward(self, x):
        return self.function(self, x)


def test_rms_norm_has_the_epsilon_of_float64(rng):
    module = torch.nn.RMSNorm(3).double()
    x = rng.normal(0, 1e-4, (2, 3))
    expected = module(torch.tensor(x)).detach()
    np.testing.assert_allclose(convert(module, (3,)).forward(x)[0], expected, rtol=1e-12)


def test_a_rounded_formula_in_float64_gets_a_warning(capsys):
    module = Function(lambda m, x: m.net(0.5 * x * (1 + torch.erf(x / 1.414214))))
    convert(module, (3,))
    assert "warning" not in capsys.readouterr().err
    convert(module.double(), (3,))
    assert "rounded constants" in capsys.readouterr().err


@pytest.mark.parametrize(
    "function",
    [
        lambda m, x: m.net(x) * x,
        lambda m, x: m.net(x)[:, :1] * torch.tensor([1.0, 2.0]),
        lambda m, x: torch.cat([m.net(x), torch.ones(x.shape[0], 3)], 1),
    ],
)
def test_a_converted_module_that_branches(function, rng):
    module = Function(function)
    command(f"export {mpidl.save_model('model.h5', convert(module, (3,)))} net.c")
    x = rng.normal(size=(7, 3))
    expected = module(torch.tensor(x).float()).detach()
    np.testing.assert_allclose(call_from_c(x).predictions[0], expected, atol=1e-5)


@pytest.mark.parametrize(
    ("function", "cause"),
    [
        (lambda m, x: m.net(x) * m.gain, "excluded from training"),
        (lambda m, x: m.net(x), "is not used"),
    ],
)
def test_the_kernels_of_a_run_keep_their_limits(function, cause):
    from mpidl.adapter.convert.conversion import Conversion

    module = Function(function, gain=torch.nn.Parameter(torch.ones(3), requires_grad=False))
    with raises(ConfigError, match=cause):
        Conversion(module, (3,)).make()


POTENTIAL = """
import torch
from torch import nn

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.parts = nn.ModuleList([nn.Sequential(nn.Linear(2, 8), nn.Tanh(), nn.Linear(8, 1))])
        self.register_buffer("mean", torch.tensor([1.0, -2.0]))
        nn.init.constant_(self.parts[0][0].weight, 0.3)

    def forward(self, x):
        return self.parts[0]({})

    def training_step(self, batch):
        x = batch["x"].clone().requires_grad_()
        (slope,) = torch.autograd.grad(self(x).sum(), x, create_graph=True)
        return ((slope - batch["y"]) ** 2).mean()
"""


def run_printed_commands(message, monkeypatch):
    """Run the two commands of an error in this process, and return the module that they load."""
    first, second = map(shlex.split, re.findall(r"(?m)^ +((?:python -c|mpidl export) .*)", message))
    names = {}
    monkeypatch.setattr(sys, "path", [*sys.path])
    exec(first[2], names)
    assert main(second[1:]) == 0
    return names["module"]


@pytest.mark.ci
@pytest.mark.parametrize("features", ["x - self.mean", "x.sin()"])
def test_the_refusal_of_a_custom_step_runs_as_printed(features, rng, capsys, monkeypatch):
    x = rng.normal(size=(24, 2)).astype("f4")
    shard_arrays({"x": x, "y": 2 * x}, 16)
    Path("net.py").write_text(POTENTIAL.format(features))
    train(model={"name": "net.py:Net"})
    Path("net.h5").write_text("mine")
    with raises(ConfigError, match="from_torch"):
        mpidl.load_model("run")
    capsys.readouterr()
    assert main(["export", "run", "net.c"]) == 1
    message = capsys.readouterr().err
    module = run_printed_commands(message, monkeypatch)
    is_whole = "sin" not in features
    assert ("'parts.0' alone" in message) != is_whole and Path("net.h5").read_text() == "mine"
    expected = (module if is_whole else module.parts[0])(torch.tensor(x)).detach()
    np.testing.assert_allclose(call_from_c(np.float64(x)).predictions[0], expected, atol=1e-5)


@pytest.mark.ci("net.c")
@pytest.mark.slow
@pytest.mark.parametrize("output", ["net.c", "net.onnx", "net.safetensors"])
def test_the_refusal_of_a_bare_module_runs_as_printed(output, capsys, monkeypatch):
    pytest.importorskip("onnxruntime")
    Path("my code").mkdir()
    Path("my code/bare_net.py").write_text(POTENTIAL.format("x"))
    assert main(["export", "my code/bare_net.py:Net", output]) == 1
    message = capsys.readouterr().err
    assert "without a run" in message
    run_printed_commands(message, monkeypatch)
    del sys.modules["bare_net"]
    assert Path(output).exists()
