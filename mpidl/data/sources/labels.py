"""Labels as people keep them: (n, 1), one-hot, words, or whole numbers that are amounts."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any
from unicodedata import normalize

import numpy as np
from msgspec import structs
from numpy.typing import NDArray

from mpidl.data.schema.field import Arrays, FieldMetadata
from mpidl.data.schema.packing import Packing
from mpidl.data.schema.plan import OPEN, ArrayPlan, Axis, Kind, ReadingPlan
from mpidl.data.schema.plan_options import write_option
from mpidl.data.sources.source import MISSING, Source
from mpidl.errors import DataError
from mpidl.messages import MessageText, Option

BLOCKS, ROWS = 16, 256  # of samples that tell whether labels are one-hot
SIGNS = ("-1", "1")  # names of two classes
_PIECE = 1 << 16  # samples at a time
_Change = Callable[[NDArray[Any], int], NDArray[Any]]  # (labels, number of the first)


def plain_labels(source: Source, said: ReadingPlan, where: str, *, trained: bool = False) -> Source:
    """The source with one number or word for each label, where there is one.

    Args:
        source: Raw data that are no table.
        said: What the user, or a trained model, says of arrays.
        trained: A model is to read the samples: labels are one-hot only if its plan says so.

    Raises:
        DataError: A label is no class where it has to be.
    """
    changes: dict[str, _Change] = {}
    plans: dict[str, ArrayPlan] = {}
    known: dict[str, FieldMetadata] = {}
    notes = []
    for name, field in source.labels.items():
        kind, real = said.array(name).kind or said.labels, np.dtype(field.dtype).kind == "f"
        if kind != "number" and _has_signs(source, name):
            changes[name], known[name] = _signs(name, where), {"class_names": SIGNS}
        elif len(field.shape) in (1, 3) and field.shape[-1] == 1 and not real:
            changes[name] = lambda found, start: found[..., 0]
        elif _is_one_hot(source, name, kind, trained=trained):
            changes[name], plans[name] = _one_hot(name, where), ArrayPlan(kind="class")
            if kind is None:
                notes.append(
                    f"{name!r} is one-hot: each sample has one class ("
                    f"{write_option('--read', name, 'number')} keeps the numbers)"
                )
        elif kind == "class" and real and math.prod(field.shape) == 1:
            changes[name], plans[name] = _whole(name, where), ArrayPlan(kind="class")
    plans |= {name: _with_axes(source, name, plans.get(name, ArrayPlan())) for name in changes}
    return _changed(source, changes, plans, notes).with_metadata(known)


def _with_axes(source: Source, name: str, plan: ArrayPlan) -> ArrayPlan:
    """The plan with the axes that a label has in its file, of which it may lose the last."""
    shape = source.fields[name].shape
    if not shape or (source.plan or OPEN).array(name).axes:
        return plan
    other: Axis = "other"
    return structs.replace(plan, axes=("sample", *[other] * len(shape)), why="their order")


def real_labels(source: Source, said: ReadingPlan, where: str) -> Source:
    """The source with real numbers for whole ones in labels that are amounts.

    Args:
        source: Raw data whose labels are known.
        said: What the user, or a trained model, says: of an array, of a column, or of all labels.

    Raises:
        DataError: All labels are to be amounts, and there are none, or they hold words.
    """
    labels, columns = source.labels, (source.plan or OPEN).columns
    words = [name for name, one in labels.items() if one.class_names is not None]
    if said.labels == "number" and (words or not labels):
        raise DataError(
            f"{f'the label {words[0]!r} holds words' if words else 'has no label'}, which cannot "
            "become real numbers",
            file=where,
            column=words[0] if words else "",
            option="--real-labels",
            remedy=MessageText(
                "name a label of numbers with ",
                Option("--label"),
                ", or leave out ",
                Option("--real-labels"),
            ),
        )
    # what an importer says of a column has a reason
    own = [said.column(name) for name, one in columns.items() if one.role == "label"]
    told = [one.kind for one in own if one.kind and not one.why]
    amounts = [
        name
        for name, one in labels.items()
        if next(iter(told), said.array(name).kind or said.labels) == "number"
        and np.dtype(one.dtype).kind in "iu"
    ]
    plans = {} if columns else dict.fromkeys(amounts, ArrayPlan(kind="number"))
    return _changed(source, dict.fromkeys(amounts, _to_real), plans)


def _to_real(found: NDArray[Any], start: int) -> NDArray[Any]:
    """Whole numbers as real ones that are equal."""
    return found.astype(np.float32 if found.itemsize <= 2 else np.float64)


def without_missing(source: Source, said: ReadingPlan) -> Source:
    """The source with NaN for what the user calls missing; classes stay what they are."""
    changes: dict[str, _Change] = {}
    for name, field in source.fields.items():
        dtype, missing = np.dtype(field.dtype), said.missing_in(name)
        whole = dtype.kind in "iu" and field.fill is None and field.role != "label"
        if missing and (whole or dtype.kind == "f") and not (field.ragged or field.encoded):
            packing = Packing.of(dtype, {}, unwritten=0).lacking(missing)
            changes[name] = lambda found, start, packing=packing: packing.decode(found)  # type: ignore[misc]
    return _changed(source, changes)


def _changed(
    source: Source,
    changes: Mapping[str, _Change],
    plans: Mapping[str, ArrayPlan] | None = None,
    notes: Sequence[str] = (),
) -> Source:
    """The source with changed fields, and what its plan and notes say of them."""
    if not changes:
        return source
    if plans:
        source = replace(source, plan=(source.plan or OPEN).with_words(ReadingPlan(arrays=plans)))
    source = replace(source, notes=(*source.notes, *notes))
    return source.with_arrays(
        lambda name, array, start: changes[name](array, start) if name in changes else array
    )


def _is_one_hot(source: Source, name: str, kind: Kind | None, *, trained: bool) -> bool:
    """Whether labels have a number for each class, as they say or samples all over them show."""
    field = source.fields[name]
    numbers = np.dtype(field.dtype).kind in "iuf"
    wide = numbers and len(field.shape) in (1, 3) and field.shape[-1] > 1
    if not wide or kind not in (None, "class") or (kind is None and trained):
        return False
    return kind == "class" or all(bool(_fit(found).all()) for found in _sampled(source, name))


def _sampled(source: Source, name: str) -> Iterator[NDArray[Any]]:
    """A field of some samples all over a source."""
    rows = ROWS
    if source.separate:
        rows = min(ROWS, 1 + _PIECE // source.fields[name].sample_bytes)
    for start in range(0, source.samples, max(1, source.samples // BLOCKS)):
        yield source.read_field(name, start, min(start + rows, source.samples))


def _fit(found: NDArray[Any]) -> NDArray[np.bool_]:
    """Of which elements of the last axis one is 1 and all others are 0."""
    ones = found == 1
    return np.asarray((ones.sum(axis=-1) == 1) & ((found == 0) | ones).all(axis=-1))


def _has_signs(source: Source, name: str) -> bool:
    """Whether a label of whole numbers is -1 or 1, as that of support vector machines."""
    field = source.fields[name]
    if np.dtype(field.dtype).kind != "i" or math.prod(field.shape) != 1 or field.class_names:
        return False
    found = np.concatenate([*_sampled(source, name)], axis=None)
    return bool((found == -1).any() and (np.abs(found) == 1).all())


def _signs(name: str, where: str) -> _Change:
    """What makes numbers of classes of -1 and 1."""

    def change(found: NDArray[Any], start: int) -> NDArray[Any]:
        found = found.reshape(len(found))
        if not (np.abs(found) == 1).all():
            row = int((np.abs(found) != 1).argmax())
            raise DataError(
                f"sample {start + row} has {name!r} = {found[row]}, where others have -1 or 1",
                file=where,
                column=name,
                remedy="number the classes from 0; if these are amounts, add "
                f"{write_option('--read', name, 'number')}",
            )
        return np.asarray((found + 1) // 2, np.int64)

    return change


def _one_hot(name: str, where: str) -> _Change:
    """What makes numbers of classes of one-hot labels."""

    def change(found: NDArray[Any], start: int) -> NDArray[Any]:
        fitting = _fit(found)
        if not fitting.all():
            row = start + int(np.argmin(fitting.reshape(len(found), -1).all(axis=1)))
            raise DataError(
                f"sample {row} does not have exactly one class in {name!r}, as the others have",
                file=where,
                column=name,
                remedy="several classes, or shares of them, are numbers: "
                f"{write_option('--read', name, 'number')}",
            )
        return np.asarray(found.argmax(axis=-1), np.int64)

    return change


def _whole(name: str, where: str) -> _Change:
    """What makes numbers of classes of real numbers."""

    def change(found: NDArray[Any], start: int) -> NDArray[Any]:
        whole = np.rint(found)
        if not (whole == found).all():
            row = int((whole != found).argmax())
            raise DataError(
                f"sample {start + row} has {name!r} = {found.reshape(-1)[row]}, which is not a "
                "class",
                file=where,
                column=name,
                remedy="number the classes from 0, or say "
                f"{write_option('--read', name, 'number')}",
            )
        return np.asarray(whole, np.int64)

    return change


def number_words(source: Source, where: str) -> Source:
    """The source with the words of its label numbered in alphabetical order.

    Args:
        source: Raw data, whose roles are known; anything but one label of one word for each sample
            stays as it is.

    Raises:
        DataError: A label is missing, or no text in UTF-8.
    """
    labels = [
        name
        for name, one in source.labels.items()
        if np.dtype(one.dtype).kind in "SUO" and not one.shape
    ]
    if len(labels) != 1:
        return source
    (label,) = labels
    words = _all_words(source, label, where)
    names, numbers = np.unique(words, return_inverse=True)
    classes = tuple(map(str, names))

    def read(start: int, stop: int) -> Arrays:
        return {**source.read(start, stop), label: numbers[start:stop].astype(np.int64)}

    def column(name: str, start: int, stop: int) -> NDArray[Any]:
        if name != label:
            return source.read_field(name, start, stop)
        return numbers[start:stop].astype(np.int64)

    return source.with_metadata(
        {label: {"role": "label", "class_names": classes}}, read=read, column=column
    )


def doubtful_words(names: Iterable[str], kind: str = "classes") -> list[str]:
    """A note where a name says that there is none, or names differ only in case, spaces or a stop.

    The latter are mostly one, mistyped.

    Args:
        names: Different ones.
        kind: What they are, for people.
    """
    seen: dict[str, str] = {}
    for name in names:
        if name.lower() in MISSING:
            if kind != "classes":
                return [f"{name!r} is one of them"]
            return [f"{name!r} is a class; if it stands for no label, leave its samples out"]
        key = re.sub(r"(?<!^)[\s_-]+", " ", normalize("NFKC", name.strip()).casefold()).strip(" .")
        if key in seen:
            return [f"{seen[key]!r} and {name!r} are two {kind}; if they are one, write them alike"]
        seen[key] = name
    return []


def _all_words(source: Source, label: str, where: str) -> NDArray[Any]:
    words: list[str] = []
    for start in range(0, source.samples, _PIECE):
        stop = min(start + _PIECE, source.samples)
        for text in source.read_field(label, start, stop).tolist():
            word = _plain(text)
            if not word:
                raise DataError(
                    f"sample {len(words)} has {text!r} as its label {label!r}",
                    file=where,
                    column=label,
                    remedy="give it a class, or leave the sample out",
                )
            words.append(word)
    return np.array(words)


def _plain(text: object) -> str:
    """A name of a class, without spaces around it; empty if this is none."""
    if isinstance(text, bytes):
        try:
            text = text.decode()
        except UnicodeDecodeError:
            return ""
    return normalize("NFC", text.strip()) if isinstance(text, str) else ""
