"""Builds a source from the named arrays of one file; names such as x_train define splits."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace

import numpy as np

from mpidl.base.messages import list_names
from mpidl.data.schema.field import Arrays, FieldMetadata
from mpidl.data.schema.plan import ArrayPlan, ReadingPlan
from mpidl.data.sources.axes import read_axes, sample_axis
from mpidl.data.sources.questions import or_opener
from mpidl.data.sources.source import LABEL_NAMES, Roles, Source, source_from_arrays
from mpidl.errors import DataError
from mpidl.options import Section

PARTS = {
    "train": ("train", "training", "tr", "trn"),
    "validation": ("val", "valid", "validation", "dev"),
    "test": ("test", "testing", "te", "tst"),
}
_WORDS = {word: part for part, words in PARTS.items() for word in words}
_SHORT = ("x", "y", "images", "labels", "data", "target")  # as in xtrain and Ytest
_ASIDE = ("set", "orig", "split")  # as in train_set_x_orig


class PartOptions(Section, frozen=True):
    """Which samples to read.

    Attributes:
        part: Split to read from a file with arrays such as x_train and x_test: train, validation or
            test (default: 'mpidl shard' writes every split, other commands read the first).
    """

    part: str | None = None


def divide_names(names: Iterable[str]) -> dict[str, dict[str, str]]:
    """Group array names by split, as {split: {field: array name}}.

    Returns {} unless there are at least two splits and all have the same fields.
    """
    splits: dict[str, dict[str, str]] = {}
    for name in names:
        part, field = _parse_name(name)
        if part:
            splits.setdefault(part, {})[field] = name
    fields = {frozenset(members) for members in splits.values()}
    complete = len(splits) > 1 and len(fields) == 1
    return {part: splits[part] for part in PARTS if part in splits} if complete else {}


def plain_field(name: str) -> str:
    """Return an array's name without the name of the split, such as "y" for "y_train"."""
    return _parse_name(name)[1]


def split_of(name: str) -> str:
    """Return the split in an array's name, such as "train" for "y_train", or ""."""
    return _parse_name(name)[0]


def _parse_name(name: str) -> tuple[str, str]:
    """Split an array name such as "y_train" into ("train", "y"); the split is "" if it has none."""
    words, part = [], ""
    for word in re.findall(r"[^\W_]+", re.sub(r"([a-z])([A-Z])", r"\1_\2", name)):
        stem, low = _split_word(word.lower())
        words += [stem] if stem else []
        if not part and low in _WORDS:
            part = _WORDS[low]
        elif low not in _ASIDE:
            words.append(word)
    return (part, "_".join(words) or "x") if part else ("", name)


def _split_word(word: str) -> tuple[str, str]:
    """Split a word like "xtrain" or "testy" into (field, split); otherwise return ("", word)."""
    for short in _SHORT:
        for rest in (word.removeprefix(short), word.removesuffix(short)):
            if rest != word and rest in _WORDS:
                return short, rest
    return "", word


def choose_part(
    splits: Collection[str], wanted: str | None, known: Collection[str], where: str
) -> tuple[str, str]:
    """Return the split to read, and a note if it was chosen by default.

    Args:
        splits: The names of the file's splits.
        wanted: The value of --part.
        known: The input fields of a trained model, if one will read the data. `wanted` is then
            required, so that the model is not evaluated on its training data by accident.

    Raises:
        DataError: The split does not exist, or --part is required.
    """
    names = ", ".join(splits)
    wanted = _WORDS.get(wanted or "", wanted)
    if wanted is None and not known:
        part = next(iter(splits))
        return part, f"holds the datasets {names}: this is {part} (--part selects another)"
    if wanted is None or wanted not in splits:
        what = f"has no part {wanted!r}" if wanted else "holds several datasets (splits)"
        raise DataError(
            f"{what}: {names or 'no array name contains a split'}",
            file=where,
            option="--part",
            remedy=f"choose one: --part {list(splits)[-1]}" if splits else "remove --part",
        )
    return wanted, ""


# Arrays in which scikit-learn and others store column and class names
FEATURE_NAMES = ("feature_names", "features_names", "column_names", "columns", "var_names")
CLASS_NAMES = (
    "target_names",
    "class_names",
    "label_names",
    "classes",
    "list_classes",
    "labels_names",
)


def with_part_fields(names: Collection[str]) -> set[str]:
    """Return the array names and the fields of their splits, such as x for x_train."""
    return set(names).union(*divide_names(names).values())


def source_of_arrays(
    arrays: Arrays,
    where: str,
    roles: Roles,
    part: str | None = None,
    turn: Callable[[Arrays], Arrays] = lambda arrays: arrays,
) -> Source:
    """Return a source over the named arrays of one file.

    Args:
        part: "train", "validation" or "test", if the file has several splits.
        turn: Function that moves the sample axis of each selected array to the front.

    Raises:
        DataError: The arrays have no common length, or --part is required.
    """
    kept = {name: array for name, array in arrays.items() if roles.plan.array(name).kind != "drop"}
    arrays = kept = _split_records(kept, roles)
    notes, parts = [], divide_names(kept)
    if parts or part:
        part, note = choose_part(parts, part, roles.known, where)
        notes += [note] if note else []
        others = {name for members in parts.values() for name in members.values()}
        aside = {name: array for name, array in kept.items() if name not in others}
        kept = {field: arrays[name] for field, name in parts[part].items()} | aside
    names, before = _take_names(kept)
    turned = turn(before)
    kept, plans = _samples_first(turned, roles, where)
    samples, left = _select_per_sample(kept, roles)
    left += [name for name in before if name not in turned]
    named = *roles.features, *roles.labels
    dates = [n for n, array in samples.items() if array.dtype.kind in "mM" and n not in named]
    if dates and len(dates) < len(samples):
        notes.append(f"skipped arrays of dates or durations: {list_names(dates)}")
        samples = {name: array for name, array in samples.items() if name not in dates}
    if left:
        notes.append(f"skipped arrays without a value for each sample: {list_names(left)}")
    source = source_from_arrays(samples or kept, where)
    fields = {name: plans[name] for name in samples if name in plans}
    source = replace(source, notes=tuple(notes), parts=tuple(parts))
    return _attach_names(source, names, ReadingPlan(arrays=fields))


def _split_records(arrays: Arrays, roles: Roles) -> Arrays:
    """Return the arrays, with the members of a lone structured array in its place."""
    if len(arrays) != 1 or not (records := next(iter(arrays.values()))).dtype.names:
        return arrays
    return {n: records[n] for n in records.dtype.names if roles.plan.array(n).kind != "drop"}


def _take_names(arrays: Arrays) -> tuple[dict[str, tuple[str, ...]], Arrays]:
    """Separate the arrays of feature and class names from the other arrays."""
    names = {}
    for role, usual in (("features", FEATURE_NAMES), ("classes", CLASS_NAMES)):
        for name in usual:
            array = arrays.get(name)
            if array is not None and array.ndim == 1 and array.dtype.kind in "SUi":
                words = [
                    item.decode(errors="replace") if isinstance(item, bytes) else str(item)
                    for item in array.tolist()
                ]
                if len(set(words)) == len(words):
                    names[role] = tuple(words)
                    arrays = {key: item for key, item in arrays.items() if key != name}
                    break
    return names, arrays


def _samples_first(arrays: Arrays, roles: Roles, where: str) -> tuple[Arrays, dict[str, ArrayPlan]]:
    """Move the sample axis to the front in arrays whose axes the user has named."""
    moved, plans = dict(arrays), {}
    for name, array in arrays.items():
        plan = read_axes(name, array.ndim, roles.plan, where)
        if plan is not None:
            place = sample_axis(plan.axes)
            moved[name] = array[None] if place is None else np.moveaxis(array, place, 0)
            plans[name] = plan
    return moved, plans


def _select_per_sample(arrays: Arrays, roles: Roles) -> tuple[Arrays, list[str]]:
    """Return the arrays that have one entry per sample, and the names of the others."""
    features = {*roles.features, *roles.known} & arrays.keys()
    labels = {name for name in arrays if name.lower() in LABEL_NAMES}
    labels = {*roles.labels} & arrays.keys() or labels
    deciding = [arrays[name] for name in (features | labels if features else arrays)]
    lengths = {len(array) for array in deciding if array.ndim and array.dtype.kind in "biuf"}
    if len(lengths) != 1:  # no numeric arrays, or a mismatch that the caller reports
        strings = [n for n, array in arrays.items() if array.dtype.kind in "SU" and not array.ndim]
        return {n: array for n, array in arrays.items() if n not in strings}, sorted(strings)
    (length,) = lengths
    fitting = {name: array for name, array in arrays.items() if array.ndim and len(array) == length}
    return fitting, [name for name in arrays if name not in fitting]


def _attach_names(source: Source, names: Mapping[str, Sequence[str]], plan: ReadingPlan) -> Source:
    """Attach feature and class names to the fields, if it is clear which field they belong to."""
    known: dict[str, FieldMetadata] = {}
    columns = tuple(names.get("features", ()))
    wide = [name for name, field in source.fields.items() if field.shape == (len(columns),)]
    if len(wide) == 1:
        known[wide[0]] = {"columns": columns}
    classes = tuple(names.get("classes", ()))
    labels = [
        name
        for name, field in source.fields.items()
        if np.dtype(field.dtype).kind in "iu" and not field.shape and name.lower() in LABEL_NAMES
    ]
    if classes and len(labels) == 1:
        numbers = source.read_field(labels[0], 0, source.samples)
        if numbers.size and numbers.min() >= 0 and numbers.max() < len(classes):
            known[labels[0]] = {"class_names": classes}
    return source.with_metadata(known, plan=plan)


def refuse_objects(names: Sequence[str], others: int, path: str, remedy: str) -> tuple[str, ...]:
    """Return a note on the arrays `names`, which hold Python objects and are skipped.

    Args:
        others: Number of usable arrays in the file.

    Raises:
        DataError: There are no usable arrays.
    """
    if names and not others:
        raise DataError(
            f"cannot be read: {names[0]!r} holds Python objects",
            file=path,
            column=names[0],
            remedy=or_opener(remedy, "convert them to arrays"),
        )
    return (f"skipped arrays of Python objects: {', '.join(names)}",) if names else ()
