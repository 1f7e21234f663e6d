"""Tables of named columns in HDF5, laid out as PyTables and pandas do."""

from __future__ import annotations

import pickle
from pathlib import Path

import numpy as np
import pytest

from mpidl.data.storage.hdf5 import h5py
from mpidl.errors import DataError
from mpidl.importers.formats import detect_format, open_source
from tests.support.commands import Run, mpidl
from tests.support.raising import raises

pytestmark = pytest.mark.ci

__all__ = ["mpidl"]  # a fixture


def records(path: Path, rows: int = 20, name: str = "jets") -> np.ndarray:
    """A dataset of records, as PyTables and h5py write structured arrays."""
    held = np.zeros(rows, [("px", "f4"), ("py", "f4"), ("kind", "S4"), ("signal", "i4")])
    held["px"], held["py"] = np.random.default_rng(rows).normal(size=(2, rows))
    held["kind"], held["signal"] = [b"a", b"bb"] * (rows // 2), np.arange(rows) % 2
    with h5py.File(path, "a") as file:
        file[name] = held
    return held


def test_records(tmp_path: Path, mpidl: Run) -> None:
    first, second = records(tmp_path / "a.h5"), records(tmp_path / "b.h5", 10)
    paths = [tmp_path / "a.h5", tmp_path / "b.h5"]
    assert detect_format(paths[0]) == "hdf5-table"
    source = open_source(paths, "signal", features=["px", "py"])
    both = np.concatenate([first, second])
    for start, stop in ((0, 30), (18, 23), (25, 30)):
        found = source.read(start, stop)
        np.testing.assert_array_equal(found["features"][:, 0], both["px"][start:stop])
        np.testing.assert_array_equal(found["label"], both["signal"][start:stop])
    status, shown, err = mpidl("look", paths[0], "--label", "signal")
    assert status == 0, err
    assert "px" in shown["parts"][0]["fields"]["features"]["columns"]


def test_several_tables(tmp_path: Path) -> None:
    records(tmp_path / "a.h5")
    wanted = records(tmp_path / "a.h5", 8, "run/leptons")
    with raises(DataError, match="jets, run/leptons", option="--table") as caught:
        open_source([tmp_path / "a.h5"], "signal")
    assert "--table jets" in caught.value.remedy
    source = open_source([tmp_path / "a.h5"], "signal", features=["px"], table="run/leptons")
    np.testing.assert_array_equal(source.read(0, 8)["features"][:, 0], wanted["px"])


def test_arrays_beside_a_table_are_arrays(tmp_path: Path) -> None:
    records(tmp_path / "a.h5")
    with h5py.File(tmp_path / "a.h5", "a") as file:
        file["x"], file["y"] = np.zeros((5, 3)), np.arange(5)
    assert detect_format(tmp_path / "a.h5") == "hdf5"
    assert open_source([tmp_path / "a.h5"]).samples == 5
    assert open_source([tmp_path / "a.h5"], "signal", format="hdf5-table").samples == 20


def test_data_frames_of_pandas(tmp_path: Path) -> None:
    """Its two formats: records with blocks of columns, whose names are pickled, and arrays."""
    values, counts = np.random.default_rng(0).normal(size=(10, 2)), np.arange(10)
    with h5py.File(tmp_path / "table.h5", "w") as file:
        kinds = [("index", "i8"), ("values_block_0", "f8", (2,)), ("values_block_1", "i8", (1,))]
        held = np.zeros(10, kinds)
        held["index"], held["values_block_0"], held["values_block_1"] = (
            counts,
            values,
            counts[:, None],
        )
        group = file.create_group("df")
        group.attrs["pandas_type"] = np.bytes_("frame_table")
        group["table"] = held
        names = {"index_kind": b"integer", "values_block_0_kind": ["rain", "wind"]}
        for name, said in (names | {"values_block_1_kind": ["count"]}).items():
            text = said if isinstance(said, bytes) else pickle.dumps(said, 0)
            group["table"].attrs[name] = np.bytes_(text)
    with h5py.File(tmp_path / "fixed.h5", "w") as file:
        group = file.create_group("df")
        group.attrs["pandas_type"], group.attrs["nblocks"] = np.bytes_("frame"), 2
        group["axis0"], group["axis1"] = np.array([b"rain", b"count", b"wind"]), counts
        group["block0_items"], group["block0_values"] = np.array([b"rain", b"wind"]), values
        group["block1_items"], group["block1_values"] = np.array([b"count"]), counts[:, None]
    for name in ("table", "fixed"):
        source = open_source([tmp_path / f"{name}.h5"], "count", features=["wind", "rain"])
        found = source.read(0, 10)
        np.testing.assert_allclose(found["features"], values[:, ::-1], rtol=1e-6)
        np.testing.assert_array_equal(found["label"], counts)
