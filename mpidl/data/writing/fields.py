"""Turns a program's arrays and its description of them into the fields of a dataset."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np
from msgspec.structs import replace

from mpidl.base.log import logger
from mpidl.comm.transport import array_module, is_device
from mpidl.data.prepare.fields import has_statistics, infer_fields
from mpidl.data.schema.field import LONGEST, Arrays, Field, FieldMetadata, plain_name, to_storable
from mpidl.data.schema.grid import MAX_COORDINATE, NO_GRID, NO_GRIDS, FieldGrid
from mpidl.data.schema.grids_file import MAX_REPEATED_VALUES
from mpidl.data.schema.missing import are_all_finite, fill_masked
from mpidl.data.schema.plan import ArrayPlan, ReadingPlan, Role
from mpidl.data.schema.sequences import to_utf8
from mpidl.data.schema.unit_spellings import is_same_unit
from mpidl.data.sources.axes import Dimension, name_axes
from mpidl.data.sources.axis_naming import may_lead_with_channels
from mpidl.data.sources.channels import channels_last
from mpidl.data.sources.grids.reading import CoordinateVariable, build_field_grid
from mpidl.data.sources.source import LABEL_NAMES, Source
from mpidl.data.storage.scales import SAMPLE_AXIS
from mpidl.data.writing.records import SampleSchema
from mpidl.errors import DataError
from mpidl.storage import current_operation

FieldTypes = dict[str, tuple[str, tuple[int, ...]]]  # the dtype and sample shape of each field
COMPLEX_AXIS = "real_imag"
# Unlike levels, these are channels also beside a single spatial axis.
CHANNEL_NAMES = ("channel", "component", "feature", "variable")


def to_host_array(value: object) -> np.ndarray:
    """Return any array or number as a NumPy array with a dtype that `to_stored_values` accepts."""
    if is_device(value):
        value = array_module(value).asarray(value).get()
    elif isinstance(value, list | tuple) and any(map(is_device, value)):
        value = [to_host_array(item) for item in value]
    try:
        return np.asarray(fill_masked(value))
    except ValueError:
        remedy = "pad them, or store samples of varying size with mpidl shard data.py:NAME"
        raise DataError("the samples of a field must have one shape", remedy=remedy) from None


def to_stored_values(array: np.ndarray) -> np.ndarray:
    """Return the values to store; real and imaginary parts become a last axis, as in `index`."""
    if array.dtype.kind == "c":
        array = array[..., None].view(array.real.dtype)
    stored: np.ndarray = to_storable(array)
    return stored


def check_appended(name: str, array: np.ndarray, schema: SampleSchema, first: int) -> None:
    """Reject values that no dataset can hold, in the stored samples from number `first` on."""
    described = schema.fields[name]
    allows_nan = schema.missing and has_statistics(described)
    if array.dtype.kind == "i" and described.role == "label":
        bad = array < 0
        rule = "must not be negative, since integer labels are classes"
        remedy = "number the classes from 0; for a continuous target, append floats"
    elif not are_all_finite(array, allows_nan=allows_nan):
        bad = np.isinf(array) if allows_nan else ~np.isfinite(array)
        rule = "must be finite"
        remedy = "skip that sample; if NaN marks missing values, pass missing=True"
    else:
        return
    if bad.any():
        sample = first + int(bad.reshape(len(bad), -1).any(axis=1).argmax())
        what = f"field {name!r} {rule}, but sample {sample} holds {array[bad][0]}"
        raise DataError(what, column=name, remedy=remedy)


def list_field_types(fields: Mapping[str, Field]) -> FieldTypes:
    """Return the dtype and shape of each field."""
    return {name: (field.dtype, field.shape) for name, field in fields.items()}


def require_same_types(expected: FieldTypes, actual: FieldTypes, first: str, second: str) -> None:
    """Raise DataError unless the fields of `second` are those of `first`."""
    for name in expected | actual:
        if expected.get(name) != actual.get(name):
            before, now = (
                "{} of shape {}".format(*types[name]) if name in types else "absent"
                for types in (expected, actual)
            )
            raise DataError(
                f"field {name!r} is {before} in {first}, but {now} in {second}",
                column=name,
                remedy="give all batches on all ranks the same fields, dtypes and sample shapes",
            )


def list_given_names(names: str | Sequence[str]) -> tuple[str, ...]:
    """Return one name or several as a tuple."""
    return (names,) if isinstance(names, str) else tuple(names)


def _invalid(option: str, what: str, remedy: str = "correct the call of describe") -> DataError:
    return DataError(what, option=option, remedy=remedy)


def read_given_coordinate(name: str, given: object) -> tuple[tuple[str, ...], np.ndarray]:
    """Return the axes and values of a coordinate, given as values or as (axes, values)."""
    axes: tuple[str, ...] = (name,)
    if isinstance(given, tuple) and len(given) == 2 and to_host_array(given[1]).ndim:
        axes = list_given_names(given[0])
        given = given[1]
    values = to_host_array(given)
    if values.dtype.kind in "SU":
        return axes, to_utf8(values.ravel().tolist()).reshape(values.shape)
    if values.dtype.kind not in "iuf" or values.size > MAX_COORDINATE:
        what = f"{name!r} must hold up to {MAX_COORDINATE:,} numbers or strings"
        raise _invalid("coordinates", f"{what}, got {values.size:,} of {values.dtype}")
    return axes, to_storable(values).copy()


@dataclass(frozen=True)
class FieldDeclaration:
    """What a program has said about its fields; see `ShardWriter` and its method `describe`."""

    labels: tuple[str, ...] | None
    missing: bool
    axes: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    coordinates: Mapping[str, tuple[tuple[str, ...], np.ndarray]] = field(default_factory=dict)
    units: Mapping[str, str] = field(default_factory=dict)
    others: tuple[str, ...] = ()
    coordinates_once: bool = False

    @property
    def is_described(self) -> bool:
        return bool(self.axes or self.coordinates or self.units or self.others)

    def summarize(self) -> dict[str, str]:
        """Return a text for each argument of `describe`, by which ranks compare them."""
        coordinates = {
            name: (along, values.shape, hashlib.sha256(values.data).hexdigest())
            for name, (along, values) in self.coordinates.items()
        }
        return {
            "axes": repr(sorted(self.axes.items())),
            "coordinates": repr(sorted(coordinates.items())),
            "units": repr(sorted(self.units.items())),
            "others": repr(sorted(self.others)),
        }

    def build_schema(self, arrays: Arrays) -> SampleSchema:
        """Return the schema of samples like `arrays`, whose values are not read."""
        self._check_names(arrays)
        empty = {name: to_stored_values(array[:0]) for name, array in arrays.items()}
        metadata: dict[str, FieldMetadata] = {
            name: {"role": self._find_role(name), "units": self.units.get(name)} for name in arrays
        }
        grids = {
            name: self._build_grid(name, arrays[name]) for name in arrays if self.axes.get(name)
        }
        self._check_grids(grids, arrays)
        plan = None
        if grids:
            plan = ReadingPlan(arrays={name: self._name_axes(grid) for name, grid in grids.items()})
            named = Source(1, lambda *_: {name: empty[name] for name in grids}, metadata, plan=plan)
            named = channels_last(named, None, "", in_place=True)  # records the names, moves none
            metadata = dict(named.metadata)
            plan = named.plan
        fields = infer_fields(Source(1, lambda *_: empty, metadata))
        stored = NO_GRIDS.with_fields(grids) if self.is_described else None
        return self.apply_options(SampleSchema(fields, False, stored, plan))

    def apply_options(self, schema: SampleSchema) -> SampleSchema:
        """Return a schema with the options that any job can turn on for the whole dataset."""
        schema = replace(schema, missing=schema.missing or self.missing)
        return schema.with_grids_file() if self.coordinates_once else schema

    def advise(self, schema: SampleSchema) -> None:
        """Note once if `coordinates_once` has no effect."""
        if self.coordinates_once and not schema.has_grids_file:
            current_operation().note(
                "coordinates_once=True has no effect: no coordinate has more than "
                f"{MAX_REPEATED_VALUES:,} values"
            )

    def _find_role(self, name: str) -> Role:
        if name in self.others:
            return "other"
        is_label = name.lower() in LABEL_NAMES if self.labels is None else name in self.labels
        return "label" if is_label else "feature"

    def _check_names(self, arrays: Arrays) -> None:
        given = {
            "labels": self.labels or (),
            "others": self.others,
            "axes": tuple(self.axes),
            "units": tuple(name for name in self.units if name not in self.coordinates),
        }
        for option, names in given.items():
            if unknown := [name for name in names if name not in arrays]:
                what = f"{unknown[0]!r} must be one of the fields {list(arrays)}"
                raise _invalid(option, what, "append it, or correct its name")
        if both := set(self.others) & set(self.labels or ()):
            raise _invalid("others", f"{min(both)!r} cannot also be a label")
        for name, unit in self.units.items():
            if not isinstance(unit, str) or len(unit) > LONGEST or "\0" in unit:
                raise _invalid(
                    "units", f"the unit of {name!r} must be a short string, got {unit!r}"
                )

    def _attributes(self, name: str) -> dict[str, str]:
        return {"units": self.units[name]} if name in self.units else {}

    def _build_grid(self, name: str, array: np.ndarray) -> FieldGrid:
        names = self.axes[name]
        shape = array.shape[1:]
        if not len(shape) == len(names) == len(set(names)):
            what = f"a sample of {name!r} has the shape {shape}, so it needs {len(shape)} different"
            raise _invalid("axes", f"{what} names, got {names}", "name all axes of one sample")
        variables = []
        for key, (along, values) in self.coordinates.items():
            if set(along) <= set(names):
                axes = tuple(map(names.index, along))
                if values.shape != (expected := tuple(shape[axis] for axis in axes)):
                    what = f"{key!r} must have the shape {expected}, got {values.shape}"
                    raise _invalid("coordinates", what, "pass the whole coordinate on all ranks")
                variables.append(CoordinateVariable(key, axes, values, self._attributes(key)))
        if array.dtype.kind == "c":
            return build_field_grid((*names, COMPLEX_AXIS), (*shape, 2), variables)
        return build_field_grid(names, shape, variables)

    def _check_grids(self, grids: Mapping[str, FieldGrid], arrays: Arrays) -> None:
        sizes: dict[str, int] = {}
        for axis in (axis for grid in grids.values() for axis in grid.axes):
            if sizes.setdefault(axis.name, axis.size) != axis.size:
                what = f"{axis.name!r} must have one length, got {sizes[axis.name]} and {axis.size}"
                raise _invalid("axes", what, "give axes of different lengths different names")
        for name, (along, _) in self.coordinates.items():
            if not any(name in grid.coordinates for grid in grids.values()):
                raise _invalid("coordinates", f"no field has the axes {along} of {name!r}")
            if name in sizes and along != (name,):
                raise _invalid("coordinates", f"{name!r} names an axis, so it cannot have {along}")
        taken = [*arrays, SAMPLE_AXIS, *{*sizes, *self.coordinates}] if self.is_described else []
        for name, count in Counter(taken).items():
            if count > 1 or not (isinstance(name, str) and plain_name(name)):
                what = f"fields, axes and {SAMPLE_AXIS!r} need different names without slashes"
                raise _invalid("axes", f"{what}; got {name!r}", "rename that field or axis")

    def _name_axes(self, grid: FieldGrid) -> ArrayPlan:
        names = (SAMPLE_AXIS, *grid.names)
        plan = name_axes([Dimension(name, self._attributes(name)) for name in names])
        meanings = list(plan.axes)
        for axis, name in enumerate(grid.names, 1):
            if name.lower().removesuffix("s") in CHANNEL_NAMES:
                meanings[axis] = "channel"
            elif meanings[axis] == "sample":  # such as the stations within one sample
                meanings[axis] = "other"
        return replace(plan, axes=tuple(meanings))

    def require_dataset(self, dataset: SampleSchema, arrays: Arrays) -> None:
        """Raise DataError if the arrays, or anything that was declared, differ from a dataset's."""
        local = self.build_schema(arrays)
        types = list_field_types(dataset.fields), list_field_types(local.fields)
        require_same_types(*types, "the dataset", "the new samples")
        for name in local.fields:
            before, now = (self._list_declared(schema, name) for schema in (dataset, local))
            if is_same_unit(dataset.fields[name].units or "?", local.fields[name].units or "?"):
                now.pop("units", None)
            for option in (option for option in now if now[option] != before[option]):
                what = f"the {option} of field {name!r} must be as in the dataset"
                if option in ("axes", "units"):
                    what += f": {before[option]!r}, got {now[option]!r}"
                elif option != "coordinates":
                    what = f"field {name!r} must keep its role {dataset.fields[name].role!r}"
                remedy = "describe the fields as the first job did, or write another dataset"
                raise DataError(what, option=option, column=name, remedy=remedy)

    def _list_declared(self, schema: SampleSchema, name: str) -> dict[str, object]:
        described = schema.fields[name]
        facts: dict[str, object] = {}
        if self.labels is not None:
            facts["labels"] = described.role == "label"
        if self.is_described:
            grid = (schema.grids or NO_GRIDS).fields.get(name, NO_GRID)
            facts["others"] = described.role == "other"
            facts["units"] = described.units
            facts["axes"] = grid.names
            facts["coordinates"] = {
                key: (grid.array(key).shape, grid.array(key).tobytes(), coordinate.attributes)
                for key, coordinate in grid.coordinates.items()
            }
        return facts


def warn_of_leading_channels(schema: SampleSchema) -> None:
    """Warn of the first field without axis names whose channels `mpidl shard` would move."""
    labeled = any(field.role == "label" for field in schema.fields.values())
    for name, described in schema.fields.items():
        if described.role == "other" or name in (schema.grids or NO_GRIDS).fields:
            continue
        if not may_lead_with_channels(described, labeled=labeled):
            continue
        example = ("time", "channel", "y", "x")[-len(described.shape) :]
        logger.warning(
            f"{name!r} has samples of shape {described.shape}, so no built-in model trains on it "
            "until its axis of channels is known\n  what to do: name the axes of each field, as in "
            f"writer.describe(axes={ {name: example} })"
        )
        return
