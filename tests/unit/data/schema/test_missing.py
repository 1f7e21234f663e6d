"""Files in place with values that are missing: a run does not begin with them.

A window of them may be hours away.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.assembly.inputs import choose_task
from mpidl.base.log import route_notes
from mpidl.config import build_config
from mpidl.data.schema.manifest import Manifest
from mpidl.data.schema.plan_options import read_words
from mpidl.data.storage.hdf5 import h5py
from mpidl.errors import DataError
from mpidl.importers.planning.index import IndexOptions, index_files
from tests.support.raising import raises

pytestmark = pytest.mark.ci

X = np.random.default_rng(0).normal(size=(37, 4)).astype(np.float32)
Y = np.linspace(0, 1, 37)


def index(tmp_path: Path, context: Any, y: np.ndarray = Y, **options: Any) -> Manifest:
    """Two files, the second with the labels `y`."""
    paths = [tmp_path / "a.nc", tmp_path / "b.nc"]
    for path, labels in zip(paths, (Y, y), strict=True):
        with h5py.File(path, "w") as file:
            file["x"], file["y"] = X, labels
            file["x"].attrs["_FillValue"] = X[3, 0]
    chosen = IndexOptions(labels=["y"], overwrite=True, plan=read_words(["x=number"]), **options)
    return index_files(paths, tmp_path / "set", chosen, context, note=print).manifest


def choose(manifest: Manifest) -> list[str]:
    """What a run says at its start."""
    notes: list[str] = []
    tree = {"data": {"train": "set"}, "model": {"name": "mlp"}, "task": {"name": "regression"}}
    with route_notes(notes.append):
        choose_task(manifest, build_config(tree, "test"))
    return notes


def test_labels_that_are_missing(tmp_path: Path, context: Any) -> None:
    y = Y.copy()
    y[[20, 30]] = np.nan
    with raises(DataError, match="2 sample.*sample 20 ", column="y") as caught:
        choose(index(tmp_path, context, y, rows=(1, None)))
    assert caught.value.file == str(tmp_path / "b.nc") and "--rows" in caught.value.remedy
    choose(index(tmp_path, context, y, rows=(0, 37 + 20)))


def test_fill_values(tmp_path: Path, context: Any) -> None:
    notes = choose(index(tmp_path, context))
    assert [bool(re.search("2 samples.*'x'.*fill", note)) for note in notes] == [True]
