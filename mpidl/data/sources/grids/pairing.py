"""Pairs the samples of files that hold different variables: by time, or else by file name."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from itertools import takewhile
from typing import NamedTuple

import numpy as np

from mpidl.data.schema.description import SampleBlocks
from mpidl.data.schema.field import FieldMetadata
from mpidl.data.schema.grid_comparison import (
    GridComparison,
    Sides,
    are_same_values,
    find_order,
    is_reordered,
)
from mpidl.data.schema.ranges import Indices
from mpidl.data.sources.layout.dates import Times, read_row_coordinate, write_time
from mpidl.data.sources.layout.file_order import natural_key
from mpidl.data.sources.layout.row_ids import compare_id_columns
from mpidl.data.sources.selection import reordered
from mpidl.data.sources.source import Source, name_files, read_values
from mpidl.log import WarningText


class _Rows(NamedTuple):
    """The coordinate that identifies the samples of a field."""

    name: str
    times: Times
    is_time: bool

    @property
    def is_counter(self) -> bool:
        """Whether the values only number the rows, from 0 or 1."""
        values = self.times.values
        return any(np.array_equal(values, np.arange(len(values)) + start) for start in (0, 1))


def _read_rows(known: FieldMetadata) -> _Rows | None:
    if "joined" not in known or known["blocks"].steps:
        return None
    grid = known["joined"].first
    axis = known["joined"].sample_axis
    if axis is not None:
        names = [grid.names[axis]]
    elif known["blocks"].rows.extent == (1, 1):  # each file is a sample, and may have a date
        single = (name for name, each in grid.coordinates.items() if each.values.length == 1)
        names = [name for name in single if grid.coordinates[name].meaning == "time"]
    else:
        return None
    times = read_row_coordinate(known, names[0]) if len(names) == 1 else None
    if times is None:
        return None
    return _Rows(names[0], times, axis is None or grid.axes[axis].meaning == "time")


def compare_rows(actual: FieldMetadata, expected: FieldMetadata) -> Sides:
    """Return both sides if the samples of two fields have different times or other coordinates."""
    return _describe_difference(_read_rows(actual), _read_rows(expected))


def _describe_difference(actual: _Rows | None, expected: _Rows | None) -> Sides:
    if (
        actual is None
        or expected is None
        or are_same_values(actual.times.values, expected.times.values)
    ):
        return {}
    first = int(np.argmax(actual.times.values != expected.times.values))

    def show(times: Times) -> str:
        shown = times.values[sorted({0, first, len(times.values) - 1})]
        return ", ..., ".join(write_time(value, times.calendar) for value in shown.tolist())

    return {repr(actual.name): (show(actual.times), show(expected.times))}


def _find_distinct_rows(source: Source) -> _Rows | None:
    rows = next(filter(None, map(_read_rows, source.metadata.values())), None)
    if rows is None or len(np.unique(rows.times.values)) != source.samples:
        return None
    return rows


def have_same_rows(source: Source, partner: Source) -> bool:
    """Return whether coordinates prove that two sources have the same samples, in one order."""
    ours = _find_distinct_rows(source)
    theirs = _find_distinct_rows(partner)
    return bool(ours and theirs and are_same_values(ours.times.values, theirs.times.values))


def pair_rows(source: Source, partner: Source) -> Source:
    """Return `source` with its samples in the order of `partner`, and with notes on that."""
    source = _order_like(source, partner)
    return source.with_notes(compare_id_columns(source, partner))


def _order_like(source: Source, partner: Source) -> Source:
    if source.samples != partner.samples or not (source.places and partner.places):
        return source
    blocks = source.places.blocks
    others = partner.places.blocks
    if blocks.paths != others.paths and set(blocks.paths) == set(others.paths):
        # As in Noise2Noise. Times and names would pair each file with itself.
        pairs = _describe_pairs(others.paths, blocks.paths)
        return source.with_notes([WarningText(f"the files label each other as given: {pairs}")])
    ours = _find_distinct_rows(source)
    theirs = _find_distinct_rows(partner)
    if ours is None or theirs is None:
        return _pair_by_name(source, blocks, others.paths)
    order = find_order(ours.times.values, theirs.times.values)
    if order is None or not is_reordered(order):
        return source
    is_same_id = ours.name == theirs.name and not (ours.is_counter or theirs.is_counter)
    if not (is_same_id or (ours.is_time and theirs.is_time)):
        return source  # shuffled ids beside a row counter; `compare_rows` reports them
    result = GridComparison(reordered=_describe_difference(ours, theirs))
    warnings = result.warnings(name_files(blocks.paths), name_files(others.paths))
    return _with_rows(source, order).with_notes(warnings)


def _pair_by_name(source: Source, blocks: SampleBlocks, partners: Sequence[str]) -> Source:
    ranks, notes = match_file_names(blocks.paths, partners)
    if ranks is not None:
        order = np.argsort(blocks.per_sample(ranks[blocks.files.values]), kind="stable")
        source = _with_rows(source, order)
    return source.with_notes(notes)


def match_file_names(
    paths: Sequence[str], partners: Sequence[str]
) -> tuple[Indices | None, list[str]]:
    """Return the index of each path's partner, or None to keep the order, and notes on that."""
    if len(paths) != len(partners) or len(paths) < 2:
        return None, []
    ours, titles = _find_varying_parts(paths)
    theirs, wanted = _find_varying_parts(partners)
    if titles and sorted(set(titles)) == sorted(titles) == sorted(wanted):
        # x_run1_seed2.h5 matches y_seed2_run1.h5
        ours = [tuple(key[titles.index(title)] for title in wanted) for key in ours]
    if ours == theirs:
        return None, [_describe_pairs(partners, paths)]
    first = next(number for number, key in enumerate(ours) if key != theirs[number])
    mismatch = f"{partners[first]} and {paths[first]}"
    # An order that no pattern gives may be intended, as for labels that lag by a month.
    is_chosen = not (_is_sorted(paths) and _is_sorted(partners))
    if is_chosen or sorted(ours) != sorted(theirs) or len(set(ours)) < len(ours):
        text = f"the names of {mismatch} do not match; {_describe_pairs(partners, paths)}"
        return None, [WarningText(text)]
    places = {key: number for number, key in enumerate(theirs)}
    ranks = np.array([places[key] for key in ours])
    pairs = _describe_pairs(partners, [paths[number] for number in np.argsort(ranks)])
    text = (
        f"the given order would pair {mismatch}, so the names decide: {pairs}; --by-position "
        "keeps the given order"
    )
    return ranks, [WarningText(text)]


def _is_sorted(paths: Sequence[str]) -> bool:
    """Return whether mpidl or a shell, whose locale may ignore punctuation, gives this order."""
    collated = [re.sub(r"[\W_]", "", path).casefold() for path in paths]
    return any(keys == sorted(keys) for keys in ([*paths], [*map(natural_key, paths)], collated))


def _describe_pairs(first: Sequence[str], second: Sequence[str]) -> str:
    return f"paired {first[0]} with {second[0]}, ..., {first[-1]} with {second[-1]}"


def _find_varying_parts(paths: Sequence[str]) -> tuple[list[tuple[str, ...]], list[str]]:
    """Return the words and numbers that distinguish paths, and the fixed word before each.

    For x_01.h5 and x_02.h5, these are [("1",), ("2",)] and ["x"].
    """
    parts = [re.findall(r"[1-9][0-9]*|0(?![0-9])|[^\W\d_]+", path) for path in paths]
    if len(set(map(len, parts))) > 1:
        start = _count_common(parts)
        end = _count_common([words[::-1] for words in parts])
        return [tuple(words[start : len(words) - end]) for words in parts], []
    titles = {}  # by column, because a folder may repeat the number of its file
    title = ""
    for column in zip(*parts, strict=True):
        if len(set(column)) == 1:
            title = column[0]
        else:
            titles[column] = title
    return list(zip(*titles, strict=True)) or [()] * len(paths), list(titles.values())


def _count_common(parts: Sequence[Sequence[str]]) -> int:
    """Return the number of words with which all lists begin."""
    return len(list(takewhile(lambda words: len(set(words)) == 1, zip(*parts, strict=False))))


def _with_rows(source: Source, order: Indices) -> Source:
    """Return a source whose sample i is sample order[i], also in place."""
    assert source.places is not None
    places = replace(source.places, blocks=source.places.blocks.reordered(order), moving=())
    if (column := places.column) is not None:
        places = replace(places, column=lambda name: column(name)[order])
    if read_times := places.times:
        places = replace(
            places, times=lambda name: (read_times(name)[0][order], read_times(name)[1])
        )
    metadata: dict[str, FieldMetadata] = {}
    for name, known in source.metadata.items():
        metadata[name] = known.copy()
        if "blocks" in known:
            metadata[name]["blocks"] = known["blocks"].reordered(order)
    return replace(
        reordered(source, order, caches=False),
        metadata=metadata,
        places=places,
        values=lambda name: read_values(source, name)[order],
        sizes={name: sizes[order] for name, sizes in source.sizes.items()},
    )
