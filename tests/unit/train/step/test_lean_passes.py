"""The lean pass of a plain module has the bits, side effects and errors of the general one."""

import random
from unittest import mock

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from mpidl import nn  # noqa: E402
from mpidl.adapter import lean  # noqa: E402
from mpidl.adapter.module import TorchModule  # noqa: E402
from mpidl.backend.numpy_ops import NumpyOps  # noqa: E402
from mpidl.errors import MpidlError  # noqa: E402
from mpidl.optim import SGD  # noqa: E402
from mpidl.sync import AllReduce  # noqa: E402
from mpidl.train.step.engine import StepBatch, TrainingStep, passes_of  # noqa: E402
from mpidl.train.step.passes import MicroBatchRunner  # noqa: E402

RARE = 7  # samples of the only batch in which the module does something unusual


class Net(torch.nn.Module):
    def __init__(self, use):
        super().__init__()
        self.use = use
        self.first, self.second = torch.nn.Conv2d(2, 2, 1), torch.nn.Conv2d(2, 2, 1)
        self.register_buffer("shift", torch.zeros(()))

    def forward(self, x):
        use = self.use if len(x) == RARE else ""
        if use == "clamps":
            self.first.weight.data.clamp_(-0.1, 0.1)
        if use == "counts":
            self.shift += 1
        y = self.first(x.mul_(2)) + self.shift + random.random() + np.random.rand()  # noqa: NPY002
        y = torch.nn.functional.dropout(y, 0.5, self.training)
        if y.requires_grad:
            y.register_hook(lambda slope: slope * torch.rand(()) * (1 / (use != "fails later")))
        if use == "stray":
            self.second.bias.sum().backward()
        y = y if use == "skips" else self.second(y) * (1 / (use != "fails"))
        return {"detaches": y.detach(), "widens": y.double()}.get(use, y)


def train(use, context, loss=nn.MSELoss, precision="float32"):
    ops = NumpyOps()
    model = nn.Model([TorchModule(lambda: Net(use))], (3, 3, 2), ops)
    model.parameters.initialize(0)
    model.runtime.precision = precision
    strategy = AllReduce(model.parameters, context)
    step = TrainingStep(model, loss(ops), strategy, SGD(model.parameters, ops), context)
    strategy.start()
    results = []
    for number, size in enumerate([4, 4, RARE, 4]):
        x = np.random.default_rng(number).random((size, 3, 3, 2), np.float32)
        try:
            results.append(step.run(iter([StepBatch.whole(x, x, 1)]), 0.1, step=number).loss)
        except MpidlError as error:
            results.append(error.what.partition("Traceback")[0])
        results += [model.parameters.values.tobytes(), model.parameters.state.tobytes()]
        model.forward(x[:1])  # leaves the module in evaluation mode
    return results, passes_of(step).runner._lean is not None


@pytest.mark.parametrize(
    "use", ["clamps", "counts", "stray", "skips", "detaches", "widens", "fails", "fails later"]
)
def test_both_passes_agree(use, context, monkeypatch, capsys):
    lean, is_lean = train(use, context)
    messages = capsys.readouterr().err
    monkeypatch.setattr(MicroBatchRunner, "_find_lean_passes", lambda self: None)
    assert is_lean and train(use, context) == (lean, False)
    assert capsys.readouterr().err == messages


def test_a_custom_loss_and_mixed_precision_keep_the_general_pass(context):
    assert not train("", context, type("Custom", (nn.MSELoss,), {"__module__": "mine"}))[1]
    assert not train("", context, precision="bfloat16")[1]


@pytest.mark.parametrize(("count", "width"), [(0, 3), (5, 1), (9, 16), (40, 37)])
def test_the_row_kernel_equals_numpy_and_rejects_other_ids(rng, count, width):
    add_rows = lean._find_row_kernel(NumpyOps())
    if add_rows is None:
        pytest.skip("the C kernels were not built")
    table = rng.integers(-9, 9, (7, width)).astype("f4")
    rows = rng.integers(-9, 9, (count, width)).astype("f4")
    ids = rng.integers(7, size=count)
    expected = table.copy()
    np.add.at(expected, ids, -0.5 * rows)
    arguments = table.ctypes.data, 7, width, ids.ctypes.data, rows.ctypes.data, count, -0.5
    assert add_rows(*arguments) == 0
    for invalid in (-1, 7) if count else ():
        ids[-1] = invalid
        assert add_rows(*arguments) == 1
    np.testing.assert_array_equal(table, expected)


def test_a_wrapped_forward_method_runs_in_every_pass():
    model = nn.Model([TorchModule(lambda: Net(""))], (3, 3, 2), NumpyOps())
    model.forward = mock.Mock(wraps=model.forward)
    passes = MicroBatchRunner(model, nn.MSELoss(model.ops), graphs=False)
    for x in np.ones((3, 4, 3, 3, 2), np.float32):
        passes.run(x, x, len(x), None)
    assert model.forward.call_count == 3
