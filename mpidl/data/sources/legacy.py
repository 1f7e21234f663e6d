"""The arguments and attributes of `Source` in mpidl 0.1.0 and 0.2.0, for custom importers."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import wraps
from typing import TYPE_CHECKING, Any, TypeVar

import numpy as np

from mpidl.data.reading.plan import OPEN, ArrayPlan, Axis, ReadingPlan
from mpidl.former.warning import warn

if TYPE_CHECKING:
    from mpidl.data.sources.source import Source

_Class = TypeVar("_Class", bound=type[Any])
_POSITIONS = (
    *("samples", "read", "class_names", "label", "candidates", "notes", "roles", "classes"),
    *("units", "references", "fills", "columns", "levels", "missing", "numbers", "keys"),
    *("shared", "column"),
)
# Argument that mapped field names to values -> the key of `FieldMetadata` that replaces it
_PER_FIELD = {
    "roles": "role",
    "classes": "classes",
    "units": "units",
    "references": "reference",
    "fills": "fill",
    "columns": "columns",
}
_REMOVED = frozenset({"class_names", "label", "levels", "shared", *_PER_FIELD})


def accept_legacy_arguments(source_class: _Class) -> _Class:
    """Let `Source` and `dataclasses.replace` take the old arguments, with a warning."""
    initialize = source_class.__init__

    @wraps(initialize)
    def initialize_either(source: Source, *args: Any, **kwargs: Any) -> None:
        # The third positional argument was `class_names` and is now the mapping `metadata`.
        if len(args) > 2 and not isinstance(args[2], Mapping):
            args, kwargs = (), dict(zip(_POSITIONS, args, strict=False), **kwargs)
        legacy = {name: kwargs.pop(name) for name in _REMOVED & kwargs.keys()}
        initialize(source, *args, **kwargs)
        if legacy:
            _warn(f"Source({', '.join(f'{name}=' for name in sorted(legacy))})")
            vars(source).update(_convert(source, legacy))

    source_class.__init__ = initialize_either  # type: ignore[method-assign]
    for name, key in _PER_FIELD.items():
        setattr(source_class, name, property(_getter(name, key)))
    return source_class


def _convert(source: Source, legacy: Mapping[str, Any]) -> dict[str, Any]:
    """Return the attributes of `source` that express the old arguments."""
    if legacy.get("label") is not None:
        source = source.with_metadata({legacy["label"]: {"role": "label"}})
    for name, key in _PER_FIELD.items():
        metadata: Any = {field: {key: value} for field, value in legacy.get(name, {}).items()}
        source = source.with_metadata(metadata)
    if legacy.get("class_names") is not None:
        labels = [source.label] if source.label else list(source.labels)
        names = tuple(legacy["class_names"])
        source = source.with_metadata({label: {"class_names": names} for label in labels})
    attributes: dict[str, Any] = {"metadata": source.metadata}
    if legacy.get("levels"):
        arrays = {name: _levels(len(source.fields[name].shape)) for name in legacy["levels"]}
        attributes["plan"] = (source.plan or OPEN).with_words(ReadingPlan(arrays=arrays))
    if legacy.get("shared") is not None:
        starts = np.arange(float(source.samples))
        attributes["spans"] = np.stack([starts, starts + legacy["shared"]], axis=1)
    return attributes


def _levels(dimensions: int) -> ArrayPlan:
    """Return the axes of a field whose samples are (..., levels, latitude, longitude)."""
    other: Axis = "other"
    leading = [other] * (dimensions - 3)
    return ArrayPlan(("sample", *leading, "channel", "y", "x"), why="the importer names its levels")


def _getter(name: str, key: str) -> Callable[[Any], dict[str, Any]]:
    def get(source: Any) -> dict[str, Any]:
        _warn(f"Source.{name}")
        values = {field: metadata.get(key) for field, metadata in source.metadata.items()}
        return {field: value for field, value in values.items() if value is not None}

    return get


def _warn(old: str) -> None:
    warn(f"{old} is deprecated since mpidl 0.3.0: use Source.metadata, .plan and .spans")
