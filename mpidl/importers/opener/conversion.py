"""Converts a result of the user's function to what the importers find in a file.

A Dataset becomes an undecoded NetCDF dataset, a DataFrame an Arrow table, and a dict plain arrays.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from mpidl.base.extras import load_extra
from mpidl.base.log import logger
from mpidl.data.schema.missing import fill_masked
from mpidl.data.schema.packing import RANGE_ATTRIBUTES
from mpidl.data.sources.layout.dates import EPOCH
from mpidl.importers.common.variables import CONVERTED, STACKED
from mpidl.importers.opener.attributes import doubt_attributes, has_packed_range
from mpidl.importers.opener.file import ResultKind

if TYPE_CHECKING:
    import pyarrow as arrow
    from xarray import Dataset, Variable

_PACKING = ("dtype", "scale_factor", "add_offset", "_FillValue", "missing_value", "_Unsigned")
_TIME = ("units", "calendar")
# Attributes that name other variables, and that xarray may have moved into the encoding
_REFERENCES = ("grid_mapping", "bounds", "climatology", "cell_measures", "formula_terms")


def find_result_kind(value: object) -> ResultKind | None:
    """Return the kind of a result, or None if it is invalid. Imports neither library."""
    if isinstance(value, getattr(sys.modules.get("xarray"), "Dataset", ())):
        return "Dataset"
    if isinstance(value, getattr(sys.modules.get("pandas"), "DataFrame", ())):
        return "DataFrame"
    return "dict" if isinstance(value, Mapping) else None


def convert_array(value: object, name: str) -> NDArray[Any]:
    """Return an array of numbers, strings or dates. Masked values and None become NaN.

    Raises:
        TypeError: The value holds other objects.
    """
    array = np.asarray(fill_masked(value))
    if array.dtype.kind in "OT":
        flat = _convert_objects(array.ravel().tolist())
        array = flat.reshape(array.shape + flat.shape[1:])
    if array.dtype.kind in "OV":
        actual = type(array.flat[0]).__name__ if array.dtype.kind == "O" else "records"
        raise TypeError(f"{name!r} must hold numbers or strings, but holds {actual}")
    return array.astype(array.dtype.newbyteorder("="), copy=False)


def _convert_objects(items: list[Any]) -> NDArray[Any]:
    """Return strings, dates or numbers, also for the scalars and missing values of pandas."""
    pandas = sys.modules.get("pandas")
    if pandas is not None:
        items = [None if item is pandas.NA or item is pandas.NaT else item for item in items]
        items = [_name_interval(n) if isinstance(n, pandas.Interval) else n for n in items]
    if any(isinstance(item, str | bytes) for item in items):
        return np.array(["" if item is None or item != item else item for item in items])
    if pandas is not None and any(isinstance(item, pandas.Timestamp) for item in items):
        return np.asarray(pandas.to_datetime(items, utc=True).tz_localize(None))
    return np.array([np.nan if item is None else item for item in items])


def _name_interval(interval: Any) -> str:
    # pandas converts integer ends to floats if an interval is missing.
    return " to ".join(str(end).removesuffix(".0") for end in (interval.left, interval.right))


def convert_frame(frame: Any) -> arrow.Table:
    """Return a pandas DataFrame as a table. As in Parquet, its index gives the last columns."""
    from mpidl.importers.tables.stored import frame_to_table

    frame = frame.copy(deep=False)
    for level, name in enumerate(frame.index.names):
        values = frame.index.get_level_values(level)
        if name is None and values.dtype.kind == "M":
            name = "time"
        if name is not None and name not in frame.columns:
            frame[name] = values
    # Arrow rejects the byte order of FITS and NetCDF-3.
    swapped = {n: t for n, t in frame.dtypes.items() if isinstance(t, np.dtype) and not t.isnative}
    if swapped:
        frame = frame.astype({name: dtype.newbyteorder("=") for name, dtype in swapped.items()})
    return frame_to_table(frame)


def convert_dataset(
    dataset: Dataset,
    warn: Callable[[str], None] = logger.shared_warning,
    *,
    trusts: bool = False,
) -> Dataset:
    """Return a Dataset in memory, without indexes, and with times as numbers in CF units.

    The levels of a stacked index become coordinates along its dimension.

    Args:
        warn: Receives a warning for each attribute that may not fit the values.
        trusts: See `doubt_attributes`.
    """
    indexes = dataset.xindexes
    stacked = [str(dim) for dim in dataset.dims if dim in indexes and indexes.is_multi(dim)]
    scalars = [str(name) for name, item in dataset.coords.items() if not item.dims]
    listed = {name: _list_coordinates(item) for name, item in dataset.variables.items()}
    unlisted = [name for name in scalars if not any(name in names for names in listed.values())]
    variables = {}
    for name, variable in dataset.variables.items():
        if name not in stacked:
            converted = _convert_variable(variable, str(name), warn, trusts)
            # `read_xarray_grid` gives a variable only the scalar coordinates that it lists.
            own = [n for n in listed[name] if n in dataset.coords] + unlisted
            converted.encoding["coordinates"] = " ".join(own)
            variables[str(name)] = converted
    coordinates = [str(name) for name in dataset.coords if name not in stacked]
    return assemble_dataset(variables, coordinates, _convert_attributes(dataset.attrs), stacked)


def assemble_dataset(
    variables: Mapping[str, Variable],
    coordinates: list[str],
    attributes: Mapping[str, Any],
    stacked: list[str],
) -> Dataset:
    """Return a converted Dataset. It has no indexes, which would load their coordinates."""
    import xarray

    dataset = xarray.Dataset(
        {name: variable for name, variable in variables.items() if name not in coordinates},
        xarray.Coordinates({name: variables[name] for name in coordinates}, indexes={}),
        attributes,
    )
    dataset.encoding = {CONVERTED: True, STACKED: stacked}
    return dataset


def _list_coordinates(variable: Variable) -> list[str]:
    return str(variable.encoding.get("coordinates") or "").split()


def _convert_variable(
    variable: Variable, name: str, warn: Callable[[str], None], trusts: bool
) -> Variable:
    import xarray

    dims = tuple(map(str, variable.dims))
    values = np.asarray(fill_masked(variable)) if variable.chunks else variable.to_numpy()
    moved = {key: variable.encoding[key] for key in _REFERENCES if key in variable.encoding}
    attributes = moved | variable.attrs
    is_label = dims == (name,)
    if values.dtype.kind == "O" and not is_label and not _has_calendar(values):
        values = convert_array(values, name)
    if (stored := _restore_encoding(xarray.Variable(dims, values), variable.encoding)) is not None:
        values = stored.values
        attributes |= stored.attrs
    elif values.dtype.kind in "mM" or _has_calendar(values):
        values, units = _encode_times(values)
        attributes |= units
    elif values.dtype.kind == "O":  # labels, such as intervals
        values = np.array([v if isinstance(v, bytes) else str(v) for v in values.tolist()])
    else:
        values = convert_array(values, name)
        for text in doubt_attributes(name, values, attributes, variable.encoding, trusts=trusts):
            warn(text)
        for key in RANGE_ATTRIBUTES:
            if has_packed_range(values, attributes.get(key)):
                del attributes[key]
    return xarray.Variable(dims, convert_array(values, name), _convert_attributes(attributes))


def _has_calendar(values: NDArray[Any]) -> bool:
    return bool(values.size) and hasattr(values.flat[0], "calendar")


def _restore_encoding(decoded: Variable, encoding: Mapping[str, Any]) -> Variable | None:
    """Return times and packed or masked integers as their file stores them, if that is exact.

    Integer labels with a fill value thus remain classes. The encoding outlives assignments to the
    values, so it applies only if decoding gives every value back.
    """
    import xarray

    was_integer = np.dtype(encoding.get("dtype", "f")).kind in "iu" and decoded.dtype.kind == "f"
    if not (was_integer or "units" in encoding):
        return None
    decoded.encoding = {key: encoding[key] for key in (*_PACKING, *_TIME) if key in encoding}
    decoded.encoding.setdefault("_FillValue", None)
    try:
        with warnings.catch_warnings(action="ignore"):
            stored = xarray.conventions.encode_cf_variable(decoded)
            stored.encoding = {}
            stored.attrs.pop("calendar", None)
            stored.attrs |= {key: encoding[key] for key in _TIME if key in encoding}
            again = xarray.decode_cf(
                xarray.Dataset({"": stored}), decode_timedelta=decoded.dtype.kind == "m"
            )[""].variable.load()
            return stored if again.dtype == decoded.dtype and again.equals(decoded) else None
    except (ValueError, TypeError, OverflowError):
        return None


def _encode_times(values: NDArray[Any]) -> tuple[NDArray[Any], dict[str, str]]:
    """Return durations or dates as seconds, with their CF attributes."""
    second = np.timedelta64(1, "s")
    if values.dtype.kind == "m":
        return values / second, {"units": "seconds"}
    if values.dtype.kind == "M":
        # The whole seconds are split off, since float64 cannot hold nanoseconds since 1970.
        whole = values.astype("M8[s]")
        seconds = (whole - np.datetime64(0, "s")) / second + (values - whole) / second
        return seconds, {"units": EPOCH, "calendar": "proleptic_gregorian"}
    calendar = values.flat[0].calendar
    numbers = load_extra("cftime", "reading dates").date2num(values, EPOCH, calendar)
    return np.asarray(numbers, np.float64), {"units": EPOCH, "calendar": calendar}


def _convert_attributes(attributes: Mapping[Any, Any]) -> dict[str, Any]:
    """Return the attributes that NetCDF could store: strings, numbers and lists of numbers."""
    converted: dict[str, Any] = {}
    for key, value in attributes.items():
        if isinstance(value, str):
            value = value.encode(errors="replace")
        if isinstance(value, bytes):
            converted[str(key)] = value.decode(errors="replace")
        elif key == "units" and value is not None:  # an object of a units library
            converted[key] = str(value)
        elif isinstance(value, int | float | np.generic | np.ndarray) or (
            isinstance(value, list | tuple) and all(map(np.isscalar, value))
        ):
            numbers = np.asarray(value)
            if numbers.dtype.kind in "biuf" and numbers.itemsize <= 8:
                converted[str(key)] = convert_array(numbers, str(key))[()]
    return converted
