"""Resolves the options to plain arrays that each file has: splits, short names, default fields."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from msgspec import structs
from numpy.typing import NDArray

from mpidl.base.files import reading
from mpidl.data.schema.description import FieldSlice
from mpidl.data.schema.field import FieldMetadata
from mpidl.data.schema.packing import Packing
from mpidl.data.schema.plan import OPEN, ArrayPlan, ReadingPlan, TrainingData
from mpidl.data.schema.ranges import overlaps
from mpidl.data.sources.axes import SAID, read_axes, sample_axis
from mpidl.data.sources.hdf5_attributes import is_placeholder
from mpidl.data.sources.layout.places import SourcePlaces, is_id_name
from mpidl.data.sources.source import Roles, Source, read_values
from mpidl.data.storage.arrays.unwritten import LOST, LostRows, LostSamples, note_unwritten
from mpidl.data.storage.hdf5 import h5py, kind_of, open_file, trusted_dataset
from mpidl.errors import DataError
from mpidl.importers.common.array_files import choose_part, divide_names, with_part_fields
from mpidl.importers.common.joining import describe_joined
from mpidl.importers.formats.roles import note_absent_drops
from mpidl.importers.hdf5.columns import FileColumns
from mpidl.importers.hdf5.discovery import (
    NO_NUMBERS,
    ExaminedFile,
    FileListing,
    Hdf5Variable,
    doubt_rows,
    examine,
    list_variables,
    match_paths,
    note_left_out,
)
from mpidl.importers.hdf5.joining import Column, join_arrays
from mpidl.importers.hdf5.parts import NamedPart


def open_hdf5_arrays(
    paths: Sequence[Path],
    listing: FileListing,
    split: NamedPart,
    part: str | None,
    *,
    is_decided: bool,
) -> Source:
    """Return the samples of arrays that have one sample shape in all files.

    Args:
        listing: The contents of the first file.
        split: The roles, with the paths of the chosen split if they name one.
        part: The value of --part.
        is_decided: Whether the user has given --sample-per.

    Raises:
        DataError: An array is missing, or the files do not have the same fields.
    """
    roles = split.roles
    words = find_string_labels(listing, roles.labels)
    chosen = select_datasets(listing, roles, part)
    static = _static_features(listing, roles)
    named = list(chosen.paths)
    if roles.features:
        named = [name for name in roles.features if name not in static]
        named += [label for label in roles.labels if label not in words]
    rows = [] if chosen.is_turned else named
    others = [*named, *static] if chosen.is_turned else [*static]
    files = [examine(path, rows, others).called(split.fields or chosen.paths) for path in paths]
    files = [_as_trained(file, roles.training).lacking(roles.plan) for file in files]
    first = files[0]
    constant = {name for name, path in first.paths.items() if path in static.values()}
    if chosen.is_turned:
        source = _join_turned(paths, files, constant, roles)
    else:
        columns = _choose_columns(files, words, {*chosen.others, *split.others}, split, roles)
        source = _join_rows(paths, files, constant, columns, split, roles)
        datasets = {name: path for name, (path, _) in columns.items()} | first.paths
        strings = {name: path for name, path in datasets.items() if path in words.values()}
        beside = {name for name, path in datasets.items() if path in chosen.beside}
        notes = [*chosen.notes]
        if not (roles.features or roles.known):  # otherwise no other array was wanted
            notes += note_left_out(first, {*beside, *chosen.others})
        if not (is_decided or roles.known or roles.plan.series):
            notes += doubt_rows(files, roles.plan)
        beside -= {name.rpartition("/")[2] for name in roles.labels}
        source = _with_places(source.with_notes(notes), files, roles, strings)
        source = source.with_metadata({name: {"role": "other"} for name in beside})
    unwritten = _note_unwritten(source, files, constant, roles.rows)
    source = replace(source, parts=chosen.parts or split.parts)
    return source.with_notes([*unwritten, *_note_absent(paths, roles), *split.notes])


def _join_rows(
    paths: Sequence[Path],
    files: Sequence[ExaminedFile],
    static: Collection[str],
    columns: Mapping[str, Column],
    split: NamedPart,
    roles: Roles,
) -> Source:
    """Join fields whose samples are rows, except for the `static` fields."""
    first = files[0]
    rows = {name: variable for name, variable in first.variables.items() if name not in static}
    if split.fields and has_inner_sample_axis(paths[0], rows, roles):
        what = "the arrays of a split must have their samples on the first axis"
        remedy = "omit --part, and give the full names to --feature, --label and --axes"
        raise DataError(what, file=paths[0], option="--axes", remedy=remedy)
    axes = {name: None if name in static else 0 for name in first.paths}
    source = join_arrays(paths, files, axes, columns, roles)
    return replace(source, plan=ReadingPlan(arrays=_name_axes(first, static, roles)))


def _join_turned(
    paths: Sequence[Path], files: Sequence[ExaminedFile], static: Collection[str], roles: Roles
) -> Source:
    """Join fields whose axis names say where their samples are."""
    first = files[0]
    plans = _name_axes(first, static, roles)
    axes = {name: sample_axis(plans[name].axes) if name in plans else 0 for name in first.paths}
    for name, variable in first.variables.items():
        # The file's names are more exact than an --axes for all arrays, if the two agree.
        is_general = name not in static and not roles.plan.array(name).axes
        if is_general and variable.plan.axes and sample_axis(variable.plan.axes) == axes[name]:
            plans[name] = variable.plan
    source = join_arrays(paths, files, axes | dict.fromkeys(static), {}, roles)
    metadata = dict(source.metadata)
    for name in [name for name in first.paths if name not in static]:
        known = metadata[name]
        if axes[name] is None and known["blocks"].rows.extent != (1, 1):
            raise DataError(
                f"{name!r} has no sample axis, but the other arrays have several samples",
                file=paths[0],
                column=name,
                remedy=f"name the features with --feature, or omit it with --read {name}=drop",
            )
        # Stored models expect these fields without attributes, and with the axes as if declared.
        metadata[name] = describe_joined(known["joined"], known["slice"], known["blocks"])
        if name in plans:
            plans[name] = ArrayPlan(plans[name].axes, why=SAID)
    return replace(source, metadata=metadata, plan=ReadingPlan(arrays=plans))


def _name_axes(first: ExaminedFile, static: Collection[str], roles: Roles) -> dict[str, ArrayPlan]:
    """Return the axis names of the fields that have some: from the user, the file or a model."""
    plans = {}
    for name, variable in first.variables.items():
        count = len(variable.layout.shape)
        plan = read_axes(name, count, roles.plan, str(first.path)) or variable.plan
        trained = roles.plan.array(name)
        if name in static and not plan.axes and len(trained.axes) == count:
            plan = ArrayPlan(trained.axes, why=trained.why)
        if name in static and sample_axis(plan.axes) is not None:
            plan = ArrayPlan(("sample", *plan.axes), why=plan.why)
        if plan.axes:
            plans[name] = plan
    return plans


def _choose_columns(
    files: Sequence[ExaminedFile],
    words: Mapping[str, str],
    omitted: Collection[str],
    split: NamedPart,
    roles: Roles,
) -> dict[str, Column]:
    """Return the further fields: string labels, and for a copy all single values such as ids.

    Args:
        words: The HDF5 path of each label that holds strings.
    """
    first = files[0]
    if roles.in_place and not words:
        return {}
    dtypes = [_single_values(first, words.values())]
    beside = dtypes[0].keys() - {*first.paths.values(), *omitted}
    if roles.in_place:
        beside &= set(words.values())
    if beside or words:
        dtypes += [_single_values(file, words.values()) for file in files[1:]]
    beside = beside.intersection(*dtypes)
    taken = beside | set(first.paths)
    return {
        split.fields.get(path) or _field_name(path, taken): (
            path,
            np.result_type(*{each[path] for each in dtypes}),
        )
        for path in sorted(beside - set(first.paths))
    }


def _note_unwritten(
    source: Source,
    files: Sequence[ExaminedFile],
    static: Collection[str],
    rows: tuple[int, int | None],
) -> list[str]:
    assert source.places is not None
    starts = source.places.blocks.starts.tolist()
    places = []
    for number, low, high in overlaps(starts, *slice(*rows).indices(starts[-1])[:2]):
        for name, path in files[number].paths.items():
            text = files[number].unwritten[path].describe(low, high)
            places.append(text.removesuffix(LOST) if name in static else text)
    return [LostRows(n) if isinstance(n, LostSamples) else n for n in note_unwritten(places)]


def _note_absent(paths: Sequence[Path], roles: Roles) -> list[str]:
    def has_array(path: Path, given: str) -> bool:
        stored = FileListing(path, *list_variables(path)).paths
        known = {*with_part_fields(stored), *(name.replace("/", ".") for name in stored)}
        return bool(match_paths(given, known))

    return note_absent_drops(roles, lambda given: any(has_array(path, given) for path in paths))


def _with_places(
    source: Source,
    files: Sequence[ExaminedFile],
    roles: Roles,
    strings: Mapping[str, str],
) -> Source:
    """Add where the files have their string labels, ids and times.

    Args:
        strings: The HDF5 path of each label that holds strings.
    """
    assert source.places is not None
    blocks = source.places.blocks
    metadata: dict[str, FieldMetadata] = {
        name: {"slice": FieldSlice(path, "text"), "blocks": blocks}
        for name, path in strings.items()
    }
    metadata |= {name: {} for name in files[0].variables}  # string labels come first
    columns = FileColumns(files, roles.plan)
    series = columns.plan_series() if roles.plan.series is not None else None

    def values(name: str) -> NDArray[Any]:
        is_column = roles.in_place or (series is not None and name in series.order)
        return (
            columns.read_numbers(name)
            if is_column and name != "file"
            else read_values(source, name)
        )

    ids = [name for name in columns.names if is_id_name(name) and not roles.plan.array(name).kind]
    ids += [name for name, array in roles.plan.arrays.items() if array.kind == "id"]
    places = SourcePlaces(
        blocks,
        column=lru_cache(4)(columns.read),
        ids=tuple(ids),
        times=lru_cache(1)(columns.read_times),
    )
    plan = structs.replace(source.plan or OPEN, series=series)
    return source.with_metadata(metadata, places=places, values=values, plan=plan)


def _static_features(file: FileListing, roles: Roles) -> dict[str, str]:
    """Return the HDF5 path of each named feature that has no sample axis, such as a terrain map.

    The result is empty unless at least one other feature has a sample axis.
    """
    if len(roles.features) < 2:
        return {}
    path, variables, _ = file
    static = {
        name: match
        for name in roles.features
        for match in match_paths(name, variables)
        if is_one_sample(match, variables[match], roles, path)
    }
    return static if len(static) < len(roles.features) else {}


def is_one_sample(path: str, variable: Hdf5Variable, roles: Roles, file: Path) -> bool | None:
    """Return whether a whole HDF5 dataset is one sample, so that it has no sample axis.

    Returns None if neither the axis names nor a trained model's input shape determine this.
    """
    name, shape = path.rpartition("/")[2], variable.layout.shape
    plan = read_axes(name, len(shape), roles.plan, str(file)) or variable.plan
    if plan.axes:
        return sample_axis(plan.axes) is None
    trained = roles.training.features.get(name)
    return None if trained is None or roles.training.unplanned else sorted(trained) == sorted(shape)


def _as_trained(file: ExaminedFile, training: TrainingData) -> ExaminedFile:
    """Return the file without the attributes that training data without a plan have ignored."""
    if not training.unplanned:
        return file
    variables = {}
    for name, variable in file.variables.items():
        packing, stored = variable.packing, variable.packing.stored
        packing = dataclasses.replace(packing, meant=stored, marks=packing.fill_value)
        in_place = training.has_shape(name, variable.layout.shape[1:])
        variables[name] = dataclasses.replace(
            variable,
            packing=Packing(stored, stored) if training.raw_numbers else packing,
            plan=ArrayPlan() if in_place else variable.plan,
        )
    return dataclasses.replace(file, variables=variables)


class _Selection(NamedTuple):
    """The HDF5 datasets to read from a file.

    Attributes:
        paths: Maps each HDF5 path to its field name. If empty, all HDF5 datasets with a sample axis
            are read.
        is_turned: Whether axis names say that some array does not have its samples first.
        parts: Names of the splits in the file.
        others: HDF5 datasets of other splits, or dropped by the user.
        beside: Coordinates and other auxiliary HDF5 datasets.
    """

    paths: Mapping[str, str]
    is_turned: bool = False
    parts: tuple[str, ...] = ()
    others: frozenset[str] = frozenset()
    beside: frozenset[str] = frozenset()
    notes: tuple[str, ...] = ()


def select_datasets(file: FileListing, roles: Roles, part: str | None) -> _Selection:
    """Choose the HDF5 datasets and the split to read."""
    path, variables, _ = file
    usable = {name: variable for name, variable in variables.items() if not variable.coordinate}
    beside = frozenset(variables) - set(usable)
    if roles.features:
        return _Selection({}, is_turned=has_inner_sample_axis(path, usable, roles), beside=beside)
    dropped = {name for name in usable if find_array_plan(name, roles).kind == "drop"}
    usable = {name: var for name, var in usable.items() if name not in dropped}
    parts = divide_names(usable)
    if parts or part:
        part, note = choose_part(parts, part, roles.known, str(path))
        names = {name: field for field, name in parts[part].items()}
        others = frozenset(name for split in parts.values() for name in split.values()) - set(names)
        return _Selection(names, False, tuple(parts), others, beside, (note,) if note else ())
    maps = bool(usable) and all(variable.is_map for variable in usable.values())
    is_turned = maps or has_inner_sample_axis(path, usable, roles)
    names = {name: "" for name in usable if dropped or is_turned}
    return _Selection(names, is_turned=is_turned, others=frozenset(dropped), beside=beside)


def find_array_plan(name: str, roles: Roles) -> ArrayPlan:
    """Return the user's options for an HDF5 dataset, looked up by full path or by base name."""
    plan = roles.plan.array(name)
    return roles.plan.array(name.rpartition("/")[2]) if plan == ArrayPlan() else plan


def has_inner_sample_axis(path: Path, usable: Mapping[str, Hdf5Variable], roles: Roles) -> bool:
    """Return whether the user's --axes put an array's samples on an axis other than the first."""
    plans = (
        read_axes(name.rpartition("/")[2], len(var.layout.shape), roles.plan, str(path))
        for name, var in usable.items()
    )
    return any(plan is not None and sample_axis(plan.axes) != 0 for plan in plans)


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


def _field_name(path: str, others: Collection[str]) -> str:
    """Return a path's last component, or the dotted path if that name is taken."""
    last = path.rpartition("/")[2]
    return path.replace("/", ".") if last != path and last in others else last


def _single_values(examined: ExaminedFile, words: Collection[str]) -> dict[str, np.dtype[Any]]:
    """Return the dtypes of the HDF5 datasets that have a single value per sample, by path.

    The candidates are the top-level HDF5 datasets of the file, and the string labels in `words`.
    """
    with reading(examined.path), open_file(examined.path) as file:
        links = {name: file.get(name, getlink=True) for name in file if isinstance(name, str)}
        items = {
            name: file[name] for name, link in links.items() if isinstance(link, h5py.HardLink)
        }
        items |= {name: trusted_dataset(file, name, examined.path) for name in words}
        return {
            name: item.dtype.newbyteorder("=")
            for name, item in items.items()
            if isinstance(item, h5py.Dataset)
            and item.shape == (examined.samples,)
            and kind_of(item.id) != "other"
            and not is_placeholder(item)
        }
