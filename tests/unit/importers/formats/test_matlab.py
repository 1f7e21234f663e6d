"""MATLAB variables that cannot be fields are named, in both file versions."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import mpidl
from mpidl.data.storage.hdf5 import h5py
from mpidl.errors import DataError
from mpidl.importers.formats import open_source
from tests.support.raising import raises

pytestmark = pytest.mark.ci

scipy = pytest.importorskip("scipy")
X, WORDS = np.arange(24.0).reshape(6, 4), ["rest", "move"] * 3
KINDS = {"iq": "complex", "graph": "sparse", "mixed": "cell", "meta": "struct", "fs": "single"}
KINDS["none"] = "empty"


def write_v7(path: Path) -> None:
    variables = {
        "X": X,
        "y": np.array(WORDS, object),
        "iq": X * 1j,
        "graph": scipy.sparse.csc_matrix(X),
        "mixed": np.array([1.0, "a"], object),
        "meta": {"a": 1},
        "fs": 250.0,
        "none": np.empty((0, 0)),
    }
    scipy.io.savemat(path, variables)


def write_v73(path: Path) -> None:
    with h5py.File(path, "w", userblock_size=512) as file:

        def add(name: str, values: Any, kind: str, **attributes: Any) -> Any:
            item = (
                file.create_group(name)
                if values is None
                else file.create_dataset(name, data=values)
            )
            item.attrs.update(attributes, MATLAB_class=np.bytes_(kind))
            return item.ref

        codes = [np.array([[ord(letter)] for letter in word], np.uint16) for word in WORDS]
        cells = [add(f"#refs#/{n}", each, "char") for n, each in enumerate(codes)]
        add("y", np.array([cells], h5py.ref_dtype), "cell")
        add("mixed", np.array([[add("X", X.T, "double")]], h5py.ref_dtype), "cell")
        add("iq", np.zeros((4, 6), [("real", "f8"), ("imag", "f8")]), "double")
        add("graph", None, "double", MATLAB_sparse=6)
        add("meta", None, "struct")
        add("fs", [[250.0]], "double")
        add("none", np.zeros(2, np.uint64), "double", MATLAB_empty=1)
        add("names", np.ones((1, 6), np.uint32), "string", MATLAB_object_decode=3)


@pytest.mark.parametrize("write", [write_v7, write_v73])
def test_skipped_variables_are_named_with_their_kind(
    tmp_path: Path, write: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mpidl.importers.formats.matlab._probe_in_subprocess", lambda path: None)
    write(path := tmp_path / "a.mat")
    source = open_source([path])
    np.testing.assert_equal(source.read(0, 6), {"X": X, "y": np.array([1, 0] * 3)})
    assert source.class_names == ("move", "rest")
    for name, kind in KINDS.items():
        assert any(f": {name}" in note and kind in note for note in source.notes)
    with raises(DataError, match="complex", column="iq"):
        open_source([path], features=["iq"])


def test_an_error_names_the_skipped_variables(tmp_path: Path) -> None:
    scipy.io.savemat(path := tmp_path / "a.mat", {"field": X * 1j})
    with raises(DataError, match="complex.*field", file=path):
        open_source([path])


@pytest.mark.parametrize(
    ("shape", "samples_last", "label"),
    [((4,), True, "number"), ((4,), False, "class"), ((5, 6), True, "vector")],
)
def test_a_model_reads_its_training_file(tmp_path, shape, samples_last, label):
    rng = np.random.default_rng(0)
    x = rng.random((30, *shape))
    y = {"number": rng.random(30), "class": np.arange(30.0) % 2, "vector": rng.random((30, 3))}
    end, path = -1 if samples_last else 0, tmp_path / "a.mat"
    arrays = {"x": np.moveaxis(x, 0, end), "y": np.moveaxis(y[label], 0, end)}
    scipy.io.savemat(path, arrays | {"tspan": np.arange(7.0)})
    run = mpidl.fit(path, model="mlp", epochs=1, output=tmp_path / "run", verbose=False)
    np.testing.assert_allclose(run.predict(path), run.predict(x), atol=1e-5)
    assert run.evaluate(path)["loss"] == pytest.approx(run.evaluate(x, y[label])["loss"], 1e-5)
    if shape == (4,) and label == "number":  # either axis of a square could count the samples
        scipy.io.savemat(path, {"x": x[:4], "y": y[label][:4]})
        with pytest.raises(DataError, match="different numbers of samples"):
            run.evaluate(path)
    if label == "class":
        scipy.io.savemat(path, {"x": x, "y": y[label][:, None]})
        assert run.evaluate(path) == pytest.approx(run.evaluate(x, y[label]))


def test_labels_beyond_the_range_of_integers_keep_their_values(tmp_path):
    densities = np.linspace(1e19, 9e20, 6)
    scipy.io.savemat(path := tmp_path / "a.mat", {"x": np.ones((6, 2)), "y": densities})
    np.testing.assert_allclose(open_source([path]).read(0, 6)["y"], densities, rtol=1e-6)
