"""A rollout reads only the frames that it trains on, and learns the same from them."""

from pathlib import Path

import numpy as np
import pytest

from mpidl.data import Reader, frames
from mpidl.data.storage.hdf5 import h5py
from mpidl.data.storage.mixture import Mixture
from tests.support.data.planned import make_runner, write_arrays

run = pytest.fixture(make_runner, name="run")
U = np.random.default_rng(0).random((8, 40, 16, 16, 2), "f4")
LAYOUTS = {
    "shards": ("shard", {"u": U}),
    "split": ("index --split 0.9,0.1", {"u": U}),
    "groups": ("index --sample-per group", {f"g{n}/u": u for n, u in enumerate(U)}),
    "windows": ("index --frames 40", {"u": np.concatenate(U)}),
    "channels": ("index --axes sample,channel,time,y,x", {"u": np.moveaxis(U, -1, 1)}),
}


def count_read_bytes():
    return int(Path("/proc/self/io").read_text().split()[1])


@pytest.mark.core("split")
@pytest.mark.slow
@pytest.mark.parametrize("name", LAYOUTS)
def test_only_the_windows_are_read(run, name):
    command, arrays = LAYOUTS[name]
    write_arrays("a.h5", arrays)
    run(f"{command} a.h5 --out data")
    folder = "data/train" if name == "split" else "data"
    choice = frames.FrameChoice({"u": (0,)}, (3,), None)
    samples = np.array([12, 3, 0, 3, 9])
    starts = np.array([37, 0, 5, 20, 8])
    with Mixture([Reader(folder), Reader(folder)]) as reader:
        whole = reader.read([(0, len(reader))])["u"]
        assert choice.saves_reading(reader, samples)
        choice.read(reader, samples, starts[:, None], 1)  # locates the arrays
        before = count_read_bytes()
        windows = choice.read(reader, samples, starts[:, None], 2)["u"]
        assert count_read_bytes() - before < 1.2 * windows.nbytes
    np.testing.assert_array_equal(windows, whole[samples[:, None], starts[:, None] + np.arange(3)])


def test_training_depends_neither_on_the_reads_nor_on_the_time_axis(run, monkeypatch):
    values = (255 * U[..., 0]).astype("u1")
    write_arrays("a.h5", {"first": values, "last": np.moveaxis(values, 1, -1)})
    run("index a.h5 --feature first --axes sample,time,y,x --out first")
    run("index a.h5 --feature last --axes sample,y,x,time --out last")
    Path("run.toml").write_text(
        'data = {window_bytes = 50000, mean = 100, std = 100}\ntask.name = "rollout"\n'
        'model = {name = "fno", width = 4, modes = 2, depth = 1}\n'
        "train = {global_batch = 4, epochs = 2}"
    )
    reads = []
    read = frames.FrameChoice.read
    monkeypatch.setattr(frames.FrameChoice, "read", lambda *args: reads.append(1) or read(*args))
    weights = []
    for number, (name, limit) in enumerate([("first", 1 << 40), ("first", 0), ("last", 0)]):
        monkeypatch.setattr(frames, "MIN_BYTES", limit)
        run(f"train run.toml --set data.train={name} --set train.output=run{number}")
        assert bool(reads) == (not limit)
        with h5py.File(max(Path(f"run{number}/checkpoints").glob("*.h5"))) as file:
            weights.append(file["parameters"][:])
    np.testing.assert_array_equal(weights, weights[:1] * 3)


@pytest.mark.slow
def test_init_does_not_take_a_volume_for_channels(run):
    write_arrays("a.h5", {name: np.ones((4, 3, 20, 20, 20), "f4") for name in "uv"})
    run("index a.h5 --out data")
    assert "(20, 20, 20, 1)" in run("init data --task rollout", fails=True)
