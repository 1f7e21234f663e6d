"""Programs of 0.12.0 whose results a later feature could change as a side effect."""

from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest

import mpidl
from mpidl.cli.main import main
from mpidl.data import ShardWriter
from mpidl.errors import DataError

X = np.random.default_rng(0).normal(size=(40, 3))
NOISY = """
import random
import torch

NOISE = random.Random(0)

class Net(torch.nn.Module):
    def __init__(self, input_shape, outputs):
        super().__init__()
        self.used = torch.nn.Linear(3, 1)
        self.unused = %s

    def forward(self, x):
        return self.used(x) + (NOISE.random() if self.training else 0)
"""


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


LATE = """
import torch

STEPS = 0

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.early = torch.nn.Linear(3, 1)
        self.late = %s

    def forward(self, x):
        global STEPS
        STEPS += self.training
        return self.early(x) * (2 if STEPS > 20 else 1)
"""


@pytest.mark.parametrize(
    ("source", "epochs"), [(NOISY, 3), (LATE, 30)], ids=["generator", "counter"]
)
def test_an_unused_parameter_does_not_advance_global_state(source, epochs):
    pytest.importorskip("torch")
    predictions = []
    for name, unused in (("plain", "None"), ("spare", "torch.nn.Linear(1, 1)")):
        Path(f"{name}.py").write_text(source % unused)
        run = mpidl.fit(X, X[:, 0], model=f"{name}.py:Net", epochs=epochs, test=None, verbose=False)
        predictions.append(run.predict(X))
    np.testing.assert_array_equal(*predictions)


def test_a_model_function_is_called_as_often_for_two_fields_as_for_one():
    pytest.importorskip("torch")
    with ShardWriter("data", labels="y") as writer:
        writer.append(x=X, u=X[:, :2], v=X[:, 2:], y=X[:, :1])
    for name, features in (("one", '"x"'), ("two", '["u", "v"]')):
        Path(f"{name}.py").write_text(
            f"import torch\ndef net():\n    print(file=open('{name}.calls', 'a'), flush=True)\n"
            "    return torch.nn.Linear(3, 1)\n"
        )
        Path("run.toml").write_text(
            f'data = {{train = "data", feature = {features}}}\ntask.name = "regression"\n'
            f'model.name = "{name}.py:net"\n'
            f'train = {{epochs = 1, global_batch = 8, output = "{name}"}}\n'
        )
        assert main(["train", "run.toml"]) == 0
    assert Path("one.calls").read_text() == Path("two.calls").read_text()


def test_a_frame_is_read_by_position_although_a_column_has_the_name_of_the_field():
    pandas = pytest.importorskip("pandas")
    run = mpidl.fit({"x": X}, X[:, 0], epochs=1, test=None, verbose=False)
    for columns in (["x", "y", "z"], ["x", 0, 1]):
        frame = pandas.DataFrame(X, columns=columns)
        np.testing.assert_allclose(run.predict(frame), run.predict({"x": X}), atol=1e-5)
    frame = pandas.DataFrame(X, columns=["x", "y", "z"]).assign(id=range(len(X)))
    np.testing.assert_allclose(run.predict(frame), run.predict({"x": X}), atol=1e-5)


def test_overwriting_spares_a_users_own_list_of_checksums():
    with ShardWriter("data") as writer:
        writer.append(x=X)
    Path("data/manifest.sha256").write_text(f"{'0' * 64}  shard-00000.h5\n")
    with pytest.raises(DataError, match="sha256"), ShardWriter("data", overwrite=True):
        pass


def test_a_loaded_model_calls_a_replaced_kernel():
    mpidl.fit(X, X[:, 0], epochs=1, test=None, output="run", verbose=False)
    ops = mpidl.create_ops("numpy")
    ops.dense_forward = Mock(wraps=ops.dense_forward)
    mpidl.load_model("run", ops)(X)
    calls = ops.dense_forward.call_count
    mpidl.load_model("run", ops)
    assert ops.dense_forward.call_count - calls < calls


def test_the_whole_module_keeps_its_keys_and_follows_double():
    torch = pytest.importorskip("torch")
    Path("net.py").write_text("import torch\ndef net():\n    return torch.nn.Linear(3, 2).double()")
    y = X[:, :2] / 10 - 1e6
    run = mpidl.fit(
        X, y, model="net.py:net", epochs=1, test=None, verbose=False, data={"robust": True}
    )
    module = run.to_torch()
    shapes = [tuple(value.shape) for key, value in module.state_dict().items() if "net" not in key]
    assert shapes == [(3,), (3,), (3,), (), (3,), (), (), (2,), (2,)]  # as 0.12.0 has stored them
    assert module(torch.tensor(X)).dtype == torch.float32
    np.testing.assert_allclose(module.double()(torch.tensor(X)).detach(), run.predict(X), 1e-12)


def test_xarray_opens_predictions_for_missing_dates_and_latin_names():
    xarray = pytest.importorskip("xarray")
    dates = np.array(["2020-01-01", "NaT"] * 20, "M8[ns]")
    model_days = "obs", [1, np.nan] * 20, {"units": "days since 2000-01-01", "calendar": "noleap"}
    coordinates = {"launch": ("obs", dates), "site": ("obs", [b"S\xe8te"] * 40), "day": model_days}
    xarray.Dataset({"x": (("obs", "k"), X), "y": ("obs", X[:, 0])}, coordinates).to_netcdf("a.nc")
    mpidl.fit("a.nc", "y", epochs=1, test=None, output="run", verbose=False)
    for name in ("p.nc", "p.npz"):
        assert main(["predict", "run", "a.nc", "--ids", "source", "--out", name]) == 0
    result = xarray.load_dataset("p.nc")
    np.testing.assert_array_equal(result["launch"], dates)
    assert result["site"][0] == "S\\xe8te"


def test_the_whole_module_keeps_the_layout_of_its_state_dict():
    torch = pytest.importorskip("torch")
    Path("far.py").write_text(NOISY % "None")
    run = mpidl.fit(X + 5000, X[:, 0], model="far.py:Net", epochs=1, test=None, verbose=False)
    module = run.to_torch()
    shapes = {name: values.shape for name, values in module.named_buffers()}
    assert shapes == {"constant_0": (3,), "constant_1": (3,), "constant_2": (), "constant_3": ()}
    for x in (X + 5000, np.float32(X + 5000)):
        np.testing.assert_allclose(module(torch.tensor(x)).detach(), run.predict(x), atol=1e-5)
