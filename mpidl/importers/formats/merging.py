"""Merges files that hold different variables of the same samples, as in the CMIP layout."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import reduce
from itertools import combinations
from pathlib import Path
from typing import Any

import numpy as np
from msgspec import structs
from numpy.typing import NDArray

from mpidl.base.messages import list_names
from mpidl.data.schema.field import Arrays, FieldMetadata
from mpidl.data.schema.grid_comparison import BY_POSITION
from mpidl.data.schema.plan import OPEN, ReadingPlan
from mpidl.data.schema.ranges import split_ranges
from mpidl.data.schema.sequences import IntSequence
from mpidl.data.sources.axes import sample_axis
from mpidl.data.sources.layout.places import SourcePlaces
from mpidl.data.sources.questions import or_opener
from mpidl.data.sources.selection import without_fields
from mpidl.data.sources.source import (
    Roles,
    Source,
    drop_known_names,
    name_files,
    read_column,
    read_values,
)
from mpidl.errors import DataError
from mpidl.importers.common.pairing import pair_rows

COMPARED_BYTES = 32 << 20  # of a shared variable at a time


def group_files(
    paths: Sequence[Path], open_file: Callable[[Path], Source]
) -> dict[frozenset[str], list[Path]]:
    """Group files by their variables. Return {} unless each group has variables of its own.

    Groups may share variables, such as ids, or an input that an output file repeats.
    """
    groups: dict[frozenset[str], list[Path]] = {}
    for path in paths:
        try:
            fields = open_file(path).fields
        except DataError:
            return {}
        groups.setdefault(frozenset(fields), []).append(path)
    pairs = list(combinations(groups, 2))
    are_apart = all(a - b and b - a for a, b in pairs)
    return groups if pairs and are_apart else {}


def merge_sources(
    parts: Sequence[tuple[Sequence[Path], Source]], *, by_position: bool, is_joined: bool = False
) -> Source:
    """Return one source with the fields of all `parts`, which are pairs of files and their source.

    A part without a sample axis, such as a terrain map, is repeated for each sample.

    Args:
        is_joined: Whether `pair_rows` has put the samples into one order.

    Raises:
        DataError: The parts differ in their samples or times.
    """
    timed = [(name_files(paths), source) for paths, source in parts if not _is_static(source)]
    static = [(name_files(paths), source) for paths, source in parts if _is_static(source)]
    for number, part in enumerate(timed[1:] if not (by_position or is_joined) else (), 1):
        timed[number] = part[0], pair_rows(timed[0], part)[1]
    samples = (timed or static)[0][1].samples
    named = [*timed, *((where, _repeated(source, samples)) for where, source in static)]
    for first, second in combinations(named, 2):
        _check_aligned(first, second, by_position=by_position)
    sources = [source for _, source in named]
    owners = {name: source for source in sources for name in source.fields}

    def read(start: int, stop: int) -> Arrays:
        return {name: array for part in sources for name, array in part.read(start, stop).items()}

    plans = (source.plan or OPEN for source in reversed(sources))
    notes = [*drop_known_names((note for _, part in timed for note in part.notes), sources)]
    if static:
        where = name_files([where for where, _ in static])
        verbs = ("has", "is") if len(static) == 1 else ("have", "are")
        notes.append(f"{where} {verbs[0]} no sample axis, and {verbs[1]} repeated for each sample")
    return Source(
        samples,
        read,
        {name: metadata for source in sources for name, metadata in source.metadata.items()},
        notes=(*notes, f"the files hold different variables of the same {samples:,} samples"),
        column=lambda name, start, stop: owners[name].read_field(name, start, stop),
        plan=reduce(ReadingPlan.with_words, plans),
        values=lambda name: read_values(owners.get(name, sources[0]), name),
        places=_with_field_blocks(max(sources[: len(timed) or 1], key=_count_bytes), sources),
        requires_one_grid=all(source.requires_one_grid for source in sources),
    )


def pair_sources(
    inputs: tuple[Sequence[Path], Source],
    labels: tuple[Sequence[Path], Source],
    roles: Roles,
) -> Source:
    """Return the features of one source with the labels of another; NAME_label if names clash.

    Raises:
        DataError: The files do not pair up.
    """
    by_position = roles.by_position
    if not (_is_static(inputs[1]) or _is_static(labels[1])):
        sides = ((name_files(paths), source) for paths, source in (inputs, labels))
        ours, theirs = pair_rows(
            *sides, by_position=by_position, skips_unmatched=roles.skips_unmatched, key=roles.key
        )
        inputs, labels = (inputs[0], ours), (labels[0], theirs)
    features = without_fields(inputs[1], inputs[1].labels)
    kept = (name for name, field in labels[1].fields.items() if field.role == "label")
    names = {name: f"{name}_label" if name in features.fields else name for name in kept}
    known = {name: entry for name, entry in features.metadata.items() if name in features.fields}
    features = replace(features, metadata=known)
    renamed = _renamed(labels[1], names)
    parts = [(inputs[0], features), (labels[0], renamed)]
    merged = merge_sources(parts, by_position=by_position, is_joined=True)
    sizes = {**features.sizes, **{names[n]: s for n, s in labels[1].sizes.items() if n in names}}
    notes = (*features.notes, *(n for n in labels[1].notes if n not in features.notes))
    return replace(
        features,
        read=merged.read,
        column=merged.column,
        metadata=merged.metadata,
        plan=merged.plan,
        notes=drop_known_names(notes, [features, labels[1]]),
        places=_with_field_blocks(features, [renamed]),
        sizes=sizes,
        requires_one_grid=merged.requires_one_grid,
    )


def _with_field_blocks(main: Source, parts: Sequence[Source]) -> SourcePlaces | None:
    """Return the places of `main`, with the files of the fields that only other parts have."""
    if main.places is None:
        return None
    blocks = dict(main.places.field_blocks)
    for part in parts:
        if part.places and part.places.blocks.starts[-1] == main.samples:
            blocks |= dict.fromkeys(part.fields.keys() - main.fields.keys(), part.places.blocks)
    return replace(main.places, field_blocks=blocks)


def _renamed(source: Source, names: Mapping[str, str]) -> Source:
    """Return only some labels of a source, under new names."""
    old = {new: name for name, new in names.items()}
    plan = source.plan or OPEN
    return replace(
        source,
        read=lambda start, stop: {new: source.read_field(n, start, stop) for new, n in old.items()},
        column=lambda new, start, stop: source.read_field(old[new], start, stop),
        metadata={new: {**source.metadata.get(n, {}), "role": "label"} for new, n in old.items()},
        plan=structs.replace(plan, arrays={new: plan.array(n) for new, n in old.items()}),
        sizes={new: source.sizes[n] for new, n in old.items() if n in source.sizes},
    )


def _count_bytes(source: Source) -> int:
    return sum(field.sample_bytes for field in source.fields.values())


def _is_static(source: Source) -> bool:
    axes = [plan.axes for plan in (source.plan or OPEN).arrays.values() if plan.axes]
    return source.samples == 1 and bool(axes) and all(sample_axis(each) is None for each in axes)


def _repeated(source: Source, samples: int) -> Source:
    """Return a source that repeats the only sample of `source`."""
    sample = source.read(0, 1)

    def read(start: int, stop: int) -> Arrays:
        return {name: np.repeat(array, stop - start, axis=0) for name, array in sample.items()}

    plans = (source.plan or OPEN).arrays
    arrays = {name: structs.replace(p, axes=("sample", *p.axes)) for name, p in plans.items()}
    shared: dict[str, FieldMetadata] = {
        name: {"blocks": structs.replace(known["blocks"], rows=IntSequence.of([samples]))}
        for name, known in source.metadata.items()
        if "blocks" in known
    }
    plan = ReadingPlan(arrays=arrays)
    return source.with_metadata(shared, samples=samples, read=read, column=None, plan=plan)


def _check_aligned(
    first: tuple[str, Source], second: tuple[str, Source], *, by_position: bool
) -> None:
    """Check that two parts have the same samples, with the same times and ids."""
    (origin, ours), (where, theirs) = first, second
    remedy = "give each variable for the same samples, in the same order"
    if ours.samples != theirs.samples:
        what = f"has {theirs.samples:,} samples, but {origin} has {ours.samples:,}"
        raise DataError(what, file=where, remedy=or_opener(remedy, "combine the files"))
    shared = sorted(ours.fields.keys() & theirs.fields.keys())
    arrays = [name for name in shared if ours.fields[name].shape or theirs.fields[name].shape]
    for name in arrays:
        if not _have_equal_arrays(ours, theirs, name):
            different = sorted(ours.fields.keys() ^ theirs.fields.keys())
            what = (
                f"cannot be joined to {origin}: only one of them has {list_names(different)}, "
                f"and their values of {name!r} differ"
            )
            remedy = or_opener("give the files of the labels to --label-files", "rename variables")
            raise DataError(what, file=where, column=name, remedy=remedy)
    if by_position:
        return
    remedy += f"; if the difference is intended, add {BY_POSITION}"
    series = (ours.plan or OPEN).series
    pairs = {
        name: (read_column(ours, name), read_column(theirs, name))
        for name in (series.order if series else ())
    }
    for name in (name for name in shared if name not in arrays):
        pairs[name] = (
            ours.read_field(name, 0, ours.samples),
            theirs.read_field(name, 0, ours.samples),
        )
    for name, (expected, actual) in pairs.items():
        if _differ(expected, actual):
            what = f"the values of {name!r} differ from those in {origin}"
            raise DataError(what, file=where, column=name, remedy=remedy)


def _have_equal_arrays(ours: Source, theirs: Source, name: str) -> bool:
    field = ours.fields[name]
    if field.shape != theirs.fields[name].shape or name in {*ours.sizes, *theirs.sizes}:
        return False
    ranges = split_ranges([(0, ours.samples)], 1 + COMPARED_BYTES // max(1, field.sample_bytes))
    return not any(
        _differ(ours.read_field(name, *rows), theirs.read_field(name, *rows)) for rows in ranges
    )


def _differ(first: NDArray[Any] | None, second: NDArray[Any] | None) -> bool:
    """Return whether two arrays of one shape differ by more than the rounding of their dtypes."""
    if first is None or second is None or first.shape != second.shape:
        return False
    if np.float32 in (first.dtype, second.dtype):
        first, second = first.astype(np.float32), second.astype(np.float32)
    return not np.array_equal(first, second, equal_nan=first.dtype.kind == second.dtype.kind == "f")
