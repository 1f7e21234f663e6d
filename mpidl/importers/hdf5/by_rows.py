"""Resolves the options to plain arrays that each file has: splits, short names, default fields."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from mpidl.base.files import reading
from mpidl.base.messages import list_names
from mpidl.data.schema.plan import ArrayPlan
from mpidl.data.sources.axes import SAID, sample_axis
from mpidl.data.sources.hdf5_attributes import is_placeholder
from mpidl.data.sources.questions import or_opener
from mpidl.data.sources.source import LABEL_NAMES, Roles
from mpidl.data.storage.hdf5 import h5py, is_hard_link, kind_of, open_file, trusted_dataset
from mpidl.errors import DataError
from mpidl.importers.common.array_files import choose_part, divide_names, with_part_fields
from mpidl.importers.formats.roles import note_absent_drops
from mpidl.importers.hdf5.discovery import (
    NAME_FIELDS,
    NO_NUMBERS,
    SCALAR,
    FileListing,
    Hdf5Variable,
    absolute_path,
    choose_datasets,
    field_names,
    list_file,
    match_paths,
)
from mpidl.importers.hdf5.layout import (
    Column,
    FieldArrays,
    Hdf5Layout,
    LayoutKind,
    SamplePer,
    check_lengths,
    find_sample_axis,
    is_dropped,
    list_spellings,
    read_user_axes,
)
from mpidl.importers.hdf5.parts import select_named_part
from mpidl.importers.hdf5.paths import ArrayMatch, Hdf5Files


class _Selection(NamedTuple):
    """The HDF5 datasets that the options select in the first file.

    Attributes:
        roles: The roles, with the paths of the chosen split if they name one.
        wanted: Names or paths of the fields; empty for all arrays with samples as rows.
        names: The field name of each HDF5 path of a split.
        parts: Names of the splits in the file.
        omitted: The HDF5 datasets of other splits, and those that the user has dropped.
        words: The HDF5 paths of the labels that hold strings.
    """

    roles: Roles
    wanted: Sequence[str]
    names: Mapping[str, str]
    parts: tuple[str, ...]
    omitted: frozenset[str]
    notes: tuple[str, ...]
    words: Collection[str] = ()


_LEAST_SIDE = 16  # a smaller square array is often square by chance


def resolve_rows(
    files: Hdf5Files, first: FileListing, roles: Roles, per: SamplePer | None, part: str | None
) -> Hdf5Layout:
    """Return the layout of arrays that all files have.

    Args:
        part: The value of --part.

    Raises:
        DataError: An array is missing, or the files do not have the same fields.
    """
    is_turned = has_turned_arrays(first, roles)
    selection = _select(first, roles, part, is_turned=is_turned)
    roles = selection.roles
    paths = _choose_paths(first, selection)
    static = _find_static_features(first, roles)
    paths = dict(sorted(paths.items(), key=lambda entry: entry[1] in static))
    kind = LayoutKind.TURNED if is_turned and not selection.names else LayoutKind.ROWS
    fields = {
        name: _name_axes(kind, first, name, path, roles, is_static=path in static)
        for name, path in paths.items()
    }
    if kind is LayoutKind.ROWS:
        rows = [field for field in fields.values() if field.path not in static]
        _require_rows(first, rows, selection)
        # The survey checks all files, but this error says more than one about a later file.
        check_lengths({f.path: first.variables[f.path].samples for f in rows}, first.path)
    has_columns = kind is LayoutKind.ROWS and not roles.in_place
    places, columns = _scan_files(files, paths, selection, has_columns=has_columns)
    whole_files = [ArrayMatch(number) for number in range(len(files.paths))]
    for name, field in fields.items():
        fields[name] = replace(field, matches=whole_files)
        if any(place[name] != field.path for place in places):
            matches = [ArrayMatch(number, place[name]) for number, place in enumerate(places)]
            fields[name] = replace(field, matches=matches, path="")
    read = {name: path for name, (path, _) in columns.items()} | paths
    coordinates = {path for path, variable in first.variables.items() if variable.coordinate}
    auxiliary = {name for name, path in read.items() if path in coordinates}
    auxiliary -= {name.rpartition("/")[2] for name in roles.labels}
    notes = [*selection.notes, *_note_absent(files, roles)]
    if kind is LayoutKind.ROWS and not roles.known:
        if not roles.features:  # otherwise no other array was wanted
            notes += _note_left_out(first, {*read.values(), *selection.omitted})
        if not (per or roles.plan.series):
            notes += _doubt_rows(first, fields, len(files.paths), roles)
    return Hdf5Layout(
        kind,
        files,
        roles,
        fields,
        per,
        columns=columns,
        labels_of_strings=frozenset(name for name in columns if read[name] in selection.words),
        auxiliary=frozenset(auxiliary if kind is LayoutKind.ROWS else ()),
        static=frozenset(name for name, path in paths.items() if path in static),
        first=first,
        parts=selection.parts,
        notes=tuple(notes),
    )


def list_usual(file: FileListing, roles: Roles) -> dict[str, Hdf5Variable]:
    """Return the arrays that can be fields without being named, by path."""
    return {
        path: variable
        for path, variable in file.variables.items()
        if not variable.coordinate and not is_dropped(path, roles)
    }


def has_turned_arrays(file: FileListing, roles: Roles) -> bool:
    """Return whether --axes, or else the names in all arrays, say that samples are no rows."""
    usual = list_usual(file, roles)
    if not roles.features and usual and all(variable.is_map for variable in usual.values()):
        return True
    plans = (read_user_axes([p], len(v.layout.shape), roles, file.path) for p, v in usual.items())
    return any(plan is not None and sample_axis(plan.axes) != 0 for plan in plans)


def _select(first: FileListing, roles: Roles, part: str | None, *, is_turned: bool) -> _Selection:
    """Choose the split and its arrays."""
    if roles.features:
        split = select_named_part(first, roles, part)
        roles = split.roles
        words = find_string_labels(first, roles.labels)
        wanted = [*roles.features, *(label for label in roles.labels if label not in words)]
        if not (roles.labels or roles.known or roles.in_place or is_turned):
            wanted += _find_packed_labels(first, wanted, roles)
        return _Selection(
            roles, wanted, split.fields, split.parts, split.others, split.notes, words.values()
        )
    strings = find_string_labels(first, roles.labels).values()
    usual = list_usual(first, roles)
    parts = divide_names(usual)
    omitted = frozenset(path for path in first.variables if is_dropped(path, roles))
    if not (parts or part):
        wanted = [path for path, variable in usual.items() if is_turned or not variable.is_map]
        return _Selection(
            roles, wanted if is_turned or omitted else [], {}, (), omitted, (), strings
        )
    part, note = choose_part(parts, part, roles.known, str(first.path))
    names = {path: field for field, path in parts[part].items()}
    omitted |= {path for split in parts.values() for path in split.values()} - names.keys()
    return _Selection(roles, [*names], names, (*parts,), omitted, (note,) if note else (), strings)


def _find_packed_labels(first: FileListing, features: Sequence[str], roles: Roles) -> list[str]:
    """Return the labels by name that have a scale, which a `Column` would ignore."""
    paths = [path for name in features for path in match_paths(name, first.variables)]
    shapes = {first.variables[path].layout.shape[:1] for path in paths}
    return [
        path
        for path, variable in list_usual(first, roles).items()
        if path.lower() in LABEL_NAMES and variable.packing.is_scaled
        if variable.layout.shape in shapes and not variable.is_map
    ]


def _choose_paths(file: FileListing, selection: _Selection) -> dict[str, str]:
    """Return the HDF5 path of each field in one of the files."""
    usual = list_usual(file, selection.roles)
    wanted = selection.wanted or [path for path, variable in usual.items() if not variable.is_map]
    chosen = choose_datasets(file.variables, file.left_out, wanted, file.path)
    if not chosen:
        raise DataError(
            "has no numeric HDF5 datasets that could be fields",
            file=file.path,
            remedy=or_opener(
                "check the path; see what it holds with h5dump -H; tables of named columns are "
                "copied by 'mpidl shard'",
                "extract the arrays",
            ),
        )
    pairs = zip(field_names(chosen), chosen, strict=True)
    return {selection.names.get(path, name): path for name, path in pairs}


def _name_axes(
    kind: LayoutKind, first: FileListing, name: str, path: str, roles: Roles, *, is_static: bool
) -> FieldArrays:
    """Return a field with its axes, and as yet without matches."""
    variable = first.variables[path]
    shape = variable.layout.shape
    training = roles.training
    is_ignored = training.unplanned and training.has_shape(name, shape[1:])
    stored = ArrayPlan() if is_ignored else variable.plan
    plan, axis = find_sample_axis(
        (path, name), len(shape), stored, roles, first.path, is_whole=is_static
    )
    if kind is LayoutKind.TURNED and plan.axes and not is_static:
        # The file's names are more exact than an --axes for all arrays, if the two agree.
        is_general = not roles.plan.array(name).axes
        is_exact = is_general and stored.axes and sample_axis(stored.axes) == axis
        plan = ArrayPlan(stored.axes if is_exact else plan.axes, why=SAID)
    return FieldArrays(path, (), path, plan, axis)


def _require_rows(first: FileListing, fields: Sequence[FieldArrays], selection: _Selection) -> None:
    for field in fields:
        if field.sample_axis == 0:
            continue
        if selection.names:
            what = "the arrays of a split must have their samples on the first axis"
            remedy = "omit --part, and give the full names to --feature, --label and --axes"
            raise DataError(what, file=first.path, option="--axes", remedy=remedy)
        raise DataError(
            f"the first axis of {field.path!r} must be time or samples, but its axes are "
            f"{field.plan.why}",
            file=first.path,
            column=field.path,
            remedy=or_opener(
                "if each file is one sample, add --sample-per file; or name the sample "
                "dimension with --dim",
                "stack the dimensions",
            ),
        )


def _scan_files(
    files: Hdf5Files, paths: Mapping[str, str], selection: _Selection, *, has_columns: bool
) -> tuple[list[Mapping[str, str]], dict[str, Column]]:
    """Return the HDF5 paths of the fields in each file, and the further fields.

    These are the string labels, and if `has_columns` all top-level arrays with one value per row.
    """
    places: list[Mapping[str, str]] = []
    dtypes: dict[str, np.dtype[Any]] = {}
    expected: list[bytes] = []
    for number, path in enumerate(files.paths):
        absolute_path(Path(path))  # rejects a name that no manifest can hold
        with reading(path):
            file = files.file(number)
            links: list[bytes] = []
            file.id.links.visit(links.append)
            expected = expected or links
            # Listing a file is slow, and gives the same paths if it has the same names.
            places.append(paths if links == expected else _find_again(path, paths, selection))
            if not number:
                tops = [name for name in file if isinstance(name, str)] if has_columns else []
                names = {*tops, *selection.words} - {*paths, *paths.values(), *selection.omitted}
            if names:
                shape = trusted_dataset(file, next(iter(places[-1].values())), path).shape
                found = _find_columns(file, path, names, selection.words, shape[:1])
                dtypes = {n: np.result_type(dtypes.get(n, each), each) for n, each in found.items()}
                names = set(dtypes)
    taken = {*dtypes, *paths}
    columns = {
        selection.names.get(path) or _name_column(path, taken): (path, dtypes[path])
        for path in sorted(dtypes)
    }
    return places, columns


def _find_again(path: str, first: Mapping[str, str], selection: _Selection) -> dict[str, str]:
    """Return the HDF5 paths of the fields in a file that has other contents than the first."""
    paths = _choose_paths(list_file(Path(path)), selection)
    for name in sorted(paths.keys() ^ first.keys()):
        has = "has" if name in paths else "lacks"
        raise DataError(
            f"{has} the field {name!r}, unlike the first file",
            file=path,
            column=name,
            remedy=or_opener(
                "only index files of one kind together; name their common fields with "
                + NAME_FIELDS,
                "convert the arrays",
            ),
        )
    return paths


def _find_columns(
    file: Any, path: str, names: Collection[str], words: Collection[str], shape: tuple[int, ...]
) -> dict[str, np.dtype[Any]]:
    """Return the dtypes of those named HDF5 datasets that have numbers or strings of a shape."""
    items = {name: file[name] for name in names if name not in words and is_hard_link(file, name)}
    items |= {name: trusted_dataset(file, name, path) for name in names if name in words}
    return {
        name: item.dtype.newbyteorder("=")
        for name, item in items.items()
        if isinstance(item, h5py.Dataset)
        and item.shape == shape
        and kind_of(item.id) != "other"
        and not is_placeholder(item)
    }


def _name_column(path: str, taken: Collection[str]) -> str:
    """Return a path's last component, or the dotted path if that name is taken."""
    last = path.rpartition("/")[2]
    return path.replace("/", ".") if last in taken else last


def _find_static_features(file: FileListing, roles: Roles) -> set[str]:
    """Return the paths of the named features without a sample axis, if another feature has one."""
    paths = [path for name in roles.features for path in match_paths(name, file.variables)]
    static = {path for path in paths if is_one_sample(file, path, roles)}
    return static if len(static) < len(paths) else set()


def is_one_sample(file: FileListing, path: str, roles: Roles) -> bool | None:
    """Return whether a whole HDF5 dataset is one sample, so that it has no sample axis.

    Returns None if neither the axis names nor a trained model's input shape determine this.
    """
    variable = file.variables[path]
    shape = variable.layout.shape
    plan = read_user_axes([path], len(shape), roles, file.path) or variable.plan
    if plan.axes:
        return sample_axis(plan.axes) is None
    trained = roles.training.features.get(path.rpartition("/")[2])
    return None if trained is None or roles.training.unplanned else sorted(trained) == sorted(shape)


def find_string_labels(file: FileListing, labels: Sequence[str]) -> dict[str, str]:
    """Return the HDF5 path of each of the `labels` that holds strings, by label name."""
    paths = {}
    for label in labels:
        matches = match_paths(label, file.paths)
        if len(matches) == 1 and file.left_out.get(matches[0]) == NO_NUMBERS:
            with reading(file.path), open_file(file.path) as opened:
                if kind_of(opened[matches[0]].id) == "texts":
                    paths[label] = matches[0]
    return paths


def _note_absent(files: Hdf5Files, roles: Roles) -> list[str]:
    def has_array(path: str, given: str) -> bool:
        stored = list_file(Path(path)).paths
        names = {*with_part_fields(stored), *(n for each in stored for n in list_spellings(each))}
        return given.strip("/") in names

    return note_absent_drops(roles, lambda given: any(has_array(p, given) for p in files.paths))


def _note_left_out(first: FileListing, used: Collection[str]) -> list[str]:
    """Return a note on the HDF5 datasets that cannot be fields, except for those in `used`."""
    maps = (path for path, var in first.variables.items() if var.is_map and not var.coordinate)
    reasons = first.left_out | dict.fromkeys(maps, "its first axis is neither time nor samples")
    left = [f"{path} ({why})" for path, why in reasons.items() if path not in used]
    return [f"cannot be fields: {list_names(left, 8)}"] if left else []


def _doubt_rows(
    first: FileListing, fields: Mapping[str, FieldArrays], files: int, roles: Roles
) -> list[str]:
    """Return a note if each file or group, and not each row, looks like it is one sample.

    Raises:
        DataError: All arrays of several files are square, as maps are.
    """
    named = (field.plan.axes for field in fields.values())
    if roles.plan.axes or any(axes[0] != "other" for axes in named if axes):
        return []
    paths = [field.given for field in fields.values()]
    shapes = [first.variables[path].layout.shape for path in paths]
    taken = f"each of the {shapes[0][0]:,} rows of {paths[0]!r} is a sample; if each"
    if max(Counter(path.rpartition("/")[2] for path in paths).values()) > 1:
        return [f"{taken} group is one sample, add --sample-per group (else --sample-per row)"]
    is_square = all(len(shape) == 2 and shape[0] == shape[1] >= _LEAST_SIDE for shape in shapes)
    if files > 1 and is_square and not roles.is_trained:
        raise DataError(
            f"{paths[0]!r} {shapes[0]} may be one map, or a table of samples",
            option="--sample-per",
            remedy="add --sample-per file if each file is one sample, or else --sample-per row",
        )
    if files > 1 and (all(len(shape) > 1 for shape in shapes) or SCALAR in first.left_out.values()):
        return [
            f"{taken} file is one sample, add --sample-per file (else --sample-per row); "
            "--axes names the axes"
        ]
    return []
