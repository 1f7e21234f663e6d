"""Reads several datasets with equal fields as one, such as the folders of a job array."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from itertools import accumulate

import numpy as np

from mpidl.data.schema.field import Arrays, Field
from mpidl.data.schema.grid import NO_GRID, NO_GRIDS, FieldGrid
from mpidl.data.schema.grid_comparison import compare_grids
from mpidl.data.schema.manifest import Manifest
from mpidl.data.schema.ranges import overlaps
from mpidl.data.storage.reader import Reader
from mpidl.errors import DataError

MAX_OPEN = 64  # datasets with open files
Comparison = tuple[str, object, object]  # a property, and its value in each of two datasets


class JoinedDatasets:
    """The samples of datasets in the given order. A read visits only the datasets that it needs."""

    def __init__(self, readers: Sequence[Reader]) -> None:
        self._readers = readers
        self._starts = [0, *accumulate(map(len, readers))]
        self.samples = self._starts[-1]
        self._opened: deque[int] = deque()

    def _use(self, number: int) -> Reader:
        """Return a reader, and close the files of an earlier one, which reopens them on demand."""
        if number not in self._opened:
            self._opened.append(number)
            if len(self._opened) > MAX_OPEN:
                self._readers[self._opened.popleft()].close()
        return self._readers[number]

    def read(self, start: int, stop: int, names: Sequence[str] = ()) -> Arrays:
        """Return a range of samples, of some fields or of all."""
        parts = []
        for number, low, high in list(overlaps(self._starts, start, stop)) or [(0, 0, 0)]:
            reader = self._use(number)
            parts.append((reader.reopen(names) if names else reader).read([(low, high)]))
        order = names or self._readers[0].fields
        if len(parts) == 1:
            return {name: parts[0][name] for name in order}
        return {name: np.concatenate([part[name] for part in parts]) for name in order}


def require_equal_datasets(first: Reader, other: Reader, *, by_position: bool) -> None:
    """Raise DataError for the first difference in the fields, grids or units of two datasets."""
    for name in first.fields | other.fields:
        if name not in first.fields or name not in other.fields:
            having, lacking = (first, other) if name in first.fields else (other, first)
            what = f"{having.folder} has the field {name!r}, but {lacking.folder} does not"
            raise _cannot_join(what, other, name)
        grids = _find_grid(first.manifest, name), _find_grid(other.manifest, name)
        comparisons = [*_compare_fields(first.fields[name], other.fields[name], *grids)]
        if not by_position and grids[0] != grids[1]:
            comparisons += _compare_coordinates(*grids)
        for title, ours, theirs in comparisons:
            if ours != theirs:
                what = f"{name!r} has {title} {ours} in {first.folder}"
                raise _cannot_join(f"{what}, but {theirs} in {other.folder}", other, name)


def _cannot_join(what: str, other: Reader, name: str) -> DataError:
    remedy = "write all datasets with the same fields and description, or leave that folder out"
    return DataError(
        f"cannot join the datasets: {what}", where="", file=other.folder, column=name, remedy=remedy
    )


def _find_grid(manifest: Manifest, name: str) -> FieldGrid:
    return (manifest.grids or NO_GRIDS).fields.get(name, NO_GRID)


def _compare_fields(
    ours: Field, theirs: Field, our_grid: FieldGrid, their_grid: FieldGrid
) -> Iterator[Comparison]:
    yield "the type", ours.type_name, theirs.type_name
    yield "the role", ours.role, theirs.role
    yield "the units", ours.units or "none", theirs.units or "none"
    yield "the axes", our_grid.names, their_grid.names
    yield "the axes", ours.axis_names or (), theirs.axis_names or ()
    yield "the columns", ours.columns, theirs.columns
    yield "the classes", ours.class_names, theirs.class_names
    yield "the attributes", ours.reference or {}, theirs.reference or {}
    yield "the fill values", ours.fill, theirs.fill
    if ours.role == "feature":
        yield "the vocabulary size", ours.classes, theirs.classes


def _compare_coordinates(ours: FieldGrid, theirs: FieldGrid) -> Iterator[Comparison]:
    yield "the coordinates", sorted(ours.coordinates), sorted(theirs.coordinates)
    for key in sorted(ours.coordinates.keys() & theirs.coordinates.keys()):
        units = [grid.coordinates[key].attributes.get("units", "none") for grid in (ours, theirs)]
        yield f"a coordinate {key!r} with the units", units[0], units[1]
    for key, sides in compare_grids(ours, theirs, aligns=False).different.items():
        # Two abbreviated lists may look equal.
        yield f"the coordinate {key}", f"({sides[0]})", f"other values ({sides[1]})"
