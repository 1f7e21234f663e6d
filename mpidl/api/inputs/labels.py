"""Infers whether labels are classes or regression targets, and encodes them for storage."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.api.inputs.arrays import is_frame, to_numeric_array
from mpidl.comm.context import Context
from mpidl.data.schema.categories import find_case_twins, match_spelling, merge_spellings
from mpidl.data.storage.described.slices import to_class_name
from mpidl.errors import DataError

LABEL = "label"  # field name, the same as for table files
TYPE = "type"  # key in the field's reference that records the labels' Python type
MANY = 20_000  # maximum number of distinct values that a rank tracks
FEW = 20  # integral floats count as classes if they have at most this many distinct values
Shape = tuple[int, ...]


class LabelSummary(msgspec.Struct, frozen=True):
    """Summary of the labels on one rank.

    Attributes:
        count: Number of samples.
        kind: NumPy dtype kind: "U", "b", "i" or "f".
        shape: Shape of one sample's label.
        values: For scalar labels, the sorted distinct values, truncated after `MANY` + 1.
        whole: Whether all values are integral.
        one_hot: Whether all labels are one-hot vectors.
        binary: Whether all values are 0 or 1.
        counts: The number of samples with each of `values`, if they are strings.
    """

    count: int
    kind: str = "f"
    shape: Shape = ()
    values: tuple[str | bool | int | float, ...] = ()
    whole: bool = True
    one_hot: bool = True
    binary: bool = True
    counts: tuple[int, ...] = ()

    @classmethod
    def of(cls, array: NDArray[Any]) -> LabelSummary:
        """Summarize a label array of shape (n, *shape)."""
        kind, real = array.dtype.kind.replace("u", "i"), array.dtype.kind == "f"
        shape = array.shape[1:]
        if not len(array):
            return cls(0)
        if not shape and kind == "U":
            words, counts = (a[: MANY + 1].tolist() for a in np.unique(array, return_counts=True))
            return cls(len(array), kind, shape, tuple(words), counts=tuple(counts))
        if not shape:
            values = np.unique(array[~np.isnan(array)] if real else array)
            whole = not real or bool((values == np.rint(values)).all())
            return cls(len(array), kind, shape, tuple(values[: MANY + 1].tolist()), whole)
        binary = kind != "U" and bool(((array == 0) | (array == 1)).all())
        one_hot = binary and len(shape) == 1 and bool((array.sum(axis=1) == 1).all())
        return cls(len(array), kind, shape, (), kind in "bi", one_hot, binary)


@dataclass(frozen=True)
class Coding:
    """The encoding of labels in a stored dataset.

    Attributes:
        classes: The original label of each class index. Empty for regression, or if the labels
            already are the indices 0, 1, ...
        one_hot: The labels are one-hot vectors.
        real: The labels are regression targets.
        task: The task to train, or "" to infer it from the dataset.
        note: A message for the user about what was inferred.
        form: Whether letter case tells classes apart; see `ColumnPlan.form`.
    """

    classes: tuple[str | bool | int | float, ...] = ()
    one_hot: bool = False
    real: bool = False
    task: str = ""
    note: str = ""
    form: str | None = None

    @property
    def names(self) -> tuple[str, ...] | None:
        """Return the class names as strings, or None."""
        return tuple(map(str, self.classes)) or None

    @property
    def kind(self) -> str:
        """The name of the Python type of the class labels, such as "str"."""
        return type(self.classes[0]).__name__ if self.classes else "int"

    def encode(self, array: NDArray[Any]) -> NDArray[Any]:
        """Encode labels for storage.

        Raises:
            DataError: A label is not one of the classes.
        """
        if self.real:
            return array.astype(np.result_type(array.dtype, np.float32), copy=False)
        if self.one_hot:
            return np.asarray(array.argmax(axis=1))
        if not self.classes:
            kinds: dict[str, np.dtype[Any]] = {"b": np.dtype(np.uint8), "f": np.dtype(np.int64)}
            return array.astype(kinds.get(array.dtype.kind, array.dtype), copy=False)
        numbers = {label: number for number, label in enumerate(self.classes)}
        values, inverse = np.unique(array, return_inverse=True)
        labels = values.tolist()
        if self.kind == "str":
            for label, number in list(numbers.items()):  # a stored class may have spaces around it
                numbers.setdefault(to_class_name(label), number)
            match = match_spelling({*map(to_class_name, self.classes)}, self.form)
            is_text = array.dtype.kind == "U"
            labels = [
                match(to_class_name(v)) if is_text and v not in numbers else v for v in labels
            ]
        unknown = [value for value in labels if value not in numbers]
        if unknown:
            known = ", ".join(map(str, self.classes[:20]))
            raise DataError(
                f"the class {unknown[0]!r} is unknown to the model; its classes are {known}",
                where="y",
                remedy="correct the labels, or train a new model: mpidl.fit",
            )
        order = np.array([numbers[value] for value in labels], np.int64)
        return np.asarray(order[inverse.reshape(-1)])


def typed(names: Sequence[str], kind: str) -> NDArray[Any]:
    """Convert class names back to labels of the Python type `kind`, as given by `Coding.kind`."""
    if kind == "bool":
        return np.array([name == "True" for name in names])
    if kind == "int" and any(not -(2**63) <= int(name) < 2**63 for name in names):
        labels = list(map(int, names))
        if all(0 <= label < 2**64 for label in labels):
            return np.array(labels, np.uint64)
        kind = "float"  # as the labels were
    return np.array(names).astype({"int": np.int64, "float": np.float64}.get(kind, np.str_))


def list_label_names(data: Any) -> tuple[str, ...]:
    """Return the distinct column names of a DataFrame, or the name of a Series; else ()."""
    names = list(data.columns) if is_frame(data) else [getattr(data, "name", None)]
    are_names = all(isinstance(name, str) and name for name in names)
    return tuple(map(str, names)) if are_names and len(set(names)) == len(names) else ()


def order_labels(data: Any, names: Sequence[str]) -> Any:
    """Return a DataFrame that has these columns in their order, and anything else unchanged."""
    has_columns = len(names) > 1 and set(names) == set(list_label_names(data))
    return data[list(names)] if has_columns else data


def read_labels(data: Any, names: Sequence[str] = ()) -> NDArray[Any]:
    """Convert `y` to an array (n, *shape) of strings, booleans or numbers.

    Args:
        names: The order for a DataFrame that has these columns.

    Raises:
        DataError: A string label is missing, or the type is not supported.
    """
    array = to_numeric_array(order_labels(data, names), "y")
    if array.ndim == 2 and array.shape[1] == 1:
        array = array[:, 0]
    if array.dtype.kind == "m":
        array = array / np.timedelta64(1, "s")
    if array.dtype.kind == "T":
        array = array.astype(np.str_)
    if array.dtype.kind == "O":
        array = _plain(array)
    if array.dtype.kind not in "biufU":
        raise DataError(
            f"labels cannot have the type {array.dtype}",
            where="y",
            remedy="pass classes as strings or numbers, and regression targets as numbers",
        )
    return array.astype(np.float32) if array.dtype == np.float16 else array


def _plain(array: NDArray[Any]) -> NDArray[Any]:
    """Convert an object array to strings, booleans, or numbers with NaN for missing values."""
    values = array.reshape(-1).tolist()
    # pandas.NA must be recognized first, because comparing it gives no boolean.
    lacking = [value is None or "NA" in type(value).__name__ or value != value for value in values]
    kinds = {type(value) for value, lacks in zip(values, lacking, strict=True) if not lacks}
    if kinds <= {str} and kinds:
        if any(lacking):
            raise DataError(
                f"sample {lacking.index(True)} has no label",
                where="y",
                remedy="give it a class, or leave the sample out",
            )
        return array.astype(np.str_)
    if kinds <= {bool, np.bool_} and not any(lacking):
        return array.astype(np.bool_)
    if str in kinds:
        others = ", ".join(sorted(kind.__name__ for kind in kinds))
        raise DataError(f"y mixes the types {others}", where="y", remedy="give labels of one type")
    try:
        real = [np.nan if lacks else value for value, lacks in zip(values, lacking, strict=True)]
        return np.array(real).reshape(array.shape)
    except (TypeError, ValueError) as error:
        raise DataError(
            "some labels are neither strings nor numbers",
            where="y",
            remedy="pass strings or numbers",
        ) from error


def agree(local: LabelSummary, task: str, context: Context, form: str | None = None) -> Coding:
    """Choose one label encoding for all ranks. Collective.

    Args:
        task: The task that the user chose; "" or "auto" infers it from the labels.
        form: Whether letter case tells strings apart, if the user has said so.

    Raises:
        DataError: The ranks have different kinds of labels, or the labels are unusable.
    """
    seen = [summary for summary in context.allgather_object(local, LabelSummary) if summary.count]
    if not seen:
        return Coding()
    kinds, shapes = {summary.kind for summary in seen}, {summary.shape for summary in seen}
    if len(shapes) > 1 or (len(kinds) > 1 and "U" in kinds):
        raise DataError(
            "the ranks have labels of different types or shapes",
            where="y",
            remedy="give all ranks the same kind of labels",
            agreed=True,
        )
    task = "" if task == "auto" else task
    if shapes != {()}:
        return _array_coding(seen, next(iter(shapes)), kinds, task)
    if "U" in kinds:
        seen = [_merge_spellings(seen, form)]
    return replace(_scalar_coding(seen, kinds, task), form=form)


def _merge_spellings(seen: Sequence[LabelSummary], form: str | None) -> LabelSummary:
    """Return a summary of the strings of all ranks, with one spelling for each class."""
    counts: Counter[str] = Counter()
    for summary in seen:
        for value, count in zip(summary.values, summary.counts, strict=True):
            counts[to_class_name(value)] += count
    classes = merge_spellings(counts, form)
    if not form and (twins := find_case_twins(classes)):
        raise DataError(
            f"the labels have {twins[0]!r} and {twins[1]!r}, which may be one class or two",
            where="y",
            remedy='add reading={"read": "y=exactcase"} if letter case tells them apart, or '
            'reading={"read": "y=anycase"} if it does not',
            agreed=True,
        )
    return LabelSummary(sum(summary.count for summary in seen), "U", values=tuple(classes))


def _array_coding(seen: Sequence[LabelSummary], shape: Shape, kinds: set[str], task: str) -> Coding:
    """Choose the encoding of array-valued labels."""
    if "U" in kinds:
        raise DataError(
            f"a string label must be a single value, but each sample has an array of shape {shape}",
            where="y",
            remedy="give one class for each sample",
            agreed=True,
        )
    if task in ("", "classification") and all(summary.one_hot for summary in seen):
        return Coding(one_hot=True, note=f"y has one 1 in each row: {shape[0]} classes")
    binary = "f" not in kinds and all(summary.binary for summary in seen)
    if len(shape) == 1 and binary and task in ("", "multilabel"):
        return Coding(task="multilabel", note=f"learning {shape[0]} labels of 0 and 1")
    whole = task == "segmentation" or (len(shape) > 1 and "f" not in kinds and not task)
    return Coding(real=not whole)


def _scalar_coding(seen: Sequence[LabelSummary], kinds: set[str], task: str) -> Coding:
    """Choose the encoding of scalar labels."""
    samples = sum(summary.count for summary in seen)
    values = sorted({value for summary in seen for value in summary.values})
    whole = all(summary.whole for summary in seen)
    if problem := _problem(values, kinds, task, whole):
        what, remedy = problem
        raise DataError(what, where="y", remedy=remedy, agreed=True)
    if task == "regression" or (not task and not _are_classes(values, samples, kinds, whole)):
        hint = '; if they are classes, add task="classification"' if whole and not task else ""
        return Coding(real=True, note=f"learning numbers from y{hint}")
    if kinds == {"f"}:
        values = [int(value) for value in values]
    shown = ", ".join(map(str, values[:5])) + (", ..." if len(values) > 5 else "")
    hint = (
        ""
        if "U" in kinds or len(values) <= FEW
        else '; if they are quantities, add task="regression"'
    )
    note = f"learning {len(values)} classes from y: {shown}{hint}"
    counted = not kinds & {"U", "b"} and values == list(range(len(values)))
    return Coding(classes=() if counted else tuple(values), note=note)


def _problem(
    values: Sequence[Any], kinds: set[str], task: str, whole: bool
) -> tuple[str, str] | None:
    """Return an error message and its remedy if the labels are unusable, else None."""
    classes = "U" in kinds or task == "classification"
    if classes and len(values) > MANY:
        what = f"the labels have more than {MANY:,} classes"
        return what, "give fewer, or store the data with 'mpidl shard'"
    if len(values) == 1 and classes:
        what = f"the labels have one class only, {values[0]!r}: there is nothing to learn"
        return what, "add samples of other classes"
    if len(values) == 1:
        what = f"the label is {values[0]!r} for all samples: there is nothing to learn"
        return what, "give samples that differ"
    if task == "classification" and not whole:
        what = "the labels are real numbers, but classification needs classes"
        return what, 'omit task="classification", or pass integers or strings'
    return None


def _are_classes(values: Sequence[Any], samples: int, kinds: set[str], whole: bool) -> bool:
    """Return whether labels look like classes: strings, booleans or often repeated integers."""
    if kinds & {"U", "b"}:
        return True
    count = len(values)
    if count > MANY:
        return False
    if "f" in kinds:
        return whole and (count == 2 or (count <= FEW and 5 * count <= samples))
    return not (count == samples > 2 or (count > FEW and 5 * count > samples))
