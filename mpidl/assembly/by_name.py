"""Reads a model's inputs from a program's arrays and columns, and splits its outputs by name."""

from __future__ import annotations

import math
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import accumulate
from typing import TYPE_CHECKING, cast

import numpy as np
from numpy.typing import ArrayLike

from mpidl.base.log import logger
from mpidl.comm.transport import array_module, is_device
from mpidl.data.schema.categories import match_spelling
from mpidl.data.schema.column_units import check_units, list_units
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.grid import NO_GRIDS, FieldGrid
from mpidl.data.schema.grid_comparison import TRAINING_DATA, GridComparison, compare_grids
from mpidl.data.schema.missing import fill_masked
from mpidl.data.schema.plan import OPEN
from mpidl.data.schema.ranges import Indices
from mpidl.data.schema.sentinels import NO_DATA, REPLACE, find_sentinels
from mpidl.errors import DataError, Reason, ShapeError, nearest, with_reason
from mpidl.task import FieldSpec, InputSpec, Task
from mpidl.task.columns import ModelColumn, list_columns
from mpidl.task.regression import Regression
from mpidl.task.rollout import Rollout

if TYPE_CHECKING:
    from xarray import DataArray

NamedValues = Mapping[str, ArrayLike]
MAX_LISTED = 50  # names in an error


class DecodedArrays(dict[str, np.ndarray]):
    """Arrays from a dataset or a file, whose reader has already found the missing values."""


def as_samples(value: object, name: str) -> np.ndarray:
    """Return a host or device array. Masked values become NaN."""
    if type(value) is np.ndarray or is_device(value):
        return cast(np.ndarray, value)
    try:
        return np.asarray(fill_masked(value))
    except ValueError:
        what = f"the samples of {name!r} must have one shape"
        raise ShapeError(what, column=name, remedy="make one call for each size") from None


def read_arrays(
    spec: InputSpec, batch: object, fields: Sequence[FieldSpec], *, is_lenient: bool = False
) -> Arrays:
    """Return the arrays of `fields` by name, with NaN for all missing values.

    Every array that a program gives to a trained model passes through this function.

    Args:
        batch: An array, or a dict, DataFrame or Dataset of whole fields or of their columns.
        is_lenient: Transpose images with their channels first.

    Raises:
        DataError: A field is missing, or does not hold real numbers.
    """
    all_codes = {} if isinstance(batch, DecodedArrays) else spec._missing_codes
    if type(batch) is not np.ndarray:
        check_labeled_values(spec, batch, fields)
    if has_named_columns(spec, fields, batch):
        batch = gather_fields(spec, fields, batch)
    elif type(batch) is np.ndarray or not isinstance(batch, Mapping):
        batch = {fields[0].name: batch}
    arrays = {}
    for field in fields:
        value = batch.get(field.name)
        if value is None:
            names = ", ".join(field.name for field in fields)
            what = f"the field {field.name!r} is missing"
            raise DataError(what, column=field.name, remedy=f"pass a dict with {names}")
        if field.columns and tuple(getattr(value, "columns", field.columns)) != field.columns:
            what = f"the table must have exactly the columns {', '.join(field.columns)}"
            remedy = "select them in this order, or pass its plain values"
            raise DataError(what, column=field.name, remedy=remedy)
        array = as_samples(value, field.name)
        if array.dtype.kind == "c":
            array = split_complex(array, field)
        elif array.dtype.kind == "O":
            with suppress(TypeError, ValueError):
                array = array.astype(np.float64)  # None becomes NaN
        if array.dtype.kind not in "fiub" or not array.ndim:
            what = f"{field.name!r} must be an array of real numbers, got {array.dtype}"
            raise DataError(what, column=field.name, remedy="pass an array (n, ...)")
        if array.shape == (0,) or (field.shape in ((), (1,)) and array.size == len(array)):
            array = array.reshape(len(array), *field.shape)
        elif is_lenient and has_channels_first(array.shape[1:], field.shape):
            array = array.transpose(0, 2, 3, 1)
        if (codes := all_codes.get(field.name)) is not None:
            array = replace_codes(array, codes)
        arrays[field.name] = array
    return arrays


def replace_codes(array: np.ndarray, codes: np.ndarray) -> np.ndarray:
    """Replace the numbers of --missing-value by NaN. Without any, return `array` itself."""
    if codes.shape[1] > 1 and array.shape[-1] != codes.shape[1]:
        return array
    xp = array_module(array)
    for row in codes.astype(array.dtype) if array.dtype.kind == "f" else codes:
        if xp.count_nonzero(is_code := array == xp.asarray(row)):
            array = xp.where(is_code, np.nan, array)
    return array


def describe_value(field: FieldSpec, array: np.ndarray, is_bad: np.ndarray) -> tuple[int, str]:
    """Return the first sample with a marked value, and that value after the name of its column."""
    place = np.unravel_index(int(is_bad.argmax()), is_bad.shape)
    has_column = array.ndim > 1 and len(field.columns) == array.shape[-1]
    name = field.columns[place[-1]] if has_column else field.name
    return int(place[0]), f"{name!r} = {array[place]}"


def check_sentinels(field: FieldSpec, array: np.ndarray, first: int = 0, where: str = "") -> None:
    """Reject a value such as -999 that the training data show to be no measurement.

    Args:
        first: The number of the array's first sample.
    """
    if (is_sentinel := find_sentinels(array, field.sentinel_limits or None)) is not None:
        sample, value = describe_value(field, array, is_sentinel)
        what = f"sample {first + sample} has {value}, which {NO_DATA}"
        error = DataError(what, file=where, column=field.name, remedy=REPLACE)
        raise with_reason(Reason.BAD_SAMPLE, error)


def mask_sentinels(spec: InputSpec, arrays: Arrays) -> Arrays:
    """Return the inputs with NaN for what `check_sentinels` rejects, so that a solver continues."""
    masked = dict(arrays)
    for field in spec.features:
        try:
            check_sentinels(field, arrays[field.name])
        except DataError as error:
            warn_of_input(spec, f"{error.what}; such values count as NaN", f"{field.name}/sentinel")
            is_sentinel = find_sentinels(arrays[field.name], field.sentinel_limits or None)
            masked[field.name] = np.where(cast(np.ndarray, is_sentinel), np.nan, arrays[field.name])
    return masked


def has_channels_first(actual: tuple[int, ...], wanted: tuple[int, ...]) -> bool:
    """Return whether a sample has the wanted shape only after moving its first axis to the end."""
    return actual != wanted and len(actual) == 3 and (*actual[1:], actual[0]) == wanted


def split_complex(array: np.ndarray, field: FieldSpec) -> np.ndarray:
    """Return complex samples as a dataset stores them, with a last axis (real, imaginary).

    Raises:
        DataError: The field has no such axis.
    """
    if field.shape[-1:] != (2,) or array.ndim != len(field.shape):
        raise DataError(
            f"{field.name!r} is complex with the shape {array.shape}, but the model takes real "
            f"samples of shape {field.shape}",
            column=field.name,
            remedy="pass real values, or complex samples of the shape that the writer got",
        )
    parts: np.ndarray = array_module(array).stack([array.real, array.imag], axis=-1)
    return parts


def count_field_samples(arrays: Arrays, fields: Sequence[FieldSpec]) -> int:
    """Return the number of samples, or raise `ShapeError` if an array does not fit its field."""
    count = len(arrays[fields[0].name])
    for field in fields:
        if (shape := arrays[field.name].shape) != (count, *field.shape):
            expected = ", ".join(map(str, ("n", *field.shape)))
            remedy = "give all fields the same number of samples; for one sample, x[None]"
            if len(fields) > 1 and len(shape) <= min(2, len(field.shape)):
                remedy += "; Normalization(constants=...) declares a number beside a field"
            if has_channels_first(shape[1:], field.shape):
                remedy = "move the channels or levels to the last axis: x.transpose(0, 2, 3, 1)"
            what = f"{field.name!r} must have the shape ({expected}), got {shape}"
            raise ShapeError(what, column=field.name, remedy=remedy)
    return count


def check_labeled_values(spec: InputSpec, batch: object, fields: Sequence[FieldSpec]) -> None:
    """Reject xarray's values if they have other units or coordinates than the training data."""
    if not (given := _select_labeled(batch, fields)):
        return
    units = {name: str(array.attrs.get("units", "")) for name, array in given.items()}
    known = {field.name: field.units or "" for field in fields} | list_units(spec.plan)
    same = (spec.plan or OPEN).same_units
    try:
        check_units(units, known, "x", TRAINING_DATA, "the input", same)
    except DataError as error:
        remedy = "convert the values; if only the spelling differs, correct attrs['units']"
        raise error.replace(remedy=remedy) from None
    findings = compare_labeled_grids(spec, given)
    grids = spec.grids or NO_GRIDS
    if not grids.by_position:
        findings.check("x", TRAINING_DATA, "its plain values", has_one_region=grids.has_one_region)
    for warning in findings.warnings("x", TRAINING_DATA):
        warn_of_input(spec, warning)


def compare_labeled_grids(spec: InputSpec, batch: object) -> GridComparison:
    """Return how the axes and coordinates of xarray's values differ from the trained ones."""
    findings = GridComparison()
    grids = (spec.grids or NO_GRIDS).fields
    for name, array in _select_labeled(batch, spec.features).items():
        if name in grids and array.ndim == 1 + len(grids[name].axes):
            findings.include(compare_grids(_read_sample_grid(array), grids[name], aligns=False))
    return findings


def _read_sample_grid(array: DataArray) -> FieldGrid:
    from mpidl.data.sources.grids.reading import read_xarray_grid

    return read_xarray_grid(array, lambda name: array[name].to_numpy()).without(0)


def _select_labeled(batch: object, fields: Sequence[FieldSpec]) -> dict[str, DataArray]:
    if (labeled := getattr(sys.modules.get("xarray"), "DataArray", None)) is None:
        return {}
    values = batch if isinstance(batch, Mapping) else {fields[0].name: batch}
    return {name: value for name, value in values.items() if isinstance(value, labeled)}


def warn_of_input(spec: InputSpec, text: str, key: str = "") -> None:
    """Log a warning about a model's input, which a solver's loop must not repeat."""
    if (key or text) not in spec._given_warnings:
        spec._given_warnings.add(key or text)
        logger.warning(text)


def list_given_names(batch: object) -> list[str]:
    """Return the names in a dict, a DataFrame or a structured array; otherwise nothing."""
    if isinstance(batch, np.ndarray):
        return list(batch.dtype.names or ())
    names = batch if isinstance(batch, Mapping) else getattr(batch, "columns", ())
    return [name for name in names if isinstance(name, str)]


def has_named_columns(spec: InputSpec, fields: Sequence[FieldSpec], batch: object) -> bool:
    """Return whether `batch` needs `gather_fields`, instead of holding whole fields."""
    if isinstance(batch, Mapping) and all(field.name in batch for field in fields):
        return False
    names = list_given_names(batch)
    if not names:
        return False
    if len(fields) == 1 and not isinstance(batch, Mapping | np.ndarray):
        (field,) = fields
        # One column cannot hold a field of several values, even if it has the field's name.
        is_by_position = not field.columns and (math.prod(field.shape) > 1 or len(names) == 1)
        if is_by_position or tuple(names) == field.columns:
            return False
    columns = list_columns(spec, fields)
    if isinstance(batch, Mapping):
        columns = [column for column in columns if column.name != column.field.name]
    return any(_find_source(column.name, names) for column in columns)


def _find_source(column: str, names: Sequence[str]) -> str:
    """Return the name that holds a column: itself, or "soil" for "soil=clay"; "" if none does."""
    if column in names:
        return column
    prefixes = accumulate(column.split("="), "{}={}".format)
    return next((name for name in prefixes if name in names), "")


def gather_fields(spec: InputSpec, fields: Sequence[FieldSpec], batch: object) -> Arrays:
    """Return `fields` from the columns of a dict, a DataFrame or a structured array.

    The columns may have any order, and others are ignored. A category is given as strings.

    Raises:
        DataError: A column is missing, or has an unknown category.
        ShapeError: A column has another shape than in training, or another length than the others.
    """
    given = cast(NamedValues, batch)
    names = list_given_names(batch)
    arrays = {}
    for field in fields:
        columns = list_columns(spec, [field])
        if field.name in names and field.name not in field.columns:
            columns = [ModelColumn(field.name, "", field, None)]
        groups: dict[str, list[ModelColumn]] = {}
        for column in columns:
            groups.setdefault(_find_source(column.name, names), []).append(column)
        if "" in groups:
            lacking = groups[""][0].name
            takes = [column.name for column in list_columns(spec, fields)][:MAX_LISTED]
            remedy = f"give the columns {', '.join(takes)}"
            raise DataError(f"the column {lacking!r} is missing", column=lacking, remedy=remedy)
        parts: Arrays = {}
        for name, group in groups.items():
            parts |= _read_column(spec, name, as_samples(given[name], name), group)
        arrays[field.name] = _stack(columns, [parts[column.name] for column in columns])
    return arrays


def _read_column(
    spec: InputSpec, name: str, values: np.ndarray, columns: Sequence[ModelColumn]
) -> Arrays:
    """Return the numbers of one given column, or those of each of its categories."""
    imputes = columns[0].field.imputes(columns[0].position or 0)
    if columns[0].name != name:
        categories = [column.name.removeprefix(f"{name}=") for column in columns]
        flags = _encode_categories(spec, name, values, categories, imputes=imputes)
        return {column.name: flags[..., n] for n, column in enumerate(columns)}
    if values.dtype.kind not in "OSU":
        return {name: values}
    if len(words := (spec.plan or OPEN).column(name).words) == 2:  # for false and true
        return {name: _encode_categories(spec, name, values, words, imputes=imputes)[..., 1]}
    try:
        return {name: values.astype(np.float64)}
    except (TypeError, ValueError):
        remedy = "convert it, with NaN for missing values"
        raise DataError(f"{name!r} must hold numbers", column=name, remedy=remedy) from None


def _spell(cell: object) -> str:
    if isinstance(cell, bytes):
        return cell.decode(errors="replace")
    return str(int(cell) if isinstance(cell, float) and cell.is_integer() else cell)


def _encode_categories(
    spec: InputSpec, name: str, values: np.ndarray, categories: Sequence[str], *, imputes: bool
) -> np.ndarray:
    """Return one-hot values on a new last axis, which are NaN for a missing value."""
    match = match_spelling(categories, (spec.plan or OPEN).column(name).form)
    spelled = map(_spell, values.ravel().tolist())
    strings = (text if text in categories else match(text.strip()) for text in spelled)
    cells = np.array(list(strings), str).reshape(values.shape)
    flags = (cells[..., None] == np.array(categories)).astype(np.float32)
    is_other = ~flags.any(axis=-1)
    unknown = sorted(set(cells[is_other].tolist()) - {"", "nan", "None", "<NA>"})
    if unknown and imputes:
        text = f"{name!r}: unknown categories, such as {unknown[0][:80]!r}, count as missing values"
        warn_of_input(spec, text, key=name)
    elif unknown:
        what = (
            f"{name!r} has the category {unknown[0][:80]!r}, which the training data did not have"
        )
        raise DataError(what, column=name, remedy=f"use {', '.join(categories[:MAX_LISTED])}")
    flags[is_other] = np.nan
    return np.asarray(flags)


def _stack(columns: Sequence[ModelColumn], parts: Sequence[np.ndarray]) -> np.ndarray:
    if columns[0].position is None:
        return parts[0]
    shape = (*(parts[0].shape[:1] or (1,)), *columns[0].shape)
    for column, part in zip(columns, parts, strict=True):
        if part.shape not in (shape, (*shape, 1)):
            expected = ", ".join(map(str, ("n", *column.shape)))
            what = f"the column {column.name!r} must have the shape ({expected}), got {part.shape}"
            raise ShapeError(what, column=column.name, remedy="give n samples in each column")
    xp = array_module(next(filter(is_device, parts), parts[0]))  # host columns go to the device
    stacked: np.ndarray = xp.stack([xp.asarray(part).reshape(shape) for part in parts], axis=-1)
    return stacked


def locate_outputs(task: Task, shape: tuple[int, ...]) -> dict[str, Indices]:
    """Return the flat indices of each target column, variable or class, in its own shape.

    Args:
        shape: The shape of one sample in the result of `UnitConverter.from_outputs`.
    """
    spec = task.spec
    numbers = np.arange(math.prod(shape)).reshape(shape)
    if spec.packed and spec.packed.index is None:
        return {name: part[0] for name, part in task.predictions(numbers.reshape(1, -1)).items()}
    if not isinstance(task, Regression | Rollout):
        names: Sequence[str] = spec.target.class_names or ()
        if spec.task == "multilabel":
            names = [column.name for column in list_columns(spec, spec.target.fields)]
        if len(names) != shape[-1]:
            names = list(map(str, range(shape[-1])))
        return {name: numbers[..., position] for position, name in enumerate(names)}
    variables = task.locate_variables()
    places: dict[str, Indices] = {}
    for variable in variables:
        part = numbers
        if len(variables) > 1:  # they are joined along the channels
            order = np.argsort(variable.axes)
            if isinstance(task, Rollout):  # its predictions have the time first
                order = np.r_[0, np.argsort(variable.axes[1:]) + 1]
            part = variable.select(numbers[None])[0].transpose(order)
        places |= {c.name: c.select(part) for c in list_columns(spec, [variable.field])}
    return places


def select_outputs_by_name(places: Mapping[str, Indices], values: np.ndarray, axes: int) -> Arrays:
    """Split an array whose `axes` axes after the first are those of the outputs."""
    outputs = math.prod(values.shape[1 : 1 + axes])
    flat = values.reshape(len(values), outputs, *values.shape[1 + axes :])
    xp = array_module(values)
    return {name: flat.take(xp.asarray(place), axis=1) for name, place in places.items()}


def join_output_weights(
    places: Mapping[str, Indices], dy: Arrays, shape: tuple[int, ...]
) -> np.ndarray:
    """Return an array of `shape` with the values of some named outputs, and 0 for the others."""
    joined = np.zeros((shape[0], math.prod(shape[1:])))
    for name, values in dy.items():
        if name not in places:
            what = f"dy names {name!r}, which is no output of the model"
            raise DataError(what, option="dy", remedy=nearest(str(name), places))
        expected = (shape[0], *places[name].shape)
        try:
            joined[:, places[name]] = np.broadcast_to(values, expected)
        except ValueError:
            what = f"dy[{name!r}] must have the shape {expected}, but has {values.shape}"
            raise ShapeError(what, option="dy", remedy="reshape it") from None
    return joined.reshape(shape)


def split_inputs(spec: InputSpec, derivatives: Arrays) -> Arrays:
    """Return the derivatives by each input column, given those by each field."""
    columns = list_columns(spec, spec.features)
    return {column.name: column.select(derivatives[column.field.name]) for column in columns}


def arrange_like(batch: object, derivatives: Arrays) -> Arrays | np.ndarray:
    """Return derivatives by column as they are, or for a DataFrame as an array with its columns."""
    if isinstance(batch, Mapping) or not hasattr(batch, "columns"):
        return derivatives
    zeros = np.zeros_like(next(iter(derivatives.values())))
    return np.stack([derivatives.get(name, zeros) for name in batch.columns], axis=-1)
