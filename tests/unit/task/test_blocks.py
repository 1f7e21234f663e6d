"""A run on fields that are split into blocks equals the run on whole fields."""

import json
import tracemalloc
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.assembly.baselines import scoring
from mpidl.cli.main import main
from mpidl.data.storage.arrays.stored_array import StoredArray
from mpidl.nn import LossResult
from mpidl.report.stored import COMPARISON, PICTURES
from mpidl.task import FieldSpec, InputSpec, blocks
from mpidl.task.device import score_outputs
from mpidl.task.regression import Regression
from mpidl.task.spec import TargetSpec

pytestmark = pytest.mark.ci

xr = pytest.importorskip("xarray")

FORECAST = "--feature t --label t --frames 2 --ahead 1"
UNET = 'model.name = "unet"\nmodel.channels = [8]\ndata.layout = "axes"\n'
BOTH = 'data.feature = ["t_past", "p_past"]\ndata.label = ["t", "p"]\ntask.linear_path = true'


def prepare(options, settings, levels=3, **encoding):
    grid = {
        "time": np.datetime64("2020-01-01", "ns") + np.arange(24) * np.timedelta64(6, "h"),
        "level": ("level", 100 + 50 * np.arange(levels), {"units": "hPa"}),
        "lat": ("lat", np.linspace(60, -60, 4), {"units": "degrees_north"}),
        "lon": ("lon", np.arange(0.0, 360, 60), {"units": "degrees_east"}),
    }
    values = np.random.default_rng(0).normal(250, 3, (24, levels, 4, 6)).astype("f4")
    fields = {"t": (list(grid), values), "p": (["time", "lat", "lon"], values[:, 0] ** 2)}
    xr.Dataset(fields, grid).to_netcdf("a.nc", engine="h5netcdf", encoding={"t": encoding})
    assert not main(f"index a.nc {options} --out data".split())
    data = 'data.train = "data"\ndata.validation = "data"\ntrain = {steps = 2, global_batch = 4}\n'
    Path("run.toml").write_text(data + settings)


def train(folder):
    assert not main(["train", "run.toml", "--set", f"train.output={folder}"])
    records = map(json.loads, Path(folder, "metrics.jsonl").read_text().splitlines())
    record = next(record for record in records if record["kind"] == "evaluation")
    numbers = {key: record[key] for key in record if key.startswith(("loss", "rmse", "r2", "rel"))}
    baselines = COMPARISON.read(Path(folder)).baselines
    assert len(baselines) >= 2 and PICTURES.read(Path(folder))
    for baseline in baselines:
        numbers |= {(baseline.name, key): value for key, value in baseline.metrics.items()}
        numbers[baseline.name] = baseline.interval.high
    return numbers


@pytest.mark.ci("weights", "rollout")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "settings", "levels"),
    [
        (FORECAST, UNET + 'data.spatial_weights = "latitude"', 3),
        (f"{FORECAST} --feature p --label p", UNET + BOTH, 3),
        (FORECAST, 'model.name = "mlp"', 9),  # the levels are the longest axis
        (
            "--feature t --feature p --frames 3",
            UNET + 'task.name = "rollout"\ndata.feature = ["t", "p"]',
            3,
        ),
    ],
    ids=["weights", "variables", "levels", "rollout"],
)
def test_blocks_do_not_change_results(tmp_path, monkeypatch, options, settings, levels):
    monkeypatch.chdir(tmp_path)
    prepare(options, settings, levels)
    expected = train("whole")
    monkeypatch.setattr(blocks, "HOST_ELEMENTS", 50)
    actual = train("blocks")
    assert actual["loss"] == expected["loss"]
    assert actual == pytest.approx(expected, rel=1e-8)


def test_baselines_do_not_decode_a_chunk_for_each_sample(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    prepare(FORECAST, UNET, zlib=True, chunksizes=(24, 3, 4, 6))
    reads = []
    decode = StoredArray._read_chunks
    monkeypatch.setattr(StoredArray, "_read_chunks", lambda *a: reads.append(1) or decode(*a))
    monkeypatch.setattr(scoring, "BATCH_VALUES", 1)
    train("run")
    assert len(reads) < 10


def test_metrics_need_less_memory_than_one_field(monkeypatch):
    monkeypatch.setattr(blocks, "HOST_ELEMENTS", 1 << 12)
    outputs, targets = np.random.default_rng(0).random((2, 1, 300, 400, 4), np.float32)
    field = FieldSpec("y", targets.shape[1:])
    spec = InputSpec("regression", (field,), TargetSpec((field,), shape=field.shape))
    task = Regression(Regression.Options(), spec)
    result = LossResult(outputs, 1, np.zeros(1), 1)
    sums, ops = np.zeros(task.sums), mpidl.create_ops("numpy")
    tracemalloc.start()
    task.add(sums, score_outputs(task, ops, outputs, result, {"y": targets}))
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < outputs.nbytes / 2
    expected = np.sqrt(np.mean((outputs.astype(float) - targets) ** 2))
    assert task.evaluation(sums).metrics["rmse"] == pytest.approx(expected, rel=1e-12)
