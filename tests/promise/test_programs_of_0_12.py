"""Programs of 0.12.0 whose results a later feature could change as a side effect."""

import signal
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.cli.main import main
from mpidl.comm.signals import StopRequest, hold_warning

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


def test_an_unused_parameter_does_not_advance_a_global_generator():
    pytest.importorskip("torch")
    predictions = []
    for name, unused in (("plain", "None"), ("spare", "torch.nn.Linear(1, 1)")):
        Path(f"{name}.py").write_text(NOISY % unused)
        run = mpidl.fit(X, X[:, 0], model=f"{name}.py:Net", epochs=3, test=None, verbose=False)
        predictions.append(run.predict(X))
    np.testing.assert_array_equal(*predictions)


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


@pytest.mark.parametrize("is_early", [False, True])
def test_a_loop_gets_its_signal_after_a_run_on_some_ranks(is_early):
    previous = signal.signal(signal.SIGUSR1, signal.SIG_DFL)
    request = StopRequest()
    try:
        hold_warning()
        if is_early:
            signal.raise_signal(signal.SIGUSR1)
        request.install_if_default()
        if not is_early:
            signal.raise_signal(signal.SIGUSR1)
        assert request.stop_requested
    finally:
        request.close()
        signal.signal(signal.SIGUSR1, previous)


def test_the_whole_module_keeps_the_layout_of_its_state_dict():
    torch = pytest.importorskip("torch")
    Path("far.py").write_text(NOISY % "None")
    run = mpidl.fit(X + 5000, X[:, 0], model="far.py:Net", epochs=1, test=None, verbose=False)
    module = run.to_torch()
    shapes = {name: values.shape for name, values in module.named_buffers()}
    assert shapes == {"constant_0": (3,), "constant_1": (3,), "constant_2": (), "constant_3": ()}
    for x in (X + 5000, np.float32(X + 5000)):
        np.testing.assert_allclose(module(torch.tensor(x)).detach(), run.predict(x), atol=1e-5)
