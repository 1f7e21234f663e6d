"""Presents a program's named values as a file, which `open_new` reads like the training data."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from mpidl.api.inputs.given import is_names
from mpidl.api.inputs.labeled import LabeledSamples, is_xarray_dataset
from mpidl.api.inputs.labels import LABEL, TYPE, Coding, order_labels, typed
from mpidl.api.inputs.samples import Pair
from mpidl.assembly.by_name import check_labeled_values
from mpidl.base.extras import load_extra
from mpidl.data.schema.categories import CASE
from mpidl.data.schema.grid import NO_GRIDS
from mpidl.data.schema.missing import fill_masked
from mpidl.data.schema.plan import OPEN
from mpidl.errors import DataError
from mpidl.importers.opener.conversion import convert_frame, find_result_kind
from mpidl.importers.opener.file import FileResults, with_results
from mpidl.inference.inputs.samples import as_trained
from mpidl.task import InputSpec
from mpidl.task.spec import CUSTOM

if TYPE_CHECKING:
    from xarray import Dataset


class GivenFile(NamedTuple):
    """A path for `open_new`, and the arguments of `open_source` that name its labels."""

    path: Path
    options: dict[str, Any]


def coding_of(spec: InputSpec) -> Coding:
    """Return the label encoding of a trained model."""
    if spec.target.classes is None:
        has_gaps = any(field.present < 1 for field in spec.target.fields)
        return Coding(real=spec.task != "multilabel" or has_gaps)
    if not spec.target.class_names:
        return Coding()
    (label,), plan = spec.target.fields, spec.plan or OPEN
    form = (label.reference or {}).get(CASE) or plan.case_rule((*plan.label_columns, label.name)[0])
    return Coding(tuple(list_typed_classes(spec).tolist()), form=str(form) if form else None)


def list_typed_classes(spec: InputSpec) -> np.ndarray:
    """Return the class labels with their original Python type."""
    names, (label,) = spec.target.class_names or (), spec.target.fields
    return typed(names, str((label.reference or {}).get(TYPE, "str")))


def as_dataset(x: object, spec: InputSpec) -> Dataset | None:
    """Return a DataArray, or a dict of them, as a Dataset if they name axes of the model."""
    if (xarray := sys.modules.get("xarray")) is None or is_xarray_dataset(x):
        return None
    names = [field.name for field in spec.features]
    given: dict[str, Any] = dict(x) if isinstance(x, Mapping) else dict.fromkeys(names[:1], x)
    if not all(isinstance(given.get(name), xarray.DataArray) for name in names):
        return None
    grids = (spec.grids or NO_GRIDS).fields
    if not any({*given[name].dims} & {*grids[name].names} for name in grids.keys() & names):
        return None
    arrays = {name: value for name, value in given.items() if isinstance(value, xarray.DataArray)}
    try:
        xarray.align(*arrays.values(), join="exact", copy=False)
        dataset: Dataset = xarray.Dataset(arrays)
    except ValueError:  # each has its own coordinates
        return None
    return dataset


def as_file(pair: Pair, spec: InputSpec) -> GivenFile | None:
    """Return a path, a table's columns or labeled arrays as a file; None for other values.

    Raises:
        DataError: The values cannot be joined with each other, or with the labels.
    """
    x, y = pair
    if isinstance(x, str | Path):
        return GivenFile(Path(x), {"label": y} if isinstance(y, str) or is_names(y) else {})
    if (spec.plan or OPEN).columns:
        return _as_table(x, y, spec) if find_result_kind(x) else None
    return as_labeled_file(pair, spec)


def as_labeled_file(pair: Pair, spec: InputSpec) -> GivenFile | None:
    """Implement `as_file` for xarray's values, which are read like a NetCDF file."""
    x, y = pair
    dataset = x if is_xarray_dataset(x) else as_dataset(x, spec)
    if dataset is None:
        return None
    name = spec.target.fields[0].name if len(spec.target.fields) == 1 else LABEL
    if spec.task == CUSTOM and y is None and isinstance(x, dict):
        y = x.get(name)
    elif spec.task != CUSTOM and name in dataset:  # that variable may be an input too
        name = LABEL
    labeled = LabeledSamples(dataset, y, as_trained(spec, {}))
    return GivenFile(*labeled.as_file(coding_of(spec), name))


def _as_table(x: Any, y: Any, spec: InputSpec) -> GivenFile | None:
    labels = list((spec.plan or OPEN).label_columns)
    if isinstance(x, Mapping):
        check_labeled_values(spec, x, spec.features)
        x = {name: np.asarray(fill_masked(column)) for name, column in x.items()}
        if any(column.ndim != 1 for column in x.values()):  # windows, or encoded columns
            return None
    try:
        frame = (
            x if not isinstance(x, dict) else load_extra("pandas", "reading columns").DataFrame(x)
        )
        if isinstance(y, str) or (is_names(y) and {*y} <= {*frame.columns}):
            labels = [y] if isinstance(y, str) else y
        elif y is not None:
            columns = np.reshape(
                np.asarray(fill_masked(order_labels(y, labels))), (len(frame), len(labels))
            ).T
            frame = frame.assign(**dict(zip(labels, columns, strict=True)))
    except ValueError as error:
        remedy = "give one value for each sample in each column, and in y"
        raise DataError(f"cannot be read as a table: {error}", where="x", remedy=remedy) from None
    table = convert_frame(frame)
    results = FileResults("DataFrame", frozenset(table.column_names), [lambda: table])
    return GivenFile(with_results("x", results), {} if y is None else {"label": labels})
