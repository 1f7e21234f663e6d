"""NetCDF and Zarr, written by the libraries that people use."""

from __future__ import annotations

import math
import re
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.schema.plan_options import read_words
from mpidl.errors import DataError
from mpidl.importers.formats import detect_format, open_source
from tests.support.raising import raises

pytestmark = pytest.mark.ci


def write_netcdf(path: Path, seed: int = 0, **changes: Any) -> np.ndarray:
    """Temperatures (time, lat, lon), packed into int16 with a scale; the exact values."""
    xarray = pytest.importorskip("xarray")
    pytest.importorskip("h5netcdf")
    packed = np.random.default_rng(seed).integers(-500, 500, (6, 3, 4))
    values = packed * 0.5 + 280
    if changes.get("gap"):
        values[4, 1, 1] = np.nan
    lat = np.array(changes.get("lat", [10.0, 20.0, 30.0]))
    held = xarray.Dataset(
        {
            "t": (("time", "lat", "lon"), values),
            "rain": (("lat", "time"), values[:, :, 0].T.astype(np.float32)),
            "crs": ((), 0),
        },
        {"lat": lat, "time": np.arange(6) + 6 * seed},
    )
    held["t"].attrs = {"units": changes.get("units", "K"), "grid_mapping": "crs"}
    held["rain"] = held["rain"].fillna(0)
    held["crs"].attrs = {"epsg_code": changes.get("epsg", "EPSG:4326")}
    packing = {"dtype": "int16", "scale_factor": 0.5, "add_offset": 280.0, "_FillValue": -32768}
    held.to_netcdf(path, engine="h5netcdf", encoding={"t": packing})
    return values


def test_netcdf_files_are_joined_and_decoded(tmp_path: Path, context: Any) -> None:
    paths = [tmp_path / "a.nc", tmp_path / "b.nc"]
    values = np.concatenate([write_netcdf(path, seed) for seed, path in enumerate(paths)])
    assert detect_format(paths[0]) == "netcdf"
    source = open_source(paths, "rain", dim="time", features=["t"])
    assert source.samples == 12
    for start, stop in ((0, 12), (4, 8), (6, 7), (3, 3)):
        arrays = source.read(start, stop)
        np.testing.assert_allclose(arrays["t"], values[start:stop], rtol=1e-6)
        np.testing.assert_allclose(arrays["rain"], values[start:stop, :, 0], rtol=1e-6)
    manifest = write_dataset(source, tmp_path / "set", WriteOptions(2), context, lambda count: None)
    field = manifest.fields["t"]
    assert (field.units, field.role, manifest.fields["rain"].role) == ("K", "feature", "label")
    assert list(open_source(paths[:1], variables="rain", dim="lat").read(0, 1)) == ["rain"]


@pytest.mark.ci("changes0-'degC'.*'K'", "changes2-'lat'")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"units": "degC"}, "'degC'.*'K'"),
        ({"epsg": "EPSG:3857"}, "'epsg_code'.*'EPSG:3857'"),
        ({"lat": [10.0, 20.0, 31.0]}, "'lat'"),
    ],
)
def test_netcdf_files_that_disagree(tmp_path: Path, changes: dict[str, Any], words: str) -> None:
    write_netcdf(tmp_path / "a.nc")
    write_netcdf(tmp_path / "b.nc", **changes)
    with pytest.raises(DataError, match=words) as caught:
        open_source([tmp_path / "a.nc", tmp_path / "b.nc"])
    assert "b.nc" in caught.value.file and "a.nc" in caught.value.what


def test_netcdf_that_cannot_be_used(tmp_path: Path, context: Any) -> None:
    path = tmp_path / "a.nc"
    write_netcdf(path, gap=True)
    source = open_source([path], variables="t")
    with raises(DataError, match="sample 4 .*NaN", column="t"):
        write_dataset(source, tmp_path / "set", WriteOptions(1), context, lambda count: None)
    for options, fields in (
        ({"variables": "wind"}, {"column": "wind"}),
        ({"dim": "depth"}, {"option": "--dim", "match": "'depth'"}),
        ({"variables": "crs", "dim": "time"}, {"column": "crs", "match": "'time'"}),
    ):
        with raises(DataError, file=path, **fields):
            open_source([path], **options)
    (tmp_path / "cut.nc").write_bytes(path.read_bytes()[:900])
    with raises(DataError, match="truncated", file=tmp_path / "cut.nc"):
        open_source([tmp_path / "cut.nc"])


def write_zarr(path: Path) -> np.ndarray:
    zarr = pytest.importorskip("zarr")
    x = np.random.default_rng(0).standard_normal((10, 4, 3)).astype(np.float32)
    group = zarr.open_group(str(path), mode="w")
    group.create_array("x", data=x, chunks=(4, 4, 3))
    group.create_array("label", data=np.arange(10) % 3 + 1, chunks=(5,))
    return x


def test_zarr(tmp_path: Path) -> None:
    x = write_zarr(tmp_path / "a.zarr")
    assert detect_format(tmp_path / "a.zarr") == "zarr"
    source = open_source([tmp_path / "a.zarr"])
    assert source.samples == 10 and source.notes == ()
    np.testing.assert_array_equal(source.read(3, 9)["x"], x[3:9])
    np.testing.assert_array_equal(source.read(3, 9)["label"], np.arange(3, 9) % 3 + 1)


def test_zarr_that_cannot_be_used(tmp_path: Path) -> None:
    path = tmp_path / "a.zarr"
    write_zarr(path)
    chunk = next((path / "x" / "c").rglob("0"))
    chunk = chunk if chunk.is_file() else next(p for p in (path / "x").rglob("*") if p.is_file())
    shutil.copytree(path, tmp_path / "lost.zarr")
    chunks = sorted(p for p in (path / "x" / "c").rglob("*") if p.is_file())
    (tmp_path / "lost.zarr" / chunks[0].relative_to(path)).unlink()
    assert re.search(r"1 of 3 .*'x'", open_source([tmp_path / "lost.zarr"]).notes[0])
    chunks[-1].write_bytes(chunks[-1].read_bytes()[:9])
    with raises(DataError, file=path):
        open_source([path]).read(0, 10)
    (path / "zarr.json").write_text("{")
    with raises(DataError, file=path):
        open_source([path])
    with raises(DataError, match="Zarr group", file=tmp_path):
        open_source([tmp_path], format="zarr")


@pytest.mark.parametrize(
    ("axes", "moved"),
    [
        (("level", "lat", "lon"), True),
        (("step", "level", "lat", "lon"), True),
        (("step", "lat", "lon"), False),
        (("up", "y", "x"), True),  # its coordinate says so
        (("z", "y", "x"), False),
    ],
)
def test_levels_of_netcdf_become_channels(
    tmp_path: Path, axes: tuple[str, ...], moved: bool
) -> None:
    xarray = pytest.importorskip("xarray")
    shape = 2, *range(3, 3 + len(axes))
    values = np.arange(math.prod(shape), dtype=np.float32).reshape(shape)
    coordinates = {"up": ("up", np.arange(3), {"positive": "up"})} if "up" in axes else {}
    held = xarray.Dataset({"t": (("time", *axes), values)}, coordinates)
    held.to_netcdf(tmp_path / "a.nc", engine="h5netcdf")
    source = open_source([tmp_path / "a.nc"])
    wanted = np.moveaxis(values, -3, -1) if moved else values
    np.testing.assert_array_equal(source.read(0, 2)["t"], wanted)
    assert any("channels" in note for note in source.notes) == moved
    source = open_source([tmp_path / "a.nc"], channels="last")
    np.testing.assert_array_equal(source.read(0, 2)["t"], values)


def write_maps(path: Path, names: dict[str, tuple[str, ...]]) -> dict[str, np.ndarray]:
    """Variables with these dimensions, in this order."""
    xarray = pytest.importorskip("xarray")
    sizes = {"time": 6, "lat": 3, "lon": 4, "member": 2, "a": 5, "b": 7}
    held = {
        name: np.random.default_rng(0).normal(size=[sizes[dim] for dim in dims])
        for name, dims in names.items()
    }
    dataset = xarray.Dataset({name: (dims, held[name]) for name, dims in names.items()})
    dataset.to_netcdf(path, engine="h5netcdf")
    return held


@pytest.mark.parametrize("first", [("lat", "lon"), ("lat",), ("lon", "lat")])
def test_latitudes_are_no_samples(tmp_path: Path, first: tuple[str, ...]) -> None:
    """A land mask, an area or a weight that comes first says nothing of samples."""
    path = tmp_path / "a.nc"
    held = write_maps(path, {"mask": first, "t": ("time", "lat", "lon")})
    source = open_source([path])
    np.testing.assert_array_equal(source.read(0, 6)["t"], held["t"])
    (note,) = source.notes
    assert "'time'" in note and "mask" in note
    assert list(open_source([path], in_place=True).fields) == ["t"]


def test_a_map_without_time_is_one_sample(tmp_path: Path) -> None:
    paths = [tmp_path / "a.nc", tmp_path / "b.nc"]
    maps = [write_maps(path, {"height": ("lat", "lon")})["height"] for path in paths]
    source = open_source(paths)
    np.testing.assert_array_equal(source.read(0, 2)["height"], maps)
    assert "one sample" in source.notes[0] and "--dim" in source.notes[0]
    assert open_source(paths[:1], dim="lat").samples == 3, "said is said"
    with raises(DataError, file=paths[0], column="height") as caught:
        open_source(paths[:1], features=["height"], sample_per="row")
    assert "--sample-per file" in caught.value.remedy and "--dim" in caught.value.remedy
    (tmp_path / "c.h5").write_bytes(paths[0].read_bytes())
    np.testing.assert_array_equal(open_source([tmp_path / "c.h5"]).read(0, 1)["height"], maps[:1])


def test_members_of_an_ensemble_are_trajectories(tmp_path: Path) -> None:
    held = write_maps(tmp_path / "a.nc", {"t": ("member", "time", "lat", "lon")})
    source = open_source([tmp_path / "a.nc"])
    np.testing.assert_array_equal(source.read(0, 2)["t"], held["t"])
    assert re.search("'member'.*--dim time", source.notes[0])


def test_samples_along_an_unknown_dimension_are_noted(tmp_path: Path) -> None:
    write_maps(tmp_path / "a.nc", {"t": ("a", "b")})
    assert "'a'" in open_source([tmp_path / "a.nc"]).notes[0]
    assert not open_source([tmp_path / "a.nc"], dim="a").notes
    assert not open_source([tmp_path / "a.nc"], plan=read_words(axes=["sample,other"])).notes
