"""Resolves names that may be patterns, members or the cells of a table, in any of the files."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from mpidl.base.files import reading
from mpidl.comm.context import Context, together
from mpidl.data.schema.plan import ArrayPlan
from mpidl.data.sources.axes import SAID, sample_axis, with_sample_axis
from mpidl.data.sources.hdf5_attributes import describe_dimensions
from mpidl.data.sources.source import Roles, name_files
from mpidl.errors import DataError
from mpidl.importers.formats.sample_list import SampleList
from mpidl.importers.hdf5.discovery import field_names
from mpidl.importers.hdf5.layout import (
    FieldArrays,
    Hdf5Layout,
    LayoutKind,
    SamplePer,
    find_sample_axis,
)
from mpidl.importers.hdf5.paths import COLUMN, ArrayMatches, Hdf5Files

_VARIABLE_PART = re.compile(r"^\{[^{}]+\}:|\[\{[^{}]+\}\]$|\{[^{}]+\}|\*")  # {file}: [{row}] {x} *


def resolve_patterns(
    files: Hdf5Files,
    tables: Sequence[Path],
    roles: Roles,
    per: SamplePer | None,
    context: Context | None,
) -> Hdf5Layout:
    """Return the layout whose fields are the features and labels of `roles`. Collective.

    Args:
        tables: The tables that list the samples.

    Raises:
        DataError: No array is named, or a named array is missing.
    """
    where = name_files(files.paths)
    with together(context, f"opening {where}"):
        table = SampleList(tables, roles) if tables else None
        names = name_fields([*roles.features, *roles.labels])
        arrays = [given for given in names if table is None or given not in table.names]
        if not (arrays and (roles.features or roles.only_labels)):
            raise DataError(
                "the arrays of these samples must be named",
                file=where,
                option="--feature",
                remedy="add --feature PATH, which may contain * or a table's {COLUMN}; 'mpidl "
                "look' suggests one",
            )

    def search() -> list[ArrayMatches]:
        return [files.find(given, table) for given in arrays]

    activity = f"looking for the arrays of {where}"
    found = search() if context is None else context.on_root(search, activity, list[ArrayMatches])
    layout = Hdf5Layout(LayoutKind.NAMED, files, roles, {}, per, table, names)
    with together(context, activity):
        fields = {}
        dimensions = {}
        for given, matches in zip(arrays, found, strict=True):
            name = names[given]
            fields[name], dimensions[name] = resolve_field(layout, name, given, matches)
        shared = (
            dimensions[name][field.sample_axis]
            for name, field in fields.items()
            if field.sample_axis is not None
        )
        along = next(filter(None, shared), "")
        for given, matches in zip(arrays, found, strict=True):
            # A name such as "depth" suggests a channel, unless the samples lie along it.
            name = names[given]
            if along and fields[name].sample_axis is None and along in dimensions[name]:
                fields[name] = resolve_field(layout, name, given, matches, along)[0]
        if not (per or along) and table is None:
            scalars = [name for name in fields if not dimensions[name]]
            _refuse_label_of_file(fields, scalars, roles, where)
    return replace(layout, fields=fields)


def name_fields(names: Sequence[str]) -> dict[str, str]:
    """Return the field name of each path or pattern: its last fixed part, if that is unique."""
    paths = {}
    for name in names:
        fixed = _VARIABLE_PART.sub("", name)
        steps = fixed.split("/")
        if fixed != name:  # "run_*/u" has left "run_/u"
            steps = [step.strip("_-. ") for step in steps]
        paths[name] = "/".join(filter(None, steps)) or "_".join(COLUMN.findall(name)) or "data"
    fields = dict(zip(paths, field_names(list(paths.values())), strict=True))
    if len(set(fields.values())) < len(fields):
        what = f"the fields {', '.join(names)} must differ in the fixed parts of their paths"
        raise DataError(what, option="--feature", remedy="name each array in one way")
    return fields


def resolve_field(
    layout: Hdf5Layout, name: str, given: str, found: ArrayMatches, along: str = ""
) -> tuple[FieldArrays, tuple[str, ...]]:
    """Return the arrays of a field, and the dimension names of the first one.

    Args:
        along: The dimension of another field's samples, whatever its name suggests.
    """
    first = found.matches[0]
    file = layout.files.paths[first.file]
    arrays = FieldArrays(given, found.matches, found.suffix)
    place = layout.files.split(first.file, arrays.path_of(0))
    if place is None or len(place[1]) > len(found.suffix):
        raise layout.missing(arrays, 0)
    arrays = replace(arrays, path=found.suffix.removesuffix(place[1]).strip("/"), member=place[1])
    with reading(file):
        dimensions, stored = describe_dimensions(layout.open(arrays, 0))
    if along:
        stored = with_sample_axis(stored, dimensions.index(along))
    is_listed = layout.table is not None and bool(COLUMN.search(given))
    is_whole = first.row is None and (layout.per != "row" if layout.per else is_listed)
    general = layout.roles.plan.axes
    if is_whole and not stored.axes and len(general) == len(dimensions) + 1:
        stored = ArrayPlan(general[1:], why=SAID)
    plan, axis = find_sample_axis(
        (given, name), len(dimensions), stored, layout.roles, file, is_whole=is_whole
    )
    if plan.axes and sample_axis(plan.axes) is None:
        plan = ArrayPlan(("sample", *plan.axes), why=plan.why)
    return replace(arrays, plan=plan, sample_axis=axis), dimensions


def _refuse_label_of_file(
    fields: Mapping[str, FieldArrays], scalars: Sequence[str], roles: Roles, where: str
) -> None:
    """Reject a label that is one number for a whole file, unless the options say what rows are."""
    plan = roles.plan
    has_axes = plan.axes or any(array.axes for array in plan.arrays.values())
    rows = [name for name, field in fields.items() if field.sample_axis is not None]
    if not rows or roles.known or plan.series or has_axes:
        return
    for name in scalars:
        if fields[name].given in roles.labels and not fields[name].matches[0].group:
            raise DataError(
                f"the label {name!r} is one value for each file, so a sample may be a file or a "
                f"row of {rows[0]!r}",
                file=where,
                option="--sample-per",
                remedy="add --sample-per file, or --sample-per row",
            )
