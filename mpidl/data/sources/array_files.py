"""Arrays that lie in one file: samples, names of features and classes, and what is neither."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace

import numpy as np

from mpidl.data.schema.field import Arrays, FieldMetadata
from mpidl.data.schema.plan import ArrayPlan, ReadingPlan
from mpidl.data.sources.axes import read_axes, sample_axis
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
        part: Which data set of a file with arrays such as x_train and x_test: train, validation or
            test (default: 'mpidl shard' makes a data set of each, other commands take the first).
    """

    part: str | None = None


def divide_names(names: Iterable[str]) -> dict[str, dict[str, str]]:
    """The data sets that arrays belong to: part -> field -> name of the array.

    Args:
        names: Names of arrays, or their paths in a file.

    Returns:
        Empty where there are not two parts with the same fields.
    """
    found: dict[str, dict[str, str]] = {}
    for name in names:
        part, field = _read_name(name)
        if part:
            found.setdefault(part, {})[field] = name
    fields = {frozenset(one) for one in found.values()}
    complete = len(found) > 1 and len(fields) == 1
    return {part: found[part] for part in PARTS if part in found} if complete else {}


def plain_field(name: str) -> str:
    """The name of a field without the part that it belongs to: "y" of "y_train"."""
    return _read_name(name)[1]


def _read_name(name: str) -> tuple[str, str]:
    """The part that an array belongs to, if it says so, and its name without."""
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
    """ "x" and "train" of "xtrain", "y" and "test" of "testy"; other words stay whole."""
    for short in _SHORT:
        for rest in (word.removeprefix(short), word.removesuffix(short)):
            if rest != word and rest in _WORDS:
                return short, rest
    return "", word


def choose_part(
    found: Mapping[str, Mapping[str, str]], wanted: str | None, known: Collection[str], where: str
) -> tuple[str, str]:
    """The part to read, and a note where nobody chose it.

    Args:
        found: What `divide_names` returned.
        wanted: By the user.
        known: What a trained model takes: it is not given training data by chance.

    Raises:
        DataError: There is no such part, or it has to be chosen.
    """
    names = ", ".join(found)
    wanted = _WORDS.get(wanted or "", wanted)
    if wanted is None and not known:
        part = next(iter(found))
        return part, f"holds the data sets {names}: this is {part} (--part names another)"
    if wanted is None or wanted not in found:
        what = f"has no part {wanted!r}" if wanted else "holds several data sets"
        raise DataError(
            f"{what}: {names or 'none of its arrays says its part'}",
            file=where,
            option="--part",
            remedy=f"choose one: --part {list(found)[-1]}" if found else "leave out --part",
        )
    return wanted, ""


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
