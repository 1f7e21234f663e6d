"""Identifies the axes of arrays from CF attributes, common dimension names and sizes."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from mpidl.data.schema.plan import ArrayPlan, Axis, ReadingPlan
from mpidl.data.sources.questions import or_opener
from mpidl.errors import DataError

_SAMPLE = """
    sample samples n batch record records case cases event events image images index idx
    obs observation observations station stations station_id site sites profile profiles
    trajectory trajectories member members ensemble realization realisation number run runs
    ens ensemble_member simulation simulations scene scenes patch patches tile tiles id
"""
_TIME = """
    time times t date dates datetime valid_time reftime forecast_time forecast_period
    forecast_reference_time initial_time step steps time_counter time_centered ocean_time
    bry_time frc_time xtime day days month months year years hour hours week time0 time1 time2
    initial_time0 initial_time0_hours forecast_time0 frame frames
"""
_LEVEL = """
    level levels lev ilev ilevel plev plevel pressure pressure_level isobaric isobaricinhpa
    isobaric1 isobaric2 isobaric3 air_pressure height heights hgt hybrid hybrid1 model_level
    model_levels model_level_number modellevel eta_level ht hybrid_ht hybrid_ht_1
    height_above_ground height_above_ground1 height_above_ground2 depthbelowland
    depth_below_surface_layer potential_vorticity_surface sigma sigma_level sigma_layer
    depth depths depth_coord altitude alt deptht depthu depthv depthw nav_lev olevel olev
    z_t z_w z_w_top z_w_bot z_t_150m z_u lev_p zlev zt zw zl zi st_ocean sw_ocean
    st_edges_ocean s_rho s_w sc_r sc_w bottom_top bottom_top_stag soil_layers_stag
    num_metgrid_levels pfull phalf levgrnd levsoi levlak levdcmp nkice nksnow nkbio nlevs
    siglay siglev nvertlevels nvertlevelsp1 nsoillevels height_2 height_3 generallevel
    band bands channel channels wavelength wavelengths wavenumber frequency spectral color
    colour rgb component components feature features variable variables
"""
_ROWS = """
    y lat latitude lats nlat nlats rlat grid_latitude latitude_t latitude_u latitude_v
    nav_lat south_north south_north_stag eta_rho eta_u eta_v eta_psi yc yh yq yt_ocean yu_ocean
    yt yu ygrid_0 lat_0 gridlat_0 grid_yt grid_y nj j row rows line lines slat ny ni_lat
    y_2 lat_rho lsmlat latitude0 scanline scanlines along_track atrack y_grid_t
"""
_COLUMNS = """
    x lon longitude lons nlon nlons rlon grid_longitude longitude_t longitude_u longitude_v
    nav_lon west_east west_east_stag xi_rho xi_u xi_v xi_psi xc xh xq xt_ocean xu_ocean
    xt xu xgrid_0 lon_0 gridlon_0 grid_xt grid_x ni i col cols column columns pixel pixels
    slon nx x_2 lon_rho lsmlon longitude0 ground_pixel across_track xtrack x_grid_t width
"""
# Dimensions of unstructured grids, which put all points of a map on one axis
_CELLS = """
    ncol ncells ncell cell cells node nodes nmesh2_face nmesh2d_face face faces nele element
    elements nedges nvertices lndgrid gridcell landpoints land values vertex vertices point
    points rgrid ncells_2 cell_index mesh_face
"""
CELLS = frozenset(_CELLS.split())
NAMES: dict[str, Axis] = {}
for _axis, _names in (
    ("sample", _SAMPLE),
    ("time", _TIME),
    ("channel", _LEVEL),
    ("y", _ROWS),
    ("x", _COLUMNS),
):
    NAMES |= dict.fromkeys(_names.split(), _axis)  # type: ignore[arg-type]

# Axis by the `standard_name` of its coordinate; `VERTICAL` has the prefixes of vertical axes
STANDARD: dict[str, Axis] = {
    "time": "time",
    "forecast_period": "time",
    "forecast_reference_time": "time",
    "latitude": "y",
    "grid_latitude": "y",
    "projection_y_coordinate": "y",
    "projection_y_angular_coordinate": "y",
    "longitude": "x",
    "grid_longitude": "x",
    "projection_x_coordinate": "x",
    "projection_x_angular_coordinate": "x",
    "realization": "sample",
    "air_pressure": "channel",
    "altitude": "channel",
    "depth": "channel",
    "height": "channel",
    "model_level_number": "channel",
    "radiation_wavelength": "channel",
    "sensor_band_central_radiation_wavelength": "channel",
}
VERTICAL = ("atmosphere_", "ocean_", "height_above_", "depth_below_", "sea_water_pressure")
PRESSURE = {"pa", "hpa", "mbar", "millibar", "millibars", "mb", "bar", "dbar", "decibar", "atm"}
_NORTH = "degrees_north degree_north degree_n degrees_n degreen degreesn"
_EAST = "degrees_east degree_east degree_e degrees_e degreee degreese"
DEGREES: dict[str, Axis] = {
    **dict.fromkeys(_NORTH.split(), "y"),
    **dict.fromkeys(_EAST.split(), "x"),
}


# Datasets and models store these values of `ArrayPlan.why`, so their wording is part of the format.
SAID = "as you say"  # see `has_declared_axes`
BY_SIZES = "their sizes"  # see `has_guessed_axes`
_LETTERS: dict[str, Axis] = {"T": "time", "Z": "channel", "Y": "y", "X": "x"}
# The variables of a file: name -> (dimension names, attributes)
Described = Mapping[str, tuple[tuple[str, ...], Mapping[str, Any]]]


@dataclass(frozen=True)
class Dimension:
    """The name of an axis, and the attributes of its coordinate variable if it has one."""

    name: str
    attributes: Mapping[str, Any] = field(default_factory=dict)


def recognize(dimension: Dimension) -> tuple[Axis, str] | None:
    """Return the meaning of an axis and the evidence for it, or None if it is unknown."""
    attributes = {key: _text(value) for key, value in dimension.attributes.items()}
    if axis := _LETTERS.get(attributes.get("axis", "").upper()):
        return axis, f"axis = {attributes['axis']}"
    standard, units = attributes.get("standard_name", ""), attributes.get("units", "")
    if axis := STANDARD.get(standard):
        return axis, f"standard_name = {standard}"
    if standard.startswith(VERTICAL) or "positive" in attributes or "formula_terms" in attributes:
        return "channel", "a vertical coordinate"
    if " since " in units:
        return "time", f"units = {units}"
    if axis := DEGREES.get(units.lower()):
        return axis, f"units = {units}"
    if units.lower() in PRESSURE:
        return "channel", f"units = {units}"
    name = dimension.name.lower()
    for known in (name, re.sub(r"_?\d+$", "", name)):
        if axis := NAMES.get(known):
            return axis, ""
    return ("channel", "") if name.startswith("lv_") else None


def find_dimension(name: str, variables: Described) -> Dimension:
    """Return the dimension `name` with the attributes from which its meaning can be recognized.

    The attributes normally come from the dimension's coordinate variable. If it has none and its
    name is not a known one, they come from another variable along this dimension: a time or height
    coordinate, or a 2-D array of latitudes or longitudes.
    """
    coordinate = variables.get(name)
    if coordinate is not None and coordinate[0] == (name,):
        return Dimension(name, coordinate[1])
    if recognize(Dimension(name)):
        return Dimension(name)
    for dimensions, attributes in variables.values():
        known = recognize(Dimension("", attributes))
        if known is None or name not in dimensions:
            continue
        if known[0] in ("time", "channel") and dimensions == (name,):
            return Dimension(name, attributes)
        if known[0] in ("y", "x") and len(dimensions) == 2 and is_coordinate(attributes):
            return Dimension(name, {"axis": "YX"[dimensions.index(name)]})
    return Dimension(name)


def is_coordinate(attributes: Mapping[str, Any]) -> bool:
    """Return whether the attributes declare times, latitudes or longitudes."""
    specified = {key: _text(attributes.get(key, "")) for key in ("standard_name", "units")}
    places = ("time", "latitude", "longitude", "grid_latitude", "grid_longitude")
    units = specified["units"].lower()
    return specified["standard_name"] in places or units in DEGREES or " since " in units


def auxiliary(variables: Described) -> set[str]:
    """Return the variables that only describe other variables: bounds, cell areas, coordinates."""
    names = {name for name, (_, attributes) in variables.items() if is_coordinate(attributes)}
    for _, attributes in variables.values():
        for key in ("bounds", "climatology", "grid_mapping", "coordinates", "cell_measures"):
            words = _text(attributes.get(key, "")).split()
            names |= {word for word in words if not word.endswith(":")}
        terms = _text(attributes.get("formula_terms", "")).split()
        # but not the surface pressure or the height of the sea, which are maps
        names |= {term for term in terms if len(variables.get(term, ((),))[0]) < 2}
    for name, (dimensions, _) in variables.items():  # some files do not declare their bounds
        if len(dimensions) == 2 and name in (f"{dimensions[0]}_bnds", f"{dimensions[0]}_bounds"):
            names.add(name)
    return names & set(variables)


def name_axes(dimensions: Sequence[Dimension]) -> ArrayPlan:
    """Infer what each axis of an array means: sample, time, channel, y, x or "other".

    A vertical axis counts as the channel axis if the array has a full horizontal grid. In a cross
    section, such as latitude by depth, it is "other" and is not moved.
    """
    names = [entry.name.lower() for entry in dimensions]
    recognized = [recognize(entry) for entry in dimensions]
    if "width" in names and "height" in names:  # an image, not a height above ground
        recognized[names.index("height")] = "y", "beside width"
    axes: list[Axis] = [entry[0] if entry else "other" for entry in recognized]
    whole = {"x", "y"} <= set(axes) or not CELLS.isdisjoint(names)
    if "time" in axes and "sample" in axes[axes.index("time") :]:
        axes[axes.index("sample", axes.index("time"))] = "other"
    levels = [place for place, axis in enumerate(axes) if axis == "channel"]
    if not whole and not {"x", "y"}.isdisjoint(axes):
        for place in levels:
            axes[place] = "other"
    for place in levels[:-1]:
        axes[place] = "other"
    why = ", ".join(
        f"{entry.name}: {axis}{f' ({known[1]})' if known and known[1] else ''}"
        for entry, axis, known in zip(dimensions, axes, recognized, strict=True)
    )
    return ArrayPlan(tuple(axes), why=why[:1000])


def has_declared_axes(plan: ArrayPlan) -> bool:
    """Return whether the user has named the axes, which outranks all other evidence."""
    return plan.why == SAID


def has_guessed_axes(plan: ArrayPlan) -> bool:
    """Return whether only the sizes of the axes suggest their names."""
    return plan.why == BY_SIZES


def read_axes(name: str, axes: int, specified: ReadingPlan, where: str) -> ArrayPlan | None:
    """Return the axis names that the user has given for an array, or None if there are none.

    Args:
        axes: Number of axes of the array.
        specified: Axis names by array. Entries with a `why` (a trained model's) are ignored.

    Raises:
        DataError: The user named the wrong number of axes.
    """
    plan = specified.array(name)
    if plan.axes and not plan.why:
        if len(plan.axes) != axes:
            raise DataError(
                f"{name!r} has {axes} axes, but --axes names {len(plan.axes)}: "
                f"{', '.join(plan.axes)}",
                file=where,
                column=name,
                option="--axes",
                remedy=or_opener(f"name each of them in --axes {name}=...", "reshape the array"),
            )
        return ArrayPlan(plan.axes, why=SAID)
    return (
        ArrayPlan(specified.axes, why=SAID)
        if specified.axes and len(specified.axes) == axes
        else None
    )


def sample_axis(axes: Sequence[Axis]) -> int | None:
    """Return the index of the axis along which an array's samples lie, given the axis names.

    That is the axis named "sample", else the axis named "time", else the first axis if it is named
    "other". Returns None if the array is a single sample, such as a map without time.
    """
    for axis in ("sample", "time"):
        if axis in axes:
            return axes.index(axis)
    return 0 if axes and axes[0] == "other" else None


def with_sample_axis(plan: ArrayPlan, place: int) -> ArrayPlan:
    """Return the axis names of an array that shares the axis `place` with another's samples."""
    return ArrayPlan((*plan.axes[:place], "sample", *plan.axes[place + 1 :]), why=plan.why)


def of_samples(axes: Sequence[Axis]) -> tuple[Axis, ...]:
    """Return the axes without the sample axis, in file order."""
    place = sample_axis(axes)
    return tuple(axis for index, axis in enumerate(axes) if index != place)


def arrangement(axes: Sequence[Axis], like: Sequence[Axis] = ()) -> tuple[int, ...]:
    """Return the permutation that puts a sample's axes into training order, channels last.

    Args:
        axes: The axes of one sample, in file order.
        like: The axis names of one sample of a model's training data, in file order. If they match
            `axes` in any order, the result gives the order that the model was trained on. "other"
            matches any name.
    """
    usual = tuple(sorted(range(len(axes)), key=lambda place: axes[place] == "channel"))
    if not like or len(like) != len(axes):
        return usual
    if [*("other" if axis == "channel" else axis for axis in axes[:-1]), axes[-1]] == list(like):
        return tuple(range(len(axes)))  # the training has left these channels in place
    wanted = [like[place] for place in arrangement(like)]
    left, places = list(range(len(axes))), {}
    for index, axis in enumerate(wanted):
        place = next((place for place in left if axes[place] == axis), None)
        if place is not None:
            places[index] = place
            left.remove(place)
    for index in (index for index in range(len(axes)) if index not in places):
        place = left.pop(0)
        if "other" not in (axes[place], wanted[index]):
            return usual
        places[index] = place
    return tuple(places[index] for index in range(len(axes)))


def seems_first(shape: Sequence[int]) -> bool:
    """Return whether a 3-D sample shape looks like (channels or time steps, height, width)."""
    first, *plane = shape
    if first in (1, 3, 4):
        return min(plane) > 4
    return first < min(plane) and max(plane) / min(plane) < plane[0] / first


def _text(value: Any) -> str:
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)
