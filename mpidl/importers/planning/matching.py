"""Makes new files match an existing dataset (--like), so that a model can train on both."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.field import Field, check_field_units
from mpidl.data.schema.manifest import NAME, Manifest, load_manifest
from mpidl.data.schema.plan import OPEN, label_kind, training_options
from mpidl.data.sources.source import Source
from mpidl.errors import DataError
from mpidl.importers.common.labels import respell_classes
from mpidl.importers.common.samples import with_variable_axes


def find_earlier(folder: Path) -> Path:
    """Return the folder of a dataset, or of its "train" split if it has one."""
    inner = folder / "train"
    return inner if (inner / NAME).is_file() else folder


def load_earlier(folder: Path) -> Manifest:
    """Return the manifest of `find_earlier`."""
    return load_manifest(find_earlier(folder))


def options_like(earlier: Manifest, given: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of `open_source` that read new files like an existing dataset.

    Args:
        earlier: The manifest of the existing dataset.
        given: Arguments from the user, which take precedence.
    """
    features, labels = (
        {name: field for name, field in earlier.fields.items() if field.role == role}
        for role in ("feature", "label")
    )
    kinds = [label_kind(field.classes, field.class_names) for field in labels.values()]
    given = {"label": (earlier.plan or OPEN).label_columns or tuple(labels), **given}
    return training_options(features, labels, next(iter(kinds), None), earlier.plan, given)


def fit_to(source: Source, earlier: Manifest, where: str) -> Source:
    """Return the source with the dtypes and class indices of the dataset `earlier`.

    Raises:
        DataError: The source has other units, or a class that `earlier` lacks.
    """
    check_field_units(source.fields, earlier.fields, where, "the dataset of --like")
    return fit_to_fields(source, earlier.fields, where)


def fit_to_fields(source: Source, earlier: Mapping[str, Field], where: str) -> Source:
    """Implement `fit_to` for some fields of a dataset."""
    source = with_variable_axes(source, {n: field.axes for n, field in earlier.items()})
    dense = source.fields.keys() - source.sizes.keys()
    fields = {name: field for name, field in earlier.items() if name in dense}
    tables = {}
    for name, before in fields.items():
        words = source.fields[name].class_names
        if words and before.class_names:
            words = tuple(respell_classes(source, words, before.class_names))
            # The class -1 of an unlabeled sample selects the last entry.
            tables[name] = np.append(_numbers(words, before.class_names, where), -1)

    continuous = {
        name
        for name, before in fields.items()
        if np.dtype(before.dtype).kind == "f"
        and np.dtype(source.fields[name].dtype).kind in "iuf"
        and not source.fields[name].class_names
    }

    def change(name: str, array: NDArray[Any], start: int) -> NDArray[Any]:
        if name in tables:
            return np.asarray(tables[name][array])
        return array.astype(fields[name].dtype, copy=False) if name in continuous else array

    names: Any = {name: {"class_names": fields[name].class_names} for name in tables}
    return source.with_arrays(change).with_metadata(names)


def with_classes_of(source: Source, first: Source, where: str) -> Source:
    """Return a split with the spelling and order of the first one's classes, if it has no other."""
    words, classes = source.class_names or (), first.class_names or ()
    if words == classes or not {*respell_classes(source, words, classes)} <= {*classes}:
        return source
    return fit_to_fields(source, first.labels, where)


def _numbers(words: Sequence[str], before: Sequence[str], where: str) -> NDArray[np.int64]:
    """Return the index that each class name in `words` has in the list of class names `before`."""
    if new := [word for word in words if word not in before]:
        raise DataError(
            f"the class {new[0]!r} is not in the earlier dataset (--like), which has "
            f"{', '.join(before[:20])}",
            file=where,
            remedy="correct the class name; for a new class, shard the files of both datasets "
            "together, and start a new run",
        )
    return np.array([before.index(word) for word in words], np.int64)
