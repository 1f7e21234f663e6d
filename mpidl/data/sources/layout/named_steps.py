"""Handles time steps whose file, group or array is named by its time, as in "Function/u/0_25"."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.description import SampleBlocks
from mpidl.data.schema.ranges import Indices
from mpidl.data.sources.layout.file_order import NumberedName, parse_numbered_names
from mpidl.data.sources.questions import suggest_opener
from mpidl.data.sources.source import Source
from mpidl.errors import DataError
from mpidl.log import WarningText

NAME_CLOCK = "name"  # in `--read name=time`, unless the files have such a column
_ADD_TIME = "add a time coordinate"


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
        backward = (name.numbers[::-1] for name in _parse_names(source.places.blocks))
        for numbers in zip(*backward, strict=False):
            if len(set(numbers)) > 1 or source.samples == 1:
                return np.array(numbers, np.float64)
    what = (
        f"has no column {NAME_CLOCK!r}, nor a file or group for each step with a time in its name"
    )
    raise DataError(what, file=where, column=NAME_CLOCK, remedy=suggest_opener(_ADD_TIME))


def warn_of_name_order(source: Source, rows: Indices | None, stops: Indices) -> list[WarningText]:
    """Return a warning if the numbers in the names descend within a series; see `Steps`."""
    blocks = source.places.blocks if source.places else None
    if blocks is None or blocks.rows.length < 2 or blocks.starts[-1] != source.samples:
        return []
    rows = np.arange(source.samples) if rows is None else rows
    order = blocks.locate(rows).blocks
    changes = np.setdiff1d(np.flatnonzero(np.diff(order)) + 1, stops).tolist()
    names = _parse_names(blocks) if changes else []
    for step in changes:
        first, second = names[order[step - 1]], names[order[step]]
        if first.strings == second.strings and first.numbers > second.numbers:
            remedy = suggest_opener(_ADD_TIME)
            if has_named_steps(source):
                remedy = f"add --read {NAME_CLOCK}=time, which sorts the steps by these numbers"
            text = (
                f"{blocks.name(rows[step - 1])} is read before {blocks.name(rows[step])}; if the "
                f"names are times, the windows are out of order: {remedy}"
            )
            return [WarningText(text)]
    return []
