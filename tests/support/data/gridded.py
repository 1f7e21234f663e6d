"""Generated NetCDF files with named axes in any order, and short runs on them."""

import json
import shlex
from pathlib import Path

import numpy as np
import pytest
import xarray

from mpidl.cli.main import main
from mpidl.data import Reader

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


def train(model="net.py:Identity", more="", *, data="data", status=0, options=""):
    """Train for one epoch, with `more` as further settings; return the last evaluation."""
    Path("run.toml").write_text(
        f'data.train = "{data}"\ndata.validation = "{data}"\nmodel.name = "{model}"\n'
        'train.epochs = 1\ntrain.global_batch = 2\ntrain.output = "run"\n'
        "train.baselines = false\n" + more.replace("; ", "\n")
    )
    command(f"train run.toml {options or '--overwrite'}", status)
    if status:
        return None
    records = map(json.loads, Path("run/metrics.jsonl").read_text().splitlines())
    return [record for record in records if record["kind"] == "evaluation"][-1]


def weather(steps=8, hours=6, levels=(500, 700, 850), sizes=(4, 6), seed=0):
    """Return t(time, level, lat, lon) around the globe."""
    grid = {
        "time": times(steps, hours),
        "level": ("level", list(levels), {"units": "hPa"}),
        "lat": ("lat", np.linspace(60.1, -50.3, sizes[0]), {"units": "degrees_north"}),
        "lon": ("lon", np.arange(sizes[1]) * 360 / sizes[1], {"units": "degrees_east"}),
    }
    mean = np.arange(len(levels))[:, None, None] * 10
    values = np.random.default_rng(seed).normal(mean, 1, (steps, len(levels), *sizes))
    return xarray.DataArray(values.astype("f4"), grid, list(grid))


def flipped(array, *names):
    return array.isel(dict.fromkeys(names, slice(None, None, -1)))


def read_labeled(folder, name):
    """Return a field of a dataset with its stored grid, and the samples along "time"."""
    with Reader(folder) as reader:
        values = reader.read([(0, len(reader))])[name]
        grid = reader.manifest.grids.fields[name]
    along = {n: grid.coordinates[n].values.values for n in grid.names if n in grid.coordinates}
    return xarray.DataArray(values, along, ["time", *grid.names])


def assert_same(actual, expected, tolerance=0.0):
    """Compare two arrays after xarray has aligned their grids."""
    along = {n: expected[n].values for n in ("level", "lat", "lon") if n in expected.indexes}
    aligned = (
        actual.sortby(list(along))
        .sel(along, method="nearest", tolerance=1e-4)
        .transpose(*expected.dims)
    )
    np.testing.assert_allclose(aligned, expected, rtol=0, atol=tolerance)


def list_warnings(capfd):
    """Return the warnings, and the notes on alignments, since the last call."""
    printed = "".join(capfd.readouterr())
    assert "note: warning" not in printed
    return [line for line in printed.splitlines() if "warning:" in line or "note: aligned" in line]
