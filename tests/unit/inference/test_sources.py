"""Predictions name their source, and a run reads new files as it read its training data."""

import csv
from pathlib import Path

import numpy as np
import pytest

from tests.support.data.planned import make_runner, read_dataset, write_arrays

pytestmark = pytest.mark.slow

run = pytest.fixture(make_runner, name="run")
FNO = 'model = {name = "fno", width = 4, modes = 2, depth = 1}'
STEP = """
import torch

class Net(torch.nn.Linear):
    def __init__(self):
        super().__init__(1, 1)

    def training_step(self, batch):
        return self(batch["x"].float().reshape(-1, 1)).mean()

    def predict_step(self, batch):
        return {"total": batch["x"].flatten(1).sum(1)}
"""


def train(run, data, settings='model.name = "mlp"', name="run"):
    length = f'train = {{max_steps = 2, global_batch = 4, output = "{name}"}}'
    Path("run.toml").write_text(f'data.train = "{data}"\n{settings}\n{length}')
    run("train run.toml")


def read_table(path):
    return list(csv.DictReader(Path(path).read_text().splitlines()))


@pytest.mark.ci
def test_a_split_of_tables_joins_to_its_rows(run):
    for name in "ab":
        rows = [f"{name}{n}x,{n * n / 7},{n % 2}" for n in range(30)]
        Path(f"{name}.csv").write_text("\n".join(["plant_id,size,y", *rows]))
    run("shard a.csv b.csv --split 0.5,0.5 --shuffle --out data")
    train(run, "data/train")
    run("predict run data/train --out plain.csv")
    run("predict run data/train --out p.csv --ids source")
    rows = read_table("p.csv")
    assert list(rows[0])[:-3] == list(read_table("plain.csv")[0])
    for row, features in zip(rows, read_dataset("data/train")["features"], strict=True):
        original = read_table(row["source_file"])[int(row["source_row"])]
        assert original["plant_id"] == row["source_plant_id"]
        assert np.float32(original["size"]) == features[0]
    Path("data/train/origins.bin").write_bytes(Path("data/test/origins.bin").read_bytes())
    assert "SHA-256" in run("predict run data/train --out p.h5", fails=True)


@pytest.fixture
def weather(run):
    xarray = pytest.importorskip("xarray")
    times = np.datetime64("2020-01-01", "ns") + np.arange(20) * np.timedelta64(6, "h")
    grid = {"time": times, "level": [500, 850], "lat": np.arange(8.0), "lon": np.arange(12) * 30.0}
    values = np.random.default_rng(0).random((20, 2, 8, 12), "f4")
    data = xarray.Dataset({"t": (list(grid), values)}, grid)
    data.isel(time=slice(9)).to_netcdf("b.nc", engine="h5netcdf")
    data.isel(time=slice(9, None)).to_netcdf("a.nc", engine="h5netcdf")
    return data


def load_forecast(path):
    return pytest.importorskip("xarray").load_dataset(path, engine="h5netcdf")


def test_a_forecast_has_its_coordinates_and_ignores_the_stored_order(run, weather):
    results = []
    for command in ("index", "shard"):
        run(f"{command} a.nc b.nc --feature t --label t --frames 2 --ahead 3 --out {command}")
        plain = 'data.mean = 0\ndata.std = 1\ntask = {name = "regression", normalize = false}'
        train(run, command, f"{plain}\n{FNO}\naugment.flip = {{}}", f"{command}-run")
        run(f"predict {command}-run {command} --out {command}.nc")
        forecast = load_forecast(f"{command}.nc").value
        np.testing.assert_array_equal(forecast.source_time, weather.time[4:])
        for name in ("level", "lat", "lon"):
            np.testing.assert_array_equal(forecast[name], weather[name])
        results.append(forecast.transpose("sample", "level", "lat", "lon").values)
        run(f"predict {command}-run a.nc --out {command}.h5")
        future = load_forecast(f"{command}.h5").value
        np.testing.assert_array_equal(
            future.source_time, weather.time[10:] + np.timedelta64(18, "h")
        )
        np.testing.assert_allclose(future[:7], forecast[9:], atol=1e-5)
    np.testing.assert_array_equal(*results)
    weather.isel(lon=slice(8)).to_netcdf("small.nc", engine="h5netcdf")
    run("predict index-run small.nc --out small.npz")
    assert np.load("small.npz")["value"].shape == (19, 2, 8, 8)


def test_an_export_takes_the_stored_axes(run, weather):
    pytest.importorskip("onnxruntime")
    run("index a.nc --feature t --label t --frames 2 --ahead 1 --out data")
    train(run, "data", 'model = {name = "unet", size = "tiny"}')
    run("export run model.onnx")  # compares its outputs with the model's


def test_a_rollout_has_the_time_of_each_frame(run, weather):
    run("index a.nc b.nc --frames 5 --out data")
    train(run, "data", f'task = {{name = "rollout", history = 2}}\n{FNO}')
    run("predict run data --out p.nc")
    forecast = load_forecast("p.nc").value
    assert forecast.dims == ("sample", "step", "level", "lat", "lon")
    np.testing.assert_array_equal(forecast.source_time, weather.time.values.reshape(4, 5)[:, 2:])


def test_bad_samples_leave_the_sources_aligned(run):
    arrays = {f"g{n}/x": np.full((3, 2), float(n)) for n in range(3)}
    write_arrays("a.h5", arrays | {f"g{n}/y": np.arange(3.0) for n in range(3)})
    run("shard a.h5 --feature */x --label */y --out data")
    train(run, "data")
    arrays["g1/x"][1] = np.nan
    write_arrays("new.h5", arrays)
    run("predict run new.h5 --out p.npz --errors bad.jsonl")
    assert np.load("p.npz")["source_row"].tolist() == [0, 1, 2, 0, 2, 0, 1, 2]
    np.save("plain.npy", np.ones((2, 2)))
    run("predict run plain.npy --out plain.csv")


@pytest.mark.parametrize("options", ["", "--frames 2"])
def test_a_custom_step_remembers_its_options(run, options):
    pytest.importorskip("torch")
    arrays = {f"g{n}/x": np.full((3, 2), float(n)) for n in range(3)}
    write_arrays("a.h5", arrays | {f"g{n}/y": np.arange(3.0) for n in range(3)})
    write_arrays("new.h5", arrays)
    Path("net.py").write_text(STEP)
    run(f"index a.h5 --feature */x --label */y {options} --out data")
    train(run, "data", 'model.name = "net.py:Net"')
    run("predict run data --out stored.npz")
    run("predict run new.h5 --out raw.npz")
    for name in ("total", "source_group", "source_row"):
        np.testing.assert_array_equal(np.load("raw.npz")[name], np.load("stored.npz")[name])
