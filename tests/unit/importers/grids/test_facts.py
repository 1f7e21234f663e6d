"""Predictions follow the clock, the time steps and the axes that the training has recorded."""

import shutil

import numpy as np
import pytest

xarray = pytest.importorskip("xarray")

import mpidl  # noqa: E402
from mpidl.task import InputSpec  # noqa: E402
from tests.support.data.gridded import (  # noqa: E402
    command,
    in_temporary_folder,  # noqa: F401
    list_warnings,
    load,
    save,
    train,
    weather,
)

pytestmark = pytest.mark.slow

FORECAST = "--feature u --label u --frames 2 --ahead 1"
JITTER = np.random.default_rng(0).uniform(0.9, 1.1, 14)
STEPS = {
    "regular": np.ones(14),
    "hole": np.r_[np.ones(8), 2, np.ones(5)],
    "nights": np.tile([1.0, 1, 1, 2], 4),
    "adaptive": np.r_[JITTER[:8], 2.2, JITTER[8:]],
}


def predict(files):
    command(f"predict run {files} --overwrite --out out.nc")
    return load("out.nc")


def save_series(kind):
    time = np.cumsum(STEPS[kind])
    save(
        f"{kind}.nc",
        u=xarray.DataArray(np.sin(time[:, None] + [0, 1]), {"time": time}, ("time", "x")),
    )
    return time


@pytest.mark.ci("nights --rows-as-steps-hole-source_time valid_time", "None-adaptive-source_time")
@pytest.mark.parametrize(
    ("trained", "given", "at_next_row"),
    [
        ("regular", "nights", ""),
        ("regular", "adaptive", "source_time"),
        ("nights --rows-as-steps", "hole", "source_time valid_time"),
        ("adaptive --rows-as-steps", "adaptive", "source_time valid_time"),
        ("adaptive", "adaptive", "source_time"),
        ("adaptive --skip-gaps", "adaptive", ""),
        (None, "hole", ""),
        (None, "nights", "source_time valid_time"),
        (None, "adaptive", "source_time"),
    ],
)
def test_the_time_of_a_forecast_before_a_long_step(trained, given, at_next_row, monkeypatch):
    if trained is None:  # as in 0.9.0
        monkeypatch.setattr("mpidl.train.state.facts._spans_long_steps", lambda *_: None)
    kind, _, options = (trained or f"{given} --rows-as-steps").partition(" ")
    save_series(kind)
    command(f"shard {kind}.nc {FORECAST} {options} --out data")
    train("mlp", "optim.lr = 1e-4")
    time = save_series(given)
    out = predict(f"{given}.nc")
    last = np.diff(time).argmax()
    for name in ("source_time", "valid_time"):
        expected = time[last + 1] if name in at_next_row else time[last] + 1
        assert out[name].values[last - 1] == pytest.approx(expected, abs=0.1), name


@pytest.mark.ci("true-missing1-1")
@pytest.mark.parametrize(
    ("ignores", "missing", "lead"),
    [
        ("false", [30], 2),
        ("true", [30], 1),
        ("true", [9, 10, 31, 40], 1),
        ("true", [15, 30, 45, 60], 2),
    ],
)
def test_missing_training_rows_keep_the_lead_time(ignores, missing, lead, monkeypatch):
    monkeypatch.setitem(STEPS, "gaps", np.diff(np.delete(np.arange(65.0), missing)))
    save_series("gaps")
    command(f"shard gaps.nc {FORECAST} --rows-as-steps --out data")
    train("mlp", f"data.ignore_rare_gaps = {ignores}; optim.lr = 1e-4")
    time = save_series("hole")
    last = np.diff(time).argmax()
    assert predict("hole.nc").valid_time.values[last - 1] == time[last] + lead


@pytest.mark.ci("shard a.nc-True")
@pytest.mark.parametrize("is_coordinate", [True, False])
@pytest.mark.parametrize("start", ["shard a.nc", "index a.nc", "shard a.h5", "index last.h5"])
def test_a_named_time_variable_is_the_clock(start, is_coordinate):
    days = np.arange(20)
    time = (np.datetime64("2020-01-01") + days).astype("M8[ns]")
    valid = time + np.timedelta64(5, "D")
    u = np.tile(days[:, None], 2).astype("f4")
    data = xarray.Dataset({"u": (("time", "x"), u), "valid": ("time", valid)}, {"time": time})
    data = data.set_coords(["valid"] * is_coordinate)
    path = start.split()[1]
    (data.transpose("x", "time") if "last" in path else data).to_netcdf(path, engine="h5netcdf")
    for option, folder, first in [
        ("--sel valid=2020-01-16: --out data", "data", 10),
        ("--sel time=2020-01-16: --out other", "other", 15),
        ("--split 2020-01-16 --out split", "split/test", 10),
    ]:
        command(f"{start} {FORECAST} --read valid=time {option}")
        with mpidl.Reader(folder) as reader:
            assert reader.read([(0, len(reader))])["u_past"].min() == first, option
    train("mlp", "optim.lr = 1e-4")
    np.testing.assert_array_equal(np.sort(predict("data").source_time), valid[12:])
    np.testing.assert_array_equal(predict(path).source_time[:-1], valid[2:])


@pytest.mark.ci
def test_outputs_follow_the_stored_links(monkeypatch, capfd):
    array = weather()[:, 0].drop_vars("level")
    save("a.nc", u=array, v=array)
    command("shard a.nc --feature u --label v --out data")
    train("mlp")
    assert "lat follows lat of u" in "".join(capfd.readouterr())
    for name in ("link_axes", "match_sizes", "describe_unknown_target"):
        monkeypatch.delattr(f"mpidl.inference.results.guessed_grids.GuessedGrids.{name}")
    save("b.nc", u=array.assign_coords(lat=array.lat + 1))
    np.testing.assert_array_equal(predict("b.nc --by-position").value.lat, array.lat + 1)


@pytest.mark.ci("ijk-ijk-v")
@pytest.mark.parametrize(
    ("trained", "given", "label"), [("ijk", "ijk", "v"), ("xyz", "xyz", "w"), ("kji", "ijk", "w")]
)
def test_a_model_without_grids_gets_cubes_in_the_trained_order(
    trained, given, label, monkeypatch, capfd
):
    u = xarray.DataArray(np.random.default_rng(0).random((4, 3, 3, 3)), dims=["sample", *trained])
    save("a.nc", u=u, v=u, w=u[:, 0, 0, 0])
    save("b.nc", u=u.transpose("sample", *given))
    command(f"shard a.nc --feature u --label {label} --axes sample,level,y,x --out data")
    monkeypatch.setattr(InputSpec, "with_grids", lambda spec, *_: spec)  # as in 0.8.0
    train("mlp", "optim.lr = 1e-4")
    expected = predict("data").sortby("source_row").value
    capfd.readouterr()
    np.testing.assert_allclose(predict("b.nc").value, expected, rtol=1e-5)
    assert not list_warnings(capfd)
    shutil.rmtree("data")
    assert np.allclose(predict("b.nc").value, expected) == (trained != "xyz")
    assert any("--axes" in text for text in list_warnings(capfd)) == (label == "w")
    if trained == given:
        assert np.allclose(predict("b.nc --axes sample,channel,y,x").value, expected)
        assert not list_warnings(capfd)
