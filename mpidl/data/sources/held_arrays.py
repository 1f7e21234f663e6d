"""Arrays that lie in one file: samples, names of features and classes, and what is neither."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

import numpy as np

from mpidl.data.conventions.axes import read_axes, sample_axis
from mpidl.data.reading.plan import ArrayPlan, ReadingPlan
from mpidl.data.schema.field import Arrays, FieldMetadata
from mpidl.data.sources.parts import choose_part, divide_names
from mpidl.data.sources.source import LABEL_NAMES, Roles, Source, source_from_arrays
from mpidl.errors import DataError

# What scikit-learn and others call the names of columns and classes
FEATURE_NAMES = ("feature_names", "features_names", "column_names", "columns", "var_names")
CLASS_NAMES = (
    "target_names",
    "class_names",
    "label_names",
    "classes",
    "list_classes",
    "labels_names",
)
_SHOWN = 8


def source_of_arrays(
    arrays: Arrays,
    where: str,
    roles: Roles,
    part: str | None = None,
    turn: Callable[[Arrays], Arrays] = lambda arrays: arrays,
) -> Source:
    """The samples in the arrays of one file.

    Args:
        arrays: By name.
        roles: What the user, or a trained model, says.
        part: "train", "validation" or "test", where the file has arrays of each.
        turn: Puts the samples of the arrays of one part along their first axis.

    Raises:
        DataError: They have no common length, or a part has to be chosen.
    """
    kept = {name: one for name, one in arrays.items() if roles.plan.array(name).kind != "drop"}
    notes, parts = [], divide_names(kept)
    if parts or part:
        part, note = choose_part(parts, part, roles.known, where)
        notes += [note] if note else []
        others = {name for found in parts.values() for name in found.values()}
        aside = {name: one for name, one in kept.items() if name not in others}
        kept = {field: arrays[name] for field, name in parts[part].items()} | aside
    names, before = _take_names(kept)
    turned = turn(before)
    kept, plans = _samples_first(turned, roles, where)
    samples, left = _divide(kept)
    left += [name for name in before if name not in turned]
    if left:
        notes.append(f"left out, as they have no value for each sample: {', '.join(left[:_SHOWN])}")
    source = source_from_arrays(samples or kept, where)
    fields = {name: plans[name] for name in samples if name in plans}
    source = replace(source, notes=tuple(notes), parts=tuple(parts))
    return _named(source, names, ReadingPlan(arrays=fields))


def _take_names(arrays: Arrays) -> tuple[dict[str, tuple[str, ...]], Arrays]:
    """Names of features and classes, and the other arrays."""
    found = {}
    for role, usual in (("features", FEATURE_NAMES), ("classes", CLASS_NAMES)):
        for name in usual:
            array = arrays.get(name)
            if array is not None and array.ndim == 1 and array.dtype.kind in "SUi":
                words = [
                    one.decode(errors="replace") if isinstance(one, bytes) else str(one)
                    for one in array.tolist()
                ]
                if len(set(words)) == len(words):
                    found[role] = tuple(words)
                    arrays = {key: one for key, one in arrays.items() if key != name}
                    break
    return found, arrays


def _samples_first(arrays: Arrays, roles: Roles, where: str) -> tuple[Arrays, dict[str, ArrayPlan]]:
    """The arrays with the axis of samples in front, where the user says which it is."""
    found, plans = dict(arrays), {}
    for name, array in arrays.items():
        plan = read_axes(name, array.ndim, roles.plan, where)
        if plan is not None:
            place = sample_axis(plan.axes)
            found[name] = array[None] if place is None else np.moveaxis(array, place, 0)
            plans[name] = plan
    return found, plans


def _divide(arrays: Arrays) -> tuple[Arrays, list[str]]:
    """The arrays of samples, and the names of single numbers, texts and lists of others."""
    lengths = Counter(len(one) for one in arrays.values() if one.ndim and one.dtype.kind in "biuf")
    if len(lengths) != 1:  # none, or a fault that is said elsewhere
        texts = {name for name, one in arrays.items() if one.dtype.kind in "SU" and not one.ndim}
        return {name: one for name, one in arrays.items() if name not in texts}, sorted(texts)
    (length,) = lengths
    fitting = {name: one for name, one in arrays.items() if one.ndim and len(one) == length}
    return fitting, [name for name in arrays if name not in fitting]


def _named(source: Source, names: Mapping[str, Sequence[str]], plan: ReadingPlan) -> Source:
    """The source with the names of its features and classes, where they fit."""
    known: dict[str, FieldMetadata] = {}
    columns = tuple(names.get("features", ()))
    wide = [name for name, one in source.fields.items() if one.shape == (len(columns),)]
    if len(wide) == 1:
        known[wide[0]] = {"columns": columns}
    classes = tuple(names.get("classes", ()))
    labels = [
        name
        for name, one in source.fields.items()
        if np.dtype(one.dtype).kind in "iu" and not one.shape and name.lower() in LABEL_NAMES
    ]
    if classes and len(labels) == 1:
        numbers = source.read_field(labels[0], 0, source.samples)
        if numbers.size and numbers.min() >= 0 and numbers.max() < len(classes):
            known[labels[0]] = {"class_names": classes}
    return source.with_metadata(known, plan=plan)


def refuse_objects(names: Sequence[str], others: int, path: str, remedy: str) -> tuple[str, ...]:
    """A note on arrays of Python objects, which are never read.

    Raises:
        DataError: There is nothing else.
    """
    if names and not others:
        raise DataError(
            f"cannot be read: {names[0]!r} holds Python objects",
            file=path,
            column=names[0],
            remedy=remedy,
        )
    return (f"left out, as they hold Python objects: {', '.join(names)}",) if names else ()
