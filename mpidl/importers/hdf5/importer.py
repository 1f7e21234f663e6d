"""Imports arrays from one or several HDF5 files, at the top level or in groups."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

from mpidl.base.files import reading
from mpidl.comm.context import Context, together
from mpidl.data.sources.source import (
    LABEL_NAMES,
    Importer,
    ReadRequest,
    Roles,
    Source,
    name_files,
    reject_repeated_files,
)
from mpidl.data.storage.hdf5 import is_hdf5, open_file
from mpidl.errors import DataError
from mpidl.importers.common.array_files import PartOptions, divide_names
from mpidl.importers.formats.sample_list import is_sample_list
from mpidl.importers.formats.tabular import Hdf5TableImporter
from mpidl.importers.hdf5.by_name import resolve_patterns
from mpidl.importers.hdf5.by_rows import (
    find_string_labels,
    has_turned_arrays,
    is_one_sample,
    list_usual,
    resolve_rows,
)
from mpidl.importers.hdf5.by_sample import resolve_samples
from mpidl.importers.hdf5.discovery import NO_NUMBERS, SCALAR, FileListing, list_file, match_paths
from mpidl.importers.hdf5.layout import Hdf5Layout, SamplePer, find_sample_axis
from mpidl.importers.hdf5.lists import is_variable_length
from mpidl.importers.hdf5.paths import SUFFIXES, Hdf5Files, list_hdf5_files
from mpidl.importers.hdf5.source import open_layout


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
        tables = [path for path in paths if is_sample_list(path)]
        with together(context, f"opening {paths[0]}"):
            files = Hdf5Files(list_hdf5_files([path for path in paths if path not in tables]))
            reject_repeated_files(files.paths if len(paths) > 1 else ())
        with closing(files):
            return open_layout(_resolve(files, tables, roles, options, context), context)


def _resolve(
    files: Hdf5Files,
    tables: Sequence[Path],
    roles: Roles,
    options: Hdf5Options,
    context: Context | None,
) -> Hdf5Layout:
    """Return the HDF5 datasets and the axes that the options mean. Collective."""
    per = options.sample_per
    with together(context, f"opening {name_files(files.paths)}"):
        is_named = bool(tables) or any(map(files.needs_slices, (*roles.features, *roles.labels)))
        is_named = is_named or (per is None and _has_separate_labels(files, roles))
        if not is_named and per in (None, "row"):
            first = list_file(Path(files.paths[0]))
            if separate := _find_separate_samples(first, roles, has_rows=per == "row"):
                per = separate
            elif named := _name_all_fields(first, roles):
                roles = named
                is_named = True
            else:
                return resolve_rows(files, first, roles, per, options.part)
        if options.part is not None:
            what = "--part needs arrays with names such as x_train and x_test"
            remedy = "omit --part, and name only the files of that part"
            raise DataError(what, option="--part", remedy=remedy)
    if is_named or per is None:
        return resolve_patterns(files, tables, roles, per, context)
    return resolve_samples(files, roles, per, context)


def needs_slices(paths: Sequence[Path], names: Sequence[str]) -> bool:
    """Return whether a name selects a pattern, a compound or complex array, or a member."""
    with suppress(DataError):  # the importer reports it
        arrays = [path for path in paths if not is_sample_list(path)] if names else []
        with closing(Hdf5Files(list_hdf5_files(arrays))) as files:
            return bool(arrays) and any(map(files.needs_slices, names))
    return False


def _find_axis(file: FileListing, path: str, roles: Roles) -> int | None:
    variable = file.variables[path]
    count = len(variable.layout.shape)
    return find_sample_axis([path], count, variable.plan, roles, file.path, is_whole=False)[1]


def _name_all_fields(first: FileListing, roles: Roles) -> Roles | None:
    """Return roles that name all fields, if only `resolve_patterns` can pair these arrays."""
    if roles.features:
        return roles if _needs_pairing(first, roles) else None
    variables = first.variables
    labels = [match for name in roles.labels for match in match_paths(name, variables)]
    axes = {path: _find_axis(first, path, roles) for path in variables}
    if roles.only_labels and any(axes[path] for path in labels):
        return roles
    trained = tuple(roles.known)
    has_names = all(name in variables and variables[name].plan.axes for name in trained)
    if roles.plan.arrays and has_names and any(axes[name] for name in trained):
        targets = tuple(name for name in roles.training.labels if name in variables)
        return replace(roles, features=trained, labels=roles.labels or targets)
    usual = list_usual(first, roles)
    is_turned = roles.in_place and has_turned_arrays(first, roles) and not divide_names(usual)
    if not is_turned and all(axes[path] is not None for path in labels):
        return None
    labels = labels or [path for path in usual if path.rpartition("/")[2].lower() in LABEL_NAMES]
    features = [
        path
        for path, variable in usual.items()
        if path not in labels and axes[path] is not None
        if variable.layout.shape[1:] or "float" in variable.dtype
    ]
    return replace(roles, features=tuple(features), labels=roles.labels or tuple(labels))


def _needs_pairing(first: FileListing, roles: Roles) -> bool:
    """Return whether the named features and labels are more than rows and static features."""
    variables = first.variables
    scalars = [path for path, reason in first.left_out.items() if reason == SCALAR]
    given = (*roles.features, *roles.labels)
    if any(match_paths(name, scalars) and not match_paths(name, variables) for name in given):
        return True
    features, labels = (
        {path: _find_axis(first, path, roles) for n in names for path in match_paths(n, variables)}
        for names in (roles.features, roles.labels)
    )
    axes = [*features.values(), *labels.values()]
    if all(axis == 0 for axis in axes):
        return False
    if roles.in_place or None in labels.values() or (roles.labels and any(axes)):
        return True
    # A feature that looks static may have the dimension of another feature's samples.
    static = [variables[path].dimensions for path, axis in features.items() if axis is None]
    for path, axis in features.items():
        names = variables[path].dimensions
        if names and axis is not None and names[axis] and any(names[axis] in s for s in static):
            return True
    has_inner_rows = any(variables[path].is_map and axis for path, axis in features.items())
    return has_inner_rows and not has_turned_arrays(first, roles)


def _find_separate_samples(first: FileListing, roles: Roles, *, has_rows: bool) -> SamplePer | None:
    """Return "row" if the rows have strings or lists, and "file" if a file is one sample.

    Args:
        has_rows: Whether the user has specified that samples are rows.
    """
    given = (*roles.features, *roles.labels)
    named = {match for name in given for match in match_paths(name, first.paths)}
    arrays = {p: v for p, v in list_usual(first, roles).items() if p in named or not roles.features}
    others = [path for path, reason in first.left_out.items() if reason == NO_NUMBERS]
    with reading(first.path), open_file(first.path) as file:
        lists = [path for path in others if is_variable_length(file[path])]
    is_dense = any(len(var.layout.shape) > 1 or "float" in var.dtype for var in arrays.values())
    has_text = any(path in roles.features for path in others)
    has_lists = not named.isdisjoint(lists)
    has_lists |= bool(lists) and not roles.features and (has_rows or not is_dense)
    if (has_text or has_lists) and not roles.in_place:
        return "row"
    whole = [is_one_sample(first, path, roles) for path in arrays]
    is_undecided = None in whole and (not roles.known or roles.training.unplanned)
    return "file" if any(whole) and False not in whole and not (has_rows or is_undecided) else None


def _has_separate_labels(files: Hdf5Files, roles: Roles) -> bool:
    """Return whether the first or last file has only labels, which `merge_sources` cannot join."""
    if not (roles.features and roles.labels and len(files.paths) > 1):
        return False
    for path in (files.paths[0], files.paths[-1]):
        file = list_file(Path(path))
        if not file.variables and find_string_labels(file, roles.labels):
            return True
        if roles.pads and not any(match_paths(name, file.paths) for name in roles.features):
            return any(match_paths(name, file.paths) for name in roles.labels)
    return False
