"""Converts labels to class indices or floats, from one-hot vectors, strings and other forms."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
from msgspec import structs
from numpy.typing import NDArray

from mpidl.base.messages import MessageText, Option
from mpidl.data.schema.categories import (
    EXACT_CASE,
    find_case_twins,
    match_spelling,
    merge_spellings,
)
from mpidl.data.schema.field import Arrays, FieldMetadata
from mpidl.data.schema.packing import Packing
from mpidl.data.schema.plan import OPEN, ArrayPlan, Axis, Kind, ReadingPlan
from mpidl.data.schema.plan_options import write_option
from mpidl.data.sources.questions import suggest_option
from mpidl.data.sources.source import MISSING, Roles, Source, locate_sample
from mpidl.data.storage.described.slices import are_one_hot, to_class_name
from mpidl.errors import DataError

BLOCKS, ROWS = 16, 256  # blocks, and rows per block, sampled to detect the label encoding
SIGNS = ("-1", "1")  # names of two classes
_CLASSES = ArrayPlan(kind="class")
# Among numbers these are missing values, but no program writes them for a missing string.
ORDINARY_WORDS = {"none", "NONE", "Na", "Nan", "Null"}
_PIECE = 1 << 16  # samples at a time
_Change = Callable[[NDArray[Any], int], NDArray[Any]]  # takes labels and the first one's index
_NoClass = Callable[[int, str, str], DataError]  # takes a sample's index, the problem and advice


def plain_labels(
    source: Source,
    specified: ReadingPlan,
    where: str,
    *,
    trained: bool = False,
    in_place: bool = False,
) -> Source:
    """Return the source with (n, 1), one-hot and -1/1 labels converted to class indices.

    Args:
        source: A source that is not a table.
        specified: How to interpret the labels, from the user or stored with a trained model.
        trained: Whether the samples are read for a trained model. If so, one-hot labels are not
            detected automatically.
        in_place: Keep the shape of a label unless `specified` declares classes.
    """
    changes: dict[str, _Change] = {}
    plans: dict[str, ArrayPlan] = {}
    known: dict[str, FieldMetadata] = {}
    codings = {}
    notes = []
    for name, field in source.labels.items():
        kind, real = (
            specified.array(name).kind or specified.labels,
            np.dtype(field.dtype).kind == "f",
        )
        error = partial(_no_class, source, name, where)
        if kind != "number" and _has_signs(source, name):
            changes[name], known[name] = partial(_from_signs, error), {"class_names": SIGNS}
            codings[name] = {"coding": "names"}
        elif in_place and kind != "class":
            if len(field.shape) == 1 and _is_one_hot(source, name, kind, trained=trained):
                known[name] = {"axis_names": ("class",)}
                notes.append(
                    f'{name!r} is one-hot, which task.name = "classification" reads as classes; '
                    f"{write_option('--read', name, 'class')} gives class indices to all readers"
                )
        elif len(field.shape) in (1, 3) and field.shape[-1] == 1 and not real:
            changes[name] = lambda labels, start: labels[..., 0]
            codings[name] = {"coding": "column"}
        elif _is_one_hot(source, name, kind, trained=trained):
            changes[name], plans[name] = partial(_from_one_hot, error), _CLASSES
            codings[name] = {"coding": "one-hot"}
            if kind is None:
                notes.append(
                    f"{name!r} is one-hot: each sample has one class ("
                    f"{write_option('--read', name, 'number')} keeps the numbers)"
                )
        elif kind == "class" and real and math.prod(field.shape) == 1:
            changes[name], plans[name] = partial(_from_floats, error), _CLASSES
    plans |= {name: _with_axes(source, name, plans.get(name, ArrayPlan())) for name in changes}
    source = replace(source.with_slices(codings), notes=(*source.notes, *notes))
    return _with_changes(source, changes, plans).with_metadata(known)


def _with_axes(source: Source, name: str, plan: ArrayPlan) -> ArrayPlan:
    """Return `plan` with the label's original axes, since converting it may drop the last axis."""
    shape = source.fields[name].shape
    if not shape or (source.plan or OPEN).array(name).axes:
        return plan
    other: Axis = "other"
    return structs.replace(plan, axes=("sample", *[other] * len(shape)), why="their order")


def real_labels(source: Source, specified: ReadingPlan, where: str) -> Source:
    """Return the source with integer labels cast to float if `specified` declares them continuous.

    Raises:
        DataError: --real-labels is set, but there is no label or the label holds strings.
    """
    labels, columns = source.labels, (source.plan or OPEN).columns
    words = [name for name, entry in labels.items() if entry.class_names is not None]
    if specified.labels == "number" and (words or not labels):
        raise DataError(
            f"the label {words[0]!r} holds words, which cannot be converted to real numbers"
            if words
            else "has no label to convert to real numbers",
            file=where,
            column=words[0] if words else "",
            option="--real-labels",
            remedy=MessageText(
                "name a label of numbers with ",
                Option("--label"),
                ", or remove ",
                Option("--real-labels"),
            ),
        )
    # Only a kind without a `why` comes from the user; importers always give a reason
    label_columns = [
        specified.column(name) for name, entry in columns.items() if entry.role == "label"
    ]
    user_kinds = [entry.kind for entry in label_columns if entry.kind and not entry.why]
    continuous = [
        name
        for name, entry in labels.items()
        if next(iter(user_kinds), specified.array(name).kind or specified.labels) == "number"
        and np.dtype(entry.dtype).kind in "iu"
    ]
    plans = {} if columns else dict.fromkeys(continuous, ArrayPlan(kind="number"))
    return _with_changes(source, dict.fromkeys(continuous, _to_real), plans)


def _to_real(labels: NDArray[Any], start: int) -> NDArray[Any]:
    """Cast integers to a float dtype that is wide enough for them."""
    return labels.astype(np.float32 if labels.itemsize <= 2 else np.float64)


def without_missing(source: Source, specified: ReadingPlan) -> Source:
    """Replace the values that the user declares missing with NaN, except in class labels."""
    changes: dict[str, _Change] = {}
    for name, field in source.fields.items():
        dtype, missing = np.dtype(field.dtype), specified.missing_in(name)
        has_nodata = "nodata" in (field.reference or {})
        if missing and has_nodata:
            missing = (*missing, str(field.fill))
        whole = dtype.kind in "iu" and (field.fill is None or has_nodata) and field.role != "label"
        if missing and (whole or dtype.kind == "f") and not (field.ragged or field.encoded):
            packing = Packing.of(dtype, {}, unwritten=0).lacking(missing)
            changes[name] = lambda array, start, packing=packing: packing.decode(array)  # type: ignore[misc]
    return _with_changes(source, changes)


def _with_changes(
    source: Source,
    changes: Mapping[str, _Change],
    plans: Mapping[str, ArrayPlan] | None = None,
) -> Source:
    """Return a source that applies a function in `changes` to each field that has one.

    Args:
        plans: Records how these fields are read, to be stored with the dataset.
    """
    if not changes:
        return source
    if plans:
        source = replace(source, plan=(source.plan or OPEN).with_words(ReadingPlan(arrays=plans)))
    return source.with_arrays(
        lambda name, array, start: changes[name](array, start) if name in changes else array
    )


def _is_one_hot(source: Source, name: str, kind: Kind | None, *, trained: bool) -> bool:
    """Return whether a label is one-hot, as declared by `kind` or seen in sampled rows."""
    field = source.fields[name]
    numbers = np.dtype(field.dtype).kind in "iuf"
    wide = numbers and len(field.shape) in (1, 3) and field.shape[-1] > 1
    if not wide or kind not in (None, "class") or (kind is None and trained):
        return False
    return kind == "class" or all(
        bool(are_one_hot(block).all()) for block in _sampled(source, name)
    )


def _sampled(source: Source, name: str) -> Iterator[NDArray[Any]]:
    """Yield a field's values for a few ranges of samples that are spread over the source."""
    rows = ROWS
    if source.separate:
        rows = min(ROWS, 1 + _PIECE // source.fields[name].sample_bytes)
    for start in range(0, source.samples, max(1, source.samples // BLOCKS)):
        yield source.read_field(name, start, min(start + rows, source.samples))


def _has_signs(source: Source, name: str) -> bool:
    """Return whether the sampled integer labels are -1 and 1, as for SVMs."""
    field = source.fields[name]
    if (
        np.dtype(field.dtype).kind != "i"
        or math.prod(field.shape) != 1
        or field.class_names
        or not source.samples
    ):
        return False
    labels = np.concatenate([*_sampled(source, name)], axis=None)
    return bool((labels == -1).any() and (np.abs(labels) == 1).all())


def _from_signs(error: _NoClass, labels: NDArray[Any], start: int) -> NDArray[Any]:
    """Convert the labels -1 and 1 to the class indices 0 and 1."""
    labels = labels.reshape(len(labels))
    if not (np.abs(labels) == 1).all():
        row = int((np.abs(labels) != 1).argmax())
        what = f"is {labels[row]}, but other samples have -1 or 1"
        raise error(start + row, what, "number the classes from 0; for a continuous target,")
    return np.asarray((labels + 1) // 2, np.int64)


def _from_one_hot(error: _NoClass, labels: NDArray[Any], start: int) -> NDArray[Any]:
    """Convert one-hot labels to class indices."""
    fitting = are_one_hot(labels)
    if not fitting.all():
        row = start + int(np.argmin(fitting.reshape(len(labels), -1).all(axis=1)))
        what = "is read as one-hot, but does not have exactly one class"
        raise error(row, what, "for multi-label or soft targets,")
    return np.asarray(labels.argmax(axis=-1), np.int64)


def _from_floats(error: _NoClass, labels: NDArray[Any], start: int) -> NDArray[Any]:
    """Convert floating-point labels with integer values to class indices."""
    whole = np.rint(labels)
    if not (whole == labels).all():
        row = int((whole != labels).argmax())
        value = labels.reshape(-1)[row]
        what = f"is {value}, which is not a class"
        raise error(start + row, what, "number the classes from 0, or")
    return np.asarray(whole, np.int64)


def _no_class(
    source: Source, name: str, where: str, index: int, what: str, advice: str
) -> DataError:
    file, sample = locate_sample(source, index, name)
    remedy = f"{advice} add {write_option('--read', name, 'number')}"
    return DataError(f"{name!r} of {sample} {what}", file=file or where, column=name, remedy=remedy)


def number_words(source: Source, where: str, roles: Roles) -> Source:
    """Return the source with its string label replaced by class indices in alphabetical order.

    A source is unchanged unless it has exactly one label with one string per sample. With
    `roles.unlabeled`, a missing label gets the class -1.

    Raises:
        DataError: A label is empty or not valid UTF-8, or the classes are ambiguous.
    """
    labels = [
        name
        for name, field in source.labels.items()
        if np.dtype(field.dtype).kind in "SUO" and not field.shape
    ]
    if len(labels) != 1:
        return source
    (label,) = labels
    words = _all_words(source, label, where, roles)
    spellings, numbers, counts = np.unique(words, return_inverse=True, return_counts=True)
    seen = {str(word): int(count) for word, count in zip(spellings, counts, strict=True) if word}
    given = next(iter(roles.labels), label)  # the label of records has the name of its column
    if not roles.is_trained:
        refuse_gap_as_class(seen, given, roles.plan.array(given).kind, where)
    classes, number_of = choose_classes(seen, given, roles, where)
    numbers = np.array([number_of.get(word, -1) for word in spellings.tolist()])[numbers]
    source = with_case_rule(source, label, roles.plan.case_rule(given))

    def read(start: int, stop: int) -> Arrays:
        return {**source.read(start, stop), label: column(label, start, stop)}

    def column(name: str, start: int, stop: int) -> NDArray[Any]:
        if name != label:
            return source.read_field(name, start, stop)
        return numbers[start:stop].astype(np.int64)

    metadata: FieldMetadata = {"role": "label", "class_names": classes}
    coded = source.with_slices({label: {"coding": "names"}})
    return coded.with_metadata({label: metadata}, read=read, column=column)


def choose_classes(
    counts: Mapping[str, int], name: str, roles: Roles, where: str
) -> tuple[tuple[str, ...], dict[str, int]]:
    """Return the sorted class names, and the class index of each spelling in `counts`.

    For a trained model each spelling stays a class; see `respell_classes`.

    Raises:
        DataError: Only letter case tells two short names apart.
    """
    form = roles.plan.case_rule(name)
    if roles.is_trained:
        form = EXACT_CASE
    classes = tuple(sorted(merge_spellings(counts, form)))
    if not form and (twins := find_case_twins(classes)):
        raise DataError(
            f"the label {name!r} has {twins[0]!r} and {twins[1]!r}, which may be one class or two",
            file=where,
            column=name,
            remedy=advise_on_twins(name),
        )
    numbers = {word: number for number, word in enumerate(classes)}
    match = match_spelling(classes, form)
    return classes, {word: numbers[match(word)] for word in counts}


def advise_on_twins(name: str) -> MessageText:
    """Return the remedy for two categories of a column or label that are spelled almost alike."""
    return MessageText(
        "add ",
        suggest_option(write_option("--read", name, "exactcase")),
        f" if their spelling tells them apart, or {write_option('--read', name, 'anycase')} if it "
        "does not",
    )


def with_case_rule(source: Source, label: str, form: str | None) -> Source:
    """Record in the source's plan whether letter case tells the classes of a label apart."""
    rule = ReadingPlan(arrays={label: ArrayPlan(form=form)})
    return replace(source, plan=(source.plan or OPEN).with_words(rule)) if form else source


def respell_classes(source: Source, words: Iterable[str], classes: Collection[str]) -> list[str]:
    """Return the class names `words` of a source as a trained model's `classes` spell them."""
    forms = (array.form for array in (source.plan or OPEN).arrays.values())
    return list(map(match_spelling(classes, next(filter(None, forms), None)), words))


def refuse_gap_as_class(words: Iterable[str], name: str, kind: Kind | None, where: str) -> None:
    """Reject a class such as "NA", which may be a country or no label, unless `kind` is given."""
    for word in sorted(
        word for word in {*words} - ORDINARY_WORDS if word.lower() in MISSING and not kind
    ):
        raise DataError(
            f"the label {name!r} has {word!r}, which may be a class or a missing label",
            file=where,
            column=name,
            remedy=MessageText(
                "add ",
                suggest_option(write_option("--read", name, "class")),
                f" if it is a class, or {write_option('--missing-value', name, word)} "
                "--skip-unlabeled if it is not",
            ),
        )


def _all_words(source: Source, label: str, where: str, roles: Roles) -> NDArray[Any]:
    words: list[str] = []
    gaps = {gap for name in (label, *roles.labels[:1]) for gap in roles.plan.missing_in(name)}
    for start in range(0, source.samples, _PIECE):
        stop = min(start + _PIECE, source.samples)
        for text in source.read_field(label, start, stop).tolist():
            word = to_class_name(text)
            word = "" if word in gaps else word
            if not (word or roles.unlabeled):
                file, sample = locate_sample(source, len(words), label)
                raise DataError(
                    f"{sample} has {text!r} as its label {label!r}, which is not a valid class",
                    file=file or where,
                    column=label,
                    remedy="give it a class, or add " + suggest_option("--skip-unlabeled"),
                )
            words.append(word)
    return np.array(words)
