"""Scans a table once to collect column statistics, and keeps the cells in memory if they fit."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import msgspec
import numpy as np
import pyarrow as arrow
from numpy.typing import NDArray

from mpidl.data.schema.field import MAX_CLASSES
from mpidl.data.schema.plan import ColumnPlan
from mpidl.data.tables.columns.dates import is_text
from mpidl.data.tables.columns.encoding import Encoder
from mpidl.data.tables.columns.kinds import is_clock, is_id
from mpidl.data.tables.columns.profile import COMMA, Profile, merge
from mpidl.data.tables.source import TableFile

SAMPLE = 1000  # rows from which the parse type of each column is chosen
TEXT_BYTES = 64 << 20  # bytes of strings that a rank keeps; further columns are read again
JOINED = 16  # number of batches of a column that are concatenated at a time
WORDS = arrow.dictionary(arrow.int32(), arrow.string())


class WantedColumn(NamedTuple):
    """A table column that the scan has to read.

    Attributes:
        name: Name in the file.
        gaps: Additional cell values that count as missing.
        names_series: Whether it identifies or orders time series, which needs all of its values.
    """

    name: str
    said: ColumnPlan
    is_label: bool = False
    gaps: tuple[str, ...] = ()
    names_series: bool = False

    def profile(self) -> Profile:
        """Return empty statistics that keep as many distinct values as this column needs."""
        counted = self.is_label or self.said.kind in ("word", "class")
        complete = self.is_label or self.names_series
        return Profile(limit=MAX_CLASSES if complete else 1000, counted=counted)


class Scan(msgspec.Struct):
    """The row count and the column profiles of one rank's rows, or of all rows."""

    rows: int
    profiles: dict[str, Profile]


def merge_scans(scans: Sequence[Scan]) -> Scan:
    """Merge the scans of all ranks."""
    names = scans[0].profiles
    return Scan(
        sum(scan.rows for scan in scans),
        {name: merge([scan.profiles[name] for scan in scans]) for name in names},
    )


def choose_types(file: TableFile, wanted: Sequence[WantedColumn]) -> dict[str, Any]:
    """Return the fastest Arrow type to parse each text column as, judging by sampled rows."""
    if file.total is not None and file.total <= SAMPLE:
        return {}
    names = [column.name for column in wanted]
    pieces = [piece.batch for piece in file.sampled(SAMPLE).pieces(names, {})]
    rows = arrow.Table.from_batches(pieces).combine_chunks()
    types: dict[str, Any] = {}
    grouped: set[str] = set()
    commas = False
    for column in wanted:
        profile = column.profile()
        profile.add(rows.column(column.name).combine_chunks(), str, column.gaps)
        if is_id(column.name, column.said):  # float64 cannot hold 19-digit ids
            continue
        if column.said.kind in ("id", "date", "text", "drop") or column.said.form == COMMA:
            continue
        if profile.words == profile.cells > 0 or column.said.kind in ("word", "class"):
            if 10 * len(profile.strings) < rows.num_rows:
                types[column.name] = WORDS
        elif profile.plain == profile.cells > 0 and not profile.stamps:
            exact = column.is_label or is_clock(column.name)
            types[column.name] = arrow.float64() if exact else arrow.float32()
        grouped |= {column.name} if profile.grouped > 0 == profile.pointed else set()
        commas |= profile.points.get("comma", 0) > 0
    # With decimal commas in the file, points may separate thousands: keep such columns as strings
    return {name: kind for name, kind in types.items() if not (commas and name in grouped)}


def scan_columns(
    file: TableFile, wanted: Sequence[WantedColumn], types: Mapping[str, Any], *, keep: bool = False
) -> tuple[Scan, dict[str, list[Any]]]:
    """Collect the column statistics of this rank's rows in one pass.

    Args:
        types: Arrow type to parse each column as, see `TableFile.pieces`.
        keep: Keep the cells in memory; plain strings only up to `TEXT_BYTES`.

    Returns:
        The scan, and the batches of each column that was kept.
    """
    names = [column.name for column in wanted]
    scan = Scan(0, {item.name: item.profile() for item in wanted})
    kept: dict[str, list[Any]] = {name: [] for name in names}
    strings = batches = 0
    for start, batch in file.pieces(names, types):
        scan.rows += batch.num_rows
        for column in wanted:
            cells = batch.column(column.name)
            scan.profiles[column.name].add(cells, shifted(file.place, start), column.gaps)
            if not keep or column.name not in kept:
                continue
            if is_text(cells.type) and not arrow.types.is_dictionary(cells.type):
                strings += cells.nbytes
            kept[column.name].append(cells)
            if strings > TEXT_BYTES and is_text(cells.type):
                dropped = kept.pop(column.name)
                strings -= sum(item.nbytes for item in dropped if item.type == cells.type)
        batches += 1
        if batches % JOINED == 0:
            _join_last(kept.values())
    return scan, kept


def _join_last(columns: Iterable[list[Any]]) -> None:
    """Concatenate each column's latest float batches, since Arrow retains small allocations."""
    for pieces in columns:
        last = pieces[-JOINED:]
        if len({piece.type for piece in last}) == 1 and arrow.types.is_floating(last[0].type):
            pieces[-JOINED:] = [arrow.concat_arrays(last)]


def is_whole(pieces: Sequence[Any], plan: ColumnPlan) -> bool:
    """Return whether a column's cached batches can be encoded without rereading the file.

    Parsing cells as numbers loses information that the column's plan may need: "007" becomes 7, and
    "1.234" may have meant 1234.
    """
    numbers = [not is_text(piece.type) for piece in pieces]
    return not any(numbers) or (plan.form != COMMA and (not plan.words or all(numbers)))


def encode_kept(
    pieces: list[Any], encoder: Encoder, refuse: Callable[[int, str], Exception]
) -> NDArray[Any]:
    """Encode the batches of a column that the scan kept in memory, freeing each after use."""
    encoded, start = [], 0
    while pieces:
        cells = pieces.pop(0)
        encoded.append(encoder.encode(cells, shifted(refuse, start)))
        start += len(cells)
        del cells
    arrow.default_memory_pool().release_unused()  # which would keep all columns twice
    return joined(encoded)


def encode_again(
    file: TableFile, encoders: Mapping[str, Encoder], refuse: Callable[[str, int, str], Exception]
) -> dict[str, NDArray[Any]]:
    """Reread and encode the columns that the scan did not keep in memory."""
    encoded: dict[str, list[NDArray[Any]]] = {name: [] for name in encoders}
    for start, batch in file.pieces(list(encoders), {}) if encoders else ():
        for name, encoder in encoders.items():
            error = shifted(partial(refuse, name), start)
            encoded[name].append(encoder.encode(batch.column(name), error))
    return {name: joined(pieces) for name, pieces in encoded.items()}


def shifted(call: Callable[..., Any], first: int) -> Callable[..., Any]:
    """Wrap a function of a row number so that `first` is added to the row."""
    return lambda row, *more: call(first + row, *more)


def joined(pieces: Iterable[NDArray[Any]]) -> NDArray[Any]:
    """Concatenate the pieces of a column."""
    arrays = list(pieces)
    if len(arrays) == 1:
        return arrays[0]
    return np.concatenate(arrays) if arrays else np.empty(0, np.float32)
