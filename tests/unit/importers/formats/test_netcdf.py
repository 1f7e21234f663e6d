"""NetCDF-3 files and the groups of NetCDF-4 files, compared with xarray's decoding."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.data.schema.plan import TrainingData
from mpidl.data.schema.plan_options import read_words
from mpidl.errors import DataError
from mpidl.importers.formats import open_source
from tests.support.raising import raises

pytestmark = pytest.mark.ci

xarray = pytest.importorskip("xarray")
pytest.importorskip("h5netcdf")
U = np.random.default_rng(0).normal(size=(4, 3, 5)).astype(np.float32)
DIMS = ("time", "lat", "lon")
TIME = {"time": ("time", np.arange(4, dtype=np.int32), {"units": "days since 1970-01-02"})}


@pytest.mark.parametrize(("name", "kind"), [("a.nc", "CLASSIC"), ("wrfout_d01", "64BIT")])
def test_netcdf3_equals_netcdf4(tmp_path: Path, name: str, kind: str) -> None:
    variables = {"u": (DIMS, np.where(U > 1, np.nan, U)), "label": ("time", list("abab"))}
    dataset = xarray.Dataset(variables, TIME | {"lat": [1.0, 2.0, 3.0]})
    packed = {"u": {"dtype": "int16", "scale_factor": 0.01, "_FillValue": -99}}
    old, new = tmp_path / name, tmp_path / "b.nc"
    dataset.to_netcdf(
        old, engine="scipy", format=f"NETCDF3_{kind}", encoding=packed, unlimited_dims=["time"]
    )
    dataset.to_netcdf(new, engine="h5netcdf", encoding=packed)
    source = open_source([old, new], missing=True)
    np.testing.assert_equal(source.read(0, 4), source.read(4, 8))
    decoded = xarray.load_dataset(old, engine="scipy").u
    np.testing.assert_allclose(source.read(0, 4)["u"], decoded, rtol=1e-6)
    assert source.values("time").tolist() == [86400 * day for day in (1, 2, 3, 4)] * 2
    cut = tmp_path / "cut.nc"
    cut.write_bytes(old.read_bytes()[:-40])
    with raises(DataError, file=cut):
        open_source([cut]).read(0, 4)


def grouped(path: Path, groups: dict[str, Any]) -> Path:
    for index, (group, dataset) in enumerate(groups.items()):
        dataset.to_netcdf(path, "a" if index else "w", group=group or None, engine="h5netcdf")
    return path


def test_variables_of_nested_groups_inherit_coordinates(tmp_path: Path) -> None:
    groups = {
        "PRODUCT": xarray.Dataset({"u": (DIMS, U)}, TIME),
        "PRODUCT/SUPPORT": xarray.Dataset({"v": (DIMS, 2 * U)}),
    }
    path = grouped(tmp_path / "a.nc", groups)
    np.testing.assert_equal(open_source([path]).read(0, 4), {"u": U, "v": 2 * U})
    assert list(open_source([path], plan=read_words(["PRODUCT/SUPPORT=drop"])).fields) == ["u"]
    for name in ("v", "PRODUCT/SUPPORT/v", "/PRODUCT/SUPPORT/v"):
        source = open_source([path, path], "PRODUCT/u", features=[name])
        np.testing.assert_equal(source.read(4, 8), {"v": 2 * U, "u": U})
        assert source.label == "u" and source.values("time")[0] == 86400
    training = TrainingData({"v": (3, 5)}, {"u": (3, 5)})
    source = open_source([path], known={"v": {}}, training=training)
    np.testing.assert_equal(source.read(0, 4), {"u": U, "v": 2 * U})
    other = grouped(tmp_path / "b.nc", {"OTHER": groups["PRODUCT"]})
    with raises(DataError, match="PRODUCT", file=other):
        open_source([path, other])


def test_groups_beside_root_variables_are_named(tmp_path: Path) -> None:
    coarse = xarray.Dataset({"u": (DIMS, U[:, :2, :2])})
    path = grouped(tmp_path / "a.nc", {"": xarray.Dataset({"u": (DIMS, U)}, TIME)})
    with pytest.importorskip("h5netcdf").File(path, "a") as file:
        group = file.create_group("coarse")
        group.dimensions = {"lat": 2, "lon": 2}
        group.create_variable("u", DIMS, data=coarse.u.values)
    source = open_source([path])
    assert list(source.fields) == ["u"] and "coarse/u" in source.notes[0]
    source = open_source([path], "u", features=["coarse/u"])
    np.testing.assert_equal(source.read(0, 4), {"coarse.u": U[:, :2, :2], "u": U})


def test_equal_names_in_several_groups_need_a_choice(tmp_path: Path) -> None:
    parts = {"train": U, "test": U[:2] + 1}
    groups = {
        name: xarray.Dataset({"u": (DIMS, u), "kind": ("time", np.arange(len(u)) % 2)})
        for name, u in parts.items()
    }
    path = grouped(tmp_path / "a.nc", groups)
    for options in ({}, {"features": ["u"]}, {"known": {"u": {}}}):
        with raises(DataError, option="--variables"):
            open_source([path], **options)
    source = open_source([path], "kind", variables="test")
    np.testing.assert_equal(source.read(0, 2), {"u": parts["test"], "kind": np.arange(2)})
