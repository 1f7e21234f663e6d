"""Aligns the fields of a source with each other, or with a dataset or a trained model."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from typing import Any

import numpy as np
from msgspec import structs
from numpy.typing import NDArray

from mpidl.data.schema.axes import PAST
from mpidl.data.schema.description import FieldSlice
from mpidl.data.schema.field import list_step_shapes
from mpidl.data.schema.fixed_axes import list_blocked_axes, list_fixed_axes
from mpidl.data.schema.grid import NO_GRIDS, FieldGrid, GridAlignment, StoredGrids
from mpidl.data.schema.grid_comparison import (
    BY_POSITION,
    INDEXED_AXES,
    TRAINING_DATA,
    GridComparison,
    JoinedGrid,
    compare_axis_order,
    compare_grids,
    compare_steps,
    describe_sides,
    match_axes,
)
from mpidl.data.schema.plan import OPEN, AxisPick, ReadingPlan
from mpidl.data.sources.layout.skipped_steps import regular_interval
from mpidl.data.sources.source import Source, name_files
from mpidl.errors import DataError
from mpidl.importers.common.pairing import compare_rows
from mpidl.importers.common.picking import apply_picks


def report_joined(source: Source) -> Source:
    """Return the source with the warnings on the files that its importer has concatenated."""
    return source.with_notes(text for each in _list_joined(source) for text in each.warnings)


def find_moved_fixed_axes(source: Source, declared: Sequence[str] | None) -> tuple[str, ...]:
    """Return the axes that must keep their order, if joining the files has reordered some.

    Args:
        declared: A model's value of `data.aligned_axes`.
    """
    moved = set()
    for joined in _list_joined(source):
        for alignment in joined.alignments.values():
            moved |= {joined.first.axes[axis].meaning for axis, _ in alignment.picks}
    if moved.isdisjoint(INDEXED_AXES):
        return ()
    return _list_fixed(source, declared)


def find_moved_blocked_axes(source: Source) -> tuple[str, ...]:
    """Return the axes that joining the files has reordered, although a field cannot follow."""
    blocked = set()
    for joined in _list_joined(source):
        for alignment in set(joined.alignments.values()):
            blocked.update(_list_blocked(source, joined.first, alignment))
    return tuple(sorted(blocked))


def _list_joined(source: Source) -> list[JoinedGrid]:
    return [known["joined"] for known in source.metadata.values() if "joined" in known]


def _list_fixed(
    source: Source, declared: Sequence[str] | None, classes: int | None = None
) -> tuple[str, ...]:
    grids = {name: source.grid(name) for name in source.fields}
    return list_fixed_axes(source.fields, grids, declared, classes)


def _list_blocked(source: Source, grid: FieldGrid, alignment: GridAlignment) -> list[str]:
    shapes = list_step_shapes(source.fields)
    grids = {name: source.grid(name) for name in shapes}
    for name, known in source.metadata.items():
        if "joined" in known and known["joined"].alignments:  # with the coordinates that vary
            grids[name] = known["joined"].first.without(known["joined"].sample_axis)
    return list_blocked_axes(grid, alignment, shapes, grids)


def align_and_pick(
    source: Source, plan: ReadingPlan, where: str, *, by_position: bool, is_new: bool
) -> Source:
    """Align the fields of separate files, apply --sel and --isel, and report what still differs.

    Args:
        is_new: False for the files of an earlier dataset or a model, which `align_source` orders.
    """
    if by_position or not is_new:
        return apply_picks(source, plan, where, by_position=by_position)
    source = apply_picks(_align_fields(source, plan.picks), plan, where, by_position=False)
    return _report_fields(source, plan.picks)


def _align_fields(source: Source, picks: Sequence[AxisPick]) -> Source:
    """Give the fields of separate files the first feature's order along their common axes."""
    for name, other in _list_pairs(source):
        result = _compare_fields(source, name, other, picks, aligns=True)
        result.different = {}  # a selection may still remove them
        warnings = result.warnings(_locate(source, name), _locate(source, other))
        source = _with_alignment(source, name, result.alignment).with_notes(warnings)
    return source


def _report_fields(
    source: Source, picks: Sequence[AxisPick], *, compares_grids: bool = True
) -> Source:
    """Return the source with a warning for each way in which the fields of separate files differ.

    Raises:
        DataError: They differ, and the importer `requires_one_grid`.
    """
    reported: set[tuple[str, tuple[str, str]]] = set()
    for name, other in _list_pairs(source):
        result = GridComparison()
        if compares_grids:
            result = _compare_fields(source, name, other, picks, aligns=False)
            result.different |= compare_axis_order(source.grid(name), source.grid(other))
        here = _locate(source, name)
        there = _locate(source, other)
        common = _list_numeric_axes(source.grid(name)) & _list_numeric_axes(source.grid(other))
        axes = sorted(axis for axis in common if repr(axis) in result.different)
        if axes and source.requires_one_grid:
            raise DataError(
                f"the grids differ in {describe_sides(result.different, here, there)}",
                file=here,
                column=axes[0],
                remedy=f"give all variables on one grid; if this is intended, add {BY_POSITION}",
            )
        result.different |= compare_rows(source.metadata[name], source.metadata[other])
        if not reported.issuperset(result.different.items()):
            for axis, (actual, expected) in result.different.items():
                reported |= {(axis, (actual, expected)), (axis, (expected, actual))}
            source = source.with_notes(result.warnings(here, there))
    return source


def require_one_order(source: Source, picks: Sequence[AxisPick]) -> None:
    """Raise DataError if the files of a new dataset keep an axis in different orders."""
    findings = []
    for joined in _list_joined(source):
        findings += [(*each, joined.origin) for each in joined.unaligned.values()]
    for name, other in _list_pairs(source):
        result = _compare_fields(source, name, other, picks, aligns=False)
        result.different |= compare_axis_order(source.grid(name), source.grid(other))
        findings.append((_locate(source, name), result, _locate(source, other)))
    for here, result, there in findings:
        if sides := result.misordered:
            raise DataError(
                f"cannot align the order of {describe_sides(sides, here, there)}",
                file=here,
                option=BY_POSITION,
                remedy=f"give all files one order, or add {BY_POSITION} if it does not matter. An "
                "axis is aligned only if all fields have its coordinate, and if no integer field "
                "or class may refer to its positions",
            )


def _list_numeric_axes(grid: FieldGrid) -> set[str]:
    names = grid.coordinates.keys() & grid.names
    return {name for name in names if grid.array(name).dtype.kind != "S"}


def _list_pairs(source: Source) -> Iterator[tuple[str, str]]:
    """Yield each field with each earlier one from other files; features come first."""
    if not any("joined" in known for known in source.metadata.values()):
        return
    names = [
        name
        for role in ("feature", "label")
        for name, field in source.fields.items()
        if field.role == role and "joined" in source.metadata.get(name, {})
    ]
    # A static field, such as a land mask, follows the others.
    names.sort(key=lambda name: source.metadata[name]["joined"].sample_axis is None)
    files = {name: _locate(source, name) for name in names}
    for number, name in enumerate(names):
        yield from ((name, other) for other in names[:number] if files[other] != files[name])


def _locate(source: Source, name: str) -> str:
    blocks = source.metadata[name]["blocks"]
    return name_files([blocks.paths[number] for number in np.unique(blocks.files.values)])


def _compare_fields(
    source: Source,
    name: str,
    other: str,
    picks: Sequence[AxisPick],
    *,
    aligns: bool,
    declared: Sequence[str] | None = None,
) -> GridComparison:
    """Compare the axes of equal length, unless the user has selected along them in one field."""
    actual = source.grid(name)
    expected = source.grid(other)
    selected = {pick.dimension for pick in picks if pick.field in (name, other)}
    ignored = []
    for axis, partner in match_axes(actual, expected).items():
        ours = actual.axes[axis]
        theirs = expected.axes[partner]
        if ours.size != theirs.size or selected & {ours.name, theirs.name, ours.meaning}:
            ignored.append(partner)
    # Variables have their own heights.
    expected = expected.keeping(n for n, each in expected.coordinates.items() if each.axes)
    aligns = aligns and name not in source.sizes
    compare = partial(compare_grids, aligns=aligns, transposes=False, ignored=ignored)
    result = compare(actual, expected)
    if result.alignment and (fixed := _list_fixed(source, declared)):
        return compare(actual, expected, fixed=fixed)
    return result


def align_source(
    source: Source,
    expected: Mapping[str, FieldGrid],
    where: str,
    there: str,
    *,
    aligns: bool,
    picks: Sequence[AxisPick] = (),
    classes: int | None = None,
    model: StoredGrids | None = None,
) -> Source:
    """Return the source in the order of a dataset's or a model's grids, with warnings.

    Args:
        expected: By the name of the source's field.
        there: The owner of these grids, for messages.
        aligns: If false, the source keeps its order.
        picks: The user's new selections, whose order stays.
        classes: See `guess_fixed_axes`.
        model: The grids of the model, if `expected` are those.

    Raises:
        DataError: The source has other levels or stations, or an order that cannot be aligned.
    """
    names = [name for name in source.fields if name in expected]
    declared = model.aligned_axes if model else None
    kept = list(_list_fixed(source, declared, classes)) if expected else []

    def compare(name: str) -> GridComparison:
        origin = (source.fields[name].reference or {}).get(PAST, name)
        fixed = [pick.dimension for pick in picks if pick.field in ("", origin)]
        is_free = aligns and name not in source.sizes
        return compare_grids(source.grid(name), expected[name], aligns=is_free, fixed=fixed + kept)

    for name in names:
        alignment = compare(name).alignment
        kept += _list_blocked(source, source.grid(name).arranged(alignment.order), alignment)
    findings = GridComparison()
    for name in names:
        result = compare(name)
        source = _with_alignment(source, name, result.alignment)
        findings.include(result)
    picked = {pick.dimension for pick in picks}
    for axis in (axis for name in names for axis in source.grid(name).axes):
        if picked & {axis.name, axis.meaning}:  # the command itself has chosen these positions
            findings.permuted.discard(repr(axis.name))
            findings.harmless.add(repr(axis.name))
    if not (model and model.by_position):
        findings.check(where, there, has_one_region=bool(model and model.has_one_region))
        for name in names:
            _check_joined(source.metadata.get(name, {}).get("joined"), expected[name])
    source = source.with_notes(findings.warnings(where, there))
    if expected and aligns:  # the training decides whether the grids of fields may differ
        return _report_fields(source, (), compares_grids=False)
    return _report_fields(replace(source, requires_one_grid=False), (source.plan or OPEN).picks)


def _check_joined(joined: JoinedGrid | None, expected: FieldGrid) -> None:
    """Reject files that differ in a coordinate which all training samples shared."""
    if joined is None:
        return
    for name, (place, difference) in joined.unaligned.items():
        if name in expected.coordinates:
            difference.check(place, joined.origin)


def check_step(
    source: Source, expected: StoredGrids | None, plan: ReadingPlan | None, where: str, there: str
) -> None:
    """Raise DataError if windows have another time step than those of a dataset or a model."""
    windows = source.places and source.places.windows
    if not (source.places and windows) or windows.times is None:
        return
    if (windows.frames == 1 and not windows.ahead) or _counts_rows(plan):
        return
    actual = StoredGrids(step=windows.interval, is_dated=bool(source.places.calendar))
    if not (expected and expected.step):  # a table has its step only in the plan
        actual = structs.replace(actual, step=_planned_step(source.plan))
        expected = structs.replace(actual, step=_planned_step(plan))
    is_regular = bool(regular_interval(windows.times, windows.stops))
    if is_regular or not _is_near(actual.step, expected.step):
        GridComparison(different=compare_steps(actual, expected)).check(where, there)


def check_planned_step(actual: ReadingPlan | None, plan: ReadingPlan | None, where: str) -> None:
    """Raise DataError if a dataset of a table has another time step than a model."""
    steps = _planned_step(actual), _planned_step(plan)
    if actual and actual.columns and not (_counts_rows(plan) or _is_near(*steps)):
        sides = compare_steps(*(StoredGrids(step=step) for step in steps))
        GridComparison(different=sides).check(where, TRAINING_DATA)


def _counts_rows(plan: ReadingPlan | None) -> bool:
    """Return whether each row is a step, whatever its time (`--rows-as-steps`)."""
    return bool(plan and plan.series and plan.series.gaps == "ignore")


def _planned_step(plan: ReadingPlan | None) -> float:
    return (plan.series.step or 0.0) if plan and plan.series else 0.0


def _is_near(step: float, other: float) -> bool:
    """Allow for irregular times, whose median step varies by chance."""
    return max(step, other) < 2 * min(step, other)


def align_with_model(
    source: Source,
    grids: StoredGrids | None,
    plan: ReadingPlan | None,
    where: str,
    *,
    aligns: bool = True,
    classes: int | None = None,
) -> Source:
    """Return the samples of new files in the order of a model's training data, with warnings.

    Raises:
        DataError: The files cannot be aligned, or have another time step.
    """
    trained = grids or NO_GRIDS
    source = align_source(
        source, trained.fields, where, TRAINING_DATA, aligns=aligns, classes=classes, model=trained
    )
    check_step(source, grids, plan, where, TRAINING_DATA)
    return source


def align_others(whole: Source, aligned: Source, declared: Sequence[str] | None) -> Source:
    """Return `whole` with the fields that `aligned` lacks in the order of those that it has."""
    for name, other in product(whole.fields.keys() - aligned.fields.keys(), aligned.fields):
        if aligned.grid(other).restoration:
            result = _compare_fields(whole, name, other, (), aligns=True, declared=declared)
            whole = _with_alignment(whole, name, result.alignment)
    return whole


def _with_alignment(source: Source, name: str, alignment: GridAlignment) -> Source:
    if not alignment:
        return source
    known = source.metadata[name].copy()
    known["grid"] = source.grid(name).aligned(alignment)
    if axis_names := source.fields[name].axis_names:
        known["axis_names"] = alignment.permute(axis_names)
    if stored := known.get("slice"):
        known["slice"] = _align_slice(stored, alignment)

    def align(field: str, array: NDArray[Any], start: int) -> NDArray[Any]:
        return alignment.apply(array) if field == name else array

    return replace(source.with_arrays(align), metadata={**source.metadata, name: known})


def _align_slice(stored: FieldSlice, alignment: GridAlignment) -> FieldSlice:
    if alignment.transposes:
        rank = len(alignment.order)
        order = stored.order or tuple(range(rank + (stored.coding == "column")))
        stored = structs.replace(stored, order=(*alignment.permute(order[:rank]), *order[rank:]))
    for axis, positions in alignment.picks:
        stored = stored.picked(axis, positions.values)
    return stored
