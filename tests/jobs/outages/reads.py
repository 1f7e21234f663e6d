"""Fails each read of a checkpoint and of three kinds of dataset in turn, in one process.

HDF5 reports a failed read of its metadata in many ways, some of which look like a damaged file.
"""

from __future__ import annotations

import errno
import itertools
import os
from functools import partial
from pathlib import Path

import numpy as np

import mpidl
from mpidl.base.files import outages
from mpidl.checkpoint.file.format import DamagedCheckpoint
from mpidl.checkpoint.file.loader import load_snapshot
from mpidl.checkpoint.file.reader import read_step
from mpidl.cli.main import main
from mpidl.data import Reader
from mpidl.data.storage.hdf5 import h5py
from mpidl.errors import outage_code
from tests.jobs.outages.injector import PLAN, arm, set_plan

BEST = Path("run/checkpoints/best.h5")


def create_files():
    with h5py.File("raw.h5", "w") as file:
        x = np.random.default_rng(0).random((32, 4), "f4")
        file.create_dataset("a/x", data=x, chunks=(8, 4), compression="gzip")
        file.create_dataset("a/y", data=np.arange(32) % 2, compression="lzf")
    assert not main(["shard", "raw.h5", "--out", "shards"])
    assert not main(["index", "raw.h5", "--out", "index"])
    assert not main(["index", "raw.h5", "--checksum", "--out", "hashed"])
    Path("run.toml").write_text(
        'data = {train = "shards", validation = "shards"}\nmodel = {name = "mlp", hidden = [4]}\n'
        'train = {global_batch = 8, output = "run"}'
    )
    assert not main(["train", "run.toml"])


def read_dataset(name):
    with Reader(name) as reader:
        return [array.tobytes() for array in reader.read([(0, 32)]).values()]


def read_snapshot():
    snapshot = load_snapshot(BEST, mpidl.init(), streamed=True)
    return [piece.values[:].tobytes() for piece in snapshot.pieces]


def predict():
    return mpidl.load(BEST).predict(np.eye(4, dtype="f4")).tobytes()


def fail_each_read():
    """Return the number of points that give a wrong result, or an error that hides the outage."""
    create_files()
    outages.FIRST_PAUSE = 0.0
    reads = [read_snapshot, predict, partial(read_step, BEST)]
    reads += [partial(read_dataset, name) for name in ("shards", "index", "hashed")]
    cases = list(itertools.product([(read, read()) for read in reads], (0, 1)))
    arm()
    points = faults = 0
    for (read, expected), is_lasting in cases:
        os.environ["MPIDL_RETRY_SECONDS"] = "0" if is_lasting else "1"
        for countdown in itertools.count(1):
            plan = {"call": "read", "pattern": "*", "code": errno.EIO, "is_lasting": is_lasting}
            set_plan(Path.cwd(), countdown=countdown, **plan)
            try:
                assert read() == expected
            except Exception as error:
                if not outage_code(error) or isinstance(error, DamagedCheckpoint):
                    faults += 1
                    print("FAILED", read, countdown, is_lasting, repr(error)[:200])
            if not PLAN.failures:
                break
            points += 1
    set_plan("/nowhere")
    print(points, "points")
    return min(faults, 100)
