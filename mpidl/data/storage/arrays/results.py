"""Allocates and assembles the arrays that a read returns."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.field import Arrays, Field
from mpidl.data.schema.ragged import Ragged, join_samples
from mpidl.data.schema.ranges import Indices


def with_ragged(
    fields: Mapping[str, Field],
    dense: Arrays,
    parts: dict[str, list[Ragged]],
    place: Indices | None,
) -> Arrays:
    """Return the arrays of all fields of a read, joining the per-file results of ragged fields.

    Args:
        dense: The arrays of the fixed-size fields.
        parts: The per-file results of each ragged field. Emptied, so that at most two copies of a
            field exist at a time.
        place: Position of each ragged sample in the result; None keeps the order.
    """
    if not parts:
        return dense
    order = None if place is None else np.argsort(place)
    ragged = {}
    for name in list(parts):
        field = fields[name]
        values = np.empty((0, *field.row_shape), field.dtype)
        empty = Ragged(values, np.empty((0, len(field.axes)), np.int64), field.axes)
        ragged[name] = join_samples(parts.pop(name) or [empty])
        if order is not None:
            ragged[name] = ragged[name][order]
    return {name: ragged[name] if name in ragged else dense[name] for name in fields}


def allocate_array(
    memory: Arrays | None, name: str, shape: tuple[int, ...], dtype: str
) -> NDArray[Any]:
    """Return an array of `shape`, reusing `memory[name]` if it is large enough.

    Reuse saves time: the page faults of new memory cost as much as reading the data.
    """
    buffer: NDArray[Any] | None = memory.get(name) if memory else None
    while buffer is not None and isinstance(buffer.base, np.ndarray):
        buffer = buffer.base
    if buffer is not None and len(buffer) >= shape[0]:
        buffer.flags.writeable = True
        return buffer[: shape[0]]
    return np.empty(shape, dtype)
