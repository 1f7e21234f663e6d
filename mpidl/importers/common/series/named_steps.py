"""Handles time steps whose file, group or array is named by its time, as in "Function/u/0_25"."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import pairwise, zip_longest
from pathlib import PurePath
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.description import SampleBlocks
from mpidl.data.schema.ranges import Indices
from mpidl.data.sources.layout.skipped_steps import EQUAL
from mpidl.data.sources.questions import suggest_opener
from mpidl.data.sources.source import Source
from mpidl.errors import DataError
from mpidl.importers.common.file_order import (
    NumberedName,
    is_sorted,
    natural_key,
    parse_numbered_names,
)

NAME_CLOCK = "name"  # in `--read name=time`, unless the files have such a column
_ADD_TIME = "add a time coordinate"
_DATE = re.compile(r"(?<![0-9])(19|20)[0-9]{2}[-_./]?[01][0-9]")


def _parse_names(blocks: SampleBlocks) -> list[NumberedName]:
    every = range(blocks.rows.length)
    return parse_numbered_names([f"{blocks.file(n)}/{blocks.group(n)}" for n in every])


def has_named_steps(source: Source) -> bool:
    """Return whether each sample has its own file or group."""
    blocks = source.places.blocks if source.places else None
    return blocks is not None and blocks.rows.length == source.samples == blocks.starts[-1]


def read_name_times(source: Source, where: str) -> NDArray[np.float64]:
    """Return the last number that varies between the names of the samples.

    Raises:
        DataError: The names have no such number.
    """
    if source.places and has_named_steps(source):
        times = _read_counters(_parse_names(source.places.blocks))
        if len(times):
            return times
    what = (
        f"has no column {NAME_CLOCK!r}, nor a file or group for each step with a time in its name"
    )
    raise DataError(what, file=where, column=NAME_CLOCK, remedy=suggest_opener(_ADD_TIME))


class NameOrder(NamedTuple):
    """What the names of files and groups say about the order of their blocks.

    Attributes:
        ranks: The position of each block.
        doubtful: Two names whose order depends on how they are read, such as 1.9 and 1.10. Their
            blocks keep the given order.
    """

    ranks: Indices
    doubtful: tuple[str, ...]


def order_blocks(blocks: SampleBlocks) -> NameOrder:
    """Order the files, and the groups of each file, by the numbers in their names."""
    by_file = _order_names(blocks.paths)
    files = blocks.files.values
    if blocks.first or (np.diff(files) < 0).any():  # a table lists the samples
        return NameOrder(np.arange(len(files)), ())
    doubtful = by_file.doubtful
    inner = np.zeros(len(files), np.int64)
    for members in np.split(np.arange(len(files)), np.flatnonzero(np.diff(files)) + 1):
        by_group = _order_names([blocks.group(block) for block in members])
        inner[members] = by_group.ranks
        doubtful = doubtful or by_group.doubtful
    return NameOrder(np.argsort(np.lexsort((inner, by_file.ranks[files]))), doubtful)


def _order_names(names: Sequence[str]) -> NameOrder:
    """Sort names that a shell or a pattern has listed; any other order is the user's choice."""
    given = np.arange(len(names))
    if len(names) < 2 or not is_sorted(names):
        return NameOrder(given, ())
    parsed = parse_numbered_names(names)
    keys = [[*zip_longest(name.strings, name.numbers, fillvalue=0)] for name in parsed]
    order = sorted(range(len(names)), key=keys.__getitem__)
    ordered = [names[n] for n in order]
    swapped = [pair for pair in pairwise(ordered) if natural_key(pair[0]) > natural_key(pair[1])]
    if swapped and _may_be_integers(ordered, _read_counters([parsed[n] for n in order])):
        return NameOrder(given, swapped[0])
    return NameOrder(np.argsort(order), ())


def _may_be_integers(names: Sequence[str], numbers: NDArray[np.float64]) -> bool:
    """Return whether the digits after a point may be a second integer, as in version numbers."""
    if any(re.search(r"[0-9][eEdD][+-]?[0-9]", name) for name in names):
        return False
    fractions = (re.findall(r"(?<=[0-9])[._p,]([0-9]+)", name) for name in names)
    digits = {each[-1] for each in fractions if each}
    longer = [fraction for fraction in digits if len(fraction) > 1]
    if len(set(map(len, digits))) < 2 or any(fraction[0] == "0" for fraction in longer):
        return False
    intervals = np.diff(numbers)
    is_even = len(intervals) > 1 and np.allclose(intervals, intervals[0], rtol=EQUAL, atol=0)
    return not is_even or any(fraction[-1] == "0" for fraction in longer)


def _read_counters(names: Sequence[NumberedName]) -> NDArray[np.float64]:
    """Return the last number that varies between the names; none if there is no such number."""
    for numbers in zip(*(name.numbers[::-1] for name in names), strict=False):
        if len(set(numbers)) > 1 or len(names) == 1:
            return np.array(numbers, np.float64)
    return np.empty(0)


def read_step_counters(blocks: SampleBlocks) -> tuple[NDArray[np.float64], Indices] | None:
    """Return the number of each block's step, and a code for the rest of its name.

    "run2/out_7.h5" has the number 7. The result is None for dates, whose numbers jump.
    """
    names = _parse_names(blocks)
    counters = _read_counters(names)
    texts = (f"{PurePath(blocks.file(n)).name}/{blocks.group(n)}" for n in range(len(names)))
    if not len(counters) or all(map(_DATE.search, texts)):
        return None
    codes: dict[object, int] = {}
    stems = []
    for name, counter in zip(names, counters.tolist(), strict=True):
        others = [float(number) for number in name.numbers]
        others.remove(counter)
        stems.append(codes.setdefault((name.strings, *sorted(others)), len(codes)))
    return counters, np.array(stems)
