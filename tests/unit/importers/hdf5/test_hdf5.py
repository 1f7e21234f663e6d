"""HDF5 files as people have them: groups, several files, texts beside the numbers."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.schema.plan import ArrayPlan, ReadingPlan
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


def test_a_static_feature_is_found_like_the_others(tmp_path: Path) -> None:
    paths = [tmp_path / "a.h5", tmp_path / "b.h5"]
    for number, path in enumerate(paths):
        with h5py.File(path, "w") as file:
            file[f"run{number}/u"] = X + number
            file[f"run{number}/terrain"] = X[number]
            file["energy"] = X[:, 0, 0]
    plan = ReadingPlan(arrays={"terrain": ArrayPlan(("y", "x"))})
    arrays = open_source(paths, "energy", features=["u", "terrain"], plan=plan).read(7, 11)
    np.testing.assert_array_equal(arrays["u"], np.concatenate([X[7:], X[:2] + 1]))
    np.testing.assert_array_equal(arrays["terrain"], X[[0, 0, 1, 1]])
    np.testing.assert_array_equal(arrays["energy"], X[[7, 8, 0, 1], 0, 0])


def write_samples_last(path: Path, units: str = "K") -> Path:
    with h5py.File(path, "w") as file:
        file["a/u"] = np.moveaxis(X, 0, -1)
        file["b/u"] = np.moveaxis(X + 1, 0, -1)
        file["a/u"].attrs["units"] = units
    return path


def test_arrays_with_samples_last_follow_the_rules_of_rows(tmp_path: Path) -> None:
    plan = ReadingPlan(axes=("y", "x", "sample"))
    paths = [write_samples_last(tmp_path / name) for name in ("a.h5", "b.h5")]
    arrays = open_source(paths, plan=plan).read(8, 10)
    np.testing.assert_array_equal(arrays["a.u"], X[[8, 0]])
    np.testing.assert_array_equal(arrays["b.u"], X[[8, 0]] + 1)
    other = write_samples_last(tmp_path / "c.h5", "degC")
    with raises(DataError, match="degC"):
        open_source([*paths, other], plan=plan)


@pytest.mark.parametrize("options", [{}, {"sample_per": "file"}, {"features": ["run/*/t"]}])
def test_a_file_is_refused_if_a_link_repeats_it(tmp_path: Path, options: dict[str, Any]) -> None:
    path = write(tmp_path / "a.h5")
    (tmp_path / "b.h5").symlink_to(path)
    with raises(DataError, match="is given twice", file=tmp_path / "b.h5"):
        open_source([path, tmp_path / "b.h5"], **options)
