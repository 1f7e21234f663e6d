"""Volumes of different sizes train on patches, and are predicted one tile at a time."""

import itertools
import json
import tracemalloc
from pathlib import Path

import numpy as np
import pytest

pytest.importorskip("xarray")
pytest.importorskip("torch")

import torch
from safetensors.torch import load_file

from mpidl.data import Reader
from mpidl.data.storage.hdf5 import h5py, open_file
from mpidl.data.volumes import VolumeReader
from mpidl.inference.results.spilled import SpilledArray
from mpidl.report.stored import COMPARISON
from mpidl.storage.sealed import is_sealed
from tests.support.data.gridded import (  # noqa: F401
    command,
    draw_array,
    in_temporary_folder,
    save,
    shuffled,
    train,
)
from tests.support.security.keys import keys as keys

SIZES = [(9, 14, 11), (5, 20, 12), (16, 7, 10), (6, 6, 30)]
TILED = "augment.patch.size = [4, 5, 6]; data.tile = [7, 7, 8]; data.tile_margin = 2"


def write_scans(sizes, *, classes=False, store="index", name="data", chunk=4):
    Path(f"{name}-files").mkdir()
    rng = np.random.default_rng(0)
    scans = []
    for number, size in enumerate(sizes):
        raw = rng.normal(3, 2, size).astype("f4")
        label = (raw > 3).astype("u1") if classes else 5 - raw
        with h5py.File(f"{name}-files/{number}.h5", "w") as file:
            file.create_dataset("raw", data=raw, chunks=(chunk,) * 3)
            file["label"] = label
        scans.append((raw, label))
    command(f"{store} {name}-files --sample-per file --feature raw --label label --out {name}")
    return scans


def predict_with_pytorch(scans, outputs):
    """Apply the run's weights to whole volumes, with NumPy's statistics."""
    command("export run weights.safetensors --names module")
    names = {}
    exec(Path("net.py").read_text(), names)
    module = names["Local"](outputs=outputs)
    module.load_state_dict(load_file("weights.safetensors"))
    inputs, labels = (np.concatenate([scan[n].ravel() for scan in scans]) for n in (0, 1))
    for raw, _ in scans:
        x = torch.from_numpy((raw - inputs.mean()) / inputs.std())
        y = module(x[None, None])[0].detach().numpy()
        yield y.argmax(0) if outputs > 1 else y[0] * labels.std() + labels.mean()


@pytest.mark.ci("True-index")
@pytest.mark.slow
@pytest.mark.parametrize(("classes", "store"), [(False, "index"), (True, "index"), (True, "shard")])
def test_volumes_of_different_sizes_give_the_results_of_pytorch(classes, store, monkeypatch):
    monkeypatch.setattr("mpidl.inference.results.spilled.BLOCK_BYTES", 5000)
    monkeypatch.setattr("mpidl.inference.results.store.BLOCK_BYTES", 700)
    scans = write_scans(SIZES, classes=classes, store=store)
    options = "--overwrite --set train.baselines=true"
    validated = train("net.py:Local", f"{TILED}; model.outputs = {1 + classes}", options=options)
    assert COMPARISON.read(Path("run")).baselines
    expected = list(predict_with_pytorch(scans, 1 + classes))
    errors = np.concatenate([(y - s[1]).ravel() for y, s in zip(expected, scans, strict=True)])
    name, metric, score = "value", "rmse", np.sqrt(np.mean(errors**2))
    if classes:
        name, metric, score = "label", "pixel_accuracy", np.mean(errors == 0)
    assert validated[metric] == pytest.approx(score, rel=1e-4)
    for data in ("data", "data-files", "data --metrics"):
        command(f"predict run {data} --out out.h5 --overwrite")
        with h5py.File("out.h5") as file:
            parts = np.split(file[name][:], file[f"{name}_offsets"][1:-1])
            for part, size, whole in zip(parts, file[f"{name}_sizes"], expected, strict=True):
                np.testing.assert_allclose(part.reshape(size), whole, atol=1e-4)
    command("predict run data-files/1.h5 --sample-per file --channels-last --out one.npz")
    np.testing.assert_allclose(np.load("one.npz")[name][0], expected[1], atol=1e-4)
    command("evaluate run --data data-files --out scores.json")
    assert json.loads(Path("scores.json").read_text())[metric] == pytest.approx(score, rel=1e-4)


def assert_equal_files(first, second, tolerance=0):
    with open_file(first) as actual, open_file(second) as expected:
        assert set(actual) == set(expected)
        np.testing.assert_allclose(actual["value"], expected["value"], rtol=0, atol=tolerance)


@pytest.mark.slow
def test_maps_of_different_sizes_give_the_same_result_on_a_gpu(gpu_ops):
    write_scans([(9, 14, 4), (12, 10, 4)])
    settings = "augment.patch.size = [4, 4]; data.tile = [8, 8]; data.tile_margin = 2"
    for name in ("numpy", "cupy"):
        train("unet", f"{settings}; model.channels = [8, 8]; backend.name = '{name}'")
        command(f"predict run data --backend {name} --out {name}.h5")
    assert_equal_files("cupy.h5", "numpy.h5", tolerance=1e-3)


@pytest.mark.slow
def test_encrypted_volumes_are_not_spilled_in_plaintext(keys, monkeypatch):
    monkeypatch.setattr("mpidl.inference.results.spilled.BLOCK_BYTES", 5000)
    write_scans(SIZES, store="shard")
    train("net.py:Local", TILED)
    command("predict run data --out plain.h5")
    monkeypatch.delattr(SpilledArray, "__setitem__")
    write_scans(SIZES, store="shard --seal-for alice", name="sealed")
    train("net.py:Local", f"{TILED}; security.seal_for = ['alice']", data="sealed")
    command("predict run sealed --out sealed.h5")
    assert is_sealed(Path("sealed.h5"))
    assert_equal_files("sealed.h5", "plain.h5")


@pytest.mark.slow
@pytest.mark.parametrize("data", ["more", "data-files --sample-per file"])
def test_the_sizes_of_an_unused_field_do_not_change_the_output(data):
    write_scans([(8, 9, 10)] * 3)
    train("net.py:Local", TILED)
    command("predict run data --out before.h5")
    for number in range(3):
        with h5py.File(f"data-files/{number}.h5", "a") as file:
            del file["label"]
            file["label"] = np.zeros((4, 5, 6 + number), "f4")
    command("index data-files --sample-per file --feature raw --label label --out more")
    command(f"predict run {data} --feature raw --label label --out after.h5")
    with h5py.File("before.h5") as before, h5py.File("after.h5") as after:
        np.testing.assert_array_equal(after["value"], before["value"])


@pytest.mark.slow
def test_patches_reach_all_of_each_volume_and_resume(monkeypatch):
    write_scans(SIZES)
    boxes, read = [], VolumeReader.read_box
    monkeypatch.setattr(VolumeReader, "read_box", lambda *a: boxes.append(a[1:3]) or read(*a))
    whole = train("net.py:Local", TILED, options="--set train.epochs=6")
    assert max(box.corner[2] for sample, box in boxes if sample == 3) > 10
    train("net.py:Local", TILED, options="--overwrite --set train.epochs=6 --set train.max_steps=5")
    resumed = train("net.py:Local", TILED, options="--resume --set train.epochs=6")
    assert resumed["loss"] == whole["loss"]


@pytest.mark.core("augment.patch.size = [4, 4, 4]")
@pytest.mark.ci
@pytest.mark.parametrize("more", ["", "data.tile = [7, 7, 8]", "augment.patch.size = [4, 4, 4]"])
def test_volumes_of_different_sizes_name_their_settings(more, capfd):
    write_scans(SIZES)
    train("net.py:Local", more, status=1)
    assert "data.tile" in capfd.readouterr().err


@pytest.mark.ci
@pytest.mark.parametrize("store", ["index", "shard"])
def test_channels_are_selected_from_samples_of_different_sizes(store):
    maps = [np.random.default_rng(n).random((3, n, 9 - n), "f4") for n in (4, 5, 7)]
    for number, values in enumerate(maps):
        with h5py.File(f"{number}.h5", "w") as file:
            file["u"] = values
    line = f"{store} 0.h5 1.h5 2.h5 --sample-per file --feature u --axes u=channel,y,x --out data"
    command(f"{line} --isel y=0:2", 1)
    command(f"{line} --isel channel=2,0")
    with Reader("data") as reader:
        for sample, values in zip(reader.read([(0, 3)])["u"], maps, strict=True):
            along = reader.fields["u"].axis_names.index("channel")
            np.testing.assert_array_equal(np.moveaxis(sample, along, 0), values[[2, 0]])


@pytest.mark.ci
def test_patches_of_large_volumes_suggest_tiles(monkeypatch, capfd):
    monkeypatch.setattr("mpidl.train.feed.data_sets.LARGE_SAMPLE_BYTES", 1000)
    write_scans([(8, 9, 10)] * 2)
    train("net.py:Local", "augment.patch.size = [4, 4, 4]")
    assert "data.tile" in capfd.readouterr().err


@pytest.mark.slow
def test_memory_does_not_grow_with_the_volume(monkeypatch):
    for name in ("spilled.BLOCK_BYTES", "journal._BLOCK"):
        monkeypatch.setattr(f"mpidl.inference.results.{name}", 1 << 16)
    write_scans([(8, 9, 10)] * 2)
    train("net.py:Local")
    peaks = []
    for depth in (32, 33, 320):
        write_scans([(depth, 64, 64)], name=f"d{depth}", chunk=16)
        tracemalloc.start()
        command(f"predict run d{depth} --tile 32,32,32:0 --out d{depth}.h5")
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    assert peaks[2] - peaks[1] < 320 * 64 * 64  # a quarter of the volume's bytes


@pytest.mark.ci("8", "9")
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_tiles_write_the_arrays_of_whole_samples_in_any_axis_order(seed, monkeypatch):
    monkeypatch.setattr("mpidl.inference.results.spilled.BLOCK_BYTES", 8)
    monkeypatch.setattr("mpidl.data.frames.MIN_BYTES", 0)
    rng = np.random.default_rng(seed)
    array = draw_array(rng)
    has_classes = seed % 2 and "level" not in array.dims and array.ndim > 2
    save("a.nc", u=array, v=shuffled((array > 0).astype("i1") if has_classes else array, rng))
    command("index a.nc --feature u --label v --out data")
    train("net.py:Sign" if has_classes else "net.py:Identity")
    tile = ",".join("3" for name in array.dims if name not in ("time", "level"))
    command("predict run data --out whole.h5")
    command(f"predict run data --tile {tile}:1 --out tiled.h5")
    with h5py.File("whole.h5") as whole, h5py.File("tiled.h5") as tiled:
        for name in (name for name in whole if not name.startswith("done")):
            np.testing.assert_array_equal(tiled[name], whole[name], err_msg=name)


@pytest.mark.parametrize("seed", range(10))
def test_a_spilled_array_equals_one_in_memory(seed, tmp_path):
    rng = np.random.default_rng(seed)
    expected = rng.normal(size=rng.integers(1, 6, rng.integers(1, 5)))
    array = SpilledArray(expected.shape, expected.dtype, tmp_path)
    array[(slice(None),) * expected.ndim] = expected
    for _ in range(5):
        index = tuple(slice(*sorted(rng.choice(n + 1, 2, replace=False))) for n in expected.shape)
        array[index] = expected[index] = rng.normal(size=expected[index].shape)
    assert b"".join(array.read_blocks(-3)) == expected.tobytes()


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
@pytest.mark.parametrize("block", [40, 4000])
def test_a_spilled_array_joins_tiles_in_any_order(order, block, tmp_path, monkeypatch):
    monkeypatch.setattr("mpidl.inference.results.spilled.BLOCK_BYTES", block)
    expected = np.random.default_rng(0).normal(size=(5, 7, 8, 2)).astype("f4")
    array = SpilledArray(expected.shape, expected.dtype, tmp_path)
    for corner in itertools.product(*(range(0, expected.shape[axis], 2) for axis in order)):
        starts = [corner[order.index(axis)] for axis in range(3)]
        index = (*(slice(start, start + 2) for start in starts), slice(None))
        tile = expected[index].copy()
        array[index] = tile
        tile[...] = 0  # a model reuses its memory
    assert b"".join(array.read_blocks()) == expected.tobytes()
