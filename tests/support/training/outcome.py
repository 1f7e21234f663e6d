"""Small runs, for tests of baselines and pictures."""

import shlex
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.cli.main import main
from mpidl.config import build_config
from mpidl.train.observers.defaults import default_observers
from mpidl.train.outcome import log_verdict
from mpidl.train.trainer import Trainer

LEVELS = [850, 500, 50]


@pytest.fixture(autouse=True)
def in_temporary_folder(tmp_path, monkeypatch, context):
    monkeypatch.chdir(tmp_path)


def command(line):
    assert main(shlex.split(line)) == 0


def train(*observers, resume=False, context=None, **sections):
    """Train on data/train and data/validation; return the result and the logged lines."""
    tree = {
        "data": {"train": "data/train", "validation": "data/validation"},
        "model": {} if "model" in sections else {"name": "mlp", "hidden": [8]},
        "optim": {"name": "adam", "lr": 1e-6},
        "train": {"epochs": 1, "global_batch": 8, "output": "run"},
    }
    tree |= {name: tree.get(name, {}) | section for name, section in sections.items()}
    config, context, lines = build_config(tree, "test"), context or mpidl.init(), []
    usual = default_observers(config, context, quiet=True)
    trainer = Trainer(config, context, say=lines.append, observers=[*usual, *observers])
    trainer.prepare(resume=resume, overwrite=not resume)
    result = trainer.run()
    trainer.close()
    with mpidl.base.log.route_messages(lines.append):
        log_verdict(result, trainer.config, trainer.parts)
    return result, "\n".join(lines)


def scores(result):
    return result.record()["baselines"]["scores"]


def page():
    return Path("run/report.html").read_text()


def shard_arrays(arrays, training, options=""):
    """Store the first `training` samples as data/train, and the others as data/validation."""
    for split, rows in (("train", slice(training)), ("validation", slice(training, None))):
        np.savez(f"{split}.npz", **{name: values[rows] for name, values in arrays.items()})
        like = "--like data/train" if split == "validation" else ""
        command(f"shard {split}.npz --out data/{split} {options} {like}")


def write_weather(path, rng, *, steps=24, name="t", has_land=True):
    """Write drifting fields t (time, level, lat, lon) and p (time, lat, lon) as NetCDF."""
    xarray = pytest.importorskip("xarray")
    scales = np.array([10, 1, 0.01])[:, None, None]
    t = rng.normal(size=(steps, 3, 10, 12)).cumsum(axis=0) * scales + 250
    p = rng.normal(size=(steps, 10, 12)).cumsum(axis=0) * 100 + 1e5
    if has_land:
        t[..., :3, :4] = np.nan
    variables = {
        name: (("time", "level", "lat", "lon"), t.astype("f4"), {"units": "K"}),
        "p": (("time", "lat", "lon"), p.astype("f4"), {"units": "Pa"}),
    }
    coordinates = {
        "time": np.datetime64("2020-01-01") + np.arange(steps) * np.timedelta64(6, "h"),
        "level": LEVELS,
        "lat": ("lat", np.linspace(-45, 45, 10), {"units": "degrees_north"}),
        "lon": ("lon", np.arange(12) * 30.0, {"units": "degrees_east"}),
    }
    data = xarray.Dataset(variables, coordinates)
    data.to_netcdf(path)
    return data


def rmse(predicted, true, axis=None):
    return np.sqrt(np.nanmean((np.float64(predicted) - true) ** 2, axis=axis))
