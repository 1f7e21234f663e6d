"""Stores the options that selected a dataset's arrays, and applies them to new files."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, get_args

import numpy as np
from msgspec import structs

from mpidl.comm.context import together
from mpidl.data.schema.field import Arrays, FieldMetadata
from mpidl.data.schema.plan import OPEN, ArrayPlan, FileOption, FilePlan, ReadingPlan
from mpidl.data.schema.windows import past_name
from mpidl.data.sources.axes import sample_axis
from mpidl.data.sources.selection import narrowed
from mpidl.data.sources.source import Source, name_files
from mpidl.data.storage.hdf5 import is_hdf5
from mpidl.errors import DataError
from mpidl.importers.common.array_files import choose_part
from mpidl.importers.common.samples import pad_ragged, with_variable_axes
from mpidl.importers.common.series.windows import Windows, cut_series
from mpidl.importers.formats import open_source

Options = Mapping[str, Any]  # arguments of `open_source`
# An array whose file, and perhaps row, a table has named: "{file}:image[{row}]"
_LISTED_ARRAY = re.compile(r"\{[^{}]+\}:([^{}]+?)(\[\{[^{}]+\}\])?\Z")


def with_file_plan(
    source: Source,
    specified: Options,
    earlier: FilePlan | None,
    pad: float | None,
    windows: Windows | None,
) -> Source:
    """Return the source with a plan that has the user's options `specified`, if it reads arrays."""
    plan = source.plan or OPEN
    if source.places is None or source.keys or (plan.columns and "table" not in specified):
        return source
    named = specified["plan"]
    axes = {"": named.axes} | {name: array.axes for name, array in named.arrays.items()}
    files = earlier or FilePlan(
        features=() if plan.columns else specified.get("features", ()),
        labels=() if plan.columns else specified.get("label", ()),
        options={key: specified[key] for key in get_args(FileOption) if key in specified},
        axes={name: names for name, names in axes.items() if names},
        pad="" if pad is None else str(pad),
        masked=tuple(name for name, known in source.metadata.items() if known.get("is_padded")),
        windows=windows and (windows.frames, windows.ahead),
    )
    if files == FilePlan():
        return source
    shapes = {
        name: tuple(0 if axis in field.axes else size for axis, size in enumerate(field.shape))
        for name, field in source.fields.items()
        if field.role != "other"
    }
    targets = tuple(name for name in shapes if source.fields[name].role == "label")
    files = structs.replace(files, shapes=shapes, targets=targets)
    return replace(source, plan=structs.replace(plan, files=files))


def open_as_planned(
    paths: Sequence[Path], given: Options, specified: Options, *, has_labels: bool
) -> Source:
    """Open new files for a dataset or a trained model. Collective if `given` has a context.

    The stored options apply if they give the planned fields. New files may also have a simpler
    layout, such as one array of samples, which needs none of them.

    Args:
        given: The result of `training_options`.
        specified: The user's part of `given`, which takes precedence.
    """
    files = given["plan"].files
    if files is None:
        return open_source(paths, **given)
    recalled = recall_options(files, given, specified, has_labels=has_labels)
    return _open_fitting(paths, files, given, [recalled], has_labels=has_labels)


def open_for_step(
    paths: Sequence[Path], plan: ReadingPlan | None, specified: Options, *, scored: bool
) -> Source:
    """Open new files for a module with its own step, which gets the labels if there are any."""
    if plan is None or (files := plan.files) is None:
        return _require_part(open_source(paths, **specified), paths, specified)
    if (finished := _open_finished_windows(paths, files, specified)) is not None:
        return finished
    arrays = {
        name: ArrayPlan(kind=a.kind, missing=a.missing, form=a.form)
        for name, a in plan.arrays.items()
    }
    given = {
        **specified,
        "plan": structs.replace(plan, arrays=arrays).with_words(specified.get("plan", OPEN)),
    }
    attempts = [recall_options(files, given, specified, has_labels=has) for has in (True, False)]
    source = _open_fitting(paths, files, specified, attempts, has_labels=scored)
    source = _require_part(source, paths, specified)
    with together(specified.get("context"), "cutting the series"):
        if files.windows is None or not _count_fit(source, files, has_labels=False):
            return source
        windows = Windows(*files.windows).as_trained(plan, has_labels=bool(files.targets))
        return cut_series(narrowed(source), windows, name_files(paths), targets=scored)


def _require_part(source: Source, paths: Sequence[Path], specified: Options) -> Source:
    """Reject a file of several splits without --part, which would give its training split."""
    with together(specified.get("context"), "choosing the part"):
        if len(source.parts) > 1 and not specified.get("part"):
            choose_part(source.parts, None, source.fields, name_files(paths))
    return source


def with_other_arrays(
    source: Source, paths: Sequence[Path], plan: ReadingPlan | None, specified: Options
) -> Source:
    """Return the result of `open_for_step` with the arrays that the training has not selected.

    These are available if the files can also be read without options, as the same rows.
    """
    files = plan.files if plan else None
    if files is None or source.cut is not None:
        return source
    if _has_patterns(files) or any(map(sample_axis, files.axes.values())):
        return source
    plain = open_plainly(paths, specified)
    if plain is None or plain.samples != source.samples:
        return source
    names = [name for name in plain.fields if name not in source.fields]
    if not names:
        return source

    def read(start: int, stop: int) -> Arrays:
        others = {name: plain.read_field(name, start, stop) for name in names}
        return source.read(start, stop) | others

    metadata = {name: plain.metadata.get(name, {}) | FieldMetadata(role="other") for name in names}
    sizes = {name: plain.sizes[name] for name in names if name in plain.sizes}
    return source.with_metadata(metadata, read=read, column=None, sizes={**source.sizes, **sizes})


def _open_finished_windows(
    paths: Sequence[Path], files: FilePlan, specified: Options
) -> Source | None:
    """Return the files as they are if they hold a label's past, which training has cut out."""
    pasts = [name for name in map(past_name, files.targets) if name in files.shapes]
    if not (files.windows and pasts) or (source := open_plainly(paths, specified)) is None:
        return None
    with together(specified.get("context"), "comparing the fields"):
        axes = {name: len(field.shape) for name, field in source.fields.items()}
    has_windows = all(axes.get(name) == len(files.shapes[name]) + 1 for name in pasts)
    return source if has_windows else None


def open_plainly(paths: Sequence[Path], specified: Options) -> Source | None:
    """Return the files without the stored options; None if they need some. Collective."""
    context = specified.get("context")
    try:
        return open_source(paths, **specified)
    except DataError as error:
        if context is not None and context.size > 1 and not error.agreed:
            raise
        return None


def _defines_samples(files: FilePlan) -> bool:
    """Return whether, without the stored options, arrays could fit but be the wrong samples."""
    has_axes = any(sample_axis(axes) != 0 or "time" in axes for axes in files.axes.values())
    is_grouped = files.options.get("sample_per") == "group" or "table" in files.options
    return _has_patterns(files) or has_axes or is_grouped


def _has_patterns(files: FilePlan) -> bool:
    return any({"*", "{"} & {*name} for name in files.features)


def recall_options(
    files: FilePlan, given: Options, specified: Options, *, has_labels: bool
) -> dict[str, Any]:
    """Return `given` with the stored options, where the user has not replaced them."""
    plan = given["plan"]
    named = specified.get("plan", OPEN)
    arrays = dict(plan.arrays)
    for name, axes in files.axes.items():
        if name and not named.array(name).axes:
            arrays[name] = structs.replace(plan.array(name), axes=axes, why="")
    plan = structs.replace(plan, arrays=arrays, axes=named.axes or files.axes.get("", ()))
    stored: dict[str, Any] = {"features": files.features, "pads": bool(files.pad)}
    stored.update(files.options.items())
    if has_labels and files.labels:
        stored["label"] = files.labels
    elif files.features and not given.get("known"):
        stored["label"] = tuple(name for name in files.labels if name in files.features)
    return {**given, **stored, **specified, "plan": plan}


def _without_table(paths: Sequence[Path], recalled: Sequence[Options]) -> Iterator[Options]:
    """Yield options that read HDF5 files directly, if a table has listed those of the training."""
    for options in recalled:
        names = {role: options.get(role) or () for role in ("features", "label")}
        matches = [_LISTED_ARRAY.fullmatch(name) for role in names for name in names[role]]
        if matches and all(matches) and all(path.is_dir() or is_hdf5(path) for path in paths):
            arrays = {role: [_LISTED_ARRAY.sub(r"\1", n) for n in names[role]] for role in names}
            for unit in ("row", "file"):
                yield {**options, **arrays, "sample_per": unit}


def _open_fitting(
    paths: Sequence[Path],
    files: FilePlan,
    plain: Options,
    recalled: Sequence[Options],
    *,
    has_labels: bool,
) -> Source:
    """Return the result of the options that reproduce the planned fields best."""
    is_essential = _defines_samples(files) or "training" not in plain
    context = plain.get("context")
    is_same_kind = any(map(is_hdf5, paths[:2]))  # only then do the stored options explain an error
    errors = []
    results = []
    attempts = [*recalled, plain] if is_essential else [plain, *recalled]
    for options in [*attempts, *_without_table(paths, recalled)]:
        try:
            source = open_source(paths, **options)
            with together(context, "comparing the fields"):
                source = _padded(source, files)
                fit = _count_fit(source, files, has_labels=has_labels)
        except DataError as error:
            if context is not None and context.size > 1 and not error.agreed:
                raise
            errors.append((options is plain, error))
            continue
        if fit == 2:
            return source
        if fit or options is not plain or not (_has_patterns(files) and is_same_kind):
            results.append((fit, options is plain, source))
    if results:
        return max(results, key=lambda result: result[:2])[2]
    raise min(reversed(errors), key=lambda entry: entry[0] == is_same_kind)[1]


def _padded(source: Source, files: FilePlan) -> Source:
    """Pad new samples to the planned shapes, or make the planned axes variable."""
    fields = source.fields
    variable = {}
    for name, shape in files.shapes.items():
        if name in fields and len(shape) == len(fields[name].shape):
            sizes = enumerate(zip(fields[name].shape, shape, strict=True))
            axes = {axis for axis, (size, most) in sizes if not most or (files.pad and size < most)}
            variable[name] = tuple(sorted({*axes, *fields[name].axes}))
    source = with_variable_axes(source, variable)
    if not files.pad:
        return source
    return pad_ragged(source, float(files.pad), files.shapes, files.masked)


def _count_fit(source: Source, files: FilePlan, *, has_labels: bool) -> int:
    """Return 2 if the planned fields have their shapes, 1 if only their numbers of axes, else 0."""
    fit = 2
    for name, shape in files.shapes.items():
        if name in files.targets and not has_labels:
            continue
        field = source.fields.get(name)
        if field is None or len(field.shape) != len(shape) or np.dtype(field.dtype).kind in "SUO":
            return 0
        if any(size not in (0, actual) for size, actual in zip(shape, field.shape, strict=True)):
            fit = 1
    return fit
