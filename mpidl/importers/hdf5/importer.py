"""Imports arrays from one or several HDF5 files, at the top level or in groups."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

from mpidl.base.files import reading
from mpidl.comm.context import Context, together
from mpidl.data.sources.axes import read_axes, sample_axis
from mpidl.data.sources.source import (
    LABEL_NAMES,
    Importer,
    ReadRequest,
    Roles,
    Source,
    reject_repeated_files,
)
from mpidl.data.storage.hdf5 import is_hdf5, open_file
from mpidl.errors import DataError, Reason, find_reason
from mpidl.importers.common.array_files import PartOptions
from mpidl.importers.formats.sample_list import is_sample_list
from mpidl.importers.formats.tabular import Hdf5TableImporter
from mpidl.importers.hdf5.arrays import (
    find_array_plan,
    find_string_labels,
    has_inner_sample_axis,
    is_one_sample,
    open_hdf5_arrays,
    select_datasets,
)
from mpidl.importers.hdf5.discovery import (
    NO_NUMBERS,
    SCALAR,
    FileListing,
    list_variables,
    match_paths,
)
from mpidl.importers.hdf5.parts import select_named_part
from mpidl.importers.hdf5.paths import Hdf5Files
from mpidl.importers.hdf5.samples import (
    SUFFIXES,
    Hdf5Samples,
    SamplePer,
    is_variable_length,
    list_hdf5_files,
)
from mpidl.importers.hdf5.slices import open_slices


class Hdf5Options(PartOptions, frozen=True):
    """Options of HDF5 files.

    Attributes:
        sample_per: What makes up one sample: a row along the first axis of the HDF5 datasets
            (default), a whole file, or a group. With file or group, a folder means all its HDF5
            files.
    """

    sample_per: SamplePer | None = None


class Hdf5Importer(Importer):
    """Imports HDF5 datasets of equal length, reading them in ranges.

    By default all numeric HDF5 datasets become fields. If features are named, the fields are those
    features plus the HDF5 datasets with one value per sample, such as labels and ids.
    """

    INPUT = "HDF5 files whose samples are rows, groups or files, optionally with a table of them"
    SUFFIXES = SUFFIXES
    COLLECTIVE = True
    Options = Hdf5Options

    @classmethod
    def claims(cls, request: ReadRequest) -> bool:
        """Claim files in place, and HDF5 files whose samples no other importer can select."""
        paths = request.paths
        roles = request.roles
        if request.options.get("sample_per") in ("file", "group") and paths[0].is_dir():
            return True
        if request.options.keys() & {"dim", "variables", "table"}:  # options of other importers
            return False
        if roles.in_place:
            return True
        first = next((path for path in (paths[0], paths[-1]) if is_hdf5(path)), None)
        if first is None or first.suffix == ".mat":
            return False
        if "sample_per" in request.options:
            return True
        if any(map(is_sample_list, paths)) and not Hdf5TableImporter.accepts(first):
            return True
        return needs_slices(paths, (*roles.features, *roles.labels))

    @classmethod
    def open(
        cls,
        paths: Sequence[Path],
        roles: Roles,
        options: Hdf5Options,
        context: Context | None = None,
    ) -> Source:
        with together(context, f"opening {paths[0]}"):
            if len(paths) > 1:
                reject_repeated_files(list_hdf5_files([p for p in paths if not is_sample_list(p)]))
            per = options.sample_per
            is_sliced = needs_slices(paths, (*roles.features, *roles.labels))
            is_sliced = is_sliced or any(map(is_sample_list, paths))
            is_sliced = is_sliced or (per is None and _has_file_of_strings(paths, roles))
            if not is_sliced and per not in ("file", "group"):
                first = FileListing(paths[0], *list_variables(paths[0]))
                per = _separate_samples(first, roles, rows=per == "row")
                if per is None and (sliced := _roles_of_slices(first, roles)):
                    roles = sliced
                elif per is None and (source := _open_uniform(paths, first, roles, options)):
                    return source
            if options.part is not None:
                what = "--part needs arrays with names such as x_train and x_test"
                remedy = "omit --part, and name only the files of that part"
                raise DataError(what, option="--part", remedy=remedy)
        if is_sliced or per is None:
            return open_slices(paths, roles, per, context, is_decided=bool(options.sample_per))
        return Hdf5Samples(paths, per, roles, context).source(context)


def _open_uniform(
    paths: Sequence[Path], first: FileListing, roles: Roles, options: Hdf5Options
) -> Source | None:
    """Open arrays of one shape. Return None if only `open_slices` can join the files."""
    split = select_named_part(first, roles, options.part)
    roles = split.roles
    try:
        return open_hdf5_arrays(
            paths, first, split, options.part, is_decided=bool(options.sample_per)
        )
    except DataError as error:
        is_named = roles.features or roles.only_labels
        if is_named and (roles.pads or _are_transposed(paths, roles, error)):
            return None
        raise


def _are_transposed(paths: Sequence[Path], roles: Roles, error: DataError) -> bool:
    """Return whether `error` may be due to files with their dimensions in different orders."""
    if roles.by_position or find_reason(error) == Reason.NO_DATASET:
        return False  # files with different variables are opened apart, and merged
    orders: dict[tuple[str, frozenset[str]], tuple[str, ...]] = {}
    for path in paths:
        variables = list_variables(path)[0]
        for given in (*roles.features, *roles.labels):
            matches = match_paths(given, variables)
            if not matches:
                return False
            names = variables[matches[0]].dimensions
            if orders.setdefault((given, frozenset(names)), names) != names:
                return True
    return False


def needs_slices(paths: Sequence[Path], names: Sequence[str]) -> bool:
    """Return whether a name selects a pattern, a compound or complex array, or a member."""
    with suppress(DataError):  # the importer reports it
        arrays = [path for path in paths if not is_sample_list(path)] if names else []
        with closing(Hdf5Files(list_hdf5_files(arrays))) as files:
            return bool(arrays) and any(map(files.needs_slices, names))
    return False


def _roles_of_slices(first: FileListing, roles: Roles) -> Roles | None:
    """Return roles that name all fields, if some array does not have its samples first."""
    path, variables, left_out = first
    scalars = [name for name, reason in left_out.items() if reason == SCALAR]
    labels = [match for name in roles.labels for match in match_paths(name, variables)]
    named = [match for name in roles.features for match in match_paths(name, variables)]
    usual = [
        name
        for name, variable in variables.items()
        if not variable.coordinate and find_array_plan(name, roles).kind != "drop"
    ]

    def find_axis(name: str) -> int | None:
        variable = variables[name]
        short = name.rpartition("/")[2]
        plan = read_axes(short, len(variable.layout.shape), roles.plan, str(path)) or variable.plan
        return sample_axis(plan.axes) if plan.axes else 0

    if roles.features:
        has_scalar = any(
            match_paths(n, scalars) and not match_paths(n, variables)
            for n in (*roles.features, *roles.labels)
        )
        axes = [find_axis(name) for name in (*named, *labels)]
        is_turned = any(axis != 0 for axis in axes)
        is_needed = (
            roles.in_place or (any(axes) and bool(roles.labels)) or None in axes[len(named) :]
        )
        dimensions = [(variables[name].dimensions, find_axis(name)) for name in named]
        shared = {names[axis] for names, axis in dimensions if names and axis is not None} - {""}
        is_needed |= any(axis is None and shared & {*names} for names, axis in dimensions)
        has_inner_rows = any(variables[name].is_map and find_axis(name) for name in named)
        is_needed |= has_inner_rows and not has_inner_sample_axis(path, variables, roles)
        return roles if has_scalar or (is_turned and is_needed) else None
    if roles.only_labels and any(map(find_axis, labels)):
        return roles
    trained = tuple(roles.known)
    if (
        roles.plan.arrays
        and all(name in variables and variables[name].plan.axes for name in trained)
        and any(map(find_axis, trained))
    ):
        targets = tuple(name for name in roles.training.labels if name in variables)
        return replace(roles, features=trained, labels=roles.labels or targets)
    is_turned = roles.in_place and select_datasets(first, replace(roles, known={}), None).is_turned
    if not is_turned and all(find_axis(name) is not None for name in labels):
        return None
    labels = labels or [name for name in usual if name.rpartition("/")[2].lower() in LABEL_NAMES]
    features = [
        name
        for name in usual
        if name not in labels and find_axis(name) is not None
        if variables[name].layout.shape[1:] or "float" in variables[name].dtype
    ]
    return replace(roles, features=tuple(features), labels=roles.labels or tuple(labels))


def _separate_samples(first: FileListing, roles: Roles, *, rows: bool) -> SamplePer | None:
    """Return "row" or "file" if samples must be read one at a time, and are rows or whole files.

    Returns None for the usual case, in which samples are fixed-size rows that are read in ranges.

    Args:
        rows: Whether the user has specified that samples are rows.
    """
    path, variables, left_out = first
    given = (*roles.features, *roles.labels)
    named = {match for name in given for match in match_paths(name, first.paths)}

    arrays = {
        name: variable
        for name, variable in variables.items()
        if not variable.coordinate and find_array_plan(name, roles).kind != "drop"
        if name in named or not roles.features
    }
    with reading(path), open_file(path) as file:
        others = [name for name, reason in left_out.items() if reason == NO_NUMBERS]
        lists = [name for name in others if is_variable_length(file[name])]
    dense = any(len(var.layout.shape) > 1 or "float" in var.dtype for var in arrays.values())
    text = any(name in roles.features for name in others)
    has_lists = not named.isdisjoint(lists) or (
        lists and not roles.features and (rows or not dense)
    )
    if (text or has_lists) and not roles.in_place:
        return "row"
    whole = [is_one_sample(name, variable, roles, path) for name, variable in arrays.items()]
    undecided = None in whole and (not roles.known or roles.training.unplanned)
    return "file" if any(whole) and False not in whole and not (rows or undecided) else None


def _has_file_of_strings(paths: Sequence[Path], roles: Roles) -> bool:
    """Return whether the first or last file has string labels and no numbers."""
    ends = (paths[0], paths[-1]) if roles.features and len(paths) > 1 else ()
    listed = (
        FileListing(path, *list_variables(path)) for path in ends if roles.labels and path.is_file()
    )
    return any(not file.variables and find_string_labels(file, roles.labels) for file in listed)
