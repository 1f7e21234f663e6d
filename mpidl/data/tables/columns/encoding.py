"""Columns of a table, as they are stored, as the fields of samples."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import pyarrow as arrow
import pyarrow.compute as compute
from numpy.typing import NDArray

from mpidl.data.schema.field import Arrays
from mpidl.data.schema.plan import ColumnPlan
from mpidl.data.tables.arrays import one, to_arrow, to_numpy, to_texts
from mpidl.data.tables.columns.dates import dates_to_seconds, is_text
from mpidl.data.tables.columns.numbers import to_numbers
from mpidl.data.tables.columns.profile import is_gap, is_missing_number, plain_texts
from mpidl.errors import DataError
from mpidl.messages import MessageText, Option

GAP, UNKNOWN = -1, -2  # in place of the number of a word
_EXACT = 2.0**53  # up to here float64 has every whole number
Refuse = Callable[[int, str], Exception]


class Encoder(NamedTuple):
    """Makes numbers of a column.

    Attributes:
        gaps: Texts and numbers that stand for no value, besides the usual ones.
        is_label: Classes are whole numbers, and amounts have float64 where they are whole.
    """

    plan: ColumnPlan
    gaps: Sequence[str] = ()
    is_label: bool = False

    def encode(self, column: Any, refuse: Refuse) -> NDArray[Any]:
        """The numbers of an Arrow array: (n,) real ones with NaN, or places among `plan.words`.

        Dates are seconds since 1970.

        Args:
            column: Some cells.
            refuse: (row, text) -> the error for a cell that the plan does not allow.
        """
        if self.plan.kind in ("word", "class") and self.plan.words:
            return _places(column, self.plan.words, self.gaps)
        if self.plan.kind == "date":
            return dates_to_seconds(column, self.plan.form)
        if self.plan.kind in ("class", "id"):
            return self._whole(column, refuse)
        numbers = self._real(column, refuse)
        with np.errstate(over="ignore"):  # infinite ones are refused where the rest is checked
            return numbers if self.is_label else numbers.astype(np.float32, copy=False)

    def _real(self, column: Any, refuse: Refuse) -> NDArray[Any]:
        """(n,) real numbers, NaN where one is missing."""
        if self.plan.words:  # of booleans
            places = _places(column, self.plan.words, self.gaps)
            return np.where(places < 0, np.nan, places)
        if is_text(column.type):
            texts = compute.fill_null(plain_texts(column), one(""))
            missing = is_gap(texts, self.gaps)
            filled = compute.if_else(to_arrow(missing), one(None), texts)
            column = to_numbers(filled, self.plan.form)
            bad = to_numpy(column.is_null()) & ~missing
            if bad.any():
                row = int(bad.argmax())
                raise refuse(row, texts[row].as_py())
        elif not arrow.types.is_floating(column.type) or arrow.types.is_float16(column.type):
            column = column.cast(arrow.float64(), safe=False)
        numbers = to_numpy(column)
        if self.gaps and (missing := is_missing_number(numbers, self.gaps)).any():
            numbers = np.where(missing, np.nan, numbers)
        return numbers

    def _whole(self, column: Any, refuse: Refuse) -> NDArray[np.int64]:
        """(n,) whole numbers of classes, which no row may lack."""
        numbers = self._real(column, refuse)
        bad = ~np.isfinite(numbers) | (numbers != np.rint(numbers))
        if bad.any():
            row = int(bad.argmax())
            raise refuse(row, str(column[row].as_py() or ""))
        large = np.abs(numbers) >= _EXACT
        if large.any():
            try:
                return to_numpy(column.cast(arrow.int64()))
            except arrow.ArrowInvalid as error:
                row = int(large.argmax())
                raise refuse(row, str(column[row].as_py())) from error
        return numbers.astype(np.int64)


def _places(column: Any, words: Sequence[str], gaps: Sequence[str]) -> NDArray[Any]:
    """(n,) the place of each cell among some words; `GAP` and `UNKNOWN` where there is none."""
    coded = column if arrow.types.is_dictionary(column.type) else column.dictionary_encode()
    known = {word: place for place, word in enumerate(words)}
    booleans = words == ("False", "True")  # which other programs write in other letters
    texts = spell(coded.dictionary)
    missing = is_gap(texts, gaps)
    places = [
        known.get(text.capitalize() if booleans else text, GAP if lacks else UNKNOWN)
        for text, lacks in zip(texts.to_pylist(), missing.tolist(), strict=True)
    ]
    kind = np.int8 if len(words) < 128 else np.int32
    table = np.array([*places, GAP], kind)
    return np.asarray(
        table[np.where(to_numpy(coded.indices.is_null()), len(places), to_numpy(coded.indices))]
    )


def spell(column: Any) -> Any:
    """Different cells as texts: whole numbers without a point, booleans as Python writes them."""
    if is_text(column.type):
        return compute.fill_null(plain_texts(column), one(""))
    if arrow.types.is_floating(column.type):
        held = [
            f"{cell:.0f}" if cell == round(cell) else f"{cell:g}" for cell in column.to_pylist()
        ]
        return to_texts(held)
    return to_texts([str(cell) for cell in column.to_pylist()])


BLOCK = 1 << 12  # rows whose features stay in the cache of a core
# (names, start, stop) -> the cells of these rows
Columns = Callable[[Sequence[str], int, int], Mapping[str, NDArray[Any]]]


class FeatureColumn(NamedTuple):
    """A feature column.

    Attributes:
        words: Each a feature of 0 and 1; none: the column holds numbers.
        start: Its first place among the features.
    """

    name: str
    words: tuple[str, ...]
    start: int

    @property
    def names(self) -> tuple[str, ...]:
        """Of its features."""
        return tuple(f"{self.name}={word}" for word in self.words) or (self.name,)


class Fields(NamedTuple):
    """How the fields of samples are made of columns.

    Attributes:
        slots: The columns of the vector "features".
        arrays: Columns of lists, each a field of its own.
        labels: The columns of "label".
        real: Whether labels are amounts; None: they are classes.
        number: A column of numbers that tells samples apart, the field "id".
    """

    slots: tuple[FeatureColumn, ...]
    arrays: tuple[str, ...] = ()
    labels: tuple[str, ...] = ()
    real: np.dtype[Any] | None = None
    number: str | None = None

    @property
    def names(self) -> tuple[str, ...]:
        """Of all columns that are needed."""
        found = [slot.name for slot in self.slots]
        more = (self.number,) if self.number else ()
        return tuple(dict.fromkeys((*found, *self.arrays, *self.labels, *more)))

    @property
    def features(self) -> tuple[str, ...]:
        """Names of the columns of "features"."""
        return tuple(name for slot in self.slots for name in slot.names)

    def only(self, name: str) -> Fields:
        """What one field is made of."""
        return Fields(
            self.slots if name == "features" else (),
            tuple(one for one in self.arrays if one == name),
            self.labels if name == "label" else (),
            self.real,
            self.number if name == "id" else None,
        )

    def read(self, held: Mapping[str, NDArray[Any]]) -> Arrays:
        """Samples by field, of the cells of their columns."""
        found: Arrays = {}
        if self.slots:
            found["features"] = self._vectors(held)
        found |= {name: held[name] for name in self.arrays}
        if self.labels:
            found["label"] = self._label(held)
        if self.number:
            found["id"] = held[self.number]
        return found

    def _vectors(self, held: Mapping[str, NDArray[Any]]) -> NDArray[np.float32]:
        """(n, features); NaN where a value is missing."""
        rows = len(held[self.slots[0].name])
        vectors = np.empty((rows, len(self.features)), np.float32)
        for low in range(0, rows, BLOCK):
            block = vectors[low : low + BLOCK]
            for name, words, start in self.slots:
                cells = held[name][low : low + BLOCK]
                if not words:
                    with np.errstate(over="ignore"):  # infinities, which the writer refuses
                        block[:, start] = cells
                    continue
                ones = block[:, start : start + len(words)]
                np.equal(cells[:, None], np.arange(len(words), dtype=cells.dtype), out=ones)
                ones[cells == GAP] = np.nan
        return vectors

    def _label(self, held: Mapping[str, NDArray[Any]]) -> NDArray[Any]:
        """(n,) of one column, (n, columns) of several."""
        columns = [held[name] for name in self.labels]
        found = columns[0] if len(columns) == 1 else np.stack(columns, axis=1)
        real: Any = np.int64 if found.dtype.kind in "biu" else np.float32  # of lists
        with np.errstate(over="ignore"):
            return found.astype(self.real or real, copy=False)


def make_slots(
    columns: Mapping[str, ColumnPlan], names: Sequence[str]
) -> tuple[FeatureColumn, ...]:
    """The places of some columns among the features."""
    slots, start = [], 0
    for name in names:
        words = columns[name].words if columns[name].kind in ("word", "class") else ()
        slots.append(FeatureColumn(name, words, start))
        start += max(1, len(words))
    return tuple(slots)


def check_labels(columns: Mapping[str, ColumnPlan], arrays: Sequence[str], where: str) -> None:
    """Refuse several labels of which one holds words, or lists.

    Args:
        arrays: Columns of lists.
    """
    for name, plan in columns.items() if len(columns) > 1 else ():
        if plan.words or name in arrays:
            raise DataError(
                f"the label column {name!r} holds {'lists' if name in arrays else 'words'}, which "
                "cannot be combined with other labels",
                file=where,
                column=name,
                option="--label",
                remedy=MessageText(
                    "name one ", Option("--label"), ", or several columns of numbers"
                ),
            )


def label_candidates(
    vectors: NDArray[np.float32], slots: Sequence[FeatureColumn]
) -> tuple[str, ...]:
    """Columns of words, and of few whole numbers from 0 on; else all columns.

    Args:
        vectors: (n, features) of some samples.
    """
    few = []
    for slot in slots:
        column = vectors[:, slot.start]
        values = column[~np.isnan(column)]
        whole = len(values) and (values == np.rint(values)).all() and values.min() >= 0
        if slot.words or (whole and len(np.unique(values)) <= max(2, len(values) // 2)):
            few.append(slot.name)
    return tuple(few or [slot.name for slot in slots])
