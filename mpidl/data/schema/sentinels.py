"""Finds sentinels such as -999, in a dataset and in the input of a trained model."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import numpy as np
from msgspec import UNSET
from msgspec.structs import replace
from numpy.typing import NDArray

from mpidl.data.schema.field import Field, SentinelLimits, Suspect
from mpidl.data.schema.missing import are_marks
from mpidl.data.schema.plan import ReadingPlan

ROUNDING = 1 - 1e-6  # a sentinel in float32 may be slightly smaller than its limit
NO_DATA = "looks like a marker of missing data, since it is far outside the training range"
REPLACE = "replace it with a measured value, or with NaN if the model imputes that input"


def list_missing_codes(plan: ReadingPlan, name: str) -> list[float]:
    """Return the numbers that mark missing values in an array or a numeric column."""
    cells = plan.missing_in(name)
    if plan.columns:
        column = plan.column(name)
        cells = (*plan.missing, *column.missing) if column.kind == "number" else ()
    codes = []
    for cell in cells:
        with suppress(ValueError):
            codes.append(float(cell))
    return codes


def describe_suspect(name: str, field: Field, suspect: Suspect) -> str:
    """Return where a field has the suspected sentinel."""
    place = repr(name)
    if (column := suspect.column) is not None:
        label = field.columns[column] if column < len(field.columns) else column
        place = f"column {label!r} of {name!r}"
    others = f"all others lie between {suspect.low:g} and {suspect.high:g}"
    return f"{place} has {suspect.value:g}, where {others}"


def find_sentinels(array: NDArray[Any], limits: SentinelLimits | None) -> NDArray[np.bool_] | None:
    """Return a mask of the values that cannot be data of a model; None if there are none."""
    if not (limits and array.size and isinstance(array, np.ndarray)):
        return None
    if array.max() < min(limits[1]) * ROUNDING and array.min() > max(limits[0]) * ROUNDING:
        return None
    if not {*map(len, limits)} <= {1, array.shape[-1]}:  # a grid of another size
        limits = (min(limits[0]),), (max(limits[1]),)
    lower, upper = (np.multiply(each, ROUNDING) for each in limits)
    is_sentinel: NDArray[np.bool_] = (array <= lower) | (array >= upper)
    is_sentinel[is_sentinel] = are_marks(array[is_sentinel])
    return is_sentinel if is_sentinel.any() else None


def pool_findings(field: Field, parts: Sequence[Field], *, by_column: bool = True) -> Field:
    """Return `field` with the findings that hold for the samples of all `parts` together."""

    def pool(rows: Sequence[Sequence[Any]], reduce: Any) -> tuple[Any, ...]:
        pooled = reduce(np.broadcast_arrays(*rows), axis=0 if by_column else None)
        return tuple(np.atleast_1d(pooled).tolist())

    field = replace(field, sentinel_limits=UNSET, complete=UNSET)
    if len(limits := [p.sentinel_limits for p in parts if p.sentinel_limits]) == len(parts):
        lower, upper = zip(*limits, strict=True)
        field = replace(field, sentinel_limits=(pool(lower, np.min), pool(upper, np.max)))
    if any(part.complete for part in parts):
        # Without imputation, a dataset has no gaps at all.
        flags = [part.complete or [not part.missing] for part in parts]
        field = replace(field, complete=pool(flags, np.all))
    return field
