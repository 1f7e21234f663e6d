"""HDF5 files as people have them: groups, several files, texts beside the numbers."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.storage.hdf5 import h5py
from mpidl.errors import DataError
from mpidl.importers.formats import open_source
from mpidl.inference.inputs.samples import RawSamples
from mpidl.task import FieldSpec, InputSpec, TargetSpec
from mpidl.task.regression import Regression
from tests.support.raising import raises

pytestmark = pytest.mark.ci

X = np.random.default_rng(0).normal(size=(9, 4, 3)).astype(np.float32)


def write(path: Path, x: np.ndarray = X, units: str = "K") -> Path:
    with h5py.File(path, "w") as file:
        file["run/fields/t"] = x
        file["run/fields/t"].attrs["units"] = units
        file["run/fields/wide"] = np.zeros((len(x), 5))
        file["run/phase"] = np.arange(len(x)) % 3
        file["station"] = [f"s{number}" for number in range(len(x))]
        file["grid/lat"] = np.arange(4.0)
    return path


def test_groups_of_several_files(tmp_path: Path, context: Any) -> None:
    paths = [write(tmp_path / "a.h5"), write(tmp_path / "b.h5", X[:5] + 1)]
    source = open_source(paths, "run/phase", features=["run/fields/t"])
    assert source.samples == 14
    found = source.read(7, 11)
    np.testing.assert_array_equal(found["t"], np.concatenate([X[7:], X[:2] + 1]))
    assert [name.decode() for name in found["station"]] == ["s7", "s8", "s0", "s1"]
    manifest = write_dataset(source, tmp_path / "set", WriteOptions(2), context, lambda count: None)
    roles = {name: field.role for name, field in manifest.fields.items()}
    assert roles == {"t": "feature", "phase": "label"}
    assert manifest.fields["t"].units == "K" and manifest.fields["phase"].classes == 3


@pytest.mark.parametrize("dtype", ["f4", "i2"])
def test_fill_values_are_no_values(tmp_path: Path, context: Any, dtype: str) -> None:
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file["x"], file["label"] = np.ones((9, 3), dtype), np.full(9, 2)
        file["x"][7, 1] = -9999
        file["x"].attrs["_FillValue"], file["label"].attrs["_FillValue"] = np.array([-9999, 2])
    source = open_source([tmp_path / "a.h5"])
    with raises(DataError, match="sample 7 .*-9999.*_FillValue", column="x"):
        write_dataset(source, tmp_path / "set", WriteOptions(2), context, lambda count: None)
    spec = InputSpec("regression", (FieldSpec("x", (3,)),), TargetSpec((FieldSpec("y", ()),)))
    samples = RawSamples(source, Regression(Regression.Options(), spec), "a.h5")
    assert len(samples.read(0, 7)["x"]) == 7
    with raises(DataError, match="sample 7 .*-9999.*fill", column="x"):
        samples.read(5, 9)


def test_files_that_do_not_fit(tmp_path: Path) -> None:
    one, other = write(tmp_path / "a.h5"), write(tmp_path / "b.h5", units="degC")
    with raises(DataError, match="'degC'.*'K'", file=other, column="t"):
        open_source([one, other], features=["t"])
    with pytest.raises(DataError, match=r"different lengths .*grid/lat \(4\)") as caught:
        open_source([one])
    assert "--feature" in caught.value.remedy
    with raises(DataError, file=one, column="run/fields/u"):
        open_source([one], features=["run/fields/u"])
