"""Applies `data.tensors`: one scale and no shift, which commutes with rotations."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
from msgspec.structs import replace

from mpidl.assembly.fields.channels import name_variable, select_named
from mpidl.data.schema.field import Field
from mpidl.task.spec import FieldSpec, InputSpec

TENSORS = "data.tensors"
Component = tuple[str, int | None]  # a field, and one of its columns or else all of it


def list_components(spec: InputSpec, entries: Sequence[str]) -> list[list[Component]]:
    """Return the components of each tensor that the setting names.

    Raises:
        ConfigError: A name is no input or target.
    """
    known: dict[str, list[Component]] = {}
    for field in (*spec.features, *spec.target.fields):
        for position, column in enumerate(field.columns):
            known.setdefault(column, []).append((field.name, position))
        for name in {field.name, name_variable(field)}:
            known.setdefault(name, []).append((field.name, None))
    return [select_named(entry, known, TENSORS, "input or target") for entry in entries]


def scale_tensors(
    spec: InputSpec, entries: Sequence[str], stored: Mapping[str, Field]
) -> InputSpec:
    """Return `spec` in which each tensor is divided by the root mean square of its components."""
    fields = {field.name: field for field in (*spec.features, *spec.target.fields)}
    for components in list_components(spec, entries):
        scales = {_read_scale(fields[name], column) for name, column in components}
        if len(scales) == 1 and scales.pop() is not None:
            continue  # other settings have already given it such a scale, or none at all
        squares = [_find_mean_square(stored[name], column) for name, column in components]
        size = float(np.sqrt(np.mean(squares))) or 1.0
        for name, column in components:
            fields[name] = _with_scale(fields[name], column, size)
    features = tuple(fields[field.name] for field in spec.features)
    target = replace(spec.target, fields=tuple(fields[f.name] for f in spec.target.fields))
    return replace(spec, features=features, target=target)


def _read_scale(field: FieldSpec, column: int | None) -> float | None:
    """Return the one scale of a component; None if it has a shift or several scales."""
    mean, std = field.mean, field.std
    if column is not None:
        mean, std = (mean[column % len(mean)],), (std[column % len(std)],)
    return std[0] if not any(mean) and len(set(std)) == 1 else None


def _find_mean_square(field: Field, column: int | None) -> float:
    if (moments := field.statistics) is None:
        return 1.0
    if column is None or not moments.channel_means:
        return moments.mean**2 + moments.std**2
    return moments.channel_means[column] ** 2 + moments.channel_stds[column] ** 2


def _with_scale(field: FieldSpec, column: int | None, size: float) -> FieldSpec:
    if column is None:
        return replace(field, mean=(0.0,) * len(field.mean), std=(size,) * len(field.std))
    mean, std = (np.resize(each, len(field.columns)) for each in (field.mean, field.std))
    mean[column], std[column] = 0.0, size
    return replace(field, mean=tuple(mean.tolist()), std=tuple(std.tolist()))
