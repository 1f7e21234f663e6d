"""Calls of `fit` and of its results with unusual names, dates and dtypes."""

from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.cli.main import main
from mpidl.data import ShardWriter
from mpidl.errors import DataError

pytestmark = pytest.mark.ci
X = np.random.default_rng(0).normal(size=(40, 3))
NOISY = """
import random
import torch

NOISE = random.Random(0)

class Net(torch.nn.Module):
    def __init__(self, input_shape, outputs):
        super().__init__()
        self.used = torch.nn.Linear(3, 1)
        self.unused = None

    def forward(self, x):
        return self.used(x) + (NOISE.random() if self.training else 0)
"""


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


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


def test_the_whole_module_keeps_its_keys_and_follows_double():
    torch = pytest.importorskip("torch")
    Path("net.py").write_text("import torch\ndef net():\n    return torch.nn.Linear(3, 2).double()")
    y = X[:, :2] / 10 - 1e6
    run = mpidl.fit(
        X, y, model="net.py:net", epochs=1, test=None, verbose=False, data={"robust": True}
    )
    module = run.to_torch()
    shapes = [tuple(value.shape) for key, value in module.state_dict().items() if "net" not in key]
    assert shapes == [(3,), (3,), (3,), (), (3,), (), (), (2,), (2,)]  # users store these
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
    Path("far.py").write_text(NOISY)
    run = mpidl.fit(X + 5000, X[:, 0], model="far.py:Net", epochs=1, test=None, verbose=False)
    module = run.to_torch()
    shapes = {name: values.shape for name, values in module.named_buffers()}
    assert shapes == {"constant_0": (3,), "constant_1": (3,), "constant_2": (), "constant_3": ()}
    for x in (X + 5000, np.float32(X + 5000)):
        np.testing.assert_allclose(module(torch.tensor(x)).detach(), run.predict(x), atol=1e-5)
