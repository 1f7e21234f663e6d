"""Scans a table once to collect column statistics, and keeps the cells in memory if they fit."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache, reduce
from typing import Any, NamedTuple

import msgspec
import numpy as np
import pyarrow as arrow
from numpy.typing import NDArray
from pyarrow import compute

from mpidl.comm.context import Context, together
from mpidl.data.schema.field import MAX_CLASSES
from mpidl.data.schema.missing import are_marks
from mpidl.data.schema.plan import ColumnPlan
from mpidl.data.sources.source import gather_ranks
from mpidl.errors import DataError
from mpidl.importers.tables.arrays import commas_to_points, matches, one, to_numpy
from mpidl.importers.tables.columns.dates import is_text
from mpidl.importers.tables.columns.encoding import Encoder, spell
from mpidl.importers.tables.columns.kinds import DecimalMarks, find_marks, is_clock, is_id
from mpidl.importers.tables.columns.profile import (
    COMMA,
    GROUPED,
    PLAIN,
    POINT,
    Place,
    Profile,
    describe_cells,
    is_gap,
    merge,
    needs_float64,
    to_numbers,
)
from mpidl.importers.tables.source import TableFile
from mpidl.importers.tables.text.table import TextTable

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
        specified: The column's plan from the user or a trained model.
        gaps: Additional cell values that count as missing.
        names_series: Whether it holds the keys or the times of series, which must not be rounded.
    """

    name: str
    specified: ColumnPlan
    is_label: bool = False
    gaps: tuple[str, ...] = ()
    names_series: bool = False

    def profile(self) -> Profile:
        """Return empty statistics that keep as many distinct values as this column needs."""
        counted = self.is_label or self.specified.kind in ("word", "class")
        return Profile(limit=MAX_CLASSES if self.is_label else 1000, counted=counted)


class Scan(msgspec.Struct):
    """The row count and the column profiles of one rank's rows, or of all rows."""

    rows: int
    profiles: dict[str, Profile]


def scan_table(
    file: TableFile, wanted: Sequence[WantedColumn], context: Context | None
) -> tuple[Scan, DecimalMarks, dict[str, list[Any]]]:
    """Profile the columns over all rows of all ranks. Collective if `context` is given.

    A sample of a text table proposes which columns to parse as numbers, which is fast but loses
    their spelling. If any row contradicts the proposal, these columns are scanned again as strings.
    The result therefore does not depend on the sample, the blocks or the ranks.

    Returns:
        The scan, the table's decimal marks, and this rank's batches of the columns that were kept.
    """
    with together(context, "reading the table"):
        types, form = _propose_types(file, wanted) if isinstance(file, TextTable) else ({}, POINT)
    whole, kept, pending = Scan(0, {}), dict[str, list[Any]](), wanted
    while True:
        with together(context, "reading the table"):
            if isinstance(file, TextTable):
                file = replace(file, types=types, comma=form == COMMA)
            local, cells = scan_columns(file, pending, keep=isinstance(file, TextTable))
        scans = gather_ranks(context, local, Scan) if context and context.size > 1 else [local]
        whole.rows = sum(scan.rows for scan in scans)
        whole.profiles |= {n: reduce(merge, (s.profiles[n] for s in scans)) for n in local.profiles}
        kept |= cells
        marks = find_marks(((whole.profiles[c.name], c.specified) for c in wanted), file.separator)
        is_mixed = marks.comma if form == POINT else marks.point
        refuted = {
            name
            for name, kind in types.items()
            if kind != WORDS
            and (whole.profiles[name].strings or (is_mixed and arrow.types.is_floating(kind)))
        }
        if not refuted:
            return whole, marks, kept
        pending = [column for column in wanted if column.name in refuted]
        types = {name: kind for name, kind in types.items() if name not in refuted}
        kept = {name: batches for name, batches in kept.items() if name not in refuted}


def _propose_types(file: TableFile, wanted: Sequence[WantedColumn]) -> tuple[dict[str, Any], str]:
    """Return the fastest Arrow type for each column, and the decimal mark, judging by a sample."""
    if not wanted or (len(wanted) <= NARROW and (file.total or 0) <= SAMPLE):
        return {}, POINT
    sample = file.sampled(min(SAMPLE, CELLS // len(wanted) + 1))
    columns = list(read_whole(sample, [column.name for column in wanted]).values())
    cells = arrow.concat_arrays(columns)
    has_commas = matches(cells, r"^-?\d+,\d+$").sum() > matches(cells, r"^-?\d+\.\d+$").sum()
    form = COMMA if has_commas and file.separator != "," else POINT
    cells = commas_to_points(cells) if form == COMMA else cells
    masks: list[Any] = [is_gap(cells), *(matches(cells, pattern) for pattern in _PATTERNS)]
    gap, plain, grouped, point, integer, short = (mask.reshape(len(wanted), -1) for mask in masks)
    are_plain = (plain | gap).all(axis=1) & plain.any(axis=1)
    are_integers, are_short = (integer | gap).all(axis=1), (short | gap).all(axis=1)
    # Parsed floats count as proof of their decimal mark, so the sample must contain such a proof
    are_floats = point.any(axis=1) & (point & ~grouped)[are_plain].any()
    numbers = to_numpy(to_numbers(cells, POINT)).reshape(len(wanted), -1)
    types: dict[str, Any] = {}
    for index, (name, specified, is_label, gaps, names_series) in enumerate(wanted):
        if is_id(name, specified) or specified.kind in ("id", "date", "text", "drop"):
            continue
        if not are_plain[index] or specified.kind in ("word", "class"):
            if 10 * len(columns[index].unique()) < len(columns[index]):
                types[name] = WORDS
        elif are_integers[index]:
            types[name] = arrow.int32() if are_short[index] else arrow.int64()
        elif are_floats[index] and specified.form in (None, form):
            if form == COMMA and re.search(r"\d[.,]\d", " ".join(gaps)):
                continue  # a missing value such as -99,9 is compared as a string
            is_exact = is_label or names_series or is_clock(name) or specified.double
            is_exact = is_exact or _may_be_narrow(numbers[index])
            types[name] = arrow.float64() if is_exact else arrow.float32()
    return types, form


def _may_be_narrow(numbers: NDArray[Any]) -> bool:
    """Return whether a sample of a column shows that it may need float64."""
    numbers = numbers[np.isfinite(numbers) & ~are_marks(numbers)]
    return not len(numbers) or needs_float64(numbers.min(), numbers.max())


def scan_columns(
    file: TableFile, wanted: Sequence[WantedColumn], *, keep: bool = False
) -> tuple[Scan, dict[str, list[Any]]]:
    """Collect the column statistics of this rank's rows in one pass.

    Args:
        keep: Keep the cells in memory; plain strings only up to `TEXT_BYTES`.

    Returns:
        The scan, and the batches of each column that was kept.
    """
    names = [column.name for column in wanted]
    scan = Scan(0, {item.name: item.profile() for item in wanted})
    kept: dict[str, list[Any]] = {name: [] for name in names}
    strings = 0
    for batches, (start, batch) in enumerate(file.pieces(names), 1):
        scan.rows += batch.num_rows
        columns = list(map(_spell_categories, batch.columns, wanted))
        profiles, place = list(scan.profiles.values()), cache(shifted(file.place, start))
        texts = [index for index, cells in enumerate(columns) if is_text(cells.type)]
        distinct = describe_cells([columns[n] for n in texts], [profiles[n] for n in texts])
        for column, cells, profile in zip(wanted, columns, profiles, strict=True):
            if is_text(cells.type):
                profile.add_texts(cells, next(distinct), place, column.gaps)
            else:
                profile.add_typed(cells, place, column.gaps, comma=file.comma)
            if not profile.whole and column.specified.kind not in ("word", "class"):
                profile.counted = False  # the distinct values of a continuous label are not needed
            if not keep or column.name not in kept:
                continue
            if is_text(cells.type) and not arrow.types.is_dictionary(cells.type):
                strings += cells.nbytes
            kept[column.name].append(cells)
            if strings > TEXT_BYTES and is_text(cells.type):
                dropped = kept.pop(column.name)
                strings -= sum(item.nbytes for item in dropped if item.type == cells.type)
        if batches % JOINED == 0:
            _join_last(kept.values())
    return scan, kept


def _spell_categories(cells: Any, column: WantedColumn) -> Any:
    """Convert booleans to strings, and numbers if they are the categories of a feature."""
    plan = column.specified
    # A stored plan of categories without words has read such a column as numbers.
    has_words = plan.kind in ("word", "class") and bool(plan.words or not plan.why)
    is_number = arrow.types.is_integer(cells.type) or arrow.types.is_floating(cells.type)
    if has_words and is_number and not column.is_label:
        return spell(cells)
    is_boolean = arrow.types.is_boolean(cells.type)
    return compute.if_else(cells, one("True"), one("False")) if is_boolean else cells


def _join_last(columns: Iterable[list[Any]]) -> None:
    """Concatenate each column's latest numeric batches, since Arrow retains small allocations."""
    for pieces in columns:
        last = pieces[-JOINED:]
        if len({piece.type for piece in last}) == 1 and not is_text(last[0].type):
            pieces[-JOINED:] = [arrow.concat_arrays(last)]


def encode_columns(
    file: TableFile, encoders: Mapping[str, Encoder], kept: dict[str, list[Any]]
) -> dict[str, NDArray[Any]]:
    """Encode this rank's rows. Free the batches that the scan has `kept`, and reread the others."""
    for name in kept.keys() - encoders.keys():
        del kept[name]
    again = [name for name in encoders if name not in kept]
    parts = {name: list[NDArray[Any]]() for name in encoders} | _encode_short(encoders, kept)
    encoded = {}
    for start, batch in file.pieces(again) if again else ():
        for name in again:
            parts[name].append(encoders[name].encode(batch[name], shifted(file.place, start)))
    for name, encoder in encoders.items():
        start = 0
        while kept.get(name):
            parts[name].append(encoder.encode(kept[name].pop(0), shifted(file.place, start)))
            start += len(parts[name][-1])
        if start > SAMPLE:
            arrow.default_memory_pool().release_unused()  # or Arrow retains the freed batches
        encoded[name] = joined(parts.pop(name))
    return encoded


def _encode_short(
    encoders: Mapping[str, Encoder], kept: dict[str, list[Any]]
) -> dict[str, list[NDArray[Any]]]:
    """Remove short columns from `kept`, and encode those with equal plans in a single call."""
    groups: dict[Any, list[str]] = {}
    for name, batches in kept.items():
        if 0 < sum(map(len, batches)) <= SAMPLE and len({cells.type.id for cells in batches}) == 1:
            _, _, plan, gaps, is_label, _ = encoders[name]
            is_exact = is_label or plan.double
            key = plan.kind, plan.form, plan.unit, plan.words, gaps, is_exact, batches[0].type.id
            groups.setdefault(key, []).append(name)
    parts: dict[str, list[NDArray[Any]]] = {}
    for names in groups.values():
        with suppress(DataError):  # encoding the columns separately then names the cell
            cells = arrow.concat_arrays([cells for name in names for cells in kept[name]])
            values = encoders[names[0]].encode(cells, str).reshape(len(names), -1)
            for name, column in zip(names, values, strict=True):
                parts[name], kept[name] = [column], []
    return parts


def read_whole(file: TableFile, names: Sequence[str]) -> dict[str, Any]:
    """Return the cells of all ranks in some columns, as written in the file. Not collective."""
    batches = [batch.columns for _, batch in file.whole().pieces(names)]
    return dict(zip(names, map(arrow.concat_arrays, zip(*batches, strict=True)), strict=True))


def shifted(place: Place, first: int) -> Place:
    """Return a function that locates rows which are counted from the row `first`."""
    return lambda row: place(first + row)


def joined(arrays: Sequence[NDArray[Any]]) -> NDArray[Any]:
    """Concatenate the encoded batches of a column."""
    if len(arrays) == 1:
        return arrays[0]
    return np.concatenate(arrays) if arrays else np.empty(0, np.float32)
