"""Stations in another order than in training are aligned or rejected, at every entrance."""

import numpy as np
import pytest

xarray = pytest.importorskip("xarray")

import mpidl  # noqa: E402
from mpidl.errors import DataError  # noqa: E402
from tests.support.data.gridded import (  # noqa: E402
    command,
    in_temporary_folder,  # noqa: F401
    load,
    train,
)
from tests.support.raising import raises  # noqa: E402

pytestmark = pytest.mark.ci

ORDER = [3, 1, 4, 0, 2]
NAMES = {
    "numbers": {"station": [101, 102, 103, 104, 105]},
    "strings": {"station": [*"abcde"]},
    "auxiliary": {"name": ("station", [*"abcde"])},
}


def make_stations(names="numbers", dtype="f4"):
    """Save a.nc, and b.nc with its stations in another order; return both, and index them."""
    level = (10 * np.random.default_rng(0).normal(size=(8, 5))).astype(dtype)
    fields = {"level": (("sample", "station"), level), "flood": ("sample", level[:, 0] / 2)}
    usual = xarray.Dataset(fields, NAMES[names])
    shuffled = usual.isel(station=ORDER)
    for name, data in (("a", usual), ("b", shuffled)):
        data.to_netcdf(f"{name}.nc", engine="h5netcdf")
        command(f"index {name}.nc --feature level --label flood --out {name}")
    return usual, shuffled


def fit(more="", validation="a", status=0):
    options = f"--overwrite --set data.validation={validation}"
    return train("mlp", f"optim.lr = 1e-4; {more}", data="a", options=options, status=status)


def predict(arguments):
    command(f"predict run {arguments} --overwrite --out out.nc")
    return load("out.nc").value.values[-8:]


@pytest.mark.parametrize(
    ("names", "dtype", "setting"),
    [
        ("numbers", "f4", ""),
        ("strings", "f4", "data.aligned_axes = []"),
        ("auxiliary", "f4", 'data.aligned_axes = ["site"]'),
        ("strings", "i4", 'data.aligned_axes = ["station"]'),
    ],
)
def test_stations_are_aligned(names, dtype, setting, capfd):
    _, shuffled = make_stations(names, dtype)
    loss = fit(setting)["loss"]
    assert ("has no effect: the dimensions" in capfd.readouterr().err) == ("site" in setting)
    expected = predict("a.nc")
    for files in ("b.nc", "b", "a.nc b.nc", "b.nc a.nc"):
        np.testing.assert_allclose(predict(files), expected, rtol=1e-5, err_msg=files)
    run = mpidl.load("run")
    for given in ("b.nc", "b", shuffled, shuffled.level):
        np.testing.assert_allclose(np.ravel(run.predict(given)), expected, rtol=1e-5)
    assert run.evaluate("b.nc")["loss"] == pytest.approx(run.evaluate("a.nc")["loss"])
    assert fit(setting, validation="b")["loss"] == loss


@pytest.mark.parametrize(
    ("names", "setting"), [("numbers", "data.aligned_axes = []"), ("auxiliary", "")]
)
def test_stations_that_a_field_may_index_are_rejected(names, setting, capfd):
    _, shuffled = make_stations(names, "i4")
    fit(setting)
    run = mpidl.load("run")
    for given in ("b.nc", "b", shuffled, shuffled.level):
        with raises(DataError, setting="data.aligned_axes"):
            run.predict(given)
    with raises(DataError, setting="data.aligned_axes"):
        mpidl.load_model("run")(shuffled.level)
    capfd.readouterr()
    for line in ("predict run a.nc b.nc --out x.nc", "evaluate run b", "evaluate run b.nc"):
        command(line, 1)
        assert "--by-position" in capfd.readouterr().err
    by_position = np.ravel(run.predict(shuffled.level.values))
    for files in ("b.nc", "b"):
        np.testing.assert_allclose(predict(f"{files} --by-position"), by_position, rtol=1e-5)
    fit(setting, validation="b", status=1)
    assert "data.by_position = true" in capfd.readouterr().err


def test_a_run_by_position_accepts_any_order():
    _, shuffled = make_stations(dtype="i4")
    fit("data.by_position = true", validation="b")
    expected = np.ravel(mpidl.load("run").predict(shuffled.level.values))
    for files in ("b.nc", "b"):
        np.testing.assert_allclose(predict(files), expected, rtol=1e-5)
    for function in (mpidl.load("run").predict, mpidl.load_model("run")):
        np.testing.assert_allclose(np.ravel(function(shuffled.level)), expected, rtol=1e-5)


def test_names_beside_a_numbering_are_compared():
    usual, _ = make_stations("auxiliary")
    numbers = {"station": np.arange(5)}
    usual.assign_coords(numbers).to_netcdf("a.nc", engine="h5netcdf")
    usual.isel(station=ORDER).assign_coords(numbers).to_netcdf("b.nc", engine="h5netcdf")
    command("index a.nc --feature level --label flood --out a --overwrite")
    fit()
    with raises(DataError, setting="data.aligned_axes", match="name"):
        mpidl.load("run").predict("b.nc")


def test_a_coordinate_that_only_describes_the_stations_may_differ():
    usual, _ = make_stations()
    for name, ranks in (("a", np.arange(5) + 7), ("b", np.array(ORDER) + 7)):
        usual.assign_coords(rank=("station", ranks)).to_netcdf(f"{name}.nc", engine="h5netcdf")
    command("index a.nc --feature level --label flood --out a --overwrite")
    fit()
    np.testing.assert_array_equal(predict("b.nc"), predict("a.nc"))
