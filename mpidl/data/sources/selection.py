"""Selects and reorders the samples and columns of a source."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.comm.context import Context, together
from mpidl.data.schema.field import Arrays, FieldMetadata
from mpidl.data.schema.missing import find_missing
from mpidl.data.schema.ragged import join_samples
from mpidl.data.schema.ranges import Indices
from mpidl.data.sources.source import Source, gather_ranks, rank_range
from mpidl.errors import DataError

READ_BYTES = 32 << 20  # bytes per read while reordering
HELD_BYTES = 2 << 30  # largest source that is reordered in memory


def subset(source: Source, numbers: Indices) -> Source:
    """Return a source of only the samples with the ascending indices `numbers`."""

    def read(start: int, stop: int) -> Arrays:
        return _gather(source, numbers[start:stop])

    def column(name: str, start: int, stop: int) -> Any:
        alone = replace(source, read=lambda low, high: {name: source.read_field(name, low, high)})
        return _gather(alone, numbers[start:stop])[name]

    values = source.values
    return replace(
        source,
        samples=len(numbers),
        read=read,
        numbers=numbers if source.numbers is None else source.numbers[numbers],
        column=column,
        values=None if values is None else lambda name: values(name)[numbers],
        spans=None if source.spans is None else source.spans[numbers],
        cut=None if source.cut is None else source.cut.of(numbers),
        sizes={name: sizes[numbers] for name, sizes in source.sizes.items()},
    )


def keeping_first(source: Source) -> Source:
    """Return a source that reads its first sample once, although each planning step asks for it."""
    first = cache(partial(source.read, 0, 1))
    return replace(
        source,
        read=lambda start, stop: (
            dict(first()) if (start, stop) == (0, 1) else source.read(start, stop)
        ),
    )


def without_fields(source: Source, dropped: Collection[str]) -> Source:
    """Return the source without the `dropped` fields."""

    def read(start: int, stop: int) -> Arrays:
        arrays = source.read(start, stop)
        return {name: array for name, array in arrays.items() if name not in dropped}

    return replace(source, read=read) if dropped else source


def narrowed(source: Source) -> Source:
    """Return the source with float32 for the unpacked fields that lose nothing in it."""
    names = [name for name, known in source.metadata.items() if known.get("fits_float32")]
    if not names:
        return source

    def narrow(name: str, array: NDArray[Any], start: int) -> NDArray[Any]:
        return array.astype(np.float32) if name in names and array.dtype == np.float64 else array

    return source.with_arrays(narrow)


def labeled_only(source: Source, where: str, context: Context | None) -> Source:
    """Return the samples that have a label, with a note on the others. Collective.

    A label is missing if all its values are NaN, fill values or negative classes.

    Raises:
        DataError: No sample has a label.
    """
    numbers = np.flatnonzero(_test_samples(source, _has_label, "reading the labels", context))
    if not len(numbers):
        remedy = "name the label with --label, or omit --skip-unlabeled"
        raise DataError("no sample has a label", file=where, remedy=remedy, agreed=True)
    if len(numbers) == source.samples:
        return source
    note = (
        f"skipped {source.samples - len(numbers):,} of {source.samples:,} samples without a label"
    )
    kept = replace(subset(source, numbers), notes=(*source.notes, note))
    # Windows can be stored as their time steps only if unlabeled steps are valid data.
    is_masked = source.missing and all("float" in f.dtype for f in source.labels.values())
    return kept if is_masked else replace(kept, cut=None)


def find_filled(source: Source, context: Context | None) -> NDArray[np.bool_]:
    """Return a mask of the samples in which each feature and label has some value. Collective."""
    return _test_samples(source, _has_values, "looking for empty samples", context)


def _test_samples(
    source: Source,
    test: Callable[[Source, int, int], NDArray[np.bool_]],
    activity: str,
    context: Context | None,
) -> NDArray[np.bool_]:
    local, masks = rank_range(source.samples, context), [np.empty(0, np.bool_)]
    with together(context, activity):
        step = 1 + READ_BYTES // (1 + sum(field.sample_bytes for field in source.fields.values()))
        for low in local[::step]:
            masks.append(test(source, low, min(low + step, local.stop)))
    return np.concatenate(gather_ranks(context, np.concatenate(masks), np.ndarray))


def _has_values(source: Source, start: int, stop: int) -> NDArray[np.bool_]:
    mask = np.ones(stop - start, np.bool_)
    for name, values in source.read(start, stop).items():
        field = source.fields[name]
        if field.role != "other" and not field.ragged:
            mask &= ~find_missing(values.reshape(stop - start, -1), field.fill).all(axis=1)
    return mask


def _has_label(source: Source, start: int, stop: int) -> NDArray[np.bool_]:
    """Return a mask of the samples [start, stop) that have a value in some label."""
    mask = np.zeros(stop - start, np.bool_)
    for name, field in source.labels.items():
        values = source.read_field(name, start, stop).reshape(stop - start, -1)
        is_absent = find_missing(values, field.fill) | _is_no_class(values)
        needs_all = bool(field.columns) and values.dtype.kind != "f"  # classes cannot have gaps
        mask |= ~(is_absent.any(axis=1) if needs_all else is_absent.all(axis=1))
    return mask


def _is_no_class(values: NDArray[Any]) -> NDArray[np.bool_]:
    return np.asarray((values < 0) & (values.dtype.kind != "f"))


def reordered(source: Source, rows: Indices, *, caches: bool = True) -> Source:
    """Return a source whose sample i is sample rows[i]. A small source is cached in memory."""
    first = source.read(0, min(1, source.samples))
    size = sum(array.nbytes for array in first.values())
    if caches and size * source.samples <= HELD_BYTES:
        cached = cache(partial(_load_reordered, source, rows, max(1, size)))
        return replace(
            source,
            read=lambda start, stop: {name: array[start:stop] for name, array in cached().items()},
            column=None,
        )

    def read(start: int, stop: int) -> Arrays:
        wanted = rows[start:stop]
        order = np.argsort(wanted)
        back = np.argsort(order)
        return {name: array[back] for name, array in _gather(source, wanted[order]).items()}

    return replace(source, read=read, column=None)


def _load_reordered(source: Source, rows: Indices, sample_bytes: int) -> Arrays:
    """Read all samples into memory, permuted by `rows`."""
    total, step = source.samples, max(1, READ_BYTES // sample_bytes)
    places = np.empty(total, np.int64)
    places[rows] = np.arange(total)
    arrays: Arrays = {}
    for low in range(0, total, step):
        for name, array in source.read(low, min(low + step, total)).items():
            if name not in arrays:
                arrays[name] = np.empty((total, *array.shape[1:]), array.dtype)
            arrays[name][places[low : low + len(array)]] = array
    return arrays


def _gather(source: Source, wanted: Indices) -> Arrays:
    """Read the samples with the ascending indices `wanted`."""
    if not len(wanted):
        return source.read(0, 0)
    # Read at most len(wanted) samples at a time, to bound the memory if they are far apart
    edges = np.arange(wanted[0], wanted[-1] + 1, len(wanted))
    cuts = np.searchsorted(wanted, edges[1:])
    if source.separate or source.is_scattered:
        cuts = np.flatnonzero(np.diff(wanted) > 1) + 1
    pieces: list[Arrays] = []
    for inside in np.split(wanted, cuts):
        if len(inside):
            low = int(inside[0])
            arrays = source.read(low, int(inside[-1]) + 1)
            pieces.append({name: array[inside - low] for name, array in arrays.items()})
    return {name: join_samples([piece[name] for piece in pieces]) for name in pieces[0]}


def order_columns(source: Source, wanted: Mapping[str, tuple[str, ...]]) -> Source:
    """Reorder the columns of table fields to match `wanted`, where all wanted columns exist."""
    fields = source.fields
    orders = {
        name: _order(fields[name].columns, columns)
        for name, columns in wanted.items()
        if name in fields and fields[name].columns
    }
    changed = {name: order for name, order in orders.items() if order}
    if not changed:
        return source
    known: dict[str, FieldMetadata] = {name: {"columns": wanted[name]} for name in changed}
    return source.with_metadata(known).with_arrays(
        lambda name, array, start: array[..., changed[name]] if name in changed else array
    )


def _order(names: Sequence[str], wanted: Sequence[str]) -> list[int]:
    """Return the positions of the wanted columns; [] if a name is missing or duplicated."""
    places = {name: column for column, name in enumerate(names)}
    clear = len(places) == len(names) and len(set(wanted)) == len(wanted)
    return [places[name] for name in wanted] if clear and places.keys() >= set(wanted) else []
