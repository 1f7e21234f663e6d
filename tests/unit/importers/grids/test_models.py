"""Models store their grids, align new data with them, and give outputs true coordinates."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest

xarray = pytest.importorskip("xarray")

import mpidl  # noqa: E402
from mpidl.data.storage.hdf5 import h5py  # noqa: E402
from tests.support.data.gridded import (  # noqa: E402
    assert_same,
    command,
    flipped,
    in_temporary_folder,  # noqa: F401
    list_warnings,
    load,
    save,
    train,
    weather,
)

pytestmark = pytest.mark.ci

FORECAST = "--feature t --label t --frames 2 --ahead 1"
LOCAL = 'data.layout = "axes"; model.rank = 2; model.inputs = 6; model.outputs = 3'
HOUR = np.timedelta64(1, "h")

pytest.importorskip("torch")


def train_forecast(array, options="", more=LOCAL):
    save("a.nc", t=array)
    command(f"index a.nc {FORECAST} {options} --out data")
    return train("net.py:Local", more)


def predict(options="", **arrays):
    save(path := f"new{len(list(Path().iterdir()))}.nc", **arrays)
    command(f"predict run {path} {options} --overwrite --out out.nc")
    return load("out.nc")


@pytest.mark.ci("", "--output forecast:2")
@pytest.mark.slow
@pytest.mark.parametrize("options", ["", "--output forecast:2", "--tile 4,4:1"])
def test_outputs_keep_the_order_of_the_file(options, capfd):
    array = weather()
    train_forecast(array)
    expected = predict(options, t=array)
    actual = predict(options, t=flipped(array, "level", "lat"))
    (warning,) = list_warnings(capfd)
    assert "'level'" in warning and "'lat'" in warning
    for name in actual.data_vars:
        np.testing.assert_array_equal(actual[name], flipped(expected[name], "level", "lat"))
    unaligned = predict(
        f"{options} --by-position", t=array.assign_coords(lat=array.lat.values[::-1])
    )
    np.testing.assert_array_equal(unaligned.value_t, expected.value_t)
    assert not list_warnings(capfd)


def test_python_predictions_keep_the_order_of_the_file():
    train_forecast(weather())
    save("b.nc", t=flipped(weather(), "level"))
    run = mpidl.load("run")
    np.testing.assert_array_equal(run.predict("b.nc"), run.predict("a.nc")[:, ::-1])


def test_only_another_region_is_accepted(capfd):
    array = weather()
    train_forecast(array)
    expected = predict(t=array).value_t
    actual = predict(t=array.assign_coords(lat=array.lat + 1)).value_t
    (warning,) = list_warnings(capfd)
    assert "61.1" in warning and "60.1" in warning
    np.testing.assert_array_equal(actual, expected)
    np.testing.assert_array_equal(actual.lat, array.lat + 1)
    others = {"'level'": array.assign_coords(level=array.level - 200), "1 hours": weather(hours=1)}
    for cause, other in others.items():
        save("other.nc", t=other)
        command(f"index other.nc {FORECAST} --out other --overwrite")
        for line in (
            "predict run other.nc --out wrong.nc",
            "evaluate run --data other",
            "shard other.nc --like data --out wrong",
        ):
            command(line, 1)
            assert cause in capfd.readouterr().err
        np.testing.assert_array_equal(predict("--by-position", t=other).value_t, expected)
    assert not list(Path().glob("wrong*"))


def test_selections_mean_the_values_of_the_training():
    array = weather(steps=40, hours=1, levels=(1, 2, 3, 4))
    train_forecast(array, "--isel level=2,0,1 --sel lat=70:-20 --isel time=::6")
    expected = predict(t=array[::6]).value_t
    actual = predict(t=flipped(array, "level", "lat")).value_t
    assert actual.level.values.tolist() == [3, 1, 2]
    np.testing.assert_array_equal(actual, expected)


@pytest.mark.parametrize("name", ["index", "shard"])
def test_validation_and_mixed_datasets_are_aligned(name, capfd):
    expected = train_forecast(weather())["loss"]
    save("b.nc", t=flipped(weather(), "level", "lon"))
    command(f"{name} b.nc {FORECAST} --out other")
    options = "--overwrite --set data.validation=other"
    assert train("net.py:Local", LOCAL, options=options)["loss"] == expected
    (warning,) = list_warnings(capfd)
    assert "data.by_position" in warning
    for data in ("other", "b.nc"):
        command(f"evaluate run --data {data} --json")
        assert json.loads(capfd.readouterr().out)["loss"] == pytest.approx(expected)
    if name == "index":
        assert (
            train("net.py:Local", f"{LOCAL}; data.by_position = true", options=options)["loss"]
            > 2 * expected
        )
    command(f"{name} a.nc {FORECAST} --out again")
    losses = [
        train(
            "net.py:Local",
            LOCAL,
            options=f"""--overwrite --set 'data.train=["data", "{second}"]'""",
        )["loss"]
        for second in ("again", "other")
    ]
    assert losses[0] == pytest.approx(losses[1], rel=1e-5)


@pytest.mark.parametrize("suffix", ["h5", "safetensors"])
def test_fine_tuning_follows_the_order_of_the_weights(suffix):
    train_forecast(weather())
    command("export run first.safetensors")
    shutil.copy("run/checkpoints/best.h5", "first.h5")
    save("b.nc", t=flipped(weather(), "level").transpose("time", "level", "lon", "lat"))
    command(f"index b.nc {FORECAST} --out other")
    more = f'{LOCAL}; model.weights = "first.{suffix}"'
    expected = train("net.py:Local", more)["loss"]
    forecast = predict(t=weather()).value_t
    assert train("net.py:Local", more, data="other")["loss"] == expected
    assert_same(predict(t=load("b.nc").t).value_t, forecast)


@pytest.mark.ci("*-index")
@pytest.mark.slow
@pytest.mark.parametrize("name", ["index", "shard"])
@pytest.mark.parametrize("levels", ["500,700", "700"])
def test_outputs_have_the_targets_levels_and_the_new_region(name, levels):
    array = weather(levels=(500, 700, 850, 1000)).drop_vars(["lat", "lon"])
    degrees = np.random.default_rng(0).uniform(0, 80, (4, 6))
    array.coords["nav_lat"] = ("lat", "lon"), degrees, {"units": "degrees_north"}
    save("a.nc", t=array, q=array)
    command(
        f"{name} a.nc --feature t --label q --sel t:level=850,1000 --sel q:level={levels} "
        "--out data"
    )
    more = f"model.rank = 2; model.inputs = 2; model.outputs = {levels.count(',') + 1}"
    train("net.py:Local", f'{more}; data.spatial_weights = "latitude"')
    cosines = np.cos(np.deg2rad(degrees))
    weights = mpidl.Predictor("run").spec.target.weights.values.squeeze()
    np.testing.assert_allclose(weights, cosines / cosines.mean(), rtol=1e-6)
    actual = predict(t=array.isel(lon=slice(1, 5))).value_q
    written = actual.level_q if "," in levels else actual.level
    assert ",".join(map(str, np.ravel(written))) == levels
    np.testing.assert_array_equal(actual.nav_lat, degrees[:, 1:5])


@pytest.mark.slow
def test_a_dimension_that_only_the_target_has_keeps_its_name():
    surface = weather()[:, 0].drop_vars("level")
    save("a.nc", t=surface, q=weather())
    command("shard a.nc --feature t --label q --out data")
    model = "model.rank = 2; model.inputs = 1; model.outputs = 3"
    train("net.py:Local", model)
    actual = predict(t=surface).value_q
    assert actual.dims == ("sample", "lat", "lon", "level")
    assert actual.level.values.tolist() == [500, 700, 850]


def test_forecasts_have_initial_and_valid_times():
    train_forecast(weather())
    new = weather(steps=12).drop_isel(time=[7])
    out = predict("--output forecast:3", t=new)
    initial = np.delete(new.time.values, [0, 7])  # the step after the gap has no predecessor
    np.testing.assert_array_equal(out.initial_time, initial)
    np.testing.assert_array_equal(out.source_time, initial + 6 * HOUR)
    np.testing.assert_array_equal(out.valid_time, out.initial_time + out.step.astype(int) * HOUR)


def test_monthly_forecasts_follow_the_calendar():
    months = (np.datetime64("2020-01") + np.arange(11)).astype("M8[ns]")
    array = weather().assign_coords(time=months[:8])
    train_forecast(array)
    np.testing.assert_array_equal(
        predict("--output forecast:3", t=array).valid_time[:, 2], months[4:]
    )
    np.testing.assert_array_equal(predict(t=array).valid_time, months[2:9])


def test_several_variables_are_listed_in_order(capfd):
    array = weather().rename(time="valid_time")
    save(
        "a.nc", t=array, q=array[:, 0].drop_vars("level"), land=array[0, 0].reset_coords(drop=True)
    )
    command(f"index a.nc {FORECAST} --feature q --label q --feature land --out data")
    train(status=1)
    lists = (
        capfd.readouterr().err.rpartition("channels: ")[2].splitlines()[0].replace(" and ", "; ")
    )
    train("net.py:Local", LOCAL.replace("6", "10").replace("3", "4") + f"; {lists}")
    assert "t_past (time*channel 6), then q_past (time 2)" in "".join(capfd.readouterr())
    command("predict run a.nc --out out.nc")
    assert load("out.nc").value_q.dims == ("sample", "lat", "lon")


def test_a_stack_with_as_many_channels_as_planes_is_not_transposed():
    values = np.random.default_rng(0).normal(size=(4, 2, 2, 3, 3)).astype("f4")
    raw = xarray.DataArray(values, dims=("sample", "channel", "z", "y", "x"))
    save("a.nc", raw=raw, mask=(raw[:, 1] > 0).astype("u1"))
    command("index a.nc --feature raw --label mask --out data")
    train("net.py:Local", "model.inputs = 2; model.outputs = 2")
    command("predict run data --out stored.nc")
    actual = predict(raw=raw).probability
    np.testing.assert_array_equal(actual, load("stored.nc").probability)
    assert actual.dims == ("sample", "z", "y", "x", "probability_axis_4")


@pytest.mark.ci("x.permute(0, 2, 3, 1)[:, None]", "x")
@pytest.mark.slow
@pytest.mark.parametrize(
    "body",
    [
        "x if x.dim() == 5 else x[:, None]",
        "x.permute(0, 1, 2, 3)[:, None]",
        "x.permute(0, 2, 3, 1)[:, None]",
        "x",
    ],
)
def test_cubes_meet_their_labels(body):
    values = np.random.default_rng(0).normal(size=(8, 4, 4, 4)).astype("f4")
    with h5py.File("a.h5", "w") as file:
        file["u"] = file["v"] = values
    source = Path("net.py").read_text()
    Path("net.py").write_text(source.replace("return x + 0", f"return ({body}) + 0"))
    command("index a.h5 --feature u --label v --axes sample,level,y,x --out data")
    assert train()["r2"] > 0.95
    command("predict run a.h5 --out out.nc")
    np.testing.assert_allclose(
        load("out.nc").value_v.transpose("sample", ..., "y", "x"), values, atol=0.6
    )


@pytest.mark.core
def test_cubes_of_a_fixed_size_may_be_transposed(capfd):
    with h5py.File("a.h5", "w") as file:
        file["u"] = file["v"] = np.random.default_rng(0).normal(size=(4, 4, 4, 4)).astype("f4")
    source = Path("net.py").read_text()
    Path("net.py").write_text(source.replace("return x + 0", "return x.view(-1, 1, 4, 4, 4) + 0"))
    command("index a.h5 --feature u --label v --axes sample,level,y,x --out data")
    train(status=1)
    assert "data.named_axes = false" in capfd.readouterr().err
    train(options="--set data.named_axes=false")
    command("index a.h5 --feature u --label v --axes sample,z,y,x --overwrite --out data")
    assert train()["r2"] > 0.95


@pytest.mark.slow
def test_a_run_with_transposed_cubes_resumes_with_a_warning(monkeypatch, capfd):
    with h5py.File("a.h5", "w") as file:
        file["u"] = file["v"] = np.random.default_rng(0).normal(size=(4, 4, 4, 4)).astype("f4")
    source = Path("net.py").read_text()
    Path("net.py").write_text(source.replace("return x + 0", "return x[:, None] + 0"))
    command("index a.h5 --feature u --label v --axes sample,level,y,x --out data")
    with monkeypatch.context() as earlier:  # as in 0.8.0
        earlier.setattr("mpidl.assembly.matching._returns_planes_first", lambda *_, **__: False)
        before = train()["r2"]
    assert train(options="--resume --set train.epochs=2")["r2"] == pytest.approx(before)
    assert "start a new run" in capfd.readouterr().err
    train()
    assert train(options="--resume --set train.epochs=2")["r2"] > 0.95


def test_a_run_on_cubes_of_a_fixed_size_resumes_although_a_new_one_stops(monkeypatch, capfd):
    with h5py.File("a.h5", "w") as file:
        file["u"] = file["v"] = np.random.default_rng(0).normal(size=(4, 4, 4, 4)).astype("f4")
    source = Path("net.py").read_text()
    Path("net.py").write_text(source.replace("return x + 0", "return x.view(-1, 1, 4, 4, 4) + 0"))
    command("index a.h5 --feature u --label v --axes sample,level,y,x --out data")
    with monkeypatch.context() as earlier:  # as in 0.8.0
        earlier.setattr("mpidl.assembly.matching._returns_planes_first", lambda *_, **__: False)
        before = train()["r2"]
    assert train(options="--resume --set train.epochs=2")["r2"] == pytest.approx(before)
    assert "start a new run" in capfd.readouterr().err


@pytest.mark.parametrize("name", ["index", "shard"])
def test_levels_are_scaled_by_all_training_values(name, monkeypatch):
    monkeypatch.setattr("mpidl.assembly.fields.levels.MAX_VALUES", 1)
    array = weather(steps=20)
    array = array.where(array > -1)
    save("a.nc", t=array, q=array)
    command(f"{name} a.nc --feature t --label q --missing mean --axes time,level,y,x --out moved")
    command("index a.nc --feature t --label q --missing mean --out data")
    data = "data" if name == "index" else "moved"
    train(data=data)
    (feature,) = mpidl.Predictor("run").spec.features
    np.testing.assert_allclose(feature.mean, array.mean(["time", "lat", "lon"]), rtol=1e-5)
    np.testing.assert_allclose(feature.std, array.std(["time", "lat", "lon"]), rtol=1e-5)
    train(more="data.exact_levels = false")  # an estimate
    assert mpidl.Predictor("run").spec.features[0].mean != pytest.approx(feature.mean, rel=1e-3)


STEP = """
class Step(Local):
    def __init__(self):
        super().__init__(2, 3, 3)
    def training_step(self, batch):
        return (self(batch["t"]) - batch["q"]).square().mean()
    def predict_step(self, batch):
        return self(batch["t"])
"""


@pytest.mark.parametrize("kind", ["step", "rollout"])
def test_custom_steps_and_rollouts_are_aligned(kind):
    array = weather()
    save("a.nc", t=array, q=array)
    Path("net.py").write_text(Path("net.py").read_text() + STEP)
    options = "--feature t --label q" if kind == "step" else "--feature t --frames 3 --stride 1"
    command(f"index a.nc {options} --out data")
    if kind == "step":
        train("net.py:Step")
    else:
        train("net.py:Local", LOCAL.replace("6", "3") + '; task.name = "rollout"')
    expected = flipped(predict(t=array).value, "level", "lat")
    other = flipped(array, "level", "lat")
    save("b.nc", t=other, q=other)
    command(f"index b.nc {options} --out other")
    for data in ("b.nc", "other"):
        command(f"predict run {data} --overwrite --out out.nc")
        np.testing.assert_array_equal(load("out.nc").value, expected)
        np.testing.assert_array_equal(load("out.nc").lat, other.lat)


@pytest.mark.parametrize("seed", [0, 1])
def test_the_same_samples_keep_the_best_score(seed, capfd):
    save("a.nc", t=weather())
    save("b.nc", t=weather(seed=seed))
    for folder in ("data", "held"):
        command(f"shard a.nc {FORECAST} --shards 1 --out {folder}")
    more = f'{LOCAL}; optim.name = "adam"; optim.ema = 0.5; data.trust_held_out = true'
    options = "--set data.validation=held --set train.epochs=3"
    expected = train("net.py:Local", more, options=options)["loss"]
    train("net.py:Local", more, options=f"{options} --overwrite --set train.max_steps=4")
    command(f"shard b.nc {FORECAST} --shards 2 --overwrite --out held")
    loss = train("net.py:Local", more, options=f"{options} --resume")["loss"]
    assert (loss == expected) == (seed == 0)
    assert ("start again" in capfd.readouterr().err) == (seed == 1)


def test_a_resumed_run_reports_other_coordinates(capfd):
    array = weather()
    train_forecast(array)
    save("b.nc", t=array.assign_coords(lat=array.lat + 1))
    command(f"index b.nc {FORECAST} --overwrite --out data")
    train("net.py:Local", LOCAL, options="--resume --set train.epochs=2")
    assert any("'lat'" in warning for warning in list_warnings(capfd))


def test_axes_that_the_user_has_named_apply_to_unrecognized_dimensions(capfd):
    cubes = xarray.DataArray(np.random.default_rng(0).random((4, 3, 3, 3), "f4"))
    save("a.nc", t=cubes, q=cubes)
    command("index a.nc --feature t --label q --axes sample,channel,y,x --out data")
    train("net.py:Local", LOCAL.replace("6", "3"))
    command("predict run data --out stored.nc")
    np.testing.assert_array_equal(predict(t=cubes).value, load("stored.nc").value)
    assert not list_warnings(capfd)


@pytest.mark.slow
def test_a_teacher_on_another_grid_is_reported(capfd):
    train_forecast(weather())
    shutil.move("run", "teacher")
    save("b.nc", t=flipped(weather(), "lat"))
    command(f"index b.nc {FORECAST} --out other")
    capfd.readouterr()
    train("net.py:Local", f'{LOCAL}; task.distill.run = "teacher"', data="other")
    assert any("'lat'" in text and "teacher" in text for text in list_warnings(capfd))


@pytest.mark.slow
@pytest.mark.parametrize("axis", ["lat", "level"])
def test_a_resume_keeps_the_order_of_its_checkpoint(axis):
    train_forecast(weather())
    shutil.copytree("run", "first")
    options = "--resume --set train.epochs=2"
    expected = train("net.py:Local", LOCAL, options=options)["loss"]
    shutil.rmtree("run")
    shutil.move("first", "run")
    save("b.nc", t=flipped(weather(), axis))
    command(f"index b.nc {FORECAST} --out other")
    assert train("net.py:Local", LOCAL, data="other", options=options)["loss"] == expected


@pytest.mark.slow
def test_outputs_have_the_axes_and_the_times_of_their_labels():
    weekdays = np.busday_offset("2020-01-01", np.arange(12)).astype("M8[ns]")
    age = "lon", np.arange(6.0), {"units": "years since planting"}
    array = weather(12).assign_coords(time=weekdays, age=age)
    save("a.nc", t=array, q=array.rename(lat="latitude"))
    command("index a.nc --feature t --label q --frames 2 --ahead 1 --out data")
    train("net.py:Local", LOCAL)
    command("predict run data --out out.nc")
    out = load("out.nc")
    assert "latitude" in out.value.dims and out.age.original_units == age[2]["units"]
    np.testing.assert_array_equal(out.valid_time, out.source_time)


def test_targets_are_not_permuted_with_an_input_of_their_length():
    x = xarray.DataArray(weather().values[:, :, 0, 0], {"sensor": [1, 2, 3]}, ("time", "sensor"))
    save("a.h5", x=x)
    with h5py.File("a.h5", "a") as file:
        file["y"] = x.values / 100 + np.float32([10, 200, 3000])
    command("shard a.h5 --feature x --label y --out data")
    train("mlp")
    save("b.h5", x=flipped(x, "sensor"))
    command("predict run b.h5 --out out.nc", 1)
    command("predict run b.h5 --by-position --out out.nc")
    assert (np.diff(load("out.nc").value) > 100).all()


@pytest.mark.slow
@pytest.mark.parametrize("classes", [2, 3, 5])
def test_stations_are_aligned_unless_classes_may_name_them(classes, capfd):
    array = xarray.DataArray(
        weather().values[:, 0, :, 0], {"station": [*"abcd"]}, ("time", "station")
    )
    labels = "time", np.arange(8) % classes
    save("a.nc", u=array, kind=labels)
    save("b.nc", u=flipped(array, "station"), kind=labels)
    command("index a.nc --feature u --label kind --out data")
    expected = train("mlp")["loss"]
    command("index b.nc --like data --out alike", int(classes > 2))
    command("index b.nc --feature u --label kind --out other")
    for data in ("b.nc", "other") if classes > 2 else ("b.nc", "alike", "other"):
        capfd.readouterr()
        command(f"evaluate run --data {data} --json", int(classes > 2))
        output, messages = capfd.readouterr()
        assert ("cannot align the order of 'station'" in messages) == (classes > 2)
        assert classes > 2 or json.loads(output)["loss"] == pytest.approx(expected)
    command("predict run b.nc --out out.nc", int(classes > 2))
    assert any("aligned the order" in text for text in list_warnings(capfd)) == (classes == 2)


def test_future_frames_have_the_times_of_the_target():
    array = xarray.DataArray(
        weather().values[:, 0], {"time": np.arange(4.0)}, ("sample", "time", "x")
    )
    save("a.nc", a=array, b=array)
    command("shard a.nc --feature a --label b --isel a:time=0:2 --isel b:time=2:4 --out data")
    train("mlp")
    command("predict run data --out out.nc")
    value = load("out.nc").value
    assert value[value.dims[1]].values.tolist() == [2, 3]


def test_future_dates_differ_although_their_files_store_the_same_numbers():
    array = weather(steps=4, hours=24)[:, 0].rename(lon="sample").transpose("sample", ...)
    array = array.drop_vars("sample")
    save("a.h5", a=array[:, :2])
    save("b.h5", b=array[:, 2:])
    command("shard a.h5 --label-files b.h5 --feature a --label b --out data")
    train("mlp")
    command("predict run data --out out.nc")
    value = load("out.nc").value
    np.testing.assert_array_equal(value[value.dims[1]], array.time[2:])


@pytest.mark.slow
def test_a_target_keeps_a_coordinate_that_varies_between_training_files():
    for number in range(3):
        array = weather()[:, 0].assign_coords(lon=np.arange(6.0) + 10 * number)
        save(f"{number}.h5", a=array, b=array)
    command("shard 0.h5 1.h5 --feature a --label b --isel a:lon=:3 --isel b:lon=3: --out data")
    train("mlp")
    command("shard 2.h5 --like data --out next")
    command("predict run next --out out.nc")
    value = load("out.nc").value
    assert value[value.dims[-1]].values.tolist() == [23, 24, 25]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["station", "site"])
def test_a_label_file_may_describe_the_same_stations_in_its_own_way(name):
    array = xarray.DataArray(
        weather().values[:, 0, :, 0], {"station": [5, 6, 7, 8]}, ("time", "station")
    )
    save("a.nc", u=array.assign_coords(soil=array.station * 2))
    save("b.nc", v=array.assign_coords(soil=array.station * 3).rename(station=name))
    command("shard a.nc --label-files b.nc --feature u --label v --out data")
    train("mlp")
    other = array.assign_coords(station=array.station + 10)
    np.testing.assert_array_equal(predict("--by-position", u=other).value.station, other.station)
    np.testing.assert_array_equal(
        predict(u=flipped(array, "station")).value, predict(u=array).value[:, ::-1]
    )


@pytest.mark.slow
def test_a_forecast_across_each_night_has_the_time_of_its_label():
    array = weather(steps=20)
    array = array[array.time.dt.hour > 0]
    train_forecast(array, "--rows-as-steps")
    for part in (array, array[:6]):
        np.testing.assert_array_equal(predict(t=part).source_time[:-1], part.time[2:])


@pytest.mark.slow
def test_numbered_targets_do_not_follow_numbered_sensors():
    array = xarray.DataArray(weather().values[:, 0, :, 0], {"sensor": range(4)}, ("time", "sensor"))
    save("a.nc", u=array, v=array.rename(sensor="mode"))
    command("shard a.nc --feature u --label v --out data")
    train("mlp")
    np.testing.assert_array_equal(predict(u=flipped(array, "sensor")).value, predict(u=array).value)


def test_a_dense_model_knows_one_region(capfd):
    array = weather()
    save("a.nc", t=array, y=("time", np.linspace(0, 1, len(array))))
    command("index a.nc --feature t --label y --out data")
    train("mlp")
    save("b.nc", t=array.assign_coords(lat=array.lat + 1))
    command("predict run b.nc --out out.npz", 1)
    assert "'lat'" in capfd.readouterr().err
    command("predict run b.nc --out out.npz --by-position")
