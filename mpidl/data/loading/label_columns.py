"""Lets a loop read the labels of a table by the names of their columns."""

from __future__ import annotations

import numpy as np

from mpidl.data.schema.field import Arrays
from mpidl.data.schema.manifest import Manifest
from mpidl.errors import DataError, nearest

Places = dict[str, tuple[str, int | None]]  # a column's field, and its index if that has several


def locate_label_columns(manifest: Manifest) -> Places:
    """Return the places of the label columns that are not stored under their own names."""
    labels = {name: field for name, field in manifest.fields.items() if field.role == "label"}
    columns = list(manifest.plan.label_columns) if manifest.plan else []
    places: Places = {}
    for name, field in labels.items():
        if len(labels) == len(columns) == 1:
            places[columns[0]] = name, None
        elif field.shape == (len(field.columns),):
            places |= {column: (name, index) for index, column in enumerate(field.columns)}
    return {column: place for column, place in places.items() if column not in manifest.fields}


def select_label(arrays: Arrays, places: Places, name: str) -> np.ndarray:
    """Return the label column or the field `name` of a batch."""
    field, index = places.get(name, (name, None))
    if field not in arrays:
        what = f"the batch has no label column or field {name!r}"
        raise DataError(what, remedy=nearest(name, [*places, *arrays]))
    values: np.ndarray = arrays[field]
    return values if index is None else values[:, index]
