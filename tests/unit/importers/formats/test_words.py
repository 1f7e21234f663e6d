"""Labels of words in formats that store texts: their classes are numbered."""

from __future__ import annotations

from pathlib import Path

import h5py
import numpy as np
import pytest

from mpidl.errors import DataError
from mpidl.importers.formats import open_source

pytestmark = pytest.mark.ci

VALUES = np.arange(6, dtype=np.float32).reshape(3, 2)
WORDS = ["pine", " oak", "pine"]


def _hdf5(path: Path, words: list[str]) -> Path:
    with h5py.File(path, "w") as file:
        file["x"] = VALUES
        file["tree"] = [word.encode() for word in words]
    return path


def test_classes_of_hdf5_files_are_numbered_together(tmp_path: Path) -> None:
    files = [_hdf5(tmp_path / "1.h5", WORDS), _hdf5(tmp_path / "2.h5", ["ash", "oak", "pine"])]
    source = open_source(files, "tree")
    assert source.class_names == ("ash", "oak", "pine") and source.label == "tree"
    assert source.read(1, 5)["tree"].tolist() == [1, 2, 0, 1]
    assert source.read_field("tree", 1, 5).tolist() == [1, 2, 0, 1]
    assert source.read_field("x", 2, 4).tolist() == [[4, 5], [0, 1]]


@pytest.mark.parametrize("label", ["tree", "about/tree"])
@pytest.mark.parametrize("features", [(), ("x",)])
def test_words_within_groups_can_be_labels(
    tmp_path: Path, label: str, features: tuple[str, ...]
) -> None:
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file["data/x"], file["about/tree"] = VALUES, [word.encode() for word in WORDS]
    source = open_source([tmp_path / "a.h5"], label, features=features)
    found = source.read(0, 3)
    assert source.class_names == ("oak", "pine") and set(found) == {"x", "tree"}
    assert found["tree"].tolist() == [1, 0, 1]


def test_words_and_numbers_may_have_one_name_in_two_groups(tmp_path: Path) -> None:
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file["data/tree"], file["about/tree"] = VALUES, [word.encode() for word in WORDS]
    found = open_source([tmp_path / "a.h5"], "about/tree").read(0, 3)
    assert found["about.tree"].tolist() == [1, 0, 1] and (found["tree"] == VALUES).all()


def test_words_can_be_labels_beside_named_features(tmp_path: Path) -> None:
    source = open_source([_hdf5(tmp_path / "a.h5", WORDS)], "tree", features=["x"])
    assert source.class_names == ("oak", "pine")


def test_a_trained_model_needs_no_words(tmp_path: Path) -> None:
    np.savez(tmp_path / "a.npz", x=VALUES, y=["pine", "", ""])
    known: dict[str, dict[str, str]] = {"x": {}}
    assert (open_source([tmp_path / "a.npz"], known=known).read(0, 3)["x"] == VALUES).all()
    with pytest.raises(DataError, match="sample 1"):
        open_source([tmp_path / "a.npz"], "y", known=known)


def test_a_class_that_may_stand_for_no_label_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="'NaN'"):
        open_source([_hdf5(tmp_path / "a.h5", ["oak", "NaN", "pine"])], "tree")


@pytest.mark.parametrize("dtype", [str, "S5"])
def test_classes_of_numpy_files(tmp_path: Path, dtype: object) -> None:
    np.savez(tmp_path / "a.npz", x=VALUES, y=np.array(WORDS, dtype))
    source = open_source([tmp_path / "a.npz"])
    assert source.class_names == ("oak", "pine")
    assert source.read(0, 3)["y"].tolist() == [1, 0, 1]


def test_classes_of_netcdf_files(tmp_path: Path) -> None:
    xarray = pytest.importorskip("xarray")
    for name, words in (("1.nc", WORDS), ("2.nc", ["sycamore", "oak", "oak"])):
        fields = {"x": (("n", "c"), VALUES), "tree": ("n", np.array(words, object))}
        xarray.Dataset(fields).to_netcdf(tmp_path / name, engine="h5netcdf")
    source = open_source([tmp_path / "1.nc", tmp_path / "2.nc"], "tree")
    assert source.class_names == ("oak", "pine", "sycamore")
    assert source.read(2, 5)["tree"].tolist() == [1, 2, 0]


@pytest.mark.parametrize("word", ["", "  ", "\N{LATIN SMALL LETTER E WITH ACUTE}"])
def test_samples_without_a_class_are_named(tmp_path: Path, word: str) -> None:
    words = np.array([b"oak", word.encode("latin-1")])
    np.savez(tmp_path / "a.npz", x=VALUES[:2], y=words)
    with pytest.raises(DataError, match="sample 1"):
        open_source([tmp_path / "a.npz"])
