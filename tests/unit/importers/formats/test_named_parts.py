"""--part selects the split of an HDF5 file, also if the options or a model name its arrays."""

import numpy as np
import pytest

from mpidl.data import Reader
from mpidl.data.schema.manifest import load_manifest
from mpidl.data.storage.hdf5 import h5py
from mpidl.errors import DataError
from mpidl.importers.formats import open_source
from mpidl.importers.planning.recall import open_for_step
from tests.support.commands import mpidl
from tests.support.raising import raises

pytestmark = pytest.mark.ci

__all__ = ["mpidl"]  # a fixture

# The splits have the same length, so that a wrong split fits.
X = dict(zip(("train", "test"), np.random.default_rng(0).normal(size=(2, 8, 3)), strict=True))
layouts = pytest.mark.parametrize("layout", ["{1}/{0}", "{0}_{1}", "data/{1}/{0}"])


def write_splits(folder, layout):
    with h5py.File(folder / "a.h5", "w") as file:
        for part, x in X.items():
            file[layout.format("x", part)] = x
            file[layout.format("t", part)] = x.sum(axis=1)
    return folder / "a.h5"


def assert_holds(source, part):
    arrays = source.read(0, 8)
    by_role = {field.role: arrays[name] for name, field in source.fields.items()}
    assert len(arrays) == 2
    np.testing.assert_allclose(by_role["feature"], X[part], rtol=1e-6)
    np.testing.assert_allclose(by_role["label"], X[part].sum(axis=1), rtol=1e-6)


@layouts
@pytest.mark.parametrize("command", ["shard", "index"])
def test_names_without_a_split_give_every_split(tmp_path, layout, command, mpidl):
    path = write_splits(tmp_path, layout)
    status, _, err = mpidl(command, path, "--feature", "x", "--label", "t", "--out", tmp_path / "d")
    assert status == 0, err
    for part in X:
        with Reader(tmp_path / "d" / part) as reader:
            np.testing.assert_allclose(reader.read([(0, 8)])["x"], X[part], rtol=1e-6)


@layouts
@pytest.mark.core
def test_part_replaces_the_split_of_stored_names(tmp_path, layout, mpidl):
    path = write_splits(tmp_path, layout)
    names = "--feature", layout.format("x", "train"), "--label", layout.format("t", "train")
    status, _, err = mpidl("shard", path, *names, "--out", tmp_path / "d")
    assert status == 0 and "--part" not in err
    plan = load_manifest(tmp_path / "d").plan
    assert_holds(open_for_step([path], plan, {"part": "test"}, scored=True), "test")
    with raises(DataError, match="--part test", option="--part"):
        open_for_step([path], plan, {}, scored=True)
    with raises(DataError, match="validation", file=path, option="--part"):
        open_for_step([path], plan, {"part": "val"}, scored=True)


def test_part_does_not_override_names_that_the_options_give(tmp_path):
    path = write_splits(tmp_path, "{0}_{1}")
    with raises(DataError, option="--part"):
        open_source([path], features=["x_test"], label=["t_test"], part="train")


def test_labels_never_come_from_another_split(tmp_path, mpidl):
    path = write_splits(tmp_path, "{1}/{0}")
    with h5py.File(path, "a") as file:
        del file["test/t"]
        file["train/kind"], file["test/kind"] = [b"a", b"b"] * 4, [b"b", b"a"] * 4

    def open_test_split(label):
        out = tmp_path / label
        mpidl("shard", path, "--feature", "train/x", "--label", f"train/{label}", "--out", out)
        return open_for_step([path], load_manifest(out).plan, {"part": "test"}, scored=True)

    assert list(open_test_split("t").fields) == ["x"]
    source = open_test_split("kind")
    assert [source.class_names[n] for n in source.read(0, 2)["kind"]] == ["b", "a"]


@pytest.mark.parametrize("names", [["x"], ["Te", "Tr"]])
def test_part_without_splits_is_refused(tmp_path, names):
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file.update(dict.fromkeys(names, X["train"]))
    with raises(DataError, option="--part"):
        open_source([tmp_path / "a.h5"], features=names, part="test")


def test_an_inner_sample_axis_needs_the_full_names(tmp_path, mpidl):
    command = "shard", write_splits(tmp_path, "{0}_{1}"), "--out", tmp_path / "d"
    status, _, err = mpidl(*command, "--feature", "x", "--axes", "x=channel,sample")
    assert status == 1 and "full names" in err
    status, _, err = mpidl(*command, "--feature", "x_test", "--axes", "x_test=channel,sample")
    assert status == 0 and load_manifest(tmp_path / "d").samples == 3, err
