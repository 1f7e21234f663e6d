"""Files in the styles of weather, climate and ocean models mean here what they do to xarray."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple

import numpy as np
import pytest

from mpidl.data.sources.layout.cf_times import to_seconds
from mpidl.importers.common.series.order import order_steps
from mpidl.importers.formats import open_source

pytestmark = pytest.mark.ci

xarray = pytest.importorskip("xarray")
pytest.importorskip("h5netcdf")

SIZES = {"T": 6, "Z": 3, "Y": 5, "X": 4, "C": 20, "B": 2, "V": 4}  # by the letters of axes
Held = dict[str, tuple[str, dict[str, Any]]]  # variable -> (its dimensions, attributes)
NORTH, EAST = {"units": "degrees_north"}, {"units": "degrees_east"}
DAYS = {"units": "days since 2000-01-01"}


class Style(NamedTuple):
    """How a model writes.

    Attributes:
        dimensions: Letter of `SIZES` -> what it calls the dimension.
        fields: What a network is to see.
        beside: What describes these, or never changes.
        packed: How the fields are stored.
    """

    dimensions: dict[str, str]
    fields: Held
    beside: Held
    packed: Mapping[str, Any] = MappingProxyType({})


STYLES = {
    "WRF": Style(
        {"T": "Time", "Z": "bottom_top", "Y": "south_north", "X": "west_east"},
        {
            "QVAPOR": ("TZYX", {"units": "kg kg-1", "coordinates": "XLONG XLAT XTIME"}),
            "T2": ("TYX", {"units": "K", "coordinates": "XLONG XLAT XTIME"}),
        },
        {
            "XLAT": ("TYX", {"units": "degree_north"}),
            "XLONG": ("TYX", {"units": "degree_east"}),
            "XTIME": ("T", {"units": "minutes since 2000-01-24 12:00:00"}),
        },
    ),
    "ROMS": Style(
        {"T": "ocean_time", "Z": "s_rho", "Y": "eta_rho", "X": "xi_rho"},
        {
            "temp": ("TZYX", {"coordinates": "lon_rho lat_rho s_rho ocean_time"}),
            "zeta": ("TYX", {}),
        },
        {
            "ocean_time": ("T", {"units": "seconds since 1900-01-01"}),
            "s_rho": (
                "Z",
                {
                    "standard_name": "ocean_s_coordinate_g2",
                    "positive": "up",
                    "formula_terms": "s: s_rho C: Cs_r eta: zeta depth: h depth_c: hc",
                },
            ),
            "Cs_r": ("Z", {}),
            "h": ("YX", {"units": "meter"}),
            "lat_rho": ("YX", {"units": "degree_north"}),
            "lon_rho": ("YX", {"units": "degree_east"}),
        },
        {"_FillValue": np.float32(1e37)},
    ),
    "CESM atmosphere": Style(
        {"T": "time", "Z": "lev", "Y": "lat", "X": "lon", "B": "nbnd"},
        {"T": ("TZYX", {"units": "K"}), "PS": ("TYX", {"units": "Pa"})},
        {
            "time": ("T", {**DAYS, "bounds": "time_bnds", "calendar": "noleap"}),
            "time_bnds": ("TB", {}),
            "lev": (
                "Z",
                {"positive": "down", "formula_terms": "a: hyam b: hybm p0: P0 ps: PS"},
            ),
            "hyam": ("Z", {}),
            "lat": ("Y", NORTH),
            "lon": ("X", EAST),
            "gw": ("Y", {}),
        },
    ),
    "CESM ocean": Style(
        {"T": "time", "Z": "z_t", "Y": "nlat", "X": "nlon"},
        {"TEMP": ("TZYX", {"coordinates": "TLONG TLAT z_t time"})},
        {
            "time": ("T", DAYS),
            "z_t": ("Z", {"units": "centimeters", "positive": "down"}),
            "TLAT": ("YX", NORTH),
            "TLONG": ("YX", EAST),
            "KMT": ("YX", {}),
        },
        {"_FillValue": np.float32(9.96921e36), "missing_value": np.float32(9.96921e36)},
    ),
    "CESM, all cells in a row": Style(
        {"T": "time", "Z": "lev", "C": "ncol"},
        {"U": ("TZC", {"units": "m/s"})},
        {"time": ("T", DAYS), "lat": ("C", NORTH), "lon": ("C", EAST)},
    ),
    "NEMO": Style(
        {"T": "time_counter", "Z": "deptht", "Y": "y", "X": "x", "B": "axis_nbounds"},
        {"votemper": ("TZYX", {"coordinates": "time_centered nav_lat nav_lon"})},
        {
            "time_counter": ("T", {**DAYS, "axis": "T", "bounds": "time_counter_bounds"}),
            "time_counter_bounds": ("TB", {}),
            "time_centered": ("T", {**DAYS, "standard_name": "time"}),
            "deptht": ("Z", {"units": "m", "positive": "down"}),
            "nav_lat": ("YX", {"standard_name": "latitude"}),
            "nav_lon": ("YX", {"standard_name": "longitude"}),
        },
        {"dtype": "i2", "scale_factor": 0.001, "add_offset": 20.0, "_FillValue": -32768},
    ),
    "CMIP": Style(
        {"T": "time", "Z": "lev", "Y": "j", "X": "i", "B": "bnds", "V": "vertices"},
        {
            "thetao": (
                "TZYX",
                {"coordinates": "latitude longitude", "cell_measures": "area: areacello"},
            )
        },
        {
            "time": ("T", {**DAYS, "bounds": "time_bnds", "axis": "T"}),
            "time_bnds": ("TB", {}),
            "lev": ("Z", {"axis": "Z", "positive": "down", "bounds": "lev_bnds"}),
            "lev_bnds": ("ZB", {}),
            "latitude": ("YX", {**NORTH, "bounds": "vertices_latitude"}),
            "longitude": ("YX", EAST),
            "vertices_latitude": ("YXV", {}),
            "areacello": ("YX", {"units": "m2"}),
        },
        {"_FillValue": np.float32(1e20), "missing_value": np.float32(1e20)},
    ),
    "Unified Model": Style(
        {"T": "time", "Z": "model_level_number", "Y": "grid_latitude", "X": "grid_longitude"},
        {"air_temperature": ("TZYX", {"units": "K", "coordinates": "forecast_period"})},
        {
            "time": ("T", {**DAYS, "standard_name": "time"}),
            "forecast_period": ("T", {"units": "hours", "standard_name": "forecast_period"}),
            "model_level_number": ("Z", {"axis": "Z", "positive": "up"}),
            "grid_latitude": ("Y", {"axis": "Y", "units": "degrees"}),
            "grid_longitude": ("X", {"axis": "X", "units": "degrees"}),
        },
    ),
    "GFS": Style(
        {"T": "time2", "Z": "isobaric3", "Y": "lat", "X": "lon"},
        {"Temperature_isobaric": ("TZYX", {"units": "K", "coordinates": "reftime time2"})},
        {
            "time2": ("T", {"units": "Hour since 2020-01-01T00:00:00Z", "axis": "T"}),
            "reftime": ("T", {"units": "Hour since 2020-01-01T00:00:00Z"}),
            "isobaric3": ("Z", {"units": "Pa", "positive": "down"}),
            "lat": ("Y", NORTH),
            "lon": ("X", EAST),
        },
    ),
    "names that nobody knows": Style(
        {"T": "rec", "Z": "lyr", "Y": "jdim", "X": "idim"},
        {"tracer": ("TZYX", {"coordinates": "when zed tlat tlon"})},
        {
            "when": ("T", DAYS),
            "zed": ("Z", {"positive": "up"}),
            "tlat": ("YX", NORTH),
            "tlon": ("YX", EAST),
        },
    ),
}


def write(path: Path, style: Style) -> Any:
    """A file in this style, with a missing value; what xarray decodes of it."""
    rng = np.random.default_rng(0)
    variables = {}
    for name, (letters, attributes) in (style.fields | style.beside).items():
        shape = [SIZES[letter] for letter in letters]
        values = rng.uniform(10, 30, shape).astype(np.float32)
        if len(letters) == 1:
            values = np.arange(shape[0], dtype=np.float32)
        elif name in style.fields and style.packed:
            values[1, 0, 0] = np.nan
        dims = [style.dimensions[letter] for letter in letters]
        variables[name] = xarray.Variable(dims, values, attributes)
    encoding = {name: {"_FillValue": None} for name in style.beside}
    encoding |= {name: {"_FillValue": None, **style.packed} for name in style.fields}
    held = xarray.Dataset(variables)
    held.to_netcdf(path, engine="h5netcdf", encoding={k: encoding[k] for k in held.variables})
    return xarray.load_dataset(path, engine="h5netcdf", decode_times=False)


@pytest.mark.ci("CESM, all cells in a row")
@pytest.mark.slow
@pytest.mark.parametrize("name", STYLES)
def test_styles(tmp_path: Path, name: str) -> None:
    style = STYLES[name]
    wanted = write(tmp_path / "a.nc", style)
    source = open_source([tmp_path / "a.nc"])
    found = source.read(0, SIZES["T"])
    assert source.samples == SIZES["T"] and set(found) == set(style.fields)
    for field, (letters, _) in style.fields.items():
        order = [style.dimensions[letter] for letter in sorted(letters, key="TYXCZ".index)]
        np.testing.assert_allclose(found[field], wanted[field].transpose(*order), rtol=1e-6)
    if name != "names that nobody knows":
        assert set(open_source([tmp_path / "a.nc"], in_place=True).fields) == set(style.fields)


def test_a_new_file_gets_the_order_of_the_one_a_model_was_trained_on(tmp_path: Path) -> None:
    """By names, also where the other model calls its axes otherwise; and from other formats."""
    style = STYLES["CMIP"]
    old = write(tmp_path / "a.nc", style)[["thetao"]].drop_vars(["latitude", "longitude"])
    turned = old.transpose("i", "lev", "time", "j").rename(i="lon", lev="depth", j="lat")
    turned.to_netcdf(tmp_path / "b.nc", engine="h5netcdf")
    trained = open_source([tmp_path / "a.nc"])
    assert trained.plan is not None and trained.plan.array("thetao").why
    known = {"thetao": trained.fields["thetao"].reference}
    for plan in (trained.plan, None):
        given: dict[str, Any] = {} if plan is None else {"plan": plan, "known": known}
        new = open_source([tmp_path / "b.nc"], **given).read(0, 6)["thetao"]
        wanted = trained.read(0, 6)["thetao"]
        if plan is None:
            new = new.transpose(0, 2, 1, 3)  # the order of the new file
        np.testing.assert_allclose(new, wanted)
    np.savez(tmp_path / "c.npz", thetao=old["thetao"].values)  # no names: as it was trained
    new = open_source([tmp_path / "c.npz"], plan=trained.plan, known=known).read(0, 6)["thetao"]
    np.testing.assert_allclose(new, wanted)


def test_levels_that_stayed_in_front_do_so_in_new_files(tmp_path: Path) -> None:
    """Of a model that was trained with --channels-last, or on files in place."""
    old = write(tmp_path / "a.nc", STYLES["GFS"])
    name = next(iter(STYLES["GFS"].fields))
    turned = old[[name]].transpose("time2", "lat", "lon", "isobaric3")
    turned.to_netcdf(tmp_path / "b.nc", engine="h5netcdf")
    trained = open_source([tmp_path / "a.nc"], channels="last")
    assert trained.plan is not None
    new = open_source([tmp_path / "b.nc"], plan=trained.plan, known={name: {}})
    np.testing.assert_allclose(new.read(0, 6)[name], old[name].values)
    np.testing.assert_allclose(trained.read(0, 6)[name], old[name].values)


def test_steps_are_sorted_by_the_coordinate_of_time(tmp_path: Path) -> None:
    """Files may have the newest step first, and count from days of their own."""
    held = write(tmp_path / "a.nc", STYLES["ROMS"])
    held.isel(ocean_time=slice(None, None, -1)).to_netcdf(tmp_path / "b.nc", engine="h5netcdf")
    source = open_source([tmp_path / "b.nc"], features=["zeta"])
    assert source.plan and source.plan.series and source.plan.series.order == ("ocean_time",)
    rows = order_steps(source, "here").rows
    assert rows is not None and rows.tolist() == [5, 4, 3, 2, 1, 0]
    held["ocean_time"].attrs = {"units": "seconds since 1900-01-01 00:00:06"}
    held.to_netcdf(tmp_path / "c.nc", engine="h5netcdf")
    both = open_source([tmp_path / "a.nc", tmp_path / "c.nc"], features=["zeta"])
    steps = order_steps(both, "here")
    assert steps.rows is None and steps.stops.tolist() == [12], "one series without a gap"


@pytest.mark.core
@pytest.mark.parametrize(
    ("units", "calendar", "seconds"),
    [
        ("hours since 1970-01-02 06:00", "", 30 * 3600 + 7200),
        ("days since 2000-03-01", "noleap", (30 * 365 + 59 + 2) * 86400),
        ("days since 2000-03-01", "360_day", (30 * 360 + 60 + 2) * 86400),
        ("seconds since 1969-12-31T23:59:58Z", "standard", 0),
        ("days since 2000-03-01", "gregorian", 951868800 + 2 * 86400),
        ("hours since 1970-01-01 00:00:00 -6:00", "", 8 * 3600),
        ("hours since 1970-01-01T05:30+0530", "", 2 * 3600),
        ("days since 1971-01-01", "all_leap", (366 + 2) * 86400),
        ("days since 1900-01-01", "julian", (2 - 70 * 365 - 18) * 86400),  # 1900 is a leap year
        ("days since 1-1-1 00:00:0.0", "standard", -62135596800),  # the date is Julian
        ("days since 1582-10-15", "standard", -12219292800 + 2 * 86400),
        ("days since 0000-00-00", "standard", -62167219200 + 2 * 86400),
        ("Weeks since 1970-01-01  24:00", "none", 15 * 86400),
        ("hours since 1970-01-01 06", "", 8 * 3600),
        ("nanoseconds since 1970-01-01 00:00:01", "", 1 + 2e-9),
        ("msecs since 1970-01-01", "", 0.002),
        ("parsecs since 1970-01-01", "", 2),
        ("K", "", 2),
    ],
)
def test_times(units: str, calendar: str, seconds: float) -> None:
    assert to_seconds(np.array([2]), units, calendar).tolist() == [seconds]
