"""Matches a table's columns with a model's scalar fields, and arrays with a model's columns."""

from __future__ import annotations

import math
from functools import cache

import numpy as np

from mpidl.assembly.by_name import gather_fields
from mpidl.data.schema.field import Arrays, FieldMetadata
from mpidl.data.schema.missing import with_nan
from mpidl.data.sources.source import Source
from mpidl.task import FieldSpec, InputSpec, Task


def _locate_columns(source: Source) -> dict[str, tuple[str, int]]:
    """Return the field and the position of each column of a table."""
    return {
        column: (name, position)
        for name, field in source.fields.items()
        for position, column in enumerate(field.columns)
        if len(field.shape) == 1
    }


def list_unread_targets(source: Source, spec: InputSpec) -> list[str]:
    """Return the columns of the model's targets, if a table was read without them."""
    columns = {name for field in source.metadata.values() for name in field.get("columns", ())}
    if columns and source.label is None and spec.plan is None and spec.target.columns:
        return list(spec.target.columns)  # of the DataFrame that `fit` has got
    has_inputs = any(field.name in columns for field in spec.features if not field.columns)
    is_unread = has_inputs and (source.label is None or len(spec.target.fields) > 1)
    return [field.name for field in spec.target.fields] if is_unread else []


def _list_regrouped(source: Source, spec: InputSpec) -> list[FieldSpec]:
    """Return the model's fields that the source has only as a column, or as separate arrays."""
    columns = _locate_columns(source)
    regrouped = []
    for side, role in ((spec.features, "feature"), (spec.target.fields, "label")):
        shapes = [field.shape for field in source.fields.values() if field.role == role]
        if len(side) == 1 and side[0].shape in shapes:
            continue  # `RawSamples` takes a single field under any name
        for field in side:
            is_column = math.prod(field.shape) == 1 and field.name in columns
            has_arrays = len(field.shape) == 1 and set() < {*field.columns} <= source.fields.keys()
            if field.name not in source.fields and (is_column or has_arrays):
                regrouped.append(field)
    return regrouped


def regroup_columns(source: Source, task: Task) -> Source:
    """Return the source with the fields that the model groups differently."""
    spec = task.spec
    fields = _list_regrouped(source, spec)
    if not fields:
        return source
    columns = _locate_columns(source)
    # A table's features are usually float32, so these are read again.
    exact = [f.name for f in fields if task.dtype == np.float64 or f.is_far_from_zero]
    read_exactly = source.values and cache(source.values)

    def read(start: int, stop: int) -> Arrays:
        arrays = source.read(start, stop)
        named = {
            name: with_nan(arrays[name], source.fields[name].fill)
            for field in fields
            for name in field.columns
            if name in arrays
        }
        for name in columns.keys() & {field.name for field in fields}:
            owner, position = columns[name]
            named[name] = arrays[owner][:, position]
            if read_exactly and name in exact:
                named[name] = read_exactly(name)[start:stop].astype(np.float64)
        gathered = gather_fields(spec, fields, named)
        return arrays | {f.name: gathered[f.name].reshape(-1, *f.shape) for f in fields}

    metadata: dict[str, FieldMetadata] = {
        field.name: {"role": "feature" if field in spec.features else "label"} for field in fields
    }
    return source.with_metadata(metadata, read=read, column=None)
