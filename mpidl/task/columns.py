"""The names of a model's inputs and outputs, for prediction, serving and all exports."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.plan import OPEN
from mpidl.task.spec import FieldSpec, InputSpec, Shape


class ModelColumn(NamedTuple):
    """A column of a table or of its windows, or a whole field that has no columns.

    Attributes:
        units: Empty if they are not known.
        position: Its index on the last stored axis of the field; None for the whole field.
    """

    name: str
    units: str
    field: FieldSpec
    position: int | None

    @property
    def shape(self) -> Shape:
        """The shape of its values in one sample."""
        return self.field.shape if self.position is None else self.field.shape[:-1]

    def select(self, values: np.ndarray) -> np.ndarray:
        """Return its part of an array whose last axes are those of the field."""
        return values if self.position is None else values[..., self.position]


def list_columns(spec: InputSpec, fields: Sequence[FieldSpec]) -> list[ModelColumn]:
    """Return the named parts of some input or target fields of `spec`, in the model's order."""
    plan = spec.plan or OPEN
    columns = []
    for field in fields:
        names = field.columns
        if not names and [label.name for label in spec.target.fields] == [field.name]:
            names = plan.label_columns
        parts: list[tuple[int | None, str]] = [(None, field.name)]
        if field.shape[-1:] == (len(names),):
            parts = list(enumerate(names))
        elif len(names) == 1:
            parts = [(None, names[0])]
        for position, name in parts:
            units = plan.column(name).unit or field.units or ""
            columns.append(ModelColumn(name, units, field, position))
    return columns


def name_elements(spec: InputSpec, fields: Sequence[FieldSpec]) -> list[tuple[str, str]]:
    """Return the name and the units of each value of a sample, such as ("flow[3]", "m3/s").

    The fields follow each other, and each is flattened as it is stored.
    """
    elements = []
    for field in fields:
        columns = list_columns(spec, [field])
        shape = columns[0].shape
        for index in np.ndindex(shape):
            suffix = f"[{','.join(map(str, index))}]" if math.prod(shape) > 1 else ""
            elements += [(column.name + suffix, column.units) for column in columns]
    return elements


def number_values(fields: Sequence[FieldSpec]) -> list[NDArray[np.int64]]:
    """Return one sample of each field, whose values are their positions among all fields."""
    samples = []
    start = 0
    for field in fields:
        samples.append(start + np.arange(math.prod(field.shape)).reshape(1, *field.shape))
        start += samples[-1].size
    return samples


def name_predicted_values(spec: InputSpec) -> list[tuple[str, str]]:
    """Return `name_elements` for a regression's array "value", which joins targets by channel."""
    fields = spec.target.fields
    elements = name_elements(spec, fields)
    if len(fields) == 1:
        return elements
    parts = [f.to_model(sample) for f, sample in zip(fields, number_values(fields), strict=True)]
    points = math.prod(spec.target.shape[:-1])
    order = np.concatenate([part.reshape(points, -1) for part in parts], axis=1)
    return [elements[index] for index in order.flat]


def describe_columns(spec: InputSpec) -> dict[str, list[dict[str, object]]]:
    """Return "input_columns" and "output_columns" for the metadata of a server or an export."""
    sides = {"input_columns": spec.features}
    if spec.task in ("regression", "multilabel"):
        sides["output_columns"] = spec.target.fields
    return {
        side: [
            column._asdict() | {"field": column.field.name} for column in list_columns(spec, fields)
        ]
        for side, fields in sides.items()
    }


def names_category(column: str) -> bool:
    """Return whether a column has the name of a one-hot column, such as "soil=clay"."""
    return "=" in column


def one_hot_columns(
    columns: Sequence[str], mean: Sequence[float], std: Sequence[float]
) -> list[int]:
    """Return the positions of the columns like "soil=clay" whose statistics show zeros and ones."""
    if not len(columns) == len(mean) == len(std):
        return []
    return [
        place
        for place, (column, share) in enumerate(zip(columns, mean, strict=True))
        if names_category(column)
        and math.isclose(std[place] ** 2, share * (1 - share), rel_tol=1e-5)
    ]
