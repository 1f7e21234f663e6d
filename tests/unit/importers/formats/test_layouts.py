"""Arrays as people keep them: several data sets in a file, one-hot labels, names, MATLAB's axes."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray

from mpidl.comm.context import Context
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.schema.manifest import load_manifest
from mpidl.data.schema.plan_options import read_words, write_plan
from mpidl.data.storage.hdf5 import h5py
from mpidl.errors import DataError
from mpidl.importers.common.array_files import divide_names
from mpidl.importers.formats import open_source
from tests.support.commands import Run, mpidl
from tests.support.raising import raises

pytestmark = pytest.mark.ci

__all__ = ["mpidl"]  # a fixture

RNG = np.random.default_rng(0)
X = RNG.normal(size=(30, 5)).astype(np.float32)
Y = RNG.integers(0, 4, 30)


def save(path: Path, arrays: dict[str, Any]) -> Path:
    """As an archive of NumPy, or as HDF5."""
    if path.suffix == ".npz":
        np.savez(path, **arrays)
    else:
        with h5py.File(path, "w") as file:
            for name, array in arrays.items():
                file[name] = array
    return path


@pytest.mark.core
@pytest.mark.parametrize(
    "names",
    [
        "x_train y_train x_test y_test",
        "train_images train_labels test_images test_labels",
        "XTrain yTrain XTest yTest",
        "xtr ytr xte yte",
        "train_set_x train_set_y test_set_x test_set_y",
        "train/x train/y test/x test/y",
    ],
)
def test_names_of_parts(names: str) -> None:
    found = divide_names(names.split())
    assert list(found) == ["train", "test"]
    (first, second), (third, fourth) = found["train"].items(), found["test"].items()
    assert [first[1], second[1], third[1], fourth[1]] == names.split()
    assert (first[0], second[0]) == (third[0], fourth[0])


@pytest.mark.core
@pytest.mark.parametrize(
    "names", ["x y", "x_train y_train", "x_train x_test y_test", "strain rest"]
)
def test_names_of_one_data_set(names: str) -> None:
    assert divide_names(names.split()) == {}


@pytest.mark.parametrize("suffix", [".npz", ".h5"])
def test_each_part_of_a_file_becomes_a_data_set(tmp_path: Path, suffix: str, mpidl: Run) -> None:
    arrays = {"x_train": X[:20], "y_train": Y[:20, None], "x_test": X[20:], "y_test": Y[20:, None]}
    path = save(tmp_path / f"a{suffix}", arrays)
    status, _, err = mpidl("shard", path, "--out", tmp_path / "set")
    assert status == 0, err
    for part, count in {"train": 20, "test": 10}.items():
        manifest = load_manifest(tmp_path / "set" / part)
        assert manifest.samples == count and manifest.fields["y"].shape == ()
        assert {name: field.role for name, field in manifest.fields.items()} == {
            "x": "feature",
            "y": "label",
        }
    status, _, err = mpidl("shard", path, "--out", tmp_path / "b", "--split", "0.5,0.5")
    assert status == 1 and "train, test" in err and "--part train" in err
    test = open_source([path], part="test")
    np.testing.assert_array_equal(test.read(0, 10)["x"], X[20:])
    with raises(DataError, match="'validation'.*train, test", file=path, option="--part"):
        open_source([path], part="val")
    with raises(DataError, match="several", file=path, option="--part") as caught:
        open_source([path], known={"x": {}})  # a model does not take training data by chance
    assert "--part test" in caught.value.remedy
    assert re.search(r"train, test.*\btrain\b.*--part", open_source([path]).notes[0])


def test_one_hot_labels_are_classes(tmp_path: Path) -> None:
    hot = np.eye(4, dtype=np.float32)[Y]
    path = save(tmp_path / "a.npz", {"x": X, "y": hot})
    source = open_source([path])
    np.testing.assert_array_equal(source.read(3, 9)["y"], Y[3:9])
    assert "'y' is one-hot" in source.notes[0] and "--read y=number" in source.notes[0]
    assert source.plan and source.plan.array("y").kind == "class"
    as_it_is = open_source([path], plan=read_words(["y=number"]))
    np.testing.assert_array_equal(as_it_is.read(0, 30)["y"], hot)
    several = (np.random.default_rng(1).random((30, 4)) < 0.5).astype(np.int64)
    save(path, {"x": X, "y": several})
    np.testing.assert_array_equal(open_source([path]).read(0, 30)["y"], several)
    with raises(DataError, match="one class", file=path, column="y"):
        open_source([path], plan=read_words(["y=class"])).read(0, 30)


def test_labels_of_minus_one_and_one_are_classes(tmp_path: Path) -> None:
    signs = np.where(Y % 2, 1, -1)
    source = open_source([save(tmp_path / "a.npz", {"x": X, "y": signs[:, None]})])
    assert source.class_names == ("-1", "1")
    np.testing.assert_array_equal(source.read(0, 30)["y"], Y % 2)


@pytest.mark.parametrize("kind", [np.uint8, np.int64, np.bool_])
def test_labels_that_are_amounts_are_real_numbers(tmp_path: Path, kind: Any) -> None:
    """Said of all labels or of one: the same, also where each sample has one 1 and else 0."""
    y = np.eye(3, dtype=kind)[Y % 3]
    np.savez(tmp_path / "a.npz", x=X, y=y)
    wanted = np.float64 if kind == np.int64 else np.float32
    for said in ({"real_labels": True}, {"plan": read_words(["y=number"])}):
        source = open_source([tmp_path / "a.npz"], **said)  # type: ignore[arg-type]
        assert source.plan is not None and source.plan.array("y").kind == "number"
        for found in (source.read(1, 9)["y"], source.read_field("y", 1, 9)):
            assert found.dtype == wanted and found.tolist() == y[1:9].tolist()
    one = open_source([tmp_path / "a.npz"], real_labels=True, plan=read_words(["y=class"]))
    assert one.read(0, 9)["y"].tolist() == (Y[:9] % 3).tolist()


@pytest.mark.parametrize("labels", [Y[:, None], np.eye(4, dtype=np.uint8)[Y]])
def test_a_written_plan_reads_the_same_file(tmp_path: Path, labels: Any) -> None:
    """Also where labels have lost an axis."""
    path = save(tmp_path / "a.npz", {"x": X, "y": labels})
    source = open_source([path])
    assert source.plan and source.plan.array("y").axes == ("sample", "other")
    (tmp_path / "plan.toml").write_text(write_plan(source.plan), "utf-8")
    again = open_source([path], plan=read_words([str(tmp_path / "plan.toml")]))
    np.testing.assert_array_equal(again.read(0, 30)["y"], Y)


def test_words_without_an_effect_are_not_ignored(tmp_path: Path) -> None:
    path = save(tmp_path / "a.npz", {"x": X, "y": Y})
    with raises(DataError, match="5 axes", file=path, option="--axes"):
        open_source([path], plan=read_words(axes=["sample,time,channel,y,x"]))
    with raises(DataError, match="has no array", column="z"):
        open_source([path], plan=read_words(missing=["z=-999"]))


def test_a_late_sample_with_two_classes_is_not_lost(tmp_path: Path) -> None:
    labels = np.tile(np.eye(4, dtype=np.uint8), (3000, 1))
    labels[11_999] = 1
    path = save(tmp_path / "a.npz", {"x": np.zeros((12_000, 2)), "y": labels})
    with raises(DataError, match="sample 11999", file=path, column="y") as caught:
        open_source([path]).read(11_000, 12_000)
    assert "--read y=number" in caught.value.remedy


def test_words_say_what_labels_are(tmp_path: Path) -> None:
    path = save(tmp_path / "a.npz", {"x": X, "y": Y, "z": Y.astype(np.float64)})
    assert open_source([path], plan=read_words(["y=number"])).read(0, 2)["y"].dtype.kind == "f"
    source = open_source([path], plan=read_words(["z=class,label", "y=drop"]))
    found = source.read(0, 30)
    assert set(found) == {"x", "z"} and found["z"].dtype.kind == "i" and source.label == "z"
    save(path, {"x": X, "y": X[:, 0]})
    with raises(DataError, match="sample 0 ", file=path, column="y"):
        open_source([path], plan=read_words(["y=class"])).read(0, 2)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["load_iris", "load_digits"])
def test_bunches_of_scikit_learn(tmp_path: Path, name: str, context: Context) -> None:
    bunch = getattr(pytest.importorskip("sklearn.datasets"), name)()
    np.savez(tmp_path / "a.npz", **bunch)  # one of them is None, an object of Python
    source = open_source([tmp_path / "a.npz"])
    assert any("Python objects" in note and "frame" in note for note in source.notes)
    np.testing.assert_array_equal(source.read(0, 100)["data"], bunch.data[:100])
    assert source.fields["data"].columns == tuple(bunch.feature_names)
    manifest = write_dataset(source, tmp_path / "set", WriteOptions(1), context, lambda n: None)
    assert manifest.fields["target"].class_names == tuple(map(str, bunch.target_names))


def test_arrays_may_lie_in_any_order(tmp_path: Path) -> None:
    x = np.random.default_rng(1).normal(size=(8, 9, 3, 30))
    for suffix in (".npz", ".h5"):
        path = save(tmp_path / f"a{suffix}", {"x": x, "y": Y})
        source = open_source([path], plan=read_words(axes=["x=y,x,channel,sample"]))
        np.testing.assert_array_equal(source.read(4, 9)["x"], np.moveaxis(x, -1, 0)[4:9])
        np.testing.assert_array_equal(source.read(4, 9)["y"], Y[4:9])
        with pytest.raises(DataError, match="different"):
            open_source([path])


def matlab(path: Path, arrays: dict[str, NDArray[Any]], *, new: bool) -> Path:
    """As MATLAB saves arrays: version 7.3 is HDF5 behind a text, with the axes turned round."""
    if not new:
        pytest.importorskip("scipy.io").savemat(path, arrays)
        return path
    with h5py.File(path, "w", userblock_size=512) as file:
        for name, array in arrays.items():
            file[name] = array.T
            file[name].attrs["MATLAB_class"] = np.bytes_("double")
    with open(path, "r+b") as file:
        file.write(b"MATLAB 7.3 MAT-file, Platform: GLNXA64".ljust(128))
    return path


@pytest.mark.parametrize("new", [False, True])
def test_matlab(tmp_path: Path, new: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    # The crash probe starts an interpreter for each file; `test_words_of_matlab` runs it.
    monkeypatch.setattr("mpidl.importers.formats.matlab._probe_in_subprocess", lambda path: None)
    rng = np.random.default_rng(1)
    images = rng.integers(0, 255, (8, 9, 3, 30), np.uint8)
    classes = Y[:, None].astype(np.float64)  # MATLAB has float64 and two axes for everything
    path = matlab(tmp_path / "a.mat", {"X": images, "y": classes}, new=new)
    found = open_source([path]).read(2, 30)
    np.testing.assert_array_equal(found["X"], np.moveaxis(images, -1, 0)[2:])
    np.testing.assert_array_equal(found["y"], Y[2:])
    assert found["y"].dtype == np.int64
    fields = {"a": rng.normal(size=(7, 16, 16)), "u": rng.normal(size=(7, 16, 16, 5))}
    matlab(path, fields | {"t": np.arange(5.0)[None]}, new=new)
    source = open_source([path])
    np.testing.assert_array_equal(source.read(0, 7)["u"], fields["u"])
    assert "t" not in source.fields and any(note.endswith(": t") for note in source.notes)
    matlab(path, {"frames": rng.normal(size=(16, 16, 50))}, new=new)
    with raises(DataError, file=path, option="--axes") as caught:
        open_source([path])
    assert "--axes frames=y,x,sample" in caught.value.remedy
    assert open_source([path], plan=read_words(axes=["y,x,sample"])).samples == 50


def test_words_of_matlab(tmp_path: Path) -> None:
    kinds = np.array(["b", "a", "b"], object).reshape(-1, 1)
    path = matlab(tmp_path / "a.mat", {"x": np.zeros((3, 2)), "label": kinds}, new=False)
    source = open_source([path])
    assert source.class_names == ("a", "b") and source.read(0, 3)["label"].tolist() == [1, 0, 1]
