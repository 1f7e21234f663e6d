"""Patches are read alone, and tiles give the result of whole samples."""

from pathlib import Path

import numpy as np
import pytest

pytest.importorskip("xarray")
pytest.importorskip("torch")

import mpidl
from mpidl.data.storage.arrays.slabs import SlabArray
from mpidl.data.storage.hdf5 import h5py
from mpidl.nn.layers.tiled import cut_axis
from tests.support.data.gridded import command, in_temporary_folder, train  # noqa: F401


def index(shape, options="--axes sample,other,y,x", *, classes=False, name="data"):
    raw = np.random.default_rng(0).normal(size=(6, *shape)).astype("f4")
    with h5py.File(f"{name}.h5", "w") as file:
        for key, values in {
            "raw": raw,
            "label": (raw > 0).astype("u1") if classes else -raw,
        }.items():
            file.create_dataset(
                key, data=values, chunks=(1, *(min(4, n) for n in shape)), compression=1
            )
    command(f"index {name}.h5 --feature raw --label label {options} --out {name}")


PATCH = "augment.patch.size = [4, 5, 5]; augment.flip.vertical = 0.5"
MAPS = "augment.patch.size = [6, 6]; augment.rotate.reflect = true; model.rank = 2; "


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shape", "options", "more"),
    [
        ((12, 16, 14), "--axes sample,other,y,x", PATCH),
        ((12, 16, 14), "--axes sample,other,y,x --isel x=2:", PATCH + "; data.tile = [8, 8, 8]"),
        ((12, 16, 14), "classes", PATCH + "; model.outputs = 2"),
        ((2, 32, 30), "--axes sample,level,y,x", MAPS + "model.inputs = 2; model.outputs = 2"),
        (
            (32, 30),
            "--axes time,y,x --frames 2 --ahead 1",
            MAPS + 'model.inputs = 2; data.layout = "axes"',
        ),
    ],
)
def test_patches_are_read_alone_with_the_same_values(shape, options, more, monkeypatch):
    index(shape, "" if options == "classes" else options, classes=options == "classes")
    more += "; data.window_bytes = 1000"
    boxes, read = [], SlabArray.read
    monkeypatch.setattr(SlabArray, "read", lambda *args: boxes.append(args[1]) or read(*args))
    actual = train("net.py:Local", more)
    assert sum(len(box) == len(shape) + 1 - (shape[0] == 2) for box in boxes) >= 8
    monkeypatch.setattr("mpidl.data.frames.MIN_BYTES", np.inf)
    assert train("net.py:Local", more)["loss"] == actual["loss"]


@pytest.mark.parametrize("length", range(5, 30))
def test_tiles_cover_an_axis_once_and_keep_their_margins(length):
    parts = cut_axis(length, 5, 1)
    assert [n for _, kept in parts for n in kept] == list(range(length))
    for start, kept in parts:
        assert kept.start in (0, *range(start + 1, start + 5))
        assert kept.stop == length == start + 5 or kept.stop <= start + 4


@pytest.mark.slow
@pytest.mark.parametrize("classes", [False, True])
def test_tiles_give_the_result_of_whole_volumes(classes):
    index((9, 13, 11), classes=classes)
    index((5, 20, 8), classes=classes, name="other")
    more = f"model.outputs = {1 + classes}"
    whole = train("net.py:Local", more)
    for name in ("data", "other"):
        command(f"predict run {name} --output raw --out {name}-whole.npz")
        command(f"predict run {name} --output raw --tile 6,7,8:2 --out {name}-tiled.npz")
        results = [np.load(f"{name}-{kind}.npz")["raw"] for kind in ("whole", "tiled")]
        np.testing.assert_allclose(*results, atol=1e-6)
    tiled = train("net.py:Local", more + "; data.tile = [6, 6, 6]; data.tile_margin = 2")
    assert tiled["loss"] == pytest.approx(whole["loss"], rel=1e-5)
    assert mpidl.Predictor("run").model.input_shape == (6, 6, 6, 1)


@pytest.mark.ci
@pytest.mark.parametrize(
    "more", ["data.tile = [4, 4]", "data.tile = [4, 4, 4]; data.tile_margin = 2"]
)
def test_unusable_tiles_are_errors(more, capfd):
    index((6, 7, 8))
    train("net.py:Local", more, status=1)
    assert "tiles of" in capfd.readouterr().err


STEP = """
class Step(Identity):
    def training_step(self, batch):
        return (self(batch["raw"]) - batch["forces"]).square().mean()
    def predict_step(self, batch):
        return {"same": [v[:z, :y] for v, (z, y) in zip(batch["raw"], batch["raw_lengths"])]}
"""


@pytest.mark.ci
def test_a_step_predicts_a_folder_of_volumes_that_differ_in_each_axis():
    Path("scans").mkdir()
    volumes = [np.arange(z * (9 - z), dtype="f4").reshape(z, -1) for z in (2, 3, 4)]
    for number, volume in enumerate(volumes):
        with h5py.File(f"scans/{number}.h5", "w") as file:
            file["raw"], file["forces"] = volume, -volume
    Path("net.py").write_text(Path("net.py").read_text() + STEP)
    command("index scans --sample-per file --feature raw --label forces --out data")
    train("net.py:Step")
    command("predict run scans --out out.h5")
    with h5py.File("out.h5") as file, h5py.File("scans/0.h5"):
        parts = np.split(file["same"][:], file["same_offsets"][1:-1])
        for part, sizes, volume in zip(parts, file["same_sizes"], volumes, strict=True):
            np.testing.assert_array_equal(part.reshape(sizes), volume)
        with mpidl.data.Reader("data") as reader:  # while h5py has a file open
            np.testing.assert_array_equal(next(iter(reader.read([(0, 1)])["raw"])), volumes[0])
