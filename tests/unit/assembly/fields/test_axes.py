"""Named axes decide what a model gets, and inputs are never transposed against their label."""

from pathlib import Path

import numpy as np
import pytest

from mpidl.cli.main import main

xarray = pytest.importorskip("xarray")
pytest.importorskip("torch")

import mpidl  # noqa: E402
from mpidl.data.storage.hdf5 import h5py  # noqa: E402
from tests.support.data.gridded import (  # noqa: E402
    command,
    draw_array,
    in_temporary_folder,  # noqa: F401
    load,
    save,
    shuffled,
    times,
    train,
)

pytestmark = pytest.mark.ci
TRANSPOSED = 'data.named_axes = "transposed"'  # as some stored runs have it


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(300))
def test_an_identity_has_no_error(seed):
    rng = np.random.default_rng(seed)
    array = draw_array(rng)
    save("a.nc", u=array, v=shuffled(array, rng))
    command(f"{('index', 'shard')[seed % 2]} a.nc --feature u --label v --out data")
    assert train()["relative_l2"] < 1e-6
    command(f"predict run {rng.choice(['data', 'a.nc --metrics'])} --out out.nc")
    actual = load("out.nc").value_v.rename(sample="time")
    np.testing.assert_allclose(actual.transpose(*array.dims), array, atol=1e-2)
    for name in set(array.dims) - {"time"}:
        np.testing.assert_array_equal(actual[name], array[name])
    assert actual.units == "K"


@pytest.mark.parametrize("order", [(0, 1, 2, 3), (0, 3, 1, 2), (0, 2, 1, 3)])
def test_masks_of_volumes_keep_their_axes(order):
    values = np.random.default_rng(0).normal(size=(4, 3, 3, 3))
    values -= values.mean()
    array = xarray.DataArray(values, dims=["sample", "k", "lat", "lon"])
    mask = (array > 0).astype("u1").transpose(*(array.dims[axis] for axis in order))
    save("a.nc", u=array, mask=mask)
    command("index a.nc --feature u --label mask --out data")
    assert train("net.py:Sign")["pixel_accuracy"] == 1
    command("predict run data --out out.h5")
    with h5py.File("out.h5") as file:
        np.testing.assert_array_equal(file["label"], mask)


CUBES = """
class Adds(Sign):
    def forward(self, x):
        return super().forward(torch.einsum("nzyx->nzyx", x)[:, None])

class Either(Sign):
    def forward(self, x):
        return super().forward(x if x.dim() == 5 else x[:, None])

class Only(Sign):
    def forward(self, x):
        return super().forward(torch.einsum("nczyx->nczyx", x))

class Compensates(Sign):
    def forward(self, x):
        return super().forward(x.permute(0, 2, 3, 1)[:, None])
"""


def index_cubes(shape=(4, 4, 4)):
    raw = np.random.default_rng(0).choice([-1.0, 1.0], (32, *shape))
    with h5py.File("a.h5", "w") as file:
        file["raw"], file["label"] = raw, (raw > 0).astype("u1")
    command("index a.h5 --feature raw --label label --out data")
    Path("net.py").write_text(Path("net.py").read_text() + CUBES)


@pytest.mark.ci("Adds-*")
@pytest.mark.slow
@pytest.mark.parametrize("shape", [(4, 4, 4), (5, 6, 7)])
@pytest.mark.parametrize("module", ["Adds", "Either", "Only", "Compensates"])
def test_volumes_are_corrected_without_named_axes(module, shape, capfd):
    index_cubes(shape)
    assert train(f"net.py:{module}", TRANSPOSED)["pixel_accuracy"] == 1
    assert mpidl.Predictor("run").spec.has_permutations == (module != "Compensates")
    assert "shapes:" in capfd.readouterr().err


@pytest.mark.slow
def test_a_run_that_was_transposed_resumes_as_it_began():
    index_cubes()
    before = train("net.py:Either", "data.named_axes = false")
    after = train("net.py:Either", options="--resume --set train.epochs=2")
    assert after["pixel_accuracy"] == before["pixel_accuracy"] < 0.8


OWN_CUBES = """
import numpy as np, torch

class Cubes(torch.utils.data.Dataset):
    def __len__(self):
        return 8

    def __getitem__(self, index):
        x = np.random.default_rng(index).normal(size=(4, 4, 4)).astype("float32")
        return x, 2 * x

class Scale(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(4, 4, 4))

    def forward(self, x):
        return (x * self.weight)[:, None]
"""


@pytest.mark.ci
@pytest.mark.parametrize("named_axes", ["true", "false"])
def test_cubes_of_a_custom_dataset_need_a_decision(named_axes, monkeypatch, capfd):
    Path("cubes.py").write_text(OWN_CUBES)
    Path("c.toml").write_text(
        'data.train = "cubes.py:Cubes"\nmodel.name = "cubes.py:Scale"\n'
        "train = {epochs = 1, global_batch = 8}"
    )
    assert main(["train", "c.toml"]) == 1
    assert "data.named_axes = false" in capfd.readouterr().err
    command(f"train c.toml --set data.named_axes={named_axes}")
    assert mpidl.Predictor("runs/default").spec.has_permutations == (named_axes == "true")
    with monkeypatch.context() as patch:  # a stored run without that decision
        patch.setattr("mpidl.train.new_run.check_cubes", lambda *args: None)
        command("train c.toml --overwrite")
    command("train c.toml --resume --set train.epochs=2")


def test_a_transposed_map_is_corrected_without_named_axes():
    array = xarray.DataArray(
        np.random.default_rng(0).normal(size=(4, 20, 20)), dims=["n", "y", "x"]
    )
    save("a.nc", u=array, v=array.transpose("n", "x", "y"))
    command("index a.nc --feature u --label v --out data")
    assert train(more=TRANSPOSED)["rmse"] < 1e-6


def index_levels(options="--label q --frames 2 --ahead 1"):
    """Index humidity whose levels differ by orders of magnitude, with a mask."""
    grid = {"time": times(30), "level": [50, 1000], "lat": [-60.0, 0, 75], "lon": np.arange(4.0)}
    noise = np.random.default_rng(0).normal(size=(30, 2, 3, 4))
    array = xarray.DataArray(np.array([[[3e-6]], [[1e-2]]]) * (2 + 0.3 * noise), grid, list(grid))
    array[:, :, 0, 0] = np.nan
    save("a.nc", q=array.astype("f4"))
    command(f"index a.nc --feature q {options} --missing mean --out data")
    return array


@pytest.mark.slow
def test_each_level_has_its_statistics_and_its_imputed_value():
    array = index_levels()
    Path("net.py").write_text(
        Path("net.py").read_text()
        + "class Last(Identity):\n    def forward(self, x):\n"
        + "        assert x.abs().max() < 6\n        return super().forward(x[:, 2:])\n"
    )
    result = train("net.py:Last", 'data.layout = "axes"')
    (feature,) = mpidl.Predictor("run").spec.features
    np.testing.assert_allclose(
        feature.std, np.tile(array.std(["time", "lat", "lon"]), 2), rtol=0.02
    )
    errors = np.sqrt((array[1:].diff("time") ** 2).mean(["time", "lat", "lon"]))
    actual = [result[f"rmse[q,level={level}]"] for level in (50, 1000)]
    np.testing.assert_allclose(actual, errors, rtol=1e-4)
    command("predict run a.nc --output forecast:3 --out out.nc")
    forecast = load("out.nc").value_q
    assert forecast.dims == ("sample", "step", "level", "lat", "lon")
    assert forecast.step.values.tolist() == [6, 12, 18]
    np.testing.assert_allclose(forecast[:, 2], array[1:], rtol=1e-4)


def test_a_rollout_has_statistics_by_level():
    pytest.importorskip("torch")
    array = index_levels("--frames 3")
    train(more='task.name = "rollout"')
    mean, std = mpidl.Predictor("run").task.scales
    np.testing.assert_allclose(std, array.std(["time", "lat", "lon"]), rtol=1e-3)
    np.testing.assert_allclose(mean, array.mean(["time", "lat", "lon"]), rtol=1e-3)


@pytest.mark.parametrize(
    ("more", "setting"),
    [("", "data.layout"), ('data.layout = "axes"', "named_axes")],
)
def test_a_shape_error_names_a_setting(more, setting, capfd):
    index_levels()
    train("net.py:Local", f"model.rank = 2; {more}", status=1)
    assert setting in capfd.readouterr().err
