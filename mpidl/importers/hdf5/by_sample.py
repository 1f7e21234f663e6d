"""Resolves the options for samples that are files, groups, or rows with strings or lists."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.base.files import reading
from mpidl.base.messages import list_names
from mpidl.comm.context import Context, together
from mpidl.data.schema.field import plain_name
from mpidl.data.schema.plan import ArrayPlan
from mpidl.data.sources.questions import or_opener
from mpidl.data.sources.source import LABEL_NAMES, Roles, gather_ranks, name_files, rank_range
from mpidl.data.storage.arrays.hdf5_values import open_array_rows
from mpidl.data.storage.hdf5 import h5py, is_hard_link, kind_of, trusted_dataset
from mpidl.errors import DataError
from mpidl.importers.common.file_order import natural_key
from mpidl.importers.common.series.order import is_steady
from mpidl.importers.formats.roles import note_absent_drops
from mpidl.importers.hdf5.discovery import (
    Hdf5Variable,
    choose_datasets,
    field_names,
    list_variables,
)
from mpidl.importers.hdf5.layout import (
    FieldArrays,
    Hdf5Layout,
    LayoutKind,
    SamplePer,
    find_sample_axis,
    is_dropped,
    list_spellings,
)
from mpidl.importers.hdf5.lists import is_variable_length
from mpidl.importers.hdf5.paths import ArrayMatch, Hdf5Files

NAME_COMMON = "name the fields that all samples have with --feature and --label"


def resolve_samples(
    files: Hdf5Files, roles: Roles, per: SamplePer, context: Context | None
) -> Hdf5Layout:
    """Return the layout whose fields are arrays of the first sample. Collective.

    Raises:
        DataError: The files have no such samples.
    """
    activity = f"listing the samples of {name_files(files.paths)}"
    matches = [ArrayMatch(number) for number in range(len(files.paths))]
    if per == "group":
        with together(context, activity):
            local = [_find_groups(files, n, roles) for n in rank_range(len(matches), context)]
        groups = chain(*gather_ranks(context, local, list[list[str]]))
        matches = [ArrayMatch(n, group) for n, names in enumerate(groups) for group in names]
    with together(context, activity):
        return _choose_fields(files, matches, roles, per)


def _choose_fields(
    files: Hdf5Files, matches: Sequence[ArrayMatch], roles: Roles, per: SamplePer
) -> Hdf5Layout:
    path = Path(files.paths[0])
    group = matches[0].group
    variables, left_out = list_variables(path, group)
    notes = note_absent_drops(
        roles, {*chain(*map(list_spellings, variables | left_out))}.__contains__
    )
    usable: dict[str, Hdf5Variable | None] = dict(variables)
    with reading(path):
        top = files.file(0)[group or "/"]
        for name, reason in list(left_out.items()):
            if "link" not in reason and name in top:
                left_out[name] = _find_obstacle(top[name], roles, has_rows=per == "row")
                if not left_out[name]:
                    usable[name] = None  # a scalar, a string or a list
    if omitted := [f"{name} ({reason})" for name, reason in left_out.items() if reason]:
        notes.append(f"cannot be fields: {list_names(omitted)}")
    grids = set() if per == "row" else _find_grids(files, matches, variables)
    usual = [
        name
        for name, variable in usable.items()
        if not (variable and variable.coordinate) and not is_dropped(name, roles)
    ]
    wanted = [*usual, *roles.labels]
    if roles.features:
        labels = [name for name in usual if name.rpartition("/")[2].lower() in LABEL_NAMES]
        wanted = [*roles.features, *(roles.labels or (n for n in labels if n not in grids))]
    chosen = choose_datasets(usable, left_out, wanted, path)
    fields = {}
    for name, (inner, variable) in zip(field_names(chosen), chosen.items(), strict=True):
        plan, axis = ArrayPlan(), 0 if per == "row" else None
        if variable is not None:
            count = len(variable.layout.shape)
            plan, axis = find_sample_axis(
                (inner, name), count, variable.plan, roles, path, is_whole=per != "row"
            )
        fields[name] = FieldArrays(inner, matches, inner, plan, axis)
    layout = Hdf5Layout(
        LayoutKind.SEPARATE,
        files,
        roles,
        fields,
        per,
        auxiliary=frozenset(name for name, field in fields.items() if field.path in grids),
        incomplete=_advise_on_missing(group, next(iter(chosen), "")),
        notes=tuple(notes),
    )
    if not fields:
        raise DataError("holds no samples with arrays", file=path, remedy="check the input")
    if per == "row" or roles.features:
        return layout
    return replace(layout, members=frozenset(_list_members(layout, matches[0])))


def _find_obstacle(dataset: Any, roles: Roles, *, has_rows: bool) -> str:
    """Return why an h5py dataset cannot be a field, or ""."""
    if dataset.shape is None or (has_rows and not dataset.shape):
        return "it has no samples"
    if kind_of(dataset.id) == "numbers":
        return "" if dataset.dtype.itemsize <= 8 else f"it holds {dataset.dtype}"
    is_string = dataset.id.get_type().get_class() == h5py.h5t.STRING
    if (is_string or is_variable_length(dataset)) and dataset.ndim == has_rows:
        return "only 'mpidl shard' reads strings and lists" if roles.in_place else ""
    return "it holds neither numbers nor one string or list per sample"


def _advise_on_missing(group: str, path: str) -> str:
    """Return the advice for a sample that lacks a field; `group` and `path` are of the first."""
    outer, _, inner = group.rpartition("/")
    if not outer:
        return NAME_COMMON
    longer = shlex.quote(f"{inner}/{path}")
    return (
        f"{NAME_COMMON}; if {outer!r} is one sample, give paths within it, as in --feature {longer}"
    )


def _find_groups(files: Hdf5Files, number: int, roles: Roles) -> list[str]:
    """Return the HDF5 groups of a file that are one sample each.

    A sample is an outermost group that directly contains an HDF5 dataset, or that contains the
    path which the user has named as a feature.
    """
    wanted = next((name.strip("/") for name in roles.features if "/" in name), "")
    groups = []
    seen = set()
    with reading(files.paths[number]):
        waiting = [("", files.file(number)["/"])]
        while waiting:
            prefix, parent = waiting.pop()
            for name, group in _children(parent):
                if not isinstance(group, h5py.Group) or group.id in seen:
                    continue
                if any(
                    isinstance(member, h5py.Dataset) or inner == wanted.partition("/")[0]
                    for inner, member in _children(group)
                ):
                    groups.append(prefix + name)
                else:
                    seen.add(group.id)
                    waiting.append((f"{prefix}{name}/", group))
    if not groups:
        remedy = "if the file is one sample, use --sample-per file"
        raise DataError(
            "has no groups of datasets to read as samples",
            file=files.paths[number],
            remedy=or_opener(remedy, "select the samples"),
        )
    return sorted(groups, key=natural_key)


def _children(group: Any) -> Iterator[tuple[str, Any]]:
    """Yield the (name, object) members of an HDF5 group, skipping soft and external links."""
    for name in group:
        if isinstance(name, str) and plain_name(name) and is_hard_link(group, name):
            yield name, group[name]


def _find_grids(
    files: Hdf5Files, matches: Sequence[ArrayMatch], variables: Mapping[str, Hdf5Variable]
) -> set[str]:
    """Return the vectors t, x, y and z that are coordinates: the same in all samples."""
    shapes = [variable.layout.shape for variable in variables.values()]
    sizes = {(size,) for shape in shapes if len(shape) > 1 for size in shape}
    names = {
        name
        for name, variable in variables.items()
        if name.rpartition("/")[2].lower() in ("t", "x", "y", "z")
        if variable.layout.shape in sizes
    }
    if len(names) < 2 or len(matches) < 2:
        return set()

    def read(match: ArrayMatch, name: str) -> NDArray[Any]:
        path = files.paths[match.file]
        with reading(path):
            dataset = trusted_dataset(files.file(match.file), f"{match.group}/{name}", path)
            return np.asarray(open_array_rows(dataset, path)[()])

    with suppress(DataError):  # the survey reports it
        names = {n for n in names if np.array_equal(read(matches[0], n), read(matches[-1], n))}
        return {name for name in names if is_steady(read(matches[0], name).astype(np.float64))}
    return set()


def _list_members(layout: Hdf5Layout, match: ArrayMatch) -> set[str]:
    """Return the paths of all objects in the HDF5 groups that hold one sample's fields."""
    parents = {field.path.rpartition("/")[0] for field in layout.fields.values()}
    with reading(layout.files.paths[match.file]):
        file = layout.files.file(match.file)
        return {f"{p}/{name}".strip("/") for p in parents for name in file[f"/{match.group}/{p}"]}


def reject_extra_members(layout: Hdf5Layout, match: ArrayMatch) -> None:
    """Reject a sample with an array that would be omitted only because the first one lacks it."""
    if layout.members is None:
        return
    extra = _list_members(layout, match) - layout.members
    if names := sorted(name for name in extra if not is_dropped(name, layout.roles)):
        raise DataError(
            f"{layout.locate(match)} has {list_names(names)}, which the first sample lacks",
            column=names[0],
            remedy=or_opener(NAME_COMMON, "select the arrays"),
        )
