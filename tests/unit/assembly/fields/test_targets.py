"""Given statistics, weights over space and masks, for targets."""

from pathlib import Path

import numpy as np
import pytest

xarray = pytest.importorskip("xarray")
torch = pytest.importorskip("torch")

import mpidl  # noqa: E402
from mpidl.backend.numpy_ops import NumpyOps  # noqa: E402
from mpidl.data.storage.hdf5 import h5py  # noqa: E402
from mpidl.nn import LOSSES  # noqa: E402
from tests.support.data.gridded import (  # noqa: E402
    command,
    in_temporary_folder,  # noqa: F401
    load,
    save,
    shuffled,
    times,
    train,
)

pytestmark = pytest.mark.ci

AXES = 'data.layout = "axes"; '


def index(options="--label t --frames 1 --ahead 1", *, masks=False, seed=0):
    rng = np.random.default_rng(seed)
    grid = {"time": times(9), "level": [500, 850], "lat": [-80.0, 0, 50], "lon": np.arange(3.0)}
    array = xarray.DataArray(280 + rng.normal(size=(9, 2, 3, 3)), grid, list(grid))
    if masks:
        array[:, :, 0, :2] = np.nan
    save("a.nc", t=shuffled(array, rng))
    command(f"index a.nc --feature t {options} {'--missing mean' * masks} --out data")
    return array


def persistence(array, weights=1.0):
    squares = array.diff("time") ** 2
    return float(np.sqrt(squares.weighted(weights + 0 * array.lat).mean()))


@pytest.mark.ci(
    "data.mean = [270, 290]; data.std = 20", 'data.mean = "mean.npy"; data.std = "std.npy"'
)
@pytest.mark.slow
@pytest.mark.parametrize(
    "given",
    [
        "data.mean = [270, 290]; data.std = 20",
        'data.mean = "mean.npy"; data.std = "std.npy"',
        'data.mean = {t = "mean.npy"}; data.std = {t = [20, 20]}; data.share_scales = false',
    ],
)
def test_a_variable_has_one_scale_as_input_and_as_target(given):
    array = index()
    np.save("mean.npy", np.reshape([270, 290], (1, 2, 1, 1)))
    np.save("std.npy", [20.0, 20.0])
    assert train(more=AXES + given)["rmse"] == pytest.approx(persistence(array), rel=1e-4)
    assert mpidl.Predictor("run").spec.target.fields[0].mean == (270, 290)


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ("data.mean = [1, 2, 3]", "2 channel(s)"),
        ("data.mean = {u = 1}", "t_past, t"),
        ('data.std = "absent.npy"', "absent.npy"),
        ('data.std = "objects.npy"', "objects.npy"),
        ('data.spatial_weights = "line.npy"', "(3, 3)"),
        ('data.spatial_weights = "latitude"; loss.name = "h1"', "mse"),
        ('data.spatial_weights = "latitude"; augment.flip.vertical = 0.5', "moves"),
    ],
)
def test_unusable_statistics_and_weights_are_errors(given, said, capfd):
    index()
    np.save("objects.npy", np.array([None]))
    np.save("line.npy", np.ones(3))
    train(more=AXES + given, status=1)
    assert said in capfd.readouterr().err


@pytest.mark.ci("1", "2", "3", "4")
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_latitude_weights_equal_xarrays(seed):
    array = index(masks=seed % 2, seed=seed)
    more = AXES + 'data.spatial_weights = "latitude"; task = {name = "regression"}; data.std = 1'
    result, weights = train(more=more), np.cos(np.deg2rad(array.lat))
    expected = persistence(array, weights)
    assert (result["rmse"], result["loss"]) == pytest.approx((expected, expected**2), rel=1e-4)
    upper = persistence(array.sel(level=500), weights)
    assert result["rmse[t,level=500]"] == pytest.approx(upper, rel=1e-4)


def test_a_rollout_is_weighted():
    array = index("--frames 2 --stride 1")
    result = train(more='task.name = "rollout"; data.spatial_weights = "latitude"')
    expected = persistence(array, np.cos(np.deg2rad(array.lat)))
    assert result["rmse"] == pytest.approx(expected, rel=1e-4)


@pytest.mark.core
@pytest.mark.parametrize(
    ("name", "reference"), [("mse", "mse_loss"), ("mae", "l1_loss"), ("huber", "huber_loss")]
)
def test_a_weighted_loss_equals_pytorchs(name, reference):
    rng = np.random.default_rng(0)
    outputs, targets = rng.normal(size=(2, 5, 3, 4, 2)).astype("f4")
    weights = rng.random((3, 1, 1))
    loss = LOSSES[name](NumpyOps(), weights=[1.0, 3.0])
    loss.weigh_elements(np.broadcast_to(weights, (3, 4, 2)))
    result = loss(outputs, targets, 5)
    x = torch.tensor(outputs, requires_grad=True)
    losses = getattr(torch.nn.functional, reference)(x, torch.tensor(targets), reduction="none")
    mean = (losses * torch.tensor(weights * [1, 3])).mean()
    mean.backward()
    assert result.total / 5 == pytest.approx(mean.item(), rel=1e-5)
    np.testing.assert_allclose(result.gradient, x.grad, atol=1e-7)


LOSS = """
def masked(outputs, targets):
    known = ~targets.isnan()
    return (known * (outputs - targets.nan_to_num()) ** 2).sum(), known.sum()

def careless(outputs, targets):
    return ((outputs - targets) ** 2).nanmean()
"""


def test_a_custom_loss_gets_the_mask_as_nan(capfd):
    array = index(masks=True)
    Path("loss.py").write_text(LOSS)
    result = train(more=AXES + 'loss.name = "loss.py:masked"; data.std = 1')
    assert result["loss"] == pytest.approx(persistence(array) ** 2, rel=1e-4)
    train(more=AXES + 'loss.name = "loss.py:careless"', status=1)
    assert "nan_to_num" in capfd.readouterr().err


def test_variables_keep_their_names_units_and_masks():
    array = index(masks=True)
    flat = (array[:, 0] * 2).drop_vars("level").assign_attrs(units="m")
    save("b.nc", t=array.assign_attrs(units="K"), h=flat)
    both = "--feature t --feature h --label t --label h --frames 1 --ahead 1 --missing mean"
    command(f"index b.nc {both} --out both")
    train(more=AXES + 'data.feature = ["t_past", "h_past"]; data.label = ["t", "h"]', data="both")
    command("predict run both --metrics --out out.nc")
    out = load("out.nc")
    assert {*out.data_vars} == {"value", "value_t", "value_h"}
    assert [out[name].units for name in ("value", "value_t", "value_h")] == ["K, m", "K", "m"]
    np.testing.assert_allclose(out.value_t, array[:-1], rtol=1e-5)
    np.testing.assert_allclose(out.value_h, flat[:-1], rtol=1e-5)
    assert out.value_t.level.values.tolist() == [500, 850] and out.value.notnull().all()


@pytest.mark.slow
def test_a_rollout_keeps_its_mask():
    array = index(masks=True)
    save("b.nc", t=array)
    command("index b.nc --feature t --frames 3 --missing mean --out runs")
    train(more='task.name = "rollout"', data="runs")
    command("predict run runs --out out.nc")
    out = load("out.nc")
    assert out.valid_t.dims == out.value.dims and not out.valid_t.all()
    np.testing.assert_allclose(out.value.where(out.valid_t)[0, 1], array[0], rtol=1e-5)


def test_unselected_arrays_and_grid_coordinates_are_noted(capfd):
    with h5py.File("a.h5", "w") as file:
        for name in ("u", "v", "unused"):
            file[name] = np.random.default_rng(0).random((8, 8, 8))
        file["x"] = file["y"] = np.linspace(0, 1, 8)
    command("index a.h5 --feature u --label v --out first")
    command("index a.h5 --like first --out second")
    assert "unused" in capfd.readouterr().err
    command("index a.h5 --like first --feature u --out third")
    assert "unused" not in "".join(capfd.readouterr())
    command("look a.h5")
    assert "coordinate" in capfd.readouterr().err


@pytest.mark.slow
def test_a_series_is_forecast_for_several_steps(capfd):
    rows = "".join(
        f"{day},{n % 7}.5,{n}.0\n" for n, day in enumerate(times(30, 24).astype("M8[D]"))
    )
    Path("a.csv").write_text("day,x,y\n" + rows)
    command("shard a.csv --label y --real-labels --frames 3 --ahead 1 --out both")
    train("mlp", "optim.lr = 1e-3", data="both")
    command("predict run both --output forecast:2 --out a.npz", 1)
    assert "'x'" in capfd.readouterr().err
    command("shard a.csv --label y --real-labels --read x=drop --frames 3 --ahead 1 --out data")
    train("mlp", "optim.lr = 1e-3")
    command("predict run data --output forecast:2 --out b.npz")
    steps = np.load("b.npz")["value_label"].reshape(-1, 2)
    window = np.float32([1, 2, steps[0, 0]]).reshape(1, 3, 1)
    expected = mpidl.Predictor("run").predict({"features": window})["value"]
    assert steps[0, 1] == pytest.approx(expected.item(), rel=1e-5)
