"""Finds CF attributes that may describe a file's values instead of the computed ones.

xarray keeps `attrs` through `where` and `astype`, and since 2025.11 through arithmetic. Whether
they still apply cannot be known, so one that would change computed values is an error.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.packing import ATTRIBUTES, RANGE_ATTRIBUTES, Packing
from mpidl.data.sources.questions import combine_errors
from mpidl.errors import DataError

_SCALING = ("scale_factor", "add_offset")


def has_packed_range(values: NDArray[Any], limits: object) -> bool:
    """Return whether floats have a range of short integers, which xarray does not unpack."""
    dtype = np.asarray(limits).dtype
    return values.dtype.kind == "f" and dtype.kind in "iu" and dtype.itemsize <= 2


def doubt_attributes(
    name: str,
    values: NDArray[Any],
    attributes: Mapping[str, Any],
    encoding: Mapping[str, Any],
    *,
    trusts: bool,
) -> list[str]:
    """Return a warning for each attribute that is trusted, or ignored for its unknown units.

    Args:
        trusts: Apply doubtful attributes, because they were applied to the training data.

    Raises:
        DataError: An attribute would change values that may not come straight from a file.
    """
    if values.dtype.kind not in "iuf":
        return []
    has_file_type = "dtype" in encoding and np.dtype(encoding["dtype"]).name == values.dtype.name
    is_stored = has_file_type and encoding.keys().isdisjoint(_SCALING)
    if is_stored and values.dtype.kind != "f":
        return []
    warnings: list[str] = []
    errors: list[DataError] = []

    def doubt(text: str, remedy: str) -> None:
        if trusts:
            warnings.append(_warn(text, remedy))
        else:
            errors.append(DataError(text, column=name, remedy=remedy))

    for key in (key for key in ATTRIBUTES if key in attributes):
        value = attributes[key]
        subject = f"the attribute {key} of {name!r}"
        deletion = f"del dataset[{name!r}].attrs[{key!r}]"
        if key in RANGE_ATTRIBUTES:
            remedy = f"mask the invalid values with where, and then {deletion}"
            if has_packed_range(values, value):
                text = f"{subject} is ignored, because it may be in packed units"
                warnings.append(_warn(text, remedy))
            elif _changes(values, key, value):
                text = f"{subject} makes some values missing, but may predate a computation"
                doubt(text, f"{remedy}; if all are valid, only delete it")
        # Assignments keep the encoding, so floats with a scale may be unpacked despite it.
        elif (key in _SCALING or not is_stored) and _changes(values, key, value):
            doubt(
                f"{subject} is applied to its values, which may be decoded or computed already",
                f"if they are, {deletion}; otherwise apply it with xarray.decode_cf(dataset)",
            )
    if errors:
        error = combine_errors(errors)
        raise error.replace(what=f"is ambiguous: {error.what}")
    return warnings


def _changes(values: NDArray[Any], key: str, value: object) -> bool:
    packing = Packing.of(values.dtype, {key: value}, unwritten=0)
    return packing.is_scaled or not np.array_equal(packing.decode(values), values, equal_nan=True)


def _warn(text: str, remedy: str) -> str:
    return f"{text}\n  what to do: {remedy}"
