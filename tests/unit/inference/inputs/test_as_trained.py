"""New files are read like the training data: raw files give the results of their dataset."""

from pathlib import Path

import numpy as np
import pytest

from mpidl import load
from mpidl.data import Reader
from mpidl.data.storage.hdf5 import h5py
from tests.support.commands import mpidl
from tests.support.inference.table_run import (
    MLP,
    ROWS,
    predict,
    run,  # noqa: F401
    train,
    write_table,
)

__all__ = ["mpidl"]  # a fixture


def assert_read_as_trained(run, path, *options):
    """Compare predictions and loss on a raw file, and on its `--like` copy, with those on data."""
    np.testing.assert_allclose(predict(run, path, *options), predict(run, "data"), atol=1e-6)
    run("shard", path, *options, "--like", "data", "--out", "copy")
    loss = run("evaluate", "run", "--data", "data")["loss"]
    assert run("evaluate", "run", "--data", path, *options)["loss"] == pytest.approx(loss)
    assert run("evaluate", "run", "--data", "copy")["loss"] == pytest.approx(loss)


def write_hdf5(x, axes=(), **attributes):
    with h5py.File("a.h5", "w") as file:
        file["x"], file["y"] = x, ROWS % 2
        file["x"].attrs.update(attributes)
        for dimension, name in zip(file["x"].dims, axes, strict=False):
            dimension.label = name


def write_netcdf(path, dimensions, u, order=(...,), **attributes):
    xarray = pytest.importorskip("xarray")
    dataset = xarray.Dataset({"u": (dimensions, u, attributes), "y": (dimensions[0], ROWS % 2)})
    dataset.transpose(*order).to_netcdf(path, engine="h5netcdf")


def normal(*shape):
    return np.random.default_rng(0).normal(size=(len(ROWS), *shape)).astype(np.float32)


@pytest.mark.ci("resnet")
@pytest.mark.slow
@pytest.mark.parametrize(
    "model", [MLP, 'name = "resnet"\ndepth = 10\nwidth = 4'], ids=["mlp", "resnet"]
)
def test_photos_are_scaled_as_in_training(run, model):
    image = pytest.importorskip("PIL.Image")
    for number, pixels in enumerate((normal(24, 32, 3)[:16] * 40 + 128).astype(np.uint8)):
        folder = Path("photos", "ab"[number % 2])
        folder.mkdir(parents=True, exist_ok=True)
        image.fromarray(pixels).save(folder / f"{number}.png")
    train(run, "photos", "--size", "8", model=model)
    assert_read_as_trained(run, "photos")
    np.testing.assert_allclose(load("run").predict_proba("photos"), predict(run, "data"), atol=1e-6)


@pytest.mark.slow
def test_axes_are_ordered_by_name(run):
    dimensions = ("time", "level", "lat", "lon")
    write_netcdf("old.nc", dimensions, normal(2, 4, 6))
    write_netcdf("new.nc", dimensions, normal(2, 4, 6), ("lon", "time", "lat", "level"))
    train(run, "old.nc")
    assert_read_as_trained(run, "new.nc")


@pytest.mark.slow
def test_the_sample_dimension_is_kept(run):
    write_netcdf("a.nc", ("lat", "time"), normal(len(ROWS)), ("time", "lat"))
    train(run, "a.nc", "--dim", "lat")
    assert_read_as_trained(run, "a.nc")


@pytest.mark.slow
@pytest.mark.parametrize("command", ["shard", "index"])
def test_missing_value_options_are_kept(run, command):
    write_hdf5(np.where(normal(4) > 1, np.float32(-999), normal(4)))
    train(run, "a.h5", "--missing-value", "-999", "--missing", "mean", command=command)
    assert_read_as_trained(run, "a.h5")


@pytest.mark.ci
def test_like_takes_over_missing_mean(run):
    write_table(a=["" if row % 9 == 0 else row / 4 for row in ROWS], y=ROWS % 2)
    train(run, "a.csv", "--missing", "mean")
    assert_read_as_trained(run, "a.csv")


@pytest.mark.slow
def test_like_takes_over_the_windows_of_a_series(run):
    write_table(a=normal(), y=ROWS / 7)
    train(run, "a.csv", "--label", "y", "--frames", "4", "--ahead", "2", model='name = "lstm"')
    run("shard", "a.csv", "--like", "data", "--out", "copy")
    np.testing.assert_array_equal(predict(run, "copy"), predict(run, "data"))


@pytest.mark.ci("classes2")
@pytest.mark.slow
@pytest.mark.parametrize("classes", [(0, 1, 2), (0, 2, 5), (-1, 0, 1)])
def test_a_file_without_some_classes_keeps_the_numbering(run, classes):
    labels = np.array(classes)[ROWS % 3]
    write_table(a=ROWS / 4, y=labels)
    write_table("new.csv", a=(ROWS / 4)[ROWS % 3 > 0], y=labels[ROWS % 3 > 0])
    train(run, "a.csv", "--read", "y=class")
    indices = (ROWS % 3)[ROWS % 3 > 0]
    loss = -np.log(predict(run, "new.csv")[np.arange(len(indices)), indices]).mean()
    assert run("evaluate", "run", "--data", "new.csv")["loss"] == pytest.approx(loss, rel=1e-5)
    run("shard", "new.csv", "--like", "data", "--out", "copy")
    with Reader("copy") as reader:
        np.testing.assert_array_equal(reader.read([(0, len(reader))])["label"], indices)


@pytest.mark.slow
def test_quantize_takes_raw_files(run):
    write_table(a=ROWS / 4, y=np.array(["elm", "oak"])[ROWS % 2])
    train(run, "a.csv")
    result = run("quantize", "run", "--data", "a.csv", "--out", "small.h5")
    loss = run("evaluate", "run", "--data", "data")["loss"]
    assert result["before"]["loss"] == pytest.approx(loss)


@pytest.mark.ci
def test_python_predicts_files_of_another_grid_size_and_then_arrays(run):
    np.savez("a.npz", x=normal(8, 8, 1), y=normal(8, 8, 1))
    np.savez("large.npz", x=normal(12, 16, 1))
    train(run, "a.npz", model='name = "fno"\nwidth = 4\nmodes = 2\ndepth = 1')
    model = load("run")
    np.testing.assert_allclose(model.predict("large.npz"), predict(run, "large.npz"), atol=1e-5)
    np.testing.assert_allclose(model.predict(normal(8, 8, 1)), predict(run, "data"), atol=1e-5)


# --- models without a reading plan; `data` is made as 0.2.0 made it ---
@pytest.mark.ci
def test_unplanned_columns_are_numbers_as_written(run):
    days = 20240101 - ROWS % 5 * 10_000 + ROWS % 28  # a narrow range would need a plan for float64
    write_table(a=np.where(ROWS == 3, -999, ROWS % 7), day=days, y=ROWS % 25)
    train(run, "a.csv", "--read", "a=number day=number y=class", planned=False)
    assert_read_as_trained(run, "a.csv", "--label", "y")


@pytest.mark.ci
def test_an_unplanned_model_without_column_names_takes_all_columns(run):
    columns = {"id": ROWS, "a": np.where(ROWS == 3, -999, ROWS % 7)}
    np.savez("a.npz", features=np.stack([*columns.values()], 1).astype("f4"), label=ROWS % 2)
    write_table(**columns, label=ROWS % 2)
    train(run, "a.npz", "--read", "features=number", planned=False)
    assert_read_as_trained(run, "a.csv")


@pytest.mark.ci("shape1---channels-last")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("shape", "option"),
    [
        ((12, 16, 16), "--channels-last"),
        ((3, 8, 8), "--channels-last"),
        ((6, 8, 8), "--channels-first"),
    ],
)
def test_unplanned_arrays_get_the_trained_shape(run, shape, option):
    np.savez("a.npz", x=normal(*shape), y=2 * (ROWS % 2) - 1)
    train(run, "a.npz", option, "--real-labels", planned=False)
    assert_read_as_trained(run, "a.npz")


@pytest.mark.ci("options0")
@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"valid_range": np.float32([-1, 1])},
        {"missing_value": normal(4, 4, 4).flat[0]},
        {"axes": ("time", "level", "lat", "lon")},
    ],
)
def test_unplanned_hdf5_ignores_newer_conventions(run, options):
    write_hdf5(normal(4, 4, 4))
    train(run, "a.h5", planned=False)
    write_hdf5(normal(4, 4, 4), **options)
    assert_read_as_trained(run, "a.h5")


@pytest.mark.ci
def test_unplanned_netcdf_has_samples_first_and_no_valid_range(run):
    np.savez("a.npz", u=normal(5), y=ROWS % 2)
    write_netcdf("a.nc", ("lat", "time"), normal(5), valid_range=np.float32([-1, 1]))
    train(run, "a.npz", planned=False)
    assert_read_as_trained(run, "a.nc")


@pytest.mark.ci
def test_ids_keep_their_leading_zeros_in_tables_and_datasets(run):
    ids = [f"{row:05}" for row in ROWS]
    write_table(id=ids, x=ROWS / 7, y=ROWS % 2)
    train(run, "a.csv")
    for data in ("a.csv", "data"):
        predict(run, data)
        with np.load("out.npz") as archive:
            assert archive["key"].astype(str).tolist() == ids
