"""Files in place must mean the same: their coordinate reference systems are compared."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from mpidl.data.storage.hdf5 import h5py
from mpidl.errors import DataError
from mpidl.importers.formats import open_source
from tests.support.raising import raises

pytestmark = pytest.mark.ci


def make(path: Path, place: str, code: int) -> Path:
    """A file of one variable, whose long CRS is said by itself, the file, or a grid mapping."""
    with h5py.File(path, "w") as file:
        file["fields/x"] = np.zeros((5, 3), np.float32)
        file["fields/crs"] = np.int32(0)
        file["fields/x"].attrs["grid_mapping"] = "crs"
        file["fields/crs"].attrs["GeoTransform"] = path.name  # tiles of one map go together
        file[place].attrs["crs"] = f"PROJCRS[{'-' * 3000}{code}]"
    return path


@pytest.mark.parametrize("place", ["fields/x", "/", "fields/crs"])
def test_other_coordinate_reference_systems_are_refused(tmp_path: Path, place: str) -> None:
    codes = {"a.nc": 4326, "b.nc": 4326, "c.nc": 3857}
    files = [make(tmp_path / name, place, code) for name, code in codes.items()]
    open_source(files[:2], in_place=True)
    with raises(DataError, match="crs.*'PROJCRS", file=tmp_path / "c.nc", column="x"):
        open_source(files, in_place=True)


def test_a_grid_mapping_elsewhere_is_not_followed(tmp_path: Path) -> None:
    path = make(tmp_path / "a.nc", "/", 4326)
    with h5py.File(path, "r+") as file:
        del file["fields/crs"]
        file["fields/crs"] = h5py.ExternalLink("b.nc", "/crs")
    assert list(open_source([path], features=["fields/x"], in_place=True).fields) == ["x"]
