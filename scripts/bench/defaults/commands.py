"""Whole commands on one rank, beside the scripts of peers.py. The times include Python's start.

python scripts/bench/defaults/commands.py tables arrays predict start
"""

from __future__ import annotations

import subprocess
import sys
from functools import partial
from pathlib import Path

import numpy as np
import pyarrow.csv
import xarray
from pairs import ENVIRONMENT, clear_output, compare, in_temporary_folder, measure, print_head

from mpidl.data.storage.hdf5 import h5py

PEERS = str(Path(__file__).resolve().with_name("peers.py"))
rng = np.random.default_rng(0)


def run_python(*arguments: str) -> list[float]:
    clear_output()
    command = [sys.executable, *arguments]
    return [measure(lambda: subprocess.check_output(command, env=ENVIRONMENT))]


def run_mpidl(line: str) -> list[float]:
    return run_python("-m", "mpidl", *line.split())


def describe(file: str) -> str:
    return f"{Path(file).stat().st_size / 1e6:.3g} MB"


def write_table(file: str, rows: int, columns: int, *, has_words: bool = False) -> None:
    x = rng.standard_normal((columns, rows)).round(5)
    named = {f"c{n}": column for n, column in enumerate(x)}
    if has_words:
        named["site"] = rng.choice(["north", "south", "east", "west"], rows)
    named["label"] = np.array(["fir", "oak", "pine"])[x[:3].argmax(0)]
    options = pyarrow.csv.WriteOptions(quoting_style="none")
    pyarrow.csv.write_csv(pyarrow.table(named), file, options)


def compare_tables() -> None:
    for rows, columns in ((1500, 12), (700_000, 12), (2000, 3000)):
        write_table("table.csv", rows, columns, has_words=columns < 100)
        engines = ("c", "pyarrow") if rows > 100_000 else ("c",)
        peers = [partial(run_python, PEERS, "shard", "table.csv", engine) for engine in engines]
        title = f"`shard`, CSV with {columns:,} numeric columns, {describe('table.csv')} | pandas"
        compare([title], *peers, partial(run_mpidl, "shard table.csv --label label --out out/d"))


def compare_arrays() -> None:
    x, y = rng.random((900_000, 42), np.float32), rng.random((900_000, 6), np.float32)
    np.savez("rows.npz", x=x, y=y)
    with h5py.File("gzip.h5", "w") as file:
        for name, array in (("x", x), ("y", y)):
            file.create_dataset(name, data=array[:300_000].round(2), compression=1)
    axes = "time", "lat", "lon"
    maps = {name: (axes, rng.random((600, 180, 200), np.float32)) for name in "xy"}
    grid = np.arange(600), np.linspace(-89.5, 89.5, 180), np.linspace(0, 358.2, 200)
    xarray.Dataset(maps, dict(zip(axes, grid, strict=True))).to_netcdf("maps.nc")
    for file, kind, peer in (
        ("rows.npz", "rows in NPZ", "NumPy"),
        ("gzip.h5", "rows in HDF5 with gzip", "h5py"),
        ("maps.nc", "maps in NetCDF", "xarray"),
    ):
        ours = partial(run_mpidl, f"shard {file} --out out/d")
        title = f"`shard`, {kind}, {describe(file)} | {peer}"
        compare([title], partial(run_python, PEERS, "shard", file), ours)


def compare_predictions() -> None:
    write_table("small.csv", 1500, 12)
    write_table("large.csv", 700_000, 12)
    run_mpidl("shard small.csv --label label --out data --split 0.8,0.2")
    run_mpidl("init data --out run.toml")
    run_mpidl("train run.toml --set train.max_steps=50 --set train.output=run")
    run_mpidl("export run net.onnx")
    for file in ("small.csv", "large.csv"):
        peer = partial(run_python, PEERS, "predict", file, "net.onnx")
        ours = partial(run_mpidl, f"predict run {file} --out out/all.csv")
        compare([f"`predict`, CSV, {describe(file)} | ONNX Runtime"], peer, ours)


def compare_start() -> None:
    peer = partial(run_python, "-c", "import mpi4py.MPI, h5py, numpy")
    names = "collectives, create_ops, data, init, nn, optim; init(); data.ShardWriter"
    for title, ours in (
        ("`mpidl.init()`", partial(run_python, "-c", "import mpidl; mpidl.init()")),
        ("the README's imports", partial(run_python, "-c", f"from mpidl import {names}")),
        ("`mpidl --help`", partial(run_mpidl, "--help")),
    ):
        compare([f"{title} | importing mpi4py, h5py and NumPy"], peer, ours)


PARTS = {
    "tables": compare_tables,
    "arrays": compare_arrays,
    "predict": compare_predictions,
    "start": compare_start,
}

if __name__ == "__main__":
    print_head("work", "peer")
    with in_temporary_folder():
        for part in sys.argv[1:]:
            PARTS[part]()
