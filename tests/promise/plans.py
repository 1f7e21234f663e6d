"""Writes releases/0.9.0-plans.xz, with datasets and models of files that 0.9.0 read differently.

Run this file in an empty folder, with mpidl 0.9.0 and PyTables, and pass the archive's path.
"""

import shutil
import sys
import tarfile
from pathlib import Path

import numpy as np

# The options of the training set, and further options for a dataset with --like
CASES = {
    "forecast.nc": ("--feature u --label v --frames 2 --ahead 1", "--sel time=2022"),
    "selection.nc": ("--feature u --label v --axes u=sample,time --sel time=2021", ""),
    "categories.h5": ("--table df --label v", ""),
}
SETTINGS = """
data.train = "data"
model = {name = "mlp", hidden = [8]}
train = {epochs = 1, global_batch = 8, output = "run", baselines = false}
"""


def write_source(path, seed):
    import pandas as pd
    import xarray as xr

    u = np.random.default_rng(seed).normal(size=(30, 30)).round(1).astype("f4")
    attributes = {"units": "months since 1960-01-01", "calendar": "360_day"}
    months = {"time": ("time", 720.5 + seed + np.arange(30), attributes)}
    if "forecast" in path:
        xr.Dataset({"u": (("time", "k"), u[:, :2]), "v": ("time", u[0])}, months).to_netcdf(path)
    elif "selection" in path:
        xr.Dataset({"u": (("sample", "time"), u), "v": ("sample", u[0])}, months).to_netcdf(path)
    else:
        frame = pd.DataFrame({"dose": [10, 20, 50] * 10, "soil": ["sand", "clay"] * 15})
        frame = frame.astype("category").assign(u=u[0], v=u[1])
        frame[7] = np.arange(30) % 4
        frame.to_hdf(path, key="df", format="table", index=False)


def main(archive):
    from contextlib import chdir

    import mpidl
    from mpidl.cli.main import main as run

    assert mpidl.__version__ == "0.9.0"
    for name, (options, like) in CASES.items():
        Path(name).mkdir()
        with chdir(name):
            write_source(f"first-{name}", 0)
            write_source(name, 1)
            Path("run.toml").write_text(SETTINGS)
            for line in (
                f"shard first-{name} {options} --shards 1 --out data",
                f"shard {name} --like data {like} --shards 1 --out expected",
                "train run.toml",
                f"predict run {name} --out expected.h5",
            ):
                assert run(line.split()) == 0
            max(Path("run/checkpoints").glob("step-*.h5")).rename("model.h5")
            shutil.rmtree("run")
            Path(f"first-{name}").unlink()
    with tarfile.open(archive, "w:xz") as tar:
        for name in CASES:
            tar.add(name)


if __name__ == "__main__":
    main(sys.argv[1])
