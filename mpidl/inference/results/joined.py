"""Predictions as further columns of the table that they were made of, written row by row."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as arrow
import pyarrow.compute as compute
from numpy.typing import NDArray

from mpidl.data.schema.plan import OPEN
from mpidl.data.storage import hdf5
from mpidl.data.tables.arrays import one, to_arrow, to_numpy, to_texts
from mpidl.data.tables.columns.names import match_names
from mpidl.data.tables.source import TableFile
from mpidl.data.tables.text.content import MARKS
from mpidl.data.tables.text.opening import WINDOWS
from mpidl.data.tables.text.table import TextTable
from mpidl.errors import DataError
from mpidl.inference.inputs.ids import KEY, SAMPLE
from mpidl.inference.results.output import write_result
from mpidl.storage import SealFor
from mpidl.task import InputSpec

SEPARATORS = ",", ";", "\t"  # that are kept; spaces and others become commas
_MARK = next(mark for mark, encoding in MARKS.items() if encoding == "utf-8")
_PREDICTED = "value", "label"  # what a target has one of
_QUOTED = r"""["\r\n]|^\s|\s$"""
# Spreadsheets compute texts that begin so ...
_FORMULA = r"^[=+@\t-]"
# ... but for numbers, dates and telephone numbers
_NUMBER = r"(?i)^[+-]?([\d\s.,:/eE+-]*|inf|infinity|nan)%?$"
_COMMA, _POINT = r"^[+-]?\d+,\d+$", r"^[+-]?\d+\.\d+$"


def join_predictions(
    source: Path,
    path: Path,
    names: Sequence[str],
    files: Sequence[TableFile],
    spec: InputSpec,
    *,
    overwrite: bool,
    seal_for: SealFor = (),
) -> None:
    """Write the table that predictions were made of, with these as further columns.

    Args:
        source: The HDF5 file with the predictions.
        path: The file to write.
        names: Names of its datasets that are wanted.
        files: The files of the table in their order, all rows of each.
        spec: What the model was trained for.
        seal_for: The recipients, see `choose_protection`.

    Raises:
        DataError: The file cannot be written, or the table has changed.
    """
    table = JoinedTable(files, (spec.plan or OPEN).names)
    with hdf5.open_file(source) as file:
        shapes = {name: file[name].shape[1:] for name in names if name not in (SAMPLE, KEY)}
        columns = name_columns(shapes, spec, table.names)
        text = table.write([one.name for one in columns], PredictedRows(file, columns))
        write_result(path, text, source, overwrite=overwrite, seal_for=seal_for)


class PredictedColumn(NamedTuple):
    """A column that a table gets.

    Attributes:
        array: Name of the predicted array.
        element: Which of the numbers that it has for a sample.
        words: Names of classes, in place of their numbers.
    """

    name: str
    array: str
    element: int = 0
    words: Sequence[str] = ()


def name_columns(
    shapes: Mapping[str, tuple[int, ...]], spec: InputSpec, taken: Iterable[str]
) -> list[PredictedColumn]:
    """The columns of some predicted arrays, named after the target.

    Args:
        shapes: Array -> its shape, without the samples.
        spec: What the model was trained for.
        taken: Names of the columns that the table has.
    """
    targets, classes = _target_columns(spec), spec.target.class_names or ()
    known, found = set(taken), []
    for array, shape in shapes.items():
        size = math.prod(shape)
        what = "predicted" if array in _PREDICTED else array
        names = [f"{'_'.join(targets)}_{what}"]
        if size > 1 and size == len(targets):
            names = [f"{target}_{what}" for target in targets]
        elif shape:
            parts = classes if size == len(classes) and array == "probability" else range(size)
            names = [f"{names[0]}_{part}" for part in parts]
        is_class = array == "top_label" or (array == "label" and not shape)
        for element, name in enumerate(names):
            free = _free(name, known)
            known.add(free)
            found.append(PredictedColumn(free, array, element, classes if is_class else ()))
    return found


def _target_columns(spec: InputSpec) -> list[str]:
    """What the training data called the target: columns of a table, or fields."""
    fields = [name for field in spec.target.fields for name in field.columns or (field.name,)]
    labels = list((spec.plan or OPEN).label_columns)
    return labels if len(labels) == len(fields) == 1 else fields or [spec.task]


def _free(name: str, taken: set[str]) -> str:
    """The name, with a number behind it where there is such a column."""
    numbered = (f"{name}_{number}" for number in range(2, len(taken) + 3))
    return name if name not in taken else next(one for one in numbered if one not in taken)


class PredictedRows:
    """Predictions by the rows of the table, in ascending order.

    Args:
        file: The HDF5 file, open.
    """

    def __init__(self, file: Any, columns: Sequence[PredictedColumn]) -> None:
        self._columns = columns
        self._numbers: Any = file[SAMPLE]
        self._arrays: dict[str, Any] = {one.array: file[one.array] for one in columns}
        self._done = 0
        if not self._ascend():  # as samples of several series, which are in memory anyway
            order = np.argsort(self._numbers[...], kind="stable")
            self._numbers = self._numbers[...][order]
            self._arrays = {name: array[...][order] for name, array in self._arrays.items()}

    def _ascend(self, rows: int = 1 << 20) -> bool:
        """Whether samples come in the order of the table."""
        pieces = (self._numbers[low : low + rows + 1] for low in range(0, len(self._numbers), rows))
        return all((piece[1:] > piece[:-1]).all() for piece in pieces)

    @property
    def is_done(self) -> bool:
        """Whether all predictions have been taken."""
        return self._done == len(self._numbers)

    def take(self, start: int, stop: int) -> list[Any]:
        """The cells of the rows [start, stop) as texts, an Arrow array a column.

        Rows without a prediction, as the first steps of a series, have empty ones.
        """
        low = self._done
        numbers = self._numbers[low : low + stop - start]
        count = int(np.searchsorted(numbers, stop))
        self._done = high = low + count
        places = np.full(stop - start, -1)
        places[numbers[:count] - start] = np.arange(count)
        at, gap = to_arrow(places), arrow.nulls(1, arrow.int64())[0]
        at = compute.if_else(to_arrow(places < 0), gap, at)
        held = {name: array[low:high].reshape(count, -1) for name, array in self._arrays.items()}
        cells = (_spell(held[one.array][:, one.element], one.words) for one in self._columns)
        return [compute.fill_null(column.take(at), one("")) for column in cells]


def _spell(values: NDArray[Any], words: Sequence[str]) -> Any:
    """Numbers in the fewest digits, or the classes that they stand for."""
    if words:
        return to_texts(words).take(to_arrow(values.astype(np.int64)))
    return to_arrow(values).cast(arrow.string())


class JoinedTable:
    """Files of one table, whose rows are written again with further cells.

    Args:
        files: All rows of each.
        names: Name of a column in a file -> that which a user gives it.

    Attributes:
        names: The columns: those of the first file, then what others have besides.
    """

    def __init__(self, files: Sequence[TableFile], names: Mapping[str, str]) -> None:
        self._files = files
        first = dict.fromkeys(files[0].names, "")
        self._origins = [{name: name for name in first}]  # of each file: common name -> its own
        for file in files[1:]:
            found = match_names(file.names, first, names)
            self._origins.append({found.get(name, name): name for name in file.names})
        self.names = list(dict.fromkeys(name for names in self._origins for name in names))

    def write(self, added: Sequence[str], rows: PredictedRows) -> Iterator[bytes]:
        """The text in pieces: cells as they are in the files, and the predictions behind them.

        A text that a spreadsheet would compute gets an apostrophe in front.

        Args:
            added: Names of the predicted columns.

        Raises:
            DataError: The files have changed since the predictions were made.
        """
        separator = self._files[0].separator
        separator = separator if separator in SEPARATORS else ","
        header = [_cell(to_texts([name]), separator) for name in (*self.names, *added)]
        yield (_MARK if _is_of_excel(self._files[0]) else b"") + _lines(header, separator)
        has_commas, start = None if separator != "," else False, 0
        for cells in self._rows():
            stop = start + len(cells[0])
            found = rows.take(start, stop)
            has_commas = _have_commas(cells) if has_commas is None else has_commas
            if has_commas:
                found = [compute.replace_substring(one, ".", ",") for one in found]
            yield _lines([_cell(one, separator) for one in (*cells, *found)], separator)
            start = stop
        if not rows.is_done:
            raise DataError(
                "the table has fewer rows than predictions: it has changed meanwhile",
                option="--join",
                remedy="give the same command again",
            )

    def _rows(self) -> Iterator[list[Any]]:
        """The cells of all columns as texts, some rows at a time."""
        for file, origins in zip(self._files, self._origins, strict=True):
            for _, batch in file.pieces(file.names):
                empty = to_texts([""] * batch.num_rows)
                yield [
                    _texts(batch.column(origins[name])) if name in origins else empty
                    for name in self.names
                ]


def _texts(column: Any) -> Any:
    """The cells of a column as texts; what is missing is empty."""
    kind = column.type
    if arrow.types.is_dictionary(kind):
        column = column.dictionary.take(column.indices)
    try:
        column = column.cast(arrow.string())
    except arrow.ArrowException:  # lists, and bytes that are no text
        column = to_texts(["" if one is None else str(one) for one in column.to_pylist()])
    return compute.fill_null(column, one(""))


def _cell(texts: Any, separator: str) -> Any:
    """Texts as cells (RFC 4180): in quotes where they need them."""
    begins = compute.match_substring_regex(texts, _FORMULA)
    if to_numpy(begins).any():
        formula = compute.and_(
            begins, compute.invert(compute.match_substring_regex(texts, _NUMBER))
        )
        safe = compute.binary_join_element_wise(one("'"), texts, one(""))
        texts = compute.if_else(formula, safe, texts)
    quoted = compute.or_(
        compute.match_substring_regex(texts, _QUOTED), compute.match_substring(texts, separator)
    )
    if not to_numpy(quoted).any():
        return texts
    inner = compute.replace_substring(texts, '"', '""')
    return compute.if_else(
        quoted, compute.binary_join_element_wise(one('"'), inner, one('"'), one("")), texts
    )


def _lines(columns: Sequence[Any], separator: str) -> bytes:
    """The rows of some cells, each with its end."""
    if not len(columns[0]):
        return b""
    rows = compute.binary_join_element_wise(*columns, one(separator))
    rows = compute.binary_join_element_wise(rows, one("\n"), one(""))
    stops = np.frombuffer(rows.buffers()[1], np.int32, len(rows) + 1, 4 * rows.offset)
    return bytes(memoryview(rows.buffers()[2])[stops[0] : stops[-1]])


def _have_commas(columns: Sequence[Any]) -> bool:
    """Whether numbers have decimal commas."""
    commas, points = (
        sum(int(to_numpy(compute.match_substring_regex(one, mark)).sum()) for one in columns)
        for mark in (_COMMA, _POINT)
    )
    return commas > points


def _is_of_excel(file: TableFile) -> bool:
    """Whether a file has the encoding that Excel writes: it takes UTF-8 with a mark only."""
    if not isinstance(file, TextTable):
        return False
    rows = file.every[0].part.rows
    return bool(rows.text.start) or rows.text.content is not None or rows.encoding == WINDOWS
