"""Compares two grids, wherever files, datasets and models meet.

If a file has the levels (850, 500) and the expected grid (500, 850), the comparison gives the
alignment that takes the positions (1, 0). The levels (50, 100) are a difference, and stay in place.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from itertools import chain, combinations
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.base.log import WarningText
from mpidl.data.schema.description import block_key
from mpidl.data.schema.grid import (
    MAX_COORDINATE,
    FieldGrid,
    GridAlignment,
    GridCoordinate,
    StoredGrids,
    is_longitude,
)
from mpidl.data.schema.ranges import Indices
from mpidl.data.schema.sequences import IntSequence
from mpidl.errors import DataError

BY_POSITION = "--by-position"
ALIGNED_AXES = "data.aligned_axes"
TRAINING_DATA = "the training data"
ROUNDING = 2 * float(np.finfo(np.float32).eps)  # relative to the largest value of a coordinate
FAR_FROM_ZERO = 0.01  # the range of such values, relative to their size
STEP_TOLERANCE = 0.11  # months differ by this fraction
SHOWN = 6  # values in a message
INDEXED_AXES = ("other", "sample")  # the meanings of axes of nodes, atoms or stations
DIMENSIONS = "the dimensions"
_NUMBERED = re.compile(r"(.*dim_?\d+)?")  # no name, or one that a library has made up
Values = NDArray[Any]
Sides = dict[str, tuple[str, str]]  # by quoted name, the actual and the expected values as text


def are_same_values(actual: Values, expected: Values, *, is_cyclic: bool = False) -> bool:
    """Return whether coordinates are equal within float32 rounding; modulo 360 if `is_cyclic`."""
    kinds = {actual.dtype.kind, expected.dtype.kind}
    if actual.shape != expected.shape or "S" in kinds or not ("f" in kinds or is_cyclic):
        return np.array_equal(actual, expected)
    is_known = np.isfinite(expected)
    if not np.array_equal(np.isfinite(actual), is_known):
        return False
    values = expected[is_known].astype(np.float64)
    distance = np.abs(actual[is_known] - values)
    tolerance: Any = ROUNDING * np.abs(values).max(initial=0)
    if is_cyclic:
        distance = np.abs((distance + 180) % 360 - 180)
        tolerance = ROUNDING * 360
    if expected.squeeze().ndim == 1 and len(values) > 1:
        tolerance = np.minimum(tolerance, _find_gaps(values) / 4)
    return bool((distance <= tolerance).all())


def _find_gaps(values: Values) -> Values:
    """Return the distance of each value to its neighbor, which float32 may not resolve."""
    steps = np.diff(values)
    if (steps > 0).all() or (steps < 0).all():
        return np.append(np.abs(steps), abs(steps[-1]))
    if 0 < np.ptp(values) < FAR_FROM_ZERO * np.abs(values).max():  # unsorted dates
        distinct, places = np.unique(values, return_inverse=True)
        return _find_gaps(distinct)[places]
    return np.full(len(values), np.inf)  # cells of a mesh, which may differ only by rounding


def find_order(actual: Values, expected: Values, *, is_cyclic: bool = False) -> Indices | None:
    """Return the positions in a vector `actual` that give `expected`; None for other values."""
    if actual.shape != expected.shape:
        return None
    if are_same_values(actual, expected, is_cyclic=is_cyclic):
        return np.arange(len(actual))
    order = _match_ranks([_sort_key(actual, is_cyclic)], [_sort_key(expected, is_cyclic)])
    return order if are_same_values(actual[order], expected, is_cyclic=is_cyclic) else None


def _sort_key(values: Values, is_cyclic: bool) -> Values:
    if is_cyclic:  # the offset keeps a rounded -0.00001 beside 0
        return (values.astype(np.float64) + 1e-3) % 360
    return values


def _match_ranks(actual: list[Values], expected: list[Values]) -> Indices:
    order = np.empty(len(actual[0]), np.int64)
    order[np.lexsort(expected)] = np.lexsort(actual)
    return order


def is_numbering(coordinate: GridCoordinate | None) -> bool:
    """Return whether a coordinate only numbers its positions, and so does not identify an axis."""
    values = coordinate.values.values if coordinate else np.empty(0)
    return any(np.array_equal(values, first + np.arange(len(values))) for first in (0, 1))


def is_reordered(order: Indices) -> bool:
    return bool((np.diff(order) != 1).any())


def write_coordinate(value: Any) -> str:
    """Return a coordinate's value as --sel takes it."""
    return value.decode(errors="replace") if isinstance(value, bytes) else f"{value:.10g}"


def _show_sides(actual: Values, expected: Values) -> tuple[str, str]:
    """Return the ends of two coordinates as text, with the place of their largest difference."""
    middle = 1
    if actual.shape == expected.shape:
        if "S" in (actual.dtype.kind, expected.dtype.kind):
            middle = int(np.argmax(actual != expected))
        else:
            middle = int(np.nan_to_num(np.abs(actual.astype(np.float64) - expected)).argmax())
    return _show(actual.ravel(), middle), _show(expected.ravel(), middle)


def _show(values: Values, middle: int) -> str:
    if len(values) <= SHOWN:
        return ", ".join(map(write_coordinate, values.tolist()))
    places = sorted({0, 1, middle, len(values) - 1})
    words = []
    for place in places:
        if place and place - 1 not in places:
            words.append("...")
        words.append(write_coordinate(values[place].item()))
    return f"{', '.join(words)}; {len(values):,} values"


def match_axes(actual: FieldGrid, expected: FieldGrid) -> dict[int, int]:
    """Return the expected axis for the actual axes that share its name, or else its meaning."""
    pairs = {}
    for number, name in enumerate(actual.names):
        if name and actual.names.count(name) == expected.names.count(name) == 1:
            other = expected.names.index(name)
            if other == number or not _NUMBERED.fullmatch(name):
                pairs[number] = other
    for meaning in ("y", "x", "channel", "time"):
        ours = [n for n, axis in enumerate(actual.axes) if axis.meaning == meaning]
        theirs = [n for n, axis in enumerate(expected.axes) if axis.meaning == meaning]
        if len(ours) == len(theirs) == 1 and not (ours[0] in pairs or theirs[0] in pairs.values()):
            pairs[ours[0]] = theirs[0]
    return pairs


@dataclass
class GridComparison:
    """The result of `compare_grids`.

    Attributes:
        reordered: What `alignment` corrects.
        different: The coordinates with other values.
        equal: The names of the expected coordinates that the aligned grid has too.
        permuted: The keys of `different` whose values differ only in their order.
        regions: The keys of `different` that locate another region of a map or a volume.
        harmless: The keys of `different` that leave the meaning of each position intact.
    """

    alignment: GridAlignment = field(default_factory=GridAlignment)
    reordered: Sides = field(default_factory=dict)
    different: Sides = field(default_factory=dict)
    equal: set[str] = field(default_factory=set)
    permuted: set[str] = field(default_factory=set)
    regions: set[str] = field(default_factory=set)
    harmless: set[str] = field(default_factory=set)

    def include(self, other: GridComparison) -> None:
        """Add the findings of another field, so that a common axis is reported once."""
        self.reordered = other.reordered | self.reordered
        self.different = other.different | self.different
        self.permuted |= other.permuted
        self.regions |= other.regions
        self.harmless |= other.harmless

    @property
    def misordered(self) -> Sides:
        """The differences in only the order of the positions or of the dimensions."""
        names = {*self.permuted, DIMENSIONS}
        return {name: sides for name, sides in self.different.items() if name in names}

    def check_order(self, here: str, there: str, option: str = BY_POSITION) -> None:
        """Raise DataError if the positions or dimensions stay in another order than the expected.

        Args:
            option: What the user sets to keep the stored positions.
        """
        if sides := self.misordered:
            raise DataError(
                f"cannot align the order of {describe_sides(sides, here, there)}",
                file=here,
                where=here,
                setting=ALIGNED_AXES,
                option=BY_POSITION,
                remedy=f"give the data the order of {there}, or use {option} if the order does not "
                "matter. An axis is aligned only if all fields have its coordinate, and if no "
                "integer field or class may refer to its positions; if none does, train with the "
                f"axis in {ALIGNED_AXES}",
            )

    def check(
        self, here: str, there: str, option: str = BY_POSITION, *, has_one_region: bool = False
    ) -> None:
        """Raise DataError for another order, and for other levels, stations or time steps.

        Args:
            has_one_region: Reject another region too.
        """
        self.check_order(here, there, option)
        accepted = self.harmless if has_one_region else self.harmless | self.regions
        if sides := {name: each for name, each in self.different.items() if name not in accepted}:
            raise DataError(
                f"the data differ in {describe_sides(sides, here, there)}",
                file=here,
                where=here,
                option=BY_POSITION,
                remedy=f"select or resample the data to match {there}; if the difference is "
                f"intended, use {option}",
            )

    def warnings(self, here: str, there: str, option: str = BY_POSITION) -> list[str]:
        """Return a note on what is aligned, and a warning on what differs."""
        texts = []
        if self.reordered:
            sides = describe_sides(self.reordered, here, there)
            texts.append(f"aligned the order of {sides}; {option} keeps the stored positions")
        if self.different:
            sides = describe_sides(self.different, here, there)
            text = f"matched by position despite a difference in {sides}"
            if names := ", ".join(name for name in self.different if name in self.permuted):
                text += (
                    f"; only the order of {names} differs: unless it is intended, sort the data. "
                    "An axis is aligned only if all fields have its coordinate, and if no integer "
                    "field or class may refer to its positions"
                )
            texts.append(WarningText(text))
        return texts


def describe_sides(sides: Sides, here: str, there: str) -> str:
    return "; and ".join(
        f"{name}: ({actual}) in {here}, but ({expected}) in {there}"
        for name, (actual, expected) in sides.items()
    )


def compare_grids(
    actual: FieldGrid,
    expected: FieldGrid,
    *,
    aligns: bool = True,
    transposes: bool = True,
    ignored: Collection[int | None] = (),
    fixed: Collection[str] = (),
) -> GridComparison:
    """Return how to align a grid with another one, and what still differs. Times may differ.

    Args:
        aligns: If false, another order counts as a difference.
        transposes: If false, the axes keep their order, which is no difference.
        ignored: The expected axes whose coordinates are not compared.
        fixed: The names or meanings of the axes whose positions the user has ordered.
    """
    result = GridComparison()
    pairs = match_axes(actual, expected)
    order = list(range(len(actual.axes)))
    if transposes and len(order) == len(expected.axes) and any(a != b for a, b in pairs.items()):
        sides = ", ".join(actual.names), ", ".join(expected.names)
        unmatched = [axis for axis in order if axis not in pairs]
        vacant = [axis for axis in order if axis not in pairs.values()]
        if aligns and (len(unmatched) < 2 or unmatched == vacant):
            order.sort(key=(pairs | dict(zip(unmatched, vacant, strict=True))).__getitem__)
            result.reordered[DIMENSIONS] = sides
        else:
            result.different[DIMENSIONS] = sides
    # Restricted to their common axes, the grids have coordinates that can be compared as arrays.
    common = [
        axis
        for axis, other in pairs.items()
        if other not in ignored and expected.axes[other].meaning != "time"
    ]
    for axis, other in pairs.items():
        if axis not in common and other not in ignored:
            result.different |= _compare_times(actual, axis, expected.along(other))
    ours = actual.arranged(common)
    theirs = expected.arranged([pairs[axis] for axis in common])
    free = [n for n, axis in enumerate(ours.axes) if {axis.name, axis.meaning}.isdisjoint(fixed)]
    positions = _compare_coordinates(ours, theirs, result, free if aligns else [])
    picks = ((order.index(common[n]), IntSequence.of(each)) for n, each in positions.items())
    result.alignment = GridAlignment(tuple(order), tuple(picks))
    return result


def _compare_times(grid: FieldGrid, axis: int, expected: GridCoordinate | None) -> Sides:
    """Return both sides if only one of two trajectories has its times in ascending order."""
    actual = grid.along(axis)
    if actual is None or expected is None:
        return {}
    ours = actual.values.values
    theirs = expected.values.values
    if (ours[1:] >= ours[:-1]).all() == (theirs[1:] >= theirs[:-1]).all():
        return {}
    return {repr(grid.names[axis]): _show_sides(ours, theirs)}


def _pair_coordinates(actual: FieldGrid, expected: FieldGrid) -> dict[str, str]:
    """Return the expected name of each comparable coordinate, for grids with the same axes."""
    names = {}
    for name, coordinate in actual.coordinates.items():
        other = expected.coordinates.get(name)
        # Other scalars than levels, such as a time or an ensemble member, describe the sample.
        is_of_grid = coordinate.axes or coordinate.meaning == "channel"
        has_same_axes = other and sorted(other.axes) == sorted(coordinate.axes)
        if has_same_axes and is_of_grid and coordinate.meaning != "time":
            names[name] = name
    for axis, name in enumerate(actual.names):
        if actual.along(axis) and expected.along(axis):
            names[name] = expected.names[axis]
    return names


def _compare_coordinates(
    actual: FieldGrid, expected: FieldGrid, result: GridComparison, free: list[int]
) -> dict[int, Indices]:
    """Record the findings in `result`, and return the positions that align the axes `free`."""
    names = _pair_coordinates(actual, expected)
    cyclic = {
        name
        for name, other in names.items()
        if is_longitude(name, actual.coordinates[name])
        and is_longitude(other, expected.coordinates[other])
    }

    def is_equal(name: str, positions: Mapping[int, Indices]) -> bool:
        if not positions and actual.coordinates[name] == expected.coordinates[names[name]]:
            return True
        values = actual.array(name)
        for axis in positions.keys() & actual.coordinates[name].axes:
            values = values.take(positions[axis], axis)
        return are_same_values(values, expected.array(names[name]), is_cyclic=name in cyclic)

    def list_deciding(axis: int) -> list[str]:
        along = [name for name in names if axis in actual.coordinates[name].axes]
        return [actual.names[axis]] if actual.names[axis] in along else along

    def find_positions(axes: Iterable[int]) -> dict[int, Indices]:
        positions = {}
        for axis in axes:
            deciding = list_deciding(axis)
            fits = actual.shape[axis] == expected.shape[axis] <= MAX_COORDINATE
            if fits and not all(is_equal(n, {}) for n in deciding):
                ours = [_summarize(actual.array(n), axis, n in cyclic) for n in deciding]
                theirs = [_summarize(expected.array(names[n]), axis, n in cyclic) for n in deciding]
                positions[axis] = _match_ranks([*chain(*ours)], [*chain(*theirs)])
        return {
            axis: order
            for axis, order in positions.items()
            if is_reordered(order) and all(is_equal(n, positions) for n in list_deciding(axis))
        }

    positions = find_positions(free)
    possible = (
        positions if len(free) == len(actual.axes) else find_positions(range(len(actual.axes)))
    )
    for axis in positions:
        name = list_deciding(axis)[0]
        sides = _show_sides(actual.array(name), expected.array(names[name]))
        result.reordered[repr(actual.names[axis])] = sides
    for name, other in names.items():
        if is_equal(name, positions):
            result.equal.add(other)
            continue
        result.different[repr(name)] = _show_sides(actual.array(name), expected.array(other))
        axes = actual.coordinates[name].axes
        if is_equal(name, possible) or _is_permutation(actual, name, expected.coordinates[other]):
            result.permuted.add(repr(name))
        elif _is_harmless(name, actual, expected):
            result.harmless.add(repr(name))
        elif len(axes) > 1 or (axes and actual.axes[axes[0]].is_direction):
            result.regions.add(repr(name))
    return positions


def _is_harmless(name: str, actual: FieldGrid, expected: FieldGrid) -> bool:
    """Return whether other values of a vector leave the meaning of each position intact."""
    coordinate = actual.coordinates[name]
    if len(coordinate.axes) != 1:
        return False
    (number,) = coordinate.axes
    own = actual.along(number)
    if own and own is not coordinate and not is_numbering(own):
        return True  # such as the elevation of stations that have names
    if own is coordinate and is_numbering(own) and is_numbering(expected.along(number)):
        return True
    # Only a model of any number of points accepts another size.
    axis = actual.axes[number]
    return axis.size != expected.shape[number] and axis.meaning != "channel"


def _is_permutation(grid: FieldGrid, name: str, expected: GridCoordinate) -> bool:
    """Return whether a vector that identifies the positions of its axis has another order."""
    coordinate = grid.coordinates[name]
    if len(coordinate.axes) != 1:
        return False
    own = grid.along(coordinate.axes[0])
    if own and own is not coordinate and not is_numbering(own):
        return False  # it only describes the positions that `own` identifies
    order = find_order(coordinate.values.values, expected.values.values)
    return order is not None and is_reordered(order)


def _summarize(values: Values, axis: int, is_cyclic: bool) -> list[Values]:
    """Return sort keys for the positions along an axis, whatever the order along other axes."""
    rows = np.moveaxis(_sort_key(values, is_cyclic), axis, 0).reshape(values.shape[axis], -1)
    rows = np.sort(rows, axis=1)
    return [rows[:, 0], rows[:, -1], rows[:, rows.shape[1] // 2]]


def compare_steps(actual: StoredGrids, expected: StoredGrids) -> Sides:
    """Return both time steps if they are known and differ."""
    if not (actual.step and expected.step) or actual.is_dated != expected.is_dated:
        return {}
    if is_same_step(actual.step, expected.step):
        return {}
    if actual.is_dated:
        sides = f"{actual.step / 3600:g} hours", f"{expected.step / 3600:g} hours"
    else:
        sides = f"{actual.step:g}", f"{expected.step:g}"
    return {"the time step": sides}


def is_same_step(actual: float, expected: float) -> bool:
    return abs(actual - expected) <= STEP_TOLERANCE * expected


def list_described_axes(grid: FieldGrid) -> set[int]:
    """Return the axes along which a grid has a coordinate."""
    return {number for each in grid.coordinates.values() for number in each.axes}


def is_unnamed(grid: FieldGrid) -> bool:
    """Return whether no axis has a name, other than one such as "dim_0"."""
    return all(map(_NUMBERED.fullmatch, grid.names))


def compare_axis_order(actual: FieldGrid, expected: FieldGrid) -> Sides:
    """Return both sides if two fields swap axes that differ only in their names."""
    for first, second in combinations(sorted(match_axes(actual, expected).items()), 2):
        kinds = {(actual.axes[axis].size, actual.axes[axis].meaning) for axis, _ in (first, second)}
        if first[1] > second[1] and len(kinds) == 1:
            return {DIMENSIONS: (", ".join(actual.names), ", ".join(expected.names))}
    return {}


class JoinedGrid(msgspec.Struct):
    """The grids of one array in all its files or groups, which are aligned with the first.

    Attributes:
        first: The grid of the first array, with its sample axis.
        origin: The place of the first array, for messages.
        alignments: By `block_key`, of the arrays that need one.
        others: By name and `block_key`, the scalars and vectors that differ from those in `first`.
            These include the times.
        varying: The coordinates that the aligned arrays do not have in common.
        findings: By axis, the first place at which it is aligned; under "", the first difference.
        fixed: The meanings of the axes whose positions stay.
        unaligned: By the name of a coordinate, the first place that keeps it in another order
            than `first` or has other levels or stations, and the differences there.
    """

    first: FieldGrid
    sample_axis: int | None
    origin: str
    by_position: bool = False
    fixed: tuple[str, ...] = ()
    alignments: dict[str, GridAlignment] = {}
    others: dict[str, dict[str, GridCoordinate | None]] = {}
    varying: set[str] = set()
    findings: dict[str, tuple[str, GridComparison]] = {}
    unaligned: dict[str, tuple[str, GridComparison]] = {}

    def add(self, grid: FieldGrid, file: int, group: str, where: str) -> GridComparison:
        """Compare a further array with the first."""
        key = block_key(file, group)
        first = self.first
        result = compare_grids(
            grid, first, aligns=not self.by_position, ignored=[self.sample_axis], fixed=self.fixed
        )
        grid = grid.arranged(result.alignment.order)
        for name, expected in first.coordinates.items():
            coordinate = grid.coordinates.get(name)
            if name in first.names and len(grid.axes) == len(first.axes):
                coordinate = grid.along(first.names.index(name))
            if name in result.equal or coordinate == expected:
                continue
            self.varying.add(name)
            if len(expected.axes) < 2:
                self.others.setdefault(name, {})[key] = coordinate
        if result.alignment:
            self.alignments[key] = result.alignment
        is_ragged = grid.without(self.sample_axis).shape != first.without(self.sample_axis).shape
        for name, sides in result.reordered.items():
            self.findings.setdefault(name, (where, GridComparison(reordered={name: sides})))
        if result.different and not (is_ragged or self.by_position):
            difference = replace(result, alignment=GridAlignment(), reordered={}, equal=set())
            self.findings.setdefault("", (where, difference))
            for name in first.coordinates:
                if repr(name) in result.different.keys() - result.regions - result.harmless:
                    self.unaligned.setdefault(name, (where, difference))
        return result

    def merge(self, later: JoinedGrid) -> None:
        """Add the arrays that another rank has compared."""
        self.alignments |= later.alignments
        self.varying |= later.varying
        self.unaligned = later.unaligned | self.unaligned
        self.findings |= {k: v for k, v in later.findings.items() if k not in self.findings}
        for name, coordinates in later.others.items():
            self.others.setdefault(name, {}).update(coordinates)

    def coordinate(self, name: str, key: str) -> GridCoordinate | None:
        """Return a scalar or vector of one of the arrays."""
        return self.others.get(name, {}).get(key, self.first.coordinates.get(name))

    @property
    def common(self) -> FieldGrid:
        """The grid that all samples share."""
        names = [name for name in self.first.coordinates if name not in self.varying]
        return self.first.keeping(names).without(self.sample_axis)

    @property
    def warnings(self) -> list[str]:
        findings = self.findings.values()
        return [text for where, result in findings for text in result.warnings(where, self.origin)]
