"""One pass over the rows of a table: each column is counted, and kept where it is small."""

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
from mpidl.data.tables.columns.numbers import COMMA
from mpidl.data.tables.columns.profile import Profile, merge
from mpidl.data.tables.source import TableFile

SAMPLE = 1000  # rows that show how a column of texts is read
TEXT_BYTES = 64 << 20  # of texts that are kept on a rank; others are read once more
JOINED = 16  # pieces of a column that become one
WORDS = arrow.dictionary(arrow.int32(), arrow.string())


class WantedColumn(NamedTuple):
    """A column that is needed.

    Attributes:
        name: In the file.
        is_label: Whether it is a label.
        gaps: Texts that stand for no value, besides the usual ones.
        names_series: Whether it identifies or orders time series, which needs all of its values.
    """

    name: str
    said: ColumnPlan
    is_label: bool = False
    gaps: tuple[str, ...] = ()
    names_series: bool = False

    def profile(self) -> Profile:
        """An empty one."""
        counted = self.is_label or self.said.kind in ("word", "class")
        complete = self.is_label or self.names_series
        return Profile(limit=MAX_CLASSES if complete else 1000, counted=counted)


class Scan(msgspec.Struct):
    """What was found in the rows of a rank, or of all.

    Attributes:
        profiles: Name of each column -> what was counted over its cells.
    """

    rows: int
    profiles: dict[str, Profile]


def merge_scans(scans: Sequence[Scan]) -> Scan:
    """What was found in all rows."""
    names = scans[0].profiles
    return Scan(
        sum(one.rows for one in scans),
        {name: merge([one.profiles[name] for one in scans]) for name in names},
    )


def choose_types(file: TableFile, wanted: Sequence[WantedColumn]) -> dict[str, Any]:
    """The types in which columns of texts are read fastest, by some rows of them."""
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
        if is_id(column.name, column.said):  # float64 has no numbers of 19 digits
            continue
        if column.said.kind in ("id", "date", "text", "drop") or column.said.form == COMMA:
            continue
        if profile.words == profile.cells > 0 or column.said.kind in ("word", "class"):
            if 10 * len(profile.texts) < rows.num_rows:
                types[column.name] = WORDS
        elif profile.plain == profile.cells > 0 and not profile.stamps:
            exact = column.is_label or is_clock(column.name)
            types[column.name] = arrow.float64() if exact else arrow.float32()
        grouped |= {column.name} if profile.grouped > 0 == profile.pointed else set()
        commas |= profile.points.get("comma", 0) > 0
    # with decimal commas in the file, points may group thousands: texts show it
    return {name: kind for name, kind in types.items() if not (commas and name in grouped)}


def scan_columns(
    file: TableFile, wanted: Sequence[WantedColumn], types: Mapping[str, Any], *, keep: bool = False
) -> tuple[Scan, dict[str, list[Any]]]:
    """Read this rank's rows once.

    Args:
        types: Column -> Arrow type in which its cells are wanted, see `TableFile.pieces`.
        keep: Whether cells are kept: numbers, words as codes, and other texts while they are few.

    Returns:
        What was found, and column -> its cells in pieces, where they are kept.
    """
    names = [column.name for column in wanted]
    found = Scan(0, {one.name: one.profile() for one in wanted})
    kept: dict[str, list[Any]] = {name: [] for name in names}
    texts = batches = 0
    for start, batch in file.pieces(names, types):
        found.rows += batch.num_rows
        for column in wanted:
            cells = batch.column(column.name)
            found.profiles[column.name].add(cells, shifted(file.place, start), column.gaps)
            if not keep or column.name not in kept:
                continue
            if is_text(cells.type) and not arrow.types.is_dictionary(cells.type):
                texts += cells.nbytes
            kept[column.name].append(cells)
            if texts > TEXT_BYTES and is_text(cells.type):
                dropped = kept.pop(column.name)
                texts -= sum(one.nbytes for one in dropped if one.type == cells.type)
        batches += 1
        if batches % JOINED == 0:
            _join_last(kept.values())
    return found, kept


def _join_last(columns: Iterable[list[Any]]) -> None:
    """Make one array of the last pieces of numbers: memory of small ones stays with Arrow."""
    for pieces in columns:
        last = pieces[-JOINED:]
        if len({one.type for one in last}) == 1 and arrow.types.is_floating(last[0].type):
            pieces[-JOINED:] = [arrow.concat_arrays(last)]


def is_whole(pieces: Sequence[Any], plan: ColumnPlan) -> bool:
    """Whether the pieces of a column have lost nothing that its plan needs.

    Where some came as numbers and others as texts, "007" has become 7, and "1.234" 1.234.
    """
    numbers = [not is_text(one.type) for one in pieces]
    return not any(numbers) or (plan.form != COMMA and (not plan.words or all(numbers)))


def encode_kept(
    pieces: list[Any], encoder: Encoder, refuse: Callable[[int, str], Exception]
) -> NDArray[Any]:
    """The numbers of a column that was kept, piece by piece, which frees them."""
    found, start = [], 0
    while pieces:
        cells = pieces.pop(0)
        found.append(encoder.encode(cells, shifted(refuse, start)))
        start += len(cells)
        del cells
    arrow.default_memory_pool().release_unused()  # which would keep all columns twice
    return joined(found)


def encode_again(
    file: TableFile, encoders: Mapping[str, Encoder], refuse: Callable[[str, int, str], Exception]
) -> dict[str, NDArray[Any]]:
    """The numbers of columns that were not kept, which are read once more."""
    found: dict[str, list[NDArray[Any]]] = {name: [] for name in encoders}
    for start, batch in file.pieces(list(encoders), {}) if encoders else ():
        for name, encoder in encoders.items():
            error = shifted(partial(refuse, name), start)
            found[name].append(encoder.encode(batch.column(name), error))
    return {name: joined(pieces) for name, pieces in found.items()}


def shifted(call: Callable[..., Any], first: int) -> Callable[..., Any]:
    """A function of rows that are counted from `first` on."""
    return lambda row, *more: call(first + row, *more)


def joined(pieces: Iterable[NDArray[Any]]) -> NDArray[Any]:
    """The pieces of a column as one array."""
    held = list(pieces)
    if len(held) == 1:
        return held[0]
    return np.concatenate(held) if held else np.empty(0, np.float32)
