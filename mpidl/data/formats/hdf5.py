"""Imports arrays from one or several HDF5 files, at the top level or in groups."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import lru_cache
from itertools import accumulate
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from msgspec import structs
from numpy.typing import NDArray

from mpidl.comm.context import Context, together
from mpidl.data.formats.hdf5_parts import NamedPart, select_named_part
from mpidl.data.formats.hdf5_paths import Hdf5Files
from mpidl.data.formats.hdf5_rows import join_hdf5_rows
from mpidl.data.formats.hdf5_samples import (
    SUFFIXES,
    Hdf5Samples,
    SamplePer,
    is_variable_length,
    list_hdf5_files,
)
from mpidl.data.formats.hdf5_slices import open_slices
from mpidl.data.formats.roles import note_absent_drops
from mpidl.data.formats.sample_list import is_sample_list
from mpidl.data.formats.tabular import Hdf5TableImporter
from mpidl.data.schema.description import FieldSlice, SampleBlocks
from mpidl.data.schema.field import Arrays, FieldMetadata
from mpidl.data.schema.grid_comparison import JoinedGrid
from mpidl.data.schema.packing import Packing
from mpidl.data.schema.plan import OPEN, ArrayPlan, ReadingPlan, TrainingData
from mpidl.data.schema.ranges import overlaps
from mpidl.data.sources.array_files import (
    PartOptions,
    choose_part,
    divide_names,
    source_of_arrays,
    with_part_fields,
)
from mpidl.data.sources.axes import read_axes, sample_axis
from mpidl.data.sources.grids.joining import (
    describe_joined,
)
from mpidl.data.sources.grids.reading import read_hdf5_grid
from mpidl.data.sources.hdf5_attributes import is_placeholder
from mpidl.data.sources.hdf5_discovery import (
    NO_NUMBERS,
    SCALAR,
    ExaminedFile,
    Hdf5Variable,
    doubt_rows,
    examine,
    list_variables,
    match_paths,
    remarks,
)
from mpidl.data.sources.layout.hdf5_columns import FileColumns
from mpidl.data.sources.layout.hdf5_unpacking import unpack_in_place
from mpidl.data.sources.layout.places import SourcePlaces, is_id_name
from mpidl.data.sources.questions import or_opener
from mpidl.data.sources.source import (
    LABEL_NAMES,
    Importer,
    ReadRequest,
    Roles,
    Source,
    concatenated,
    read_values,
)
from mpidl.data.storage.arrays.hdf5_values import open_array_rows
from mpidl.data.storage.arrays.unwritten import (
    LostRows,
    LostSamples,
    find_unwritten,
    note_unwritten,
)
from mpidl.data.storage.hdf5 import h5py, is_hdf5, kind_of, open_file, trusted_dataset
from mpidl.errors import DataError, Reason, find_reason
from mpidl.files import reading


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
            per = options.sample_per
            is_sliced = needs_slices(paths, (*roles.features, *roles.labels))
            is_sliced = is_sliced or any(map(is_sample_list, paths))
            is_sliced = is_sliced or (per is None and _has_file_of_strings(paths, roles))
            if not is_sliced and per not in ("file", "group"):
                per = _separate_samples(paths[0], roles, rows=per == "row")
            if not is_sliced and per is None:
                sliced = _roles_of_slices(paths[0], roles)
                if sliced is None and (source := cls._open_uniform(paths, roles, options)):
                    return source
                roles = sliced or roles
                is_sliced = True
            if options.part is not None:
                what = "--part needs arrays with names such as x_train and x_test"
                remedy = "omit --part, and name only the files of that part"
                raise DataError(what, option="--part", remedy=remedy)
        if is_sliced or per is None:
            return open_slices(paths, roles, per, context, is_decided=bool(options.sample_per))
        return Hdf5Samples(paths, per, roles, context).source(context)

    @classmethod
    def _open_uniform(
        cls, paths: Sequence[Path], roles: Roles, options: Hdf5Options
    ) -> Source | None:
        """Open rows of one shape. Return None if the files differ in a way that slices allow."""
        split = select_named_part(paths[0], roles, options.part)
        roles = split.roles
        static = _static_features(paths[0], roles)
        features = tuple(name for name in roles.features if name not in static)
        try:
            source = cls._open_rows(paths, replace(roles, features=features), options, split)
        except DataError as error:
            is_named = roles.features or roles.only_labels
            if is_named and (roles.pads or _are_transposed(paths, roles, error)):
                return None
            raise
        source = replace(source, parts=source.parts or split.parts).with_notes(split.notes)
        return _with_static(source, paths, replace(roles, features=static))

    @classmethod
    def _open_rows(
        cls, paths: Sequence[Path], roles: Roles, options: Hdf5Options, split: NamedPart
    ) -> Source:
        words = _find_string_labels(paths[0], roles.labels)
        chosen = _select_datasets(paths[0], roles, options.part)
        if chosen.whole:
            source = _in_memory(paths, chosen.paths or roles.features, roles)
            return source.with_notes(_note_absent(paths, roles))
        numbers = [label for label in roles.labels if label not in words]
        named = [*roles.features, *numbers] if roles.features else list(chosen.paths)
        files = [examine(path, named).called(split.fields or chosen.paths) for path in paths]
        files = [_as_trained(file, roles.training).lacking(roles.plan) for file in files]
        variables = [file.variables for file in files]
        first = files[0]
        if split.fields and _has_inner_sample_axis(paths[0], first.variables, roles):
            what = "the arrays of a split must have their samples on the first axis"
            remedy = "omit --part, and give the full names to --feature, --label and --axes"
            raise DataError(what, file=paths[0], option="--axes", remedy=remedy)
        beside = set(words.values())
        if not roles.in_place or beside:
            single = set.intersection(*(_single_values(file, words.values()) for file in files))
            beside = single & beside if roles.in_place else single
        beside -= {*first.paths.values(), *chosen.others, *split.others}
        taken = beside | set(first.paths)
        datasets = {
            split.fields.get(path) or _field_name(path, taken): path
            for path in sorted(beside - set(first.paths))
        }
        datasets = first.paths | datasets if roles.in_place else datasets | first.paths
        rows = join_hdf5_rows(paths, files, datasets, roles)
        beside = {name for name, path in datasets.items() if path in chosen.beside}
        unused = []
        if not (roles.features or roles.known):  # otherwise no other array was wanted
            unused = remarks(first, {*beside, *chosen.others}, unpacked=True)
        is_decided = options.sample_per or roles.known or roles.plan.series
        unused += [] if is_decided else doubt_rows(files, roles.plan)
        unused += _note_unwritten(files, roles.rows) + _note_absent(paths, roles)
        source = replace(
            rows,
            notes=(*chosen.notes, *unused),
            plan=_plan(first, roles),
            parts=chosen.parts,
        )
        beside -= {name.rpartition("/")[2] for name in roles.labels}
        source = _with_places(
            source, paths, files, roles, {n: p for n, p in datasets.items() if p in words.values()}
        )
        source = source.with_metadata({name: {"role": "other"} for name in beside})
        return unpack_in_place(source, variables, roles.unpack) if roles.in_place else source


def _are_transposed(paths: Sequence[Path], roles: Roles, error: DataError) -> bool:
    """Return whether `error` may be due to files with their dimensions in different orders."""
    if roles.by_position or find_reason(error) == Reason.NO_DATASET:
        return False  # files with different variables are opened apart, and merged
    orders: dict[tuple[str, frozenset[str]], tuple[str, ...]] = {}
    for path in paths:
        variables = list_variables(path)[0]
        for given in (*roles.features, *roles.labels):
            matches = match_paths(given.strip("/"), variables)
            if not matches:
                return False
            names = variables[matches[0]].dimensions
            if orders.setdefault((given, frozenset(names)), names) != names:
                return True
    return False


def _note_unwritten(files: Sequence[ExaminedFile], rows: tuple[int, int | None]) -> list[str]:
    starts = [0, *accumulate(file.samples for file in files)]
    spans = overlaps(starts, *slice(*rows).indices(starts[-1])[:2])
    texts = (text for n, *span in spans for text in files[n].describe_unwritten(*span))
    return [LostRows(n) if isinstance(n, LostSamples) else n for n in note_unwritten(texts)]


def _note_absent(paths: Sequence[Path], roles: Roles) -> list[str]:
    def has_array(path: Path, given: str) -> bool:
        stored = [name for names in list_variables(path) for name in names]
        known = {*with_part_fields(stored), *(name.replace("/", ".") for name in stored)}
        return bool(match_paths(given.strip("/"), known))

    return note_absent_drops(roles, lambda given: any(has_array(path, given) for path in paths))


def needs_slices(paths: Sequence[Path], names: Sequence[str]) -> bool:
    """Return whether a name selects a pattern, a compound or complex array, or a member."""
    with suppress(DataError):  # the importer reports it
        arrays = [path for path in paths if not is_sample_list(path)] if names else []
        with closing(Hdf5Files(list_hdf5_files(arrays))) as files:
            return bool(arrays) and any(map(files.needs_slices, names))
    return False


def _roles_of_slices(path: Path, roles: Roles) -> Roles | None:
    """Return roles that name all fields, if some array does not have its samples first."""
    variables, left_out = list_variables(path)
    scalars = [name for name, reason in left_out.items() if reason == SCALAR]
    labels = [path for name in roles.labels for path in match_paths(name.strip("/"), variables)]
    named = [path for name in roles.features for path in match_paths(name.strip("/"), variables)]
    usual = [
        name
        for name, variable in variables.items()
        if not variable.coordinate and _array_plan(name, roles).kind != "drop"
    ]

    def find_axis(name: str) -> int | None:
        variable = variables[name]
        short = name.rpartition("/")[2]
        plan = read_axes(short, len(variable.layout.shape), roles.plan, str(path)) or variable.plan
        return sample_axis(plan.axes) if plan.axes else 0

    if roles.features:
        has_scalar = any(
            match_paths(n.strip("/"), scalars) and not match_paths(n.strip("/"), variables)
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
        is_needed |= has_inner_rows and not _has_inner_sample_axis(path, variables, roles)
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
    is_whole = roles.in_place and _select_datasets(path, replace(roles, known={}), None).whole
    if not is_whole and all(find_axis(name) is not None for name in labels):
        return None
    labels = labels or [name for name in usual if name.rpartition("/")[2].lower() in LABEL_NAMES]
    features = [
        name
        for name in usual
        if name not in labels and find_axis(name) is not None
        if variables[name].layout.shape[1:] or "float" in variables[name].dtype
    ]
    return replace(roles, features=tuple(features), labels=roles.labels or tuple(labels))


def _with_places(
    source: Source,
    paths: Sequence[Path],
    files: Sequence[ExaminedFile],
    roles: Roles,
    strings: Mapping[str, str],
) -> Source:
    """Add where the files have their string labels, ids and times.

    Args:
        strings: The HDF5 path of each label that holds strings.
    """
    rows = [file.samples for file in files]
    blocks = SampleBlocks.of(paths, rows)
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


def _separate_samples(path: Path, roles: Roles, *, rows: bool) -> SamplePer | None:
    """Return "row" or "file" if samples must be read one at a time, and are rows or whole files.

    Returns None for the usual case, in which samples are fixed-size rows that are read in ranges.

    Args:
        rows: Whether the user has specified that samples are rows.
    """
    variables, left_out = list_variables(path)
    named = {name.strip("/") for name in (*roles.features, *roles.labels)}

    def is_named(name: str) -> bool:
        return not named.isdisjoint((name, name.rpartition("/")[2]))

    arrays = {
        name: variable
        for name, variable in variables.items()
        if not variable.coordinate and _array_plan(name, roles).kind != "drop"
        if is_named(name) or not roles.features
    }
    with reading(path), open_file(path) as file:
        others = [name for name, reason in left_out.items() if reason == NO_NUMBERS]
        lists = [name for name in others if is_variable_length(file[name])]
    dense = any(len(var.layout.shape) > 1 or "float" in var.dtype for var in arrays.values())
    text = any(name in roles.features for name in others)
    has_lists = any(map(is_named, lists)) or (lists and not roles.features and (rows or not dense))
    if (text or has_lists) and not roles.in_place:
        return "row"
    whole = [_is_sample(name, variable, roles, path) for name, variable in arrays.items()]
    undecided = None in whole and (not roles.known or roles.training.unplanned)
    return "file" if any(whole) and False not in whole and not (rows or undecided) else None


def _static_features(path: Path, roles: Roles) -> tuple[str, ...]:
    """Return the user's features that have no sample axis, such as a terrain map.

    The result is empty unless at least one other feature has a sample axis.
    """
    if len(roles.features) < 2:
        return ()
    static = {
        spelling
        for name, variable in list_variables(path)[0].items()
        if _is_sample(name, variable, roles, path)
        for spelling in (name, f"/{name}", name.rpartition("/")[2])
    }
    names = tuple(name for name in roles.features if name in static)
    return names if len(names) < len(roles.features) else ()


def _with_static(source: Source, paths: Sequence[Path], roles: Roles) -> Source:
    """Add the constant features in `roles`, repeating each file's array for all its samples."""
    if not roles.features:
        return source
    files = Hdf5Samples(paths, "file", replace(roles, labels=roles.features[:1]), None)
    static, numbers = files.source(None), read_values(source, "file")
    if clashing := [*static.sizes, *static.fields.keys() & source.fields.keys()]:
        what = (
            f"the static field {clashing[0]!r} must have the same shape in all files, and a name "
            "that no other field has"
        )
        raise DataError(
            what,
            file=paths[0],
            column=clashing[0],
            remedy=or_opener("omit it, or rename it", "combine the files' arrays"),
        )

    def read(start: int, stop: int) -> Arrays:
        wanted = numbers[start:stop]
        low, high = (int(wanted[0]), int(wanted[-1]) + 1) if len(wanted) else (0, 0)
        repeated = {name: array[wanted - low] for name, array in static.read(low, high).items()}
        return source.read(start, stop) | repeated

    plan = (source.plan or OPEN).with_words(static.plan or OPEN)
    known: dict[str, FieldMetadata] = {n: {**m, "slice": None} for n, m in static.metadata.items()}
    for entry in known.values():
        entry["blocks"] = SampleBlocks.of(paths, np.bincount(numbers, minlength=len(paths)))
    return source.with_metadata(known, read=read, column=None, plan=plan)


def _is_sample(path: str, variable: Hdf5Variable, roles: Roles, file: Path) -> bool | None:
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
        whole: Whether arrays are loaded whole, because their sample axis is not the first.
        parts: Names of the splits in the file.
        others: HDF5 datasets of other splits, or dropped by the user.
        beside: Coordinates and other auxiliary HDF5 datasets.
    """

    paths: Mapping[str, str]
    whole: bool = False
    parts: tuple[str, ...] = ()
    others: frozenset[str] = frozenset()
    beside: frozenset[str] = frozenset()
    notes: tuple[str, ...] = ()


def _select_datasets(path: Path, roles: Roles, part: str | None) -> _Selection:
    """Choose the HDF5 datasets and the split to read."""
    variables = list_variables(path)[0]
    usable = {name: variable for name, variable in variables.items() if not variable.coordinate}
    beside = frozenset(variables) - set(usable)
    if roles.features:
        return _Selection({}, whole=_has_inner_sample_axis(path, usable, roles), beside=beside)
    dropped = {name for name in usable if _array_plan(name, roles).kind == "drop"}
    usable = {name: var for name, var in usable.items() if name not in dropped}
    parts = divide_names(usable)
    if parts or part:
        part, note = choose_part(parts, part, roles.known, str(path))
        names = {name: field for field, name in parts[part].items()}
        others = frozenset(name for split in parts.values() for name in split.values()) - set(names)
        return _Selection(names, False, tuple(parts), others, beside, (note,) if note else ())
    maps = bool(usable) and all(variable.is_map for variable in usable.values())
    whole = maps or _has_inner_sample_axis(path, usable, roles)
    names = {name: "" for name in usable if dropped or whole}
    return _Selection(names, whole=whole, others=frozenset(dropped), beside=beside)


def _array_plan(name: str, roles: Roles) -> ArrayPlan:
    """Return the user's options for an HDF5 dataset, looked up by full path or by base name."""
    plan = roles.plan.array(name)
    return roles.plan.array(name.rpartition("/")[2]) if plan == ArrayPlan() else plan


def _has_inner_sample_axis(path: Path, usable: Mapping[str, Hdf5Variable], roles: Roles) -> bool:
    """Return whether the user's --axes put an array's samples on an axis other than the first."""
    plans = (
        read_axes(name.rpartition("/")[2], len(var.layout.shape), roles.plan, str(path))
        for name, var in usable.items()
    )
    return any(plan is not None and sample_axis(plan.axes) != 0 for plan in plans)


def _in_memory(paths: Sequence[Path], names: Collection[str], roles: Roles) -> Source:
    """Load whole arrays into memory; needed if their first axis is not the sample axis."""
    parts = []
    plans: dict[str, ArrayPlan] = {}
    axes = {}  # the file's names or the user's; those of a trained model may have another order
    unwritten = []
    joined: dict[str, JoinedGrid] = {}
    for number, path in enumerate(paths):
        usable, arrays = list_variables(path)[0], {}
        with reading(path), open_file(path) as file:
            others = [(trusted_dataset(file, name, path), None) for name in names]
            for name, (dataset, _) in zip(names, others, strict=True):
                variable, short = usable[name], name.rpartition("/")[2]
                unwritten.append(find_unwritten(dataset, path, None, others).describe())
                values = open_array_rows(dataset, path)[()]
                stored = np.asarray(values, variable.packing.stored)
                arrays[short] = variable.packing.decode(stored)
                if variable.plan.axes:
                    plan = plans.setdefault(short, variable.plan)
                    if roles.plan.array(short).axes:
                        plan = read_axes(short, stored.ndim, roles.plan, str(path)) or plan
                    axes[short] = ArrayPlan(plan.axes, kind=roles.plan.array(short).kind)
                    grid = read_hdf5_grid(dataset, path)
                    first = JoinedGrid(
                        grid, sample_axis(plan.axes), str(path), roles.by_position, roles.fixed_axes
                    )
                    result = joined.setdefault(short, first).add(grid, number, "", str(path))
                    arrays[short] = result.alignment.apply(arrays[short])
        specified = structs.replace(roles.plan, arrays={**roles.plan.arrays, **axes})
        parts.append(source_of_arrays(arrays, str(path), replace(roles, plan=specified)))
    whole = ReadingPlan(arrays=plans).with_words(parts[0].plan or OPEN) if plans else parts[0].plan
    places = SourcePlaces(SampleBlocks.of(paths, [part.samples for part in parts]))
    return replace(
        concatenated(parts),
        notes=(*parts[0].notes, *note_unwritten(unwritten)),
        metadata={n: describe_joined(each, None, places.blocks) for n, each in joined.items()},
        plan=whole,
        places=places,
    )


def _plan(first: ExaminedFile, roles: Roles) -> ReadingPlan:
    """Return a `ReadingPlan` with the axis names of each field, from the user or from the file."""
    plans = {}
    for name, variable in first.variables.items():
        specified = read_axes(name, len(variable.layout.shape), roles.plan, str(first.path))
        plans[name] = specified or variable.plan
    return ReadingPlan(arrays={name: plan for name, plan in plans.items() if plan.axes})


def _find_string_labels(path: Path, labels: Sequence[str]) -> dict[str, str]:
    """Return the HDF5 path of each of the `labels` that holds strings, by label name."""
    if not labels:
        return {}
    usable, left_out = list_variables(path)
    paths = {}
    with reading(path), open_file(path) as file:
        for label in labels:
            known = match_paths(label.strip("/"), [*usable, *left_out])
            strings = [other for other in known if left_out.get(other) == NO_NUMBERS]
            if len(known) == 1 and strings and kind_of(file[strings[0]].id) == "texts":
                paths[label] = strings[0]
    return paths


def _has_file_of_strings(paths: Sequence[Path], roles: Roles) -> bool:
    """Return whether the first or last file has string labels and no numbers."""
    ends = (paths[0], paths[-1]) if roles.features and len(paths) > 1 else ()
    return any(
        path.is_file() and _find_string_labels(path, roles.labels) and not list_variables(path)[0]
        for path in ends
    )


def _field_name(path: str, others: Collection[str]) -> str:
    """Return a path's last component, or the dotted path if that name is taken."""
    last = path.rpartition("/")[2]
    return path.replace("/", ".") if last != path and last in others else last


def _single_values(examined: ExaminedFile, words: Collection[str]) -> set[str]:
    """Return the paths of the HDF5 datasets that have a single value per sample.

    The candidates are the top-level HDF5 datasets of the file, and the string labels in `words`.
    """
    with reading(examined.path), open_file(examined.path) as file:
        links = {name: file.get(name, getlink=True) for name in file if isinstance(name, str)}
        items = {
            name: file[name] for name, link in links.items() if isinstance(link, h5py.HardLink)
        }
        items |= {name: trusted_dataset(file, name, examined.path) for name in words}
        return {
            name
            for name, item in items.items()
            if isinstance(item, h5py.Dataset)
            and item.shape == (examined.samples,)
            and kind_of(item.id) != "other"
            and not is_placeholder(item)
        }
