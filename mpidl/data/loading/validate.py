"""Finds values that would spoil a training run silently, and names their file and sample."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.field import Arrays, Field
from mpidl.data.schema.missing import replace_missing
from mpidl.data.schema.ragged import Ragged
from mpidl.data.storage.mixture import Mixture
from mpidl.data.storage.native import Indices
from mpidl.data.storage.reader import Reader
from mpidl.errors import DataError
from mpidl.messages import MessageText, Phrase

Pieces = Sequence[tuple[int, int]]
BLOCK = 1 << 16  # elements that are looked at together


def check_values(
    reader: Reader | Mixture,
    arrays: Arrays,
    pieces: Pieces,
    place: Indices | None = None,
    missing: Mapping[str, Sequence[float]] | None = None,
) -> None:
    """Refuse labels outside their classes, and numbers that are NaN or infinite.

    Missing values of fields that may lack some are replaced, in place: of labels by NaN.

    Args:
        reader: Knows the fields, and where each sample lies.
        arrays: What `reader.read(pieces, place=place)` returned.
        pieces: Ranges of samples.
        place: (n,) the row of the arrays that each sample became; None: one after another.
        missing: Field -> what is put for missing values (default: what the data set says).

    Raises:
        DataError: There is such a value; the message names file and sample.
    """
    for name, array in arrays.items():
        if isinstance(array, Ragged):
            continue  # stored as given: NaN and infinities may be masks
        field = reader.fields[name]
        numbers = field.instead if missing is None else missing.get(name, ())
        finite = _all_finite(array)
        if numbers and (field.fill is not None or not finite):
            replace_missing(array, numbers, field.fill)
            finite = _all_finite(array)
        classes = field.classes
        if classes is not None:
            if not array.size or (array.min() >= 0 and array.max() < classes):
                continue
            bad = (array < 0) | (array >= classes)
            rule = f"{_what(field)} must lie in [0, {classes})"
            raise _error(reader, name, _in_order(array, place), _in_order(bad, place), pieces, rule)
        if not finite:
            bad, rule = ~np.isfinite(array), "values must be finite"
            if np.isnan(numbers).any():
                bad = np.isinf(array)
                if not bad.any():
                    continue
            raise _error(reader, name, _in_order(array, place), _in_order(bad, place), pieces, rule)


def _all_finite(array: NDArray[Any]) -> bool:
    """Whether there is no NaN and no infinity; the second look at a block finds it in the cache."""
    if array.dtype.kind != "f":
        return True
    flat = array.reshape(-1)
    blocks = (flat[low : low + BLOCK] for low in range(0, flat.size, BLOCK))
    # a NaN is the minimum and the maximum of what it is in
    return all(block.min() > -np.inf and block.max() < np.inf for block in blocks)


def _in_order(array: NDArray[Any], place: Indices | None) -> NDArray[Any]:
    """The rows in the order of the pieces, so that the first bad one is that of the file."""
    return array if place is None else array[place]


def _what(field: Field) -> str:
    return "tokens" if field.role == "feature" else "labels"


def _error(
    reader: Reader | Mixture,
    name: str,
    array: NDArray[Any],
    bad: NDArray[Any],
    pieces: Pieces,
    rule: str,
) -> DataError:
    position = np.unravel_index(int(bad.argmax()), bad.shape)
    file, row = reader.locate(_sample(int(position[0]), pieces))
    return DataError(
        f"sample {row} has {name!r} = {array[position]} "
        f"({int(bad.sum())} bad value(s) in this part of the data), but {rule}",
        file=file,
        column=name,
        remedy=MessageText("correct the source data and ", Phrase("shard_again", "shard it again")),
    )


def _sample(row: int, pieces: Pieces) -> int:
    """The sample in row `row` of the concatenated pieces."""
    for start, stop in pieces:
        if row < stop - start:
            return start + row
        row -= stop - start
    raise IndexError(row)
