"""Scans a table once to collect column statistics, and keeps the cells in memory if they fit."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache, partial
from typing import Any, NamedTuple

import msgspec
import numpy as np
import pyarrow as arrow
from numpy.typing import NDArray
from pyarrow import compute

from mpidl.comm.context import Context
from mpidl.data.schema.field import MAX_CLASSES
from mpidl.data.schema.plan import ColumnPlan
from mpidl.data.sources.source import gather_ranks, together
from mpidl.data.tables.arrays import matches, one
from mpidl.data.tables.columns.dates import is_text
from mpidl.data.tables.columns.encoding import Encoder
from mpidl.data.tables.columns.kinds import DecimalMarks, find_marks, is_clock, is_id
from mpidl.data.tables.columns.profile import (
    COMMA,
    GROUPED,
    PLAIN,
    Profile,
    describe_cells,
    is_gap,
    merge,
)
from mpidl.data.tables.source import TableFile

SAMPLE = 1000  # rows from which the parse type of each column is chosen
CELLS = 100_000  # maximum number of cells in these rows
NARROW = 100  # a table with at most `SAMPLE` rows and this many columns is parsed as strings
TEXT_BYTES = 64 << 20  # bytes of strings that a rank keeps; further columns are read again
JOINED = 16  # number of batches of a column that are concatenated at a time
WORDS = arrow.dictionary(arrow.int32(), arrow.string())
_PATTERNS = (PLAIN, GROUPED, r"\.", r"^-?\d{1,18}$", r"^-?\d{1,6}$")


class WantedColumn(NamedTuple):
    """A table column that the scan has to read.

    Attributes:
        name: Name in the file.
        gaps: Additional cell values that count as missing.
        names_series: Whether it identifies or orders time series, which float32 would round.
    """

    name: str
    said: ColumnPlan
    is_label: bool = False
    gaps: tuple[str, ...] = ()
    names_series: bool = False

    def profile(self) -> Profile:
        """Return empty statistics that keep as many distinct values as this column needs."""
        counted = self.is_label or self.said.kind in ("word", "class")
        return Profile(limit=MAX_CLASSES if self.is_label else 1000, counted=counted)


class Scan(msgspec.Struct):
    """The row count and the column profiles of one rank's rows, or of all rows."""

    rows: int
    profiles: dict[str, Profile]


def scan_table(
    file: TableFile, wanted: Sequence[WantedColumn], context: Context | None, *, parsed: bool
) -> tuple[Scan, DecimalMarks, dict[str, list[Any]]]:
    """Profile the columns over all rows of all ranks. Collective if `context` is given.

    A sample of a text table proposes which columns to parse as numbers, which is fast but loses
    their spelling. If any row contradicts the proposal, these columns are scanned again as strings.
    The result therefore does not depend on the sample, the blocks or the ranks.

    Args:
        parsed: Whether the table is text, whose cells are kept in memory if they fit.

    Returns:
        The scan, the table's decimal marks, and this rank's batches of the columns that were kept.
    """
    with together(context, "reading the table"):
        types = _propose_types(file, wanted) if parsed else {}
    whole, kept, pending = Scan(0, {}), dict[str, list[Any]](), wanted
    while True:
        with together(context, "reading the table"):
            local, cells = scan_columns(file, pending, types, keep=parsed)
        scans = gather_ranks(context, local, Scan) if context and context.size > 1 else [local]
        whole.rows = sum(scan.rows for scan in scans)
        whole.profiles |= {n: merge([scan.profiles[n] for scan in scans]) for n in local.profiles}
        kept |= cells
        marks = find_marks(((whole.profiles[c.name], c.said) for c in wanted), file.separator)
        refuted = {
            name
            for name, kind in types.items()
            if kind != WORDS
            and (whole.profiles[name].strings or (marks.comma and arrow.types.is_floating(kind)))
        }
        if not refuted:
            return whole, marks, kept
        pending = [column for column in wanted if column.name in refuted]
        types = {name: kind for name, kind in types.items() if name not in refuted}
        kept = {name: batches for name, batches in kept.items() if name not in refuted}


def _propose_types(file: TableFile, wanted: Sequence[WantedColumn]) -> dict[str, Any]:
    """Return the fastest Arrow type to parse each text column as, judging by sampled rows."""
    if not wanted or (len(wanted) <= NARROW and (file.total or 0) <= SAMPLE):
        return {}
    sample = file.sampled(min(SAMPLE, CELLS // len(wanted) + 1))
    batches = [piece.batch for piece in sample.pieces([column.name for column in wanted], {})]
    columns = arrow.Table.from_batches(batches).columns
    cells = arrow.concat_arrays([chunk for column in columns for chunk in column.chunks])
    masks: list[Any] = [is_gap(cells), *(matches(cells, pattern) for pattern in _PATTERNS)]
    gap, plain, grouped, point, integer, short = (mask.reshape(len(wanted), -1) for mask in masks)
    are_plain = (plain | gap).all(axis=1) & plain.any(axis=1)
    are_integers, are_short = (integer | gap).all(axis=1), (short | gap).all(axis=1)
    # Floats count as proof of decimal points, so the sample must contain such a proof
    are_floats = point.any(axis=1) & (point & ~grouped)[are_plain].any()
    types: dict[str, Any] = {}
    for index, (name, said, is_label, _, names_series) in enumerate(wanted):
        if is_id(name, said) or said.kind in ("id", "date", "text", "drop"):
            continue
        if not are_plain[index] or said.kind in ("word", "class"):
            if 10 * len(columns[index].unique()) < len(columns[index]):
                types[name] = WORDS
        elif are_integers[index]:
            types[name] = arrow.int32() if are_short[index] else arrow.int64()
        elif are_floats[index] and said.form != COMMA:
            is_exact = is_label or names_series or is_clock(name)
            types[name] = arrow.float64() if is_exact else arrow.float32()
    return types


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
        columns = [_spell_booleans(cells) for cells in batch.columns]
        profiles, place = list(scan.profiles.values()), cache(shifted(file.place, start))
        texts = [index for index, cells in enumerate(columns) if is_text(cells.type)]
        distinct = describe_cells([columns[n] for n in texts], [profiles[n] for n in texts])
        for column, cells, profile in zip(wanted, columns, profiles, strict=True):
            if is_text(cells.type):
                profile.add_texts(cells, next(distinct), place, column.gaps)
            else:
                profile.add_typed(cells, place, column.gaps)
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


def _spell_booleans(cells: Any) -> Any:
    is_boolean = arrow.types.is_boolean(cells.type)
    return compute.if_else(cells, one("True"), one("False")) if is_boolean else cells


def _join_last(columns: Iterable[list[Any]]) -> None:
    """Concatenate each column's latest numeric batches, since Arrow retains small allocations."""
    for pieces in columns:
        last = pieces[-JOINED:]
        if len({piece.type for piece in last}) == 1 and not is_text(last[0].type):
            pieces[-JOINED:] = [arrow.concat_arrays(last)]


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
    if start > SAMPLE:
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
