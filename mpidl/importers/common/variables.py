"""Chooses the fields and the sample dimension of an xarray dataset."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
from msgspec import structs
from numpy.typing import NDArray

from mpidl.base.messages import MessageText, Option, list_names
from mpidl.data.schema.column_units import check_units
from mpidl.data.schema.field import ASIDE, UNPACKED, Reference
from mpidl.data.schema.packing import Marks, Packing
from mpidl.data.schema.plan import OPEN, ArrayPlan, Axis, ReadingPlan, SeriesPlan
from mpidl.data.schema.projection import describe_projection
from mpidl.data.sources.axes import (
    NAMES,
    Described,
    auxiliary,
    find_dimension,
    has_declared_axes,
    name_axes,
    read_axes,
    sample_axis,
)
from mpidl.data.sources.layout.cf_times import to_seconds
from mpidl.data.sources.questions import STACKING, or_opener, suggest_opener
from mpidl.data.sources.source import LABEL_NAMES, Roles
from mpidl.errors import DataError
from mpidl.options import Section

# Variable attributes that must match between files
_AGREE = ("units", "standard_name", "cell_methods", "grid_mapping", "calendar", "positive")
_GLOBAL = ("crs", "projection")
_REFERENCE = ("calendar", "positive", "crs")
_SHOWN = 8  # names in a note
# Keys in the `encoding` of a Dataset of --open: a flag, and the dimensions with a stacked index
CONVERTED = "converted"
STACKED = "stacked"


class VariableOptions(Section, frozen=True):
    """How to read variables.

    Attributes:
        dim: Name of the sample dimension (default: the time or sample dimension).
        variables: Comma-separated names of the variables to read (default: the --feature and
            --label variables, or without --feature all that have the sample dimension).
    """

    dim: str | None = None
    variables: str | None = None


@dataclass(frozen=True)
class ChosenVariables:
    """The variables to read from xarray datasets, and how to read them.

    Attributes:
        dim: The sample dimension; None if each dataset is one sample.
        plans: The axes of each variable.
        whole: Variables whose integers stay integers even if values are missing: labels, and the
            variables in `packed`.
        notes: Notes for the user.
        specified: How to read the variables, from the user or stored with a trained model.
        packed: Variables that a trained model expects as stored, without scale and offset applied.
        ranges: Whether values outside `valid_range`, `valid_min` and `valid_max` are missing.
        static: Features without the dimension `dim`, which are repeated for each sample.
    """

    names: tuple[str, ...]
    dim: str | None
    plans: Mapping[str, ArrayPlan]
    whole: frozenset[str] = frozenset()
    notes: tuple[str, ...] = ()
    specified: ReadingPlan = field(default=OPEN)
    packed: frozenset[str] = frozenset()
    ranges: bool = True
    static: tuple[str, ...] = ()

    def packing(self, dataset: Any, name: str) -> Packing:
        """Return the CF scale, offset and missing values of a variable in one xarray dataset."""
        packing = packing_of(dataset[name], self.specified.missing_in(name)).kept(
            name in self.packed
        )
        return packing if self.ranges else replace(packing, marks=Marks(packing.marks.values))


def choose_variables(
    dataset: Any, path: Path, roles: Roles, options: VariableOptions
) -> ChosenVariables:
    """Choose the variables and the sample dimension from the first file's `xarray.Dataset`.

    Raises:
        DataError: A requested variable is missing.
    """
    wanted = [name.strip() for name in (options.variables or "").split(",") if name.strip()]
    if not wanted and roles.features:
        wanted = list(dict.fromkeys([*roles.features, *roles.labels]))
    for name in wanted:
        if name not in dataset:
            raise _no_variable(path, dataset, name)
    described = describe_variables(dataset)
    beside = auxiliary(described)
    usual = wanted or [
        str(name)
        for name in dataset
        if name not in beside and roles.plan.array(str(name)).kind != "drop"
    ]
    strings = [] if wanted else [name for name in usual if _is_string_array(dataset[name])]
    plans = {}
    for name in usual:
        dimensions = [find_dimension(dim, described) for dim in described[name][0]]
        specified = read_axes(name, len(dimensions), roles.plan, str(path))
        plans[name] = specified or name_axes(dimensions)
    stacked = _stacked_dimension(dataset, plans)
    dim = options.dim or _trained_dimension(dataset, plans, roles)
    dim = dim or stacked or _sample_dimension(dataset, plans, path)
    fitting = [n for n in usual if dataset[n].dims and dim in (None, *dataset[n].dims)]
    inputs = (*roles.features, *roles.known) if fitting and dim is not None else ()
    if fitting and dataset.sizes.get(dim) == 1:  # a label of the file's only time step
        inputs = (*inputs, *roles.labels)
    static = tuple(name for name in usual if name in inputs and name not in fitting)
    names = tuple(wanted or [name for name in usual if name in (*fitting, *static)])
    strings = [name for name in strings if name in names and name not in (*inputs, *roles.labels)]
    strings = strings if len(strings) < len(names) else []
    usual = [name for name in usual if name not in strings]
    names = tuple(name for name in names if name not in strings)
    plans = {name: _with_sample_axis(plans[name], dataset[name].dims, dim) for name in names}
    plans |= {n: structs.replace(plans[n], axes=("sample", *plans[n].axes)) for n in static}
    packed = frozenset(name for name, known in roles.known.items() if "scale_factor" in known)
    whole = packed | {name for name in names if _is_label(name, roles)}
    needed = [name for name in usual if name in roles.known] if roles.known else usual
    notes = _skipped_notes(dataset, needed, names, dim)
    if strings and not roles.known:
        notes += (f"skipped, as they have several strings per sample: {list_names(strings)}",)
    if static and not roles.known:
        notes += (f"repeated for each sample, without the dimension {dim!r}: {', '.join(static)}",)
    if not (options.dim or stacked or roles.known):
        notes += _note_sample_dimension(dataset, plans, dim)
    ranges = not roles.training.unplanned
    return ChosenVariables(names, dim, plans, whole, notes, roles.plan, packed, ranges, static)


def describe_variables(dataset: Any) -> Described:
    """Return the dimensions and attributes of each variable of an `xarray.Dataset`."""
    return {
        str(name): (tuple(map(str, each.dims)), {**each.encoding, **each.attrs})
        for name, each in dataset.variables.items()
    }


def _is_string_array(variable: Any) -> bool:
    return variable.dtype.kind in "SUOT" and len(variable.dims) > 1


def _trained_dimension(dataset: Any, plans: Mapping[str, ArrayPlan], roles: Roles) -> str | None:
    """Return the sample dimension that matches a model's training data, or None if none does."""
    for name, shape in roles.training.features.items():
        if name not in plans or has_declared_axes(plans[name]) or not dataset[name].dims:
            continue
        dims, stored = dataset[name].dims, roles.plan.array(name).axes
        # Releases without reading plans took the first dimension unless --dim named another.
        if roles.training.unplanned and sorted(dataset[name].shape[1:]) == sorted(shape):
            return str(dims[0])
        place = sample_axis(stored) if len(stored) == len(dims) else None
        if place is not None and _with_sample_axis(plans[name], dims, dims[place]).axes == stored:
            return str(dims[place])
    return None


def _stacked_dimension(dataset: Any, plans: Mapping[str, ArrayPlan]) -> str | None:
    """Return the dimension with a stacked index, unless a time or sample dimension outranks it."""
    if any(has_declared_axes(plan) for plan in plans.values()):
        return None
    axes = {d: a for n, p in plans.items() for d, a in zip(dataset[n].dims, p.axes, strict=True)}
    stacked: list[str] = [dim for dim in dataset.encoding.get(STACKED, ()) if dim in axes]
    named = [dim for dim in stacked if NAMES.get(dim.lower()) == "sample"]
    has_other = any(axis in ("sample", "time") for dim, axis in axes.items() if dim not in stacked)
    candidates = named if named or has_other else stacked
    return candidates[0] if len(candidates) == 1 else None


def _is_label(name: str, roles: Roles) -> bool:
    if roles.labels or roles.plan.array(name).role:
        return name in roles.labels or roles.plan.array(name).role == "label"
    return name.lower() in LABEL_NAMES


def _sample_dimension(dataset: Any, plans: Mapping[str, ArrayPlan], path: Path) -> str | None:
    """Return the time or sample dimension, or None if the file holds a single spatial grid."""
    dimensions = {name: tuple(map(str, dataset[name].dims)) for name in plans}
    if not any(dimensions.values()):
        raise DataError(
            "has no variable with dimensions, only scalars",
            file=path,
            remedy=or_opener("check the file, or --variables", "add a sample dimension"),
        )
    places = {name: sample_axis(plan.axes) for name, plan in plans.items() if plan.axes}
    candidates = [(name, place) for name, place in places.items() if place is not None]
    # Prefer a recognized dimension to an unrecognized leading one
    candidates.sort(key=lambda candidate: plans[candidate[0]].axes[candidate[1]] == "other")
    return dimensions[candidates[0][0]][candidates[0][1]] if candidates else None


def _with_sample_axis(plan: ArrayPlan, dims: Sequence[Any], dim: str | None) -> ArrayPlan:
    """Return the axis names in `plan`, with the dimension `dim` marked as the sample axis."""
    if dim not in dims or sample_axis(plan.axes) == list(dims).index(dim):
        return plan
    axes: list[Axis] = ["other" if axis == "sample" else axis for axis in plan.axes]
    axes[list(dims).index(dim)] = "sample"
    return structs.replace(plan, axes=tuple(axes))


def _skipped_notes(
    dataset: Any, usual: Sequence[str], names: Sequence[str], dim: str | None
) -> tuple[str, ...]:
    if dim is None:
        listed = ", ".join(map(repr, names[:_SHOWN]))
        return (
            f"{listed}: no time and no samples: the file is one sample (--dim selects a sample "
            "dimension)",
        )
    others = [name for name in usual if name not in names and dataset[name].dims]
    shown = list_names(others, _SHOWN)
    what = f"skipped variables without the sample dimension {dim!r}: {shown}"
    return (f"{what} (--feature keeps a static field)",) if others else ()


def _note_sample_dimension(
    dataset: Any, plans: Mapping[str, ArrayPlan], dim: str | None
) -> tuple[str, ...]:
    """Return a note if the sample dimension is a guess, or if time steps could be the samples."""
    for name, plan in plans.items():
        dims = [str(each) for each in dataset[name].dims]
        if dim not in dims or has_declared_axes(plan):
            continue
        axis = plan.axes[dims.index(dim)]
        if axis == "other":
            return (
                f"samples lie along {dim!r}, as it is the first dimension and the file does not "
                "identify it (--dim selects another)",
            )
        if axis == "sample" and "time" in plan.axes:
            time = dims[plan.axes.index("time")]
            return (
                f"samples lie along {dim!r}, and each holds all of {time!r} (--dim {time} makes "
                "each time step a sample)",
            )
    return ()


def _no_variable(path: Path, dataset: Any, name: str) -> DataError:
    return DataError(
        f"has no variable {name!r}, only {', '.join(map(str, dataset))}",
        file=path,
        column=name,
        remedy=MessageText(
            "name another with ",
            Option("--feature"),
            ", ",
            Option("--label"),
            " or --variables; or ",
            suggest_opener("rename or compute it"),
        ),
    )


def check_variables(
    reference: tuple[Path, Any], compared: tuple[Path, Any], chosen: ChosenVariables
) -> None:
    """Check that a file has the chosen variables, with the first file's units, sizes and CRS.

    Args:
        reference: Path and xarray dataset of the first file.
        compared: Path and xarray dataset of the file to check.
    """
    _check_readable(*compared, chosen)
    (first, baseline), (path, other) = reference, compared
    for name in chosen.names:
        wanted, actual = (_comparable(each, name, chosen) for each in (baseline, other))
        is_scaled = any(chosen.packing(each, name).is_scaled for each in (baseline, other))
        if is_scaled and "float" in wanted["dtype"] and "float" in actual["dtype"]:
            actual["dtype"] = wanted["dtype"]  # they are read in the wider one
        units, known = (str(each[name].attrs.get("units", "")) for each in (other, baseline))
        if units and known:
            same = chosen.specified.same_units
            check_units({name: units}, {name: known}, str(path), str(first), "variable", same)
            actual["attribute 'units'"] = wanted["attribute 'units'"]
        for key in sorted({*wanted, *actual}):
            if wanted.get(key) != actual.get(key):
                raise DataError(
                    f"the {key} of variable {name!r} must match in all files, but is "
                    f"{actual.get(key)} here and {wanted.get(key)} in {first}",
                    file=path,
                    column=name,
                    remedy=or_opener(
                        "shard the files separately", "convert them to the same units and grid"
                    ),
                )


def _check_readable(path: Path, dataset: Any, chosen: ChosenVariables) -> None:
    """Check that the chosen variables exist, have the sample dimension and are numeric."""
    dim = chosen.dim
    if dim is not None and dim not in dataset.dims:
        raise DataError(
            f"has no dimension {dim!r}, only {', '.join(map(str, dataset.dims))}",
            file=path,
            option="--dim",
            remedy=or_opener("name one dimension with --dim", *STACKING),
        )
    for name in chosen.names:
        if name not in dataset:
            raise _no_variable(path, dataset, name)
        if (dim not in (None, *dataset[name].dims) and name not in chosen.static) or not (
            dataset[name].dtype.kind in "biuf" or holds_words(dataset[name])
        ):
            raise DataError(
                f"variable {name!r} must have the sample dimension {dim!r}, and hold numbers or "
                f"one string per sample, but is {dataset[name].dtype}{list(dataset[name].dims)}",
                file=path,
                column=name,
                remedy=or_opener(
                    "name the variables with --variables, their dimension with --dim",
                    "convert or broadcast it",
                ),
            )


def holds_words(variable: Any) -> bool:
    """Return whether a variable has one string per sample, such as a class name."""
    return len(variable.dims) == 1 and variable.dtype.kind in "SUOT"


def packing_of(variable: Any, missing: Sequence[str] = ()) -> Packing:
    """Return the scale, offset and missing values of an undecoded `xarray.DataArray`.

    Args:
        missing: Additional values that the user has declared as missing.
    """
    unwritten = variable.encoding.get("unwritten")
    return Packing.of(variable.dtype, variable.attrs, unwritten=unwritten, missing=missing)


def beside(dataset: Any, name: str, dim: str | None, plan: ReadingPlan) -> NDArray[Any]:
    """Return the variable `name` as one number per sample, for grouping or ordering samples.

    Times become seconds since 1970, and strings become integer codes.

    Raises:
        KeyError: The dataset has no variable of this name with one value for each sample.
    """
    if name not in dataset.variables or dim is None or dataset[name].dims != (dim,):
        raise KeyError(name)
    variable = dataset[name]
    if holds_words(variable):
        digests = (hashlib.sha256(str(word).encode()).digest() for word in variable.values.tolist())
        return np.array([int.from_bytes(digest[:8], "big", signed=True) for digest in digests])
    numbers = packing_of(variable).decode(np.ascontiguousarray(variable.values))
    attributes = {key: str(variable.attrs.get(key, "")) for key in ("units", "calendar")}
    return to_seconds(numbers, attributes["units"], attributes["calendar"], plan)


def series_of(dataset: Any, chosen: ChosenVariables) -> SeriesPlan | None:
    """Return how the samples form a time series, or None if they do not.

    Unless the user specifies an order, samples are ordered by the sample dimension if it is a time
    coordinate.
    """
    dim, specified = chosen.dim, chosen.specified.series
    if specified and specified.why and not set(specified.order) <= set(dataset.variables):
        specified = structs.replace(specified, order=())  # the training had another name for time
    is_time = any(
        plan.axes[list(dataset[name].dims).index(dim)] == "time"
        for name, plan in chosen.plans.items()
        if dim is not None and plan.axes and name not in chosen.static
    )
    if (specified is not None and specified.order) or not is_time or dim not in dataset.coords:
        return specified
    return structs.replace(
        specified or SeriesPlan(), order=(dim,), why=f"{dim} is the coordinate of time"
    )


def _comparable(dataset: Any, name: str, chosen: ChosenVariables) -> dict[str, str]:
    """Return the properties of a variable that must be equal in all files, as strings."""
    variable = dataset[name]
    properties = {f"attribute {key!r}": repr(variable.attrs.get(key)) for key in _AGREE}
    # xarray moves this one where it decodes it
    mapping = variable.attrs.get("grid_mapping", variable.encoding.get("grid_mapping"))
    properties["attribute 'grid_mapping'"] = repr(mapping)
    if mapping in dataset.variables:
        attributes = dataset[mapping].attrs
        for key in sorted(attributes):
            properties[f"attribute {key!r} of {mapping!r}"] = repr(attributes[key])
    for key in _GLOBAL:
        properties[f"global attribute {key!r}"] = repr(dataset.attrs.get(key))
    dims = sorted(set(variable.dims) - {chosen.dim})
    properties["sizes"] = str({dim: variable.sizes[dim] for dim in dims})
    properties["coordinates"] = str([dim for dim in dims if dim in variable.coords])
    packing = chosen.packing(dataset, name)
    if holds_words(variable):
        return properties | {"dtype": "words"}
    if packing.stays_whole(label=name in chosen.whole):
        properties["missing values"] = str(packing.marks)
    values = packing.decode(np.empty(0, packing.stored), whole=name in chosen.whole)
    return properties | {"dtype": str(values.dtype)}


def reference_of(dataset: Any, name: str, *, packed: bool = False) -> Reference:
    """Return the attributes that define a variable's meaning: calendar, coordinate system, etc."""
    variable = dataset[name]
    keys = (*_REFERENCE, *UNPACKED) if packed else _REFERENCE
    reference = _scalar_attributes({key: variable.attrs.get(key) for key in keys})
    reference |= {
        f"{key} of the file": v
        for key, v in _scalar_attributes(dataset.attrs).items()
        if key in _GLOBAL
    }
    mapping = variable.attrs.get("grid_mapping", variable.encoding.get("grid_mapping"))
    if mapping in dataset.variables:
        grid = _scalar_attributes(dataset[mapping].attrs)
        reference |= {f"{key} of the grid": v for key, v in grid.items() if key not in ASIDE}
        reference |= describe_projection(dataset[mapping].attrs)
    return reference


def _scalar_attributes(attributes: Mapping[str, Any]) -> dict[str, float | str]:
    single = {key: value for key, value in attributes.items() if np.ndim(value) == 0}
    return {
        key: value if isinstance(value, str) else float(value)
        for key, value in single.items()
        if isinstance(value, str) or np.asarray(value).dtype.kind in "biuf"
    }
