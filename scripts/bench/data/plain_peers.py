"""Staging and `mpidl shard` beside the few lines that a user would write instead.

    python scripts/bench/data/plain_peers.py

The data are synthetic, and TMPDIR must be on a disk. The peers check nothing. The contenders
alternate on all cores, and the tables have medians.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import chdir, closing
from functools import partial
from pathlib import Path

import numpy as np

import mpidl
from mpidl.base.files import sync, sync_tree
from mpidl.data.staging.stage import stage
from mpidl.data.storage.locations import StageConfig

ROUNDS = int(os.environ.get("ROUNDS", "7"))
VOLUMES = (12, 128, 128, 128, 4), "i2"
IMAGES = (832, 256, 256, 3), "u1"
MAPS = (1024, 180, 360), "f4"
CONVERT = """
import os, h5py, numpy
raw = numpy.load("raw.npy", "r")
with h5py.File("out/0.h5", "w") as file:
    stored = file.create_dataset("x", raw.shape, raw.dtype)
    step = (8 << 20) // raw[0].nbytes
    for start in range(0, len(raw), step):
        stored[start : start + step] = raw[start : start + step]
    file.flush()
    os.fsync(file.id.get_vfd_handle())
"""
Action = Callable[[], object]
rng = np.random.default_rng(0)
ENVIRONMENT = dict(os.environ)  # before MPI adds the variables of this process


def run_python(*arguments: str) -> None:
    subprocess.run([sys.executable, *arguments], check=True, capture_output=True, env=ENVIRONMENT)


def shard(folder: str) -> None:
    run_python("-m", "mpidl", "shard", "raw.npy", "--out", folder, "--overwrite")


def create_data(shape: tuple[int, ...], dtype: str) -> None:
    np.save("raw.npy", rng.integers(255, size=shape, dtype=np.uint8).astype(dtype))
    sync(Path("raw.npy"))
    shard("data")


def compare(title: str, contenders: Sequence[Action], prepare: Action) -> None:
    """Print a row for a peer and mpidl. The first round only warms them up."""
    seconds = np.empty((2, 1 + ROUNDS))
    for number in range(1 + ROUNDS):
        for row, contender in enumerate(contenders):
            prepare()
            np.ones(1 << 25)  # in a virtual machine, the first use of free memory is slow
            start = time.perf_counter()
            contender()
            seconds[row, number] = time.perf_counter() - start
    peer, ours = Path("raw.npy").stat().st_size / 2**20 / seconds[:, 1:]
    low, high = np.quantile(ours / peer, [0, 1])
    speedup = np.median(ours) / np.median(peer)
    rates = f"{np.median(peer):,.0f} | {np.median(ours):,.0f}"
    print(f"| {title} | {rates} | {speedup:.2f} ({low:.2f} to {high:.2f}) |", flush=True)


def clear_output() -> None:
    shutil.rmtree("out", ignore_errors=True)
    Path("out").mkdir()
    sync(Path("out"))  # so that no contender pays for the deletion


def copy_shards() -> None:
    sync_tree(shutil.copytree("data", Path("out/data")))


def stage_shards() -> None:
    places = [str(Path("data").absolute())]
    with closing(stage(places, StageConfig(folder="out"), mpidl.init(), verify=True)) as staging:
        staging.wait()


def compare_copying() -> None:
    print("| work | peer | peer, MiB/s | mpidl, MiB/s | speedup (range) |")
    for title, form in (("253 MiB of float32 maps", MAPS), ("156 MiB of uint8 images", IMAGES)):
        create_data(*form)
        contenders = partial(run_python, "-c", CONVERT), partial(shard, "out/data")
        compare(f"`mpidl shard`, {title} | h5py", contenders, clear_output)
    create_data(*VOLUMES)
    compare("staging 192 MiB on one node | a copy", (copy_shards, stage_shards), clear_output)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        compare_copying()
