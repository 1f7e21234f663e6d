"""Keeps the attributes of a CF grid mapping in `Field.reference`, and reads them back."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from mpidl.errors import DataError

OF_GRID = " of the grid"  # ends the key of a string or a single number
OF_PROJECTION = " of the projection"  # ends the key of several numbers, which are stored as text
MAX_PARAMETERS = 7  # as in towgs84
GridMapping = dict[str, float | str | list[float]]


def describe_projection(attributes: Mapping[str, object]) -> dict[str, str]:
    """Return the entries for the attributes with several numbers, such as standard_parallel."""
    entries = {}
    for name, value in attributes.items():
        numbers = np.ravel(np.asarray(value))
        is_short_list = numbers.dtype.kind in "iuf" and 1 < numbers.size <= MAX_PARAMETERS
        if is_short_list and name != "GeoTransform" and not name.startswith("_"):
            entries[name + OF_PROJECTION] = " ".join(str(n).removesuffix(".0") for n in numbers)
    return entries


def read_grid_mapping(reference: Mapping[str, float | str]) -> GridMapping:
    """Return the attributes of a field's grid mapping variable; empty if it has none."""
    mapping: GridMapping = {}
    for key, value in reference.items():
        if key.endswith(OF_GRID) and "... (SHA-256 " not in str(value):  # `brief` has cut it
            mapping[key.removesuffix(OF_GRID)] = value
        elif key.endswith(OF_PROJECTION):
            try:
                mapping[key.removesuffix(OF_PROJECTION)] = [*map(float, str(value).split())]
            except ValueError:
                return {}
    return mapping


def projection_error(
    key: str, values: tuple[object, object], where: str, origin: str, option: str
) -> DataError:
    """Return the error for a parameter of the map projection that has two `values`."""
    return DataError(
        f"has another map projection: {key.removesuffix(OF_PROJECTION)} is ({values[0]}), but "
        f"({values[1]}) in {origin}",
        file=where,
        remedy=f"regrid the data; if the difference is intended, use {option}",
    )
