"""Generated NetCDF files with named axes in any order, and short runs on them."""

import json
import shlex
from pathlib import Path

import numpy as np
import pytest
import xarray

from mpidl.cli.main import main

SPACES = (["x"], ["lat", "lon"], ["k", "lat", "lon"])
MODULES = """
import torch
from torch import nn

class Identity(nn.Module):
    def __init__(self):
        super().__init__()
        self.unused = nn.Parameter(torch.zeros(()))
    def forward(self, x):
        return x + 0 * self.unused

class Sign(Identity):
    def forward(self, x):
        return torch.cat([-x, x], 1) + 0 * self.unused

class Local(nn.Sequential):
    def __init__(self, rank=3, inputs=1, outputs=1):
        conv = getattr(nn, f"Conv{rank}d")
        super().__init__(conv(inputs, 3, 3, padding=1), nn.Tanh(), conv(3, outputs, 3, padding=1))
"""


@pytest.fixture(autouse=True)
def in_temporary_folder(tmp_path, monkeypatch, context):
    monkeypatch.chdir(tmp_path)
    Path("net.py").write_text(MODULES)


def command(line, status=0):
    assert main(shlex.split(line)) == status


def times(count, hours=6):
    return np.datetime64("2020-01-01", "ns") + np.arange(count) * np.timedelta64(hours, "h")


def draw_array(rng, samples=6):
    """Return a variable with time, 1 to 3 spatial axes and perhaps levels, in a random order."""
    space = SPACES[rng.integers(3)]
    lengths = [4] * 3 if rng.random() < 0.5 else rng.permutation([3, 4, 5])
    sizes = dict(zip(space, lengths, strict=False))
    grid = {name: np.arange(size) * 2.5 + 10 for name, size in sizes.items()}
    if "lat" in grid and rng.random() < 0.5:
        grid["lat"] = grid["lat"][::-1]
    if len(space) == 2 and rng.random() < 0.7:
        grid["level"] = np.array([1000, 850, 500, 50])
    grid["time"] = times(samples)
    values = rng.normal(size=[len(each) for each in grid.values()]).astype("f4")
    array = xarray.DataArray(values, grid, list(grid), attrs={"units": "K"})
    if "level" in grid:
        array = (array * array.level + array.level).astype("f4").assign_attrs(units="K")
    return shuffled(array, rng)


def shuffled(array, rng):
    return array.transpose(*map(str, rng.permutation(array.dims)))


def save(path, **arrays):
    xarray.Dataset(arrays).to_netcdf(path, engine="h5netcdf")


def load(path):
    return xarray.load_dataset(path, engine="h5netcdf", decode_timedelta=False)


def train(model="net.py:Identity", more="", *, defaults=True, data="data", status=0, options=""):
    """Train for one epoch, with `more` as further settings; return the last evaluation."""
    first = 'defaults = "0.8"' if defaults else ""
    Path("run.toml").write_text(
        f'{first}\ndata.train = "{data}"\ndata.validation = "{data}"\nmodel.name = "{model}"\n'
        'train.epochs = 1\ntrain.global_batch = 2\ntrain.output = "run"\n'
        "train.baselines = false\n" + more.replace("; ", "\n")
    )
    command(f"train run.toml {options or '--overwrite'}", status)
    if status:
        return None
    records = map(json.loads, Path("run/metrics.jsonl").read_text().splitlines())
    return [record for record in records if record["kind"] == "evaluation"][-1]
