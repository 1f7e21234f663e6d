"""NetCDF and Zarr as xarray writes them are read as xarray reads them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.schema.plan_options import read_words
from mpidl.data.storage.hdf5 import h5py
from mpidl.errors import DataError
from mpidl.importers.formats import open_source
from tests.support.raising import raises

xarray = pytest.importorskip("xarray")
pytestmark = [
    pytest.mark.filterwarnings("ignore:Consolidated metadata"),
    pytest.mark.filterwarnings("ignore:saving variable"),
    pytest.mark.ci,
]
CRS = {"grid_mapping_name": "latitude_longitude", "earth_radius": 6371000.0}


def weather(first: int = 0, days: int = 12, **attributes: Any) -> Any:
    """Temperatures (time, lat, lon) in kelvin, and what CF files have beside."""
    rng = np.random.default_rng(first)
    about = {"units": "K", "grid_mapping": "crs", "standard_name": "air_temperature"}
    variables = {
        "T": (("time", "lat", "lon"), rng.uniform(250, 300, (days, 4, 5)), about | attributes),
        "z": (("lon", "time"), rng.normal(size=(5, days)).astype(np.float32)),
        "rain": (("time",), rng.normal(size=days)),
        "mask": (("lat", "lon"), np.ones((4, 5), np.int8)),
        "crs": ((), 0, CRS),
    }
    coordinates = {
        "time": ("time", np.arange(first, first + days), {"units": "days since 2000-01-01"}),
        "lat": np.linspace(40, 50, 4),
        "lon": np.arange(5.0),
    }
    return xarray.Dataset(variables, coords=coordinates)


def save(path: Path, dataset: Any, **encoding: Any) -> Path:
    """As NetCDF, or as a group of Zarr (.v2.zarr: of format 2)."""
    if path.suffix == ".nc":
        dataset.to_netcdf(path, engine="h5netcdf", encoding=encoding)
        return path
    pytest.importorskip("zarr")
    version = 2 if path.name.endswith(".v2.zarr") else 3
    dataset.to_zarr(path, mode="w", zarr_format=version, encoding=encoding)
    return path


PACKINGS: dict[str, dict[str, Any]] = {
    "plain": {},
    "int16": {"dtype": "i2", "scale_factor": 0.001, "add_offset": 275.0, "_FillValue": -32768},
    "int32": {"dtype": "i4", "scale_factor": 1e-6, "_FillValue": -1},
    "float32 scaled": {"dtype": "f4", "scale_factor": 10.0},
}
SUFFIXES = (".nc", ".zarr", ".v2.zarr")


@pytest.mark.ci("float32 scaled-.v2.zarr")
@pytest.mark.slow
@pytest.mark.parametrize("suffix", SUFFIXES)
@pytest.mark.parametrize("name", PACKINGS)
def test_packed_values(tmp_path: Path, name: str, suffix: str) -> None:
    path = save(tmp_path / f"a{suffix}", weather(), T=PACKINGS[name])
    source = open_source([path], ["z"], features=["T"])
    assert list(source.read(0, 1)) == ["T", "z"], "no more than what is named is read"
    for start, stop in ((0, 12), (3, 7), (4, 4)):
        found = source.read(start, stop)
        np.testing.assert_allclose(found["T"], weather()["T"].values[start:stop], rtol=1e-5)
        np.testing.assert_array_equal(found["z"], weather()["z"].values.T[start:stop])
    turned = open_source([path], features=["mask"], dim="lon").read(1, 3)["mask"]
    np.testing.assert_array_equal(turned, np.ones((2, 4)))


@pytest.mark.parametrize("suffix", SUFFIXES)
def test_missing_values_are_refused_by_their_sample(
    tmp_path: Path, suffix: str, context: Any
) -> None:
    dataset = weather()
    dataset["T"][7, 1, 2] = np.nan
    path = save(tmp_path / f"a{suffix}", dataset, T=PACKINGS["int16"])
    source = open_source([path], features=["T"])
    with raises(DataError, match="sample 7 .*NaN", column="T"):
        write_dataset(source, tmp_path / "set", WriteOptions(3), context, lambda count: None)


@pytest.mark.slow
@pytest.mark.parametrize("suffix", (".nc", ".zarr"))
def test_several_stores(tmp_path: Path, suffix: str) -> None:
    paths = [
        save(tmp_path / f"1{suffix}", weather()),
        save(tmp_path / f"2{suffix}", weather(12, 5)),
    ]
    expected = np.concatenate([weather()["T"].values, weather(12, 5)["T"].values])
    source = open_source(paths, features=["T"])
    np.testing.assert_array_equal(source.read(3, 17)["T"], expected[3:])
    for attributes in ({"units": "degC"}, {"standard_name": "dew_point"}, {"cell_methods": "x"}):
        other = save(tmp_path / f"{next(iter(attributes))}{suffix}", weather(**attributes))
        named = "is in 'degC'" if "units" in attributes else f"attribute '{next(iter(attributes))}'"
        with pytest.raises(DataError, match=named) as caught:
            open_source([*paths, other], features=["T"])
        assert caught.value.file == str(other)


@pytest.mark.needs("cluster")
def test_links_out_of_a_file_are_not_followed(tmp_path: Path) -> None:
    path = save(tmp_path / "a.nc", weather())
    with h5py.File(path, "r+") as file:
        file["secret"] = h5py.ExternalLink("/etc/passwd", "/x")
    with raises(DataError, match="'secret'.* link ", file=path):
        open_source([path])


def test_groups_without_names_of_dimensions(tmp_path: Path) -> None:
    zarr = pytest.importorskip("zarr")
    paths = [tmp_path / "1.zarr", tmp_path / "2.zarr"]
    for path in paths:
        zarr.open_group(path, mode="w").create_array("x", data=np.ones((4, 2)))
    assert open_source(paths[:1]).samples == 4
    with raises(DataError, match="dimensions", file=paths[1]):
        open_source(paths)
    group = zarr.open_group(tmp_path / "3.zarr", mode="w")
    group.create_array("x", shape=(1 << 40, 4), chunks=(1 << 40, 4), dtype="f4")
    with raises(DataError, match=f"{16 << 40:,} bytes", column="x"):
        open_source([tmp_path / "3.zarr"])


@pytest.mark.parametrize("filters", [[{"id": "pickle"}], [{"id": "shuffle"}, {"id": "pickle"}]])
def test_codecs_that_run_code_are_refused(tmp_path: Path, filters: Any) -> None:
    path = save(tmp_path / "a.v2.zarr", weather())
    about = path / "T" / ".zarray"
    about.write_text(
        about.read_text().replace('"filters": null', f'"filters": {filters}'.replace("'", '"'))
    )
    (path / ".zmetadata").unlink()
    assert "pickle" in about.read_text()
    with raises(DataError, file=path):
        open_source([path])


@pytest.mark.parametrize("key", ["bounds", "climatology"])
def test_bounds_of_cells_are_no_fields(tmp_path: Path, key: str) -> None:
    edges = np.arange(4.0)
    dataset = xarray.Dataset(
        {
            "lat_bnds": (("lat", "bnds"), np.stack([edges[:3], edges[1:]], 1)),
            "time_bnds": (("time", "bnds"), np.stack([edges, edges + 1], 1)),
            "t": (("time", "lat"), np.ones((4, 3))),
        },
        {"time": ("time", edges, {key: "time_bnds"}), "lat": ("lat", edges[:3], {key: "lat_bnds"})},
    )
    path = save(tmp_path / "a.nc", dataset)
    source = open_source([path])
    assert source.samples == 4 and list(source.read(0, 1)) == ["t"]
    assert list(open_source([path], features=["time_bnds"]).read(0, 1)) == ["time_bnds"]
    assert list(open_source([path], in_place=True).fields) == ["t"]


@pytest.mark.filterwarnings("ignore")  # of format 2
def test_zeros_of_format_2_are_values(tmp_path: Path) -> None:
    """There zarr calls 0 the fill value of any array, which xarray takes for a missing one."""
    zarr = pytest.importorskip("zarr")
    group = zarr.open_group(tmp_path / "a.zarr", mode="w", zarr_format=2)
    x, y = np.arange(12, dtype=np.float32).reshape(6, 2) % 3, np.arange(6) % 3
    for name, array in {"x": x, "label": y}.items():
        group.create_array(name, data=array)
        group[name].attrs["_ARRAY_DIMENSIONS"] = ["time", "part"][: array.ndim]
    source = open_source([tmp_path / "a.zarr"])
    found = source.read(0, 6)
    np.testing.assert_array_equal(found["x"], x)
    np.testing.assert_array_equal(found["label"], y)
    assert found["label"].dtype.kind == "i"
    assert any("label, x" in note and "--missing-value 0" in note for note in source.notes)
    said = open_source([tmp_path / "a.zarr"], plan=read_words(missing=["x=0"])).read(0, 6)
    np.testing.assert_array_equal(np.isnan(said["x"]), x == 0)
