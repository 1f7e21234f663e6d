"""MATLAB variables that cannot be fields are named, in both file versions."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.data.formats import open_source
from mpidl.data.storage.hdf5 import h5py
from mpidl.errors import DataError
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
    monkeypatch.setattr("mpidl.data.formats.matlab._probe_in_subprocess", lambda path: None)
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
