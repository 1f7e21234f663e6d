"""The datasets and models of 0.9.0 read new files as that release did."""

import tarfile
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.data.storage.hdf5 import h5py
from tests.promise.plans import CASES
from tests.support.training.outcome import command, in_temporary_folder  # noqa: F401

ARCHIVE = Path(__file__).with_name("releases") / "0.9.0-plans.xz"
WARNING = "read like the training data"


@pytest.fixture(params=CASES)
def name(request, monkeypatch):
    pytest.importorskip("xarray")
    with tarfile.open(ARCHIVE) as archive:
        archive.extractall(filter="data")
    monkeypatch.chdir(request.param)
    return request.param


def read_samples(folder):
    with mpidl.Reader(folder) as reader:
        return reader.read([(0, len(reader))])


@pytest.mark.parametrize("is_trained_again", [False, True])
def test_predictions(name, is_trained_again, capfd):
    if is_trained_again:
        # As the stored model was
        command("train run.toml --set data.named_axes=false --set optim.name=sgd")
    command(f"predict {'run' if is_trained_again else 'model.h5'} {name} --out actual.h5")
    assert WARNING in capfd.readouterr().err
    with h5py.File("actual.h5") as actual, h5py.File("expected.h5") as expected:
        np.testing.assert_allclose(actual["value"], expected["value"], atol=1e-4)
        if name == "forecast.nc":
            np.testing.assert_array_equal(actual["source_time"], expected["source_time"])


def test_like_passes_the_reading_on(name):
    for earlier, folder in (("data", "second"), ("second", "third")):
        command(f"shard {name} --like {earlier} {CASES[name][1]} --out {folder}")
        np.testing.assert_equal(read_samples(folder), read_samples("expected"))


def test_a_new_plan_has_the_corrected_reading(name, capfd):
    options, selection = CASES[name]
    command(f"shard {name} {options} {selection} --out new")
    command(f"shard {name} --like new {selection} --out like")
    assert WARNING not in capfd.readouterr().err
    samples = read_samples("like")
    np.testing.assert_equal(samples, read_samples("new"))
    assert not all(np.array_equal(samples[n], old) for n, old in read_samples("expected").items())
