"""--feature names all inputs, also beside arrays whose names suggest a label."""

from pathlib import Path

import h5py
import numpy as np
import pytest

import mpidl
from mpidl.data.schema.manifest import load_manifest
from mpidl.importers.formats import roles
from tests.support.training.outcome import command, in_temporary_folder  # noqa: F401


def save(path, decoy="y"):
    x, other = np.random.default_rng(0).normal(size=(2, 16, 3)).astype("f4")
    arrays = {"x": x, decoy: other, "energy": x.sum(1)}
    if path.endswith(".npz"):
        np.savez(path, **arrays)
    elif path.endswith(".nc"):
        xarray = pytest.importorskip("xarray")
        named = {name: (("sample", "k")[: array.ndim], array) for name, array in arrays.items()}
        xarray.Dataset(named).to_netcdf(path, engine="h5netcdf")
    else:
        with h5py.File(path, "w") as file:
            file.update(arrays)
    return arrays


def list_inputs(folder):
    fields = load_manifest(Path(folder)).fields
    return sorted(name for name, field in fields.items() if field.role == "feature")


@pytest.mark.parametrize("decoy", ["y", "Target"])
@pytest.mark.parametrize("start", ["shard a.npz", "shard a.h5", "index a.h5", "shard a.nc"])
def test_only_the_named_array_is_an_input(start, decoy):
    save(start.split()[1], decoy)
    command(f"{start} --feature x --label energy --out data")
    assert list_inputs("data") == ["x"]


def test_a_stored_dataset_is_sharded_with_the_named_input():
    save("a.npz")
    command("shard a.npz --label energy --out both")
    command("shard both --feature x --label energy --out data")
    assert list_inputs("both") == ["x", "y"] and list_inputs("data") == ["x"]


@pytest.mark.ci
def test_a_stored_plan_keeps_the_input_that_its_option_did_not_name(monkeypatch):
    arrays = save("a.npz")
    with monkeypatch.context() as earlier:  # stores features = ["x"] for the inputs x and y
        with_named = roles._with_named
        earlier.setattr(
            roles,
            "_with_named",
            lambda *given: with_named(*given).with_metadata({"y": {"role": "feature"}}),
        )
        command("shard a.npz --feature x --label energy --out data")
    command("shard a.npz --like data --out like")
    assert list_inputs("data") == list_inputs("like") == ["x", "y"]
    run = mpidl.fit("data", model="mlp", epochs=1, test=None, output="run", verbose=False)
    expected = run.predict({"x": arrays["x"], "y": arrays["y"]})
    np.testing.assert_allclose(run.predict("a.npz"), expected, rtol=1e-5)
    assert run.evaluate("a.npz")["loss"] == pytest.approx(run.evaluate("data")["loss"], rel=1e-5)
