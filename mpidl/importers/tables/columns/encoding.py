"""Encodes table columns as numbers, and assembles them into the fields of samples."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from itertools import compress
from typing import Any, NamedTuple

import numpy as np
import pyarrow as arrow
import pyarrow.compute as compute
from numpy.typing import NDArray

from mpidl.base.messages import MessageText
from mpidl.data.schema.categories import match_spelling
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.plan import ColumnPlan
from mpidl.data.schema.plan_options import write_option
from mpidl.data.sources.questions import ONE_LABEL
from mpidl.errors import DataError
from mpidl.importers.tables.arrays import one, to_arrow, to_numpy, to_texts
from mpidl.importers.tables.columns.dates import dates_to_seconds, is_text
from mpidl.importers.tables.columns.profile import (
    Place,
    is_gap,
    is_missing_number,
    plain_texts,
    to_numbers,
)
from mpidl.importers.tables.source import cell_error

GAP, UNKNOWN = -1, -2  # category codes of a missing and of an unknown value
_EXACT = 2.0**53  # up to here float64 represents every integer


class Encoder(NamedTuple):
    """Converts the cells of a column to numbers according to its plan.

    Attributes:
        gaps: Additional cell values that count as missing.
        is_label: Whether the column is a label or a time, which is not rounded to float32.
        keeps_bad_cells: Encode a cell that is no number as infinity, instead of rejecting it.
    """

    name: str
    where: str
    plan: ColumnPlan
    gaps: Sequence[str] = ()
    is_label: bool = False
    keeps_bad_cells: bool = False

    def encode(self, column: Any, place: Place) -> NDArray[Any]:
        """Encode an Arrow array as floats (NaN if missing), category codes, or seconds since 1970.

        Args:
            place: Returns the location of a row, for the error about a cell that does not fit.
        """
        if self.plan.kind in ("word", "class") and self.plan.words:
            return _places(column, self.plan, self.gaps)
        if self.plan.kind == "date":
            return dates_to_seconds(column, self.plan.form)
        if self.plan.kind in ("class", "id"):
            return self._whole(column, place)
        numbers = self._real(column, place)
        if self.is_label or self.plan.double:
            return numbers
        with np.errstate(over="ignore"):  # the writer rejects infinities
            return numbers.astype(np.float32, copy=False)

    def exact(self, column: Any, place: Place, *, is_key: bool) -> NDArray[Any]:
        """Encode a whole column as int64 or float64, such that different keys stay different.

        Args:
            is_key: Whether to compare the cells as typed, so that 007 differs from 7.
        """
        if self.plan.kind == "date":
            return self.encode(column, place)
        if self.plan.kind == "number" and not (is_key or self.plan.words):
            with suppress(DataError, arrow.ArrowException):
                return _widest(column, self._real(column, place))
        coded = spell(column).dictionary_encode()
        codes = to_numpy(coded.indices).astype(np.int64)
        if self.plan.words:  # numbered in alphabetical order, as the categories are
            return np.asarray(to_numpy(compute.rank(coded.dictionary)).astype(np.int64)[codes] - 1)
        with suppress(arrow.ArrowException):
            numbers = _widest(coded.dictionary, to_numpy(coded.dictionary.cast(arrow.float64())))
            return numbers[codes] if len(np.unique(numbers)) == len(numbers) else codes
        return codes

    def _real(self, column: Any, place: Place) -> NDArray[Any]:
        """Return the cells as floats, with NaN for missing values."""
        if self.plan.words:  # True and False
            places = _places(column, self.plan, self.gaps)
            return np.where(places < 0, np.nan, places)
        if is_text(column.type):
            strings = compute.fill_null(plain_texts(column), one(""))
            missing = is_gap(strings, self.gaps)
            filled = compute.if_else(to_arrow(missing), one(None), strings)
            column = to_numbers(filled, self.plan.form, self.plan.unit)
            bad = to_numpy(column.is_null()) & ~missing
            if bad.any() and not self.keeps_bad_cells:
                raise self._refuse(strings, bad, place)
            if bad.any():
                column = compute.if_else(to_arrow(bad), one(np.inf), column)
        elif not arrow.types.is_floating(column.type) or arrow.types.is_float16(column.type):
            column = column.cast(arrow.float64(), safe=False)
        numbers = to_numpy(column)
        if self.gaps and (missing := is_missing_number(numbers, self.gaps)).any():
            numbers = np.where(missing, np.nan, numbers)
        return numbers

    def _whole(self, column: Any, place: Place) -> NDArray[np.int64]:
        """Return the cells as int64, rejecting fractions. A missing class becomes `GAP`."""
        numbers = self._real(column, place)
        if self.plan.kind == "class":
            numbers = np.where(np.isnan(numbers), GAP, numbers)
        bad = ~np.isfinite(numbers) | (numbers != np.rint(numbers))
        if bad.any():
            raise self._refuse(column, bad, place)
        try:
            return _widest(column, numbers).astype(np.int64)
        except arrow.ArrowInvalid as error:
            raise self._refuse(column, np.abs(numbers) >= _EXACT, place) from error

    def _refuse(self, column: Any, bad: NDArray[np.bool_], place: Place) -> DataError:
        """Return the error for the first of the `bad` cells."""
        row, option = int(bad.argmax()), write_option("--read", self.name, "word")
        cell, what = (place(row), str(column[row].as_py() or "")), "which is not a valid number"
        remedy = f"correct that cell, or specify the column's type, as in {option}"
        return cell_error(cell, self.name, self.where, what, remedy)


def _widest(column: Any, numbers: NDArray[Any]) -> NDArray[Any]:
    """Return a column's `numbers` as float64, or its cells as int64 if float64 may round them."""
    is_large = (np.abs(numbers) >= _EXACT).any()
    return to_numpy(column.cast(arrow.int64())) if is_large else numbers.astype(np.float64)


def _places(column: Any, plan: ColumnPlan, gaps: Sequence[str]) -> NDArray[Any]:
    """Return each cell's index in `plan.words`, or `GAP` or `UNKNOWN`."""
    words = plan.words
    coded = column if arrow.types.is_dictionary(column.type) else column.dictionary_encode()
    known = {word: place for place, word in enumerate(words)}
    cells = coded.dictionary.to_pylist()
    if not all(cell in known for cell in cells):  # else the slower normalization changes nothing
        strings = spell(coded.dictionary)
        cells = list(map(match_spelling(words, plan.form), strings.to_pylist()))
        known = dict.fromkeys(compress(cells, is_gap(strings, gaps)), GAP) | known
    codes = [*(known.get(cell, UNKNOWN) for cell in cells), GAP]
    indices = to_numpy(coded.indices)
    if coded.null_count:
        indices = np.where(to_numpy(coded.indices.is_null()), len(cells), indices)
    return np.asarray(np.array(codes, np.int8 if len(words) < 128 else np.int32)[indices])


def spell(column: Any) -> Any:
    """Format cells as strings: integers without a decimal point, booleans as in Python."""
    if is_text(column.type):
        return compute.fill_null(plain_texts(column), one(""))
    if arrow.types.is_integer(column.type):
        return compute.fill_null(column.cast(arrow.string()), one(""))
    cells = ["" if cell is None else cell for cell in column.to_pylist()]
    if arrow.types.is_floating(column.type):
        kind = column.type.to_pandas_dtype()  # prints the shortest digits that identify a value
        cells = [
            cell if cell == "" else int(cell) if cell % 1 == 0 else kind(cell) for cell in cells
        ]
    return to_texts([str(cell) for cell in cells])


BLOCK = 1 << 17  # features that are assembled at a time, so that they stay in the CPU cache
# (names, start, stop) -> the cells of these rows
Columns = Callable[[Sequence[str], int, int], Mapping[str, NDArray[Any]]]


class FeatureColumn(NamedTuple):
    """A column of the feature vector.

    Attributes:
        words: Categories of a one-hot column; empty for a numeric column.
        start: Index of its first element in the feature vector.
    """

    name: str
    words: tuple[str, ...]
    start: int

    @property
    def names(self) -> tuple[str, ...]:
        """Return the names of the column's elements, such as "color=red"."""
        return tuple(f"{self.name}={word}" for word in self.words) or (self.name,)


class Fields(NamedTuple):
    """Maps the columns of a table to the fields of a sample.

    Attributes:
        slots: The columns of the vector "features".
        arrays: Columns of lists, each a field of its own.
        labels: The columns of "label".
        real: Dtype of continuous labels; None for class labels.
        number: An integer id column, which becomes the field "id".
        kept: The dtype of each numeric column that is a field, but no input.
        is_binary: Whether the labels are classes 0 and 1, with NaN in place of `GAP`.
        dtype: Dtype of the vector "features".
    """

    slots: tuple[FeatureColumn, ...]
    arrays: tuple[str, ...] = ()
    labels: tuple[str, ...] = ()
    real: np.dtype[Any] | None = None
    number: str | None = None
    kept: Mapping[str, str] = {}
    is_binary: bool = False
    dtype: str = "float32"

    @property
    def names(self) -> tuple[str, ...]:
        """Return the names of all columns that are needed."""
        features = [slot.name for slot in self.slots]
        more = (self.number,) if self.number else ()
        return tuple(dict.fromkeys((*features, *self.arrays, *self.labels, *more, *self.kept)))

    @property
    def features(self) -> tuple[str, ...]:
        """Return the names of the elements of the feature vector."""
        return tuple(name for slot in self.slots for name in slot.names)

    def only(self, name: str) -> Fields:
        """Return a copy that assembles only the field `name`."""
        return Fields(
            self.slots if name == "features" else (),
            tuple(column for column in self.arrays if column == name),
            self.labels if name == "label" else (),
            self.real,
            self.number if name == "id" else None,
            {column: dtype for column, dtype in self.kept.items() if column == name},
            self.is_binary,
            self.dtype,
        )

    def read(self, columns: Mapping[str, NDArray[Any]]) -> Arrays:
        """Assemble the fields from encoded columns."""
        arrays: Arrays = {}
        if self.slots:
            arrays["features"] = self._vectors(columns)
        arrays |= {name: columns[name] for name in self.arrays}
        if self.labels:
            arrays["label"] = self._label(columns)
        if self.number:
            arrays["id"] = columns[self.number]
        return arrays | {name: columns[name].astype(dtype) for name, dtype in self.kept.items()}

    @np.errstate(over="ignore")  # the writer rejects infinities
    def _vectors(self, columns: Mapping[str, NDArray[Any]]) -> NDArray[Any]:
        """Return the feature matrix (n, features), with NaN for missing and unknown values."""
        rows = len(columns[self.slots[0].name])
        names, words, _ = zip(*self.slots, strict=True)
        counts = np.array([*map(len, words)])
        sources = np.repeat(np.arange(len(names)), np.maximum(counts, 1))  # column of each feature
        is_one_hot = counts[sources] > 0
        codes = (np.arange(len(sources)) - np.searchsorted(sources, sources))[is_one_hot, None]
        vectors = np.empty((rows, len(sources)), self.dtype)
        step = max(64, BLOCK // len(sources))
        for low in range(0, rows, step):
            block = np.array([columns[name][low : low + step] for name in names], self.dtype)
            if len(codes):
                block = block[sources]
                cells = block[is_one_hot]
                block[is_one_hot] = np.where(cells < 0, np.float32("nan"), cells == codes)
            vectors[low : low + step] = block.T
        return vectors

    def _label(self, encoded: Mapping[str, NDArray[Any]]) -> NDArray[Any]:
        """Return the labels: (n,) for one column, (n, columns) for several."""
        columns = [encoded[name] for name in self.labels]
        labels = columns[0] if len(columns) == 1 else np.stack(columns, axis=1)
        if self.is_binary:
            labels = np.where(labels == GAP, np.nan, labels)
        real: Any = np.int64 if labels.dtype.kind in "biu" else np.float32  # for columns of lists
        with np.errstate(over="ignore"):
            return labels.astype(self.real or real, copy=False)


def make_slots(
    columns: Mapping[str, ColumnPlan], names: Sequence[str]
) -> tuple[FeatureColumn, ...]:
    """Lay out the columns `names` in the feature vector."""
    slots, start = [], 0
    for name in names:
        words = columns[name].words if columns[name].kind in ("word", "class") else ()
        slots.append(FeatureColumn(name, words, start))
        start += max(1, len(words))
    return tuple(slots)


def check_labels(columns: Mapping[str, ColumnPlan], arrays: Sequence[str], where: str) -> None:
    """Reject multiple label columns if one holds strings or is among the list columns `arrays`."""
    for name, plan in columns.items() if len(columns) > 1 else ():
        if plan.words or name in arrays:
            raise DataError(
                f"the label column {name!r} holds {'lists' if name in arrays else 'words'}, which "
                "cannot be combined with other labels",
                file=where,
                column=name,
                option="--label",
                remedy=MessageText(ONE_LABEL, "; several labels must all be numbers"),
            )


def label_candidates(
    vectors: NDArray[np.float32], slots: Sequence[FeatureColumn]
) -> tuple[str, ...]:
    """Return the columns that look like class labels in `vectors`, or all columns if none does."""
    few = []
    for slot in slots:
        column = vectors[:, slot.start]
        values = column[~np.isnan(column)]
        whole = len(values) and (values == np.rint(values)).all() and values.min() >= 0
        if slot.words or (whole and len(np.unique(values)) <= max(2, len(values) // 2)):
            few.append(slot.name)
    return tuple(few or [slot.name for slot in slots])
