"""Gives a custom step the samples of new files in the form of its training samples."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np

from mpidl.comm.context import together
from mpidl.data.schema.field import Field, check_field_units, check_projections, refuse_other
from mpidl.data.schema.grid import NO_GRIDS
from mpidl.data.schema.grid_comparison import TRAINING_DATA
from mpidl.data.schema.missing import replace_missing
from mpidl.data.schema.plan import OPEN, ArrayPlan, ReadingPlan
from mpidl.data.sources.selection import without_fields
from mpidl.data.sources.source import ReadRequest, Source, name_files
from mpidl.data.storage.hdf5 import is_hdf5
from mpidl.errors import DataError
from mpidl.importers.common.aligning import align_with_model
from mpidl.importers.formats import choose_importers
from mpidl.importers.opener.file import find_results
from mpidl.importers.planning.matching import fit_to_fields
from mpidl.importers.planning.recall import Options, open_for_step
from mpidl.inference.inputs.samples import open_as_trained
from mpidl.task.spec import (
    FieldSpec,
    InputSpec,
    StepData,
    reading_spec,
)


def holds_table(paths: Sequence[Path], trained: StepData, options: Options) -> bool:
    """Return whether files hold a table, as opposed to arrays with the names of the fields."""
    if results := find_results(paths[0]):
        return results.kind == "DataFrame"
    if is_hdf5(paths[0]) and ("table" in options or (trained.plan or OPEN).files):
        from mpidl.importers.tables.hdf5_table import find_tables

        return bool(find_tables(paths[0]))
    try:
        choose_importers(ReadRequest(paths[:1], format=options.get("format")))
    except DataError:
        return False
    return True


def open_table(
    paths: Sequence[Path], spec: InputSpec, options: Options, *, scored: bool, aligns: bool
) -> Source:
    """Open a table or images as a built-in task does. Collective if `options` have a context.

    Args:
        scored: Require the labels. Otherwise the step gets them if they are valid, or named.

    Raises:
        DataError: A column is missing, or does not fit the training data.
    """
    where, trained = name_files(paths), spec.step_data
    assert trained
    labels = trained.select("label")
    if scored and labels and not options.get("label"):
        columns = next(iter(labels.values())).columns or (trained.plan or OPEN).label_columns
        options = {**options, "label": columns} if columns else options
    source = open_as_trained(paths, reading_spec(spec), options, scored=scored, aligns=aligns)
    with together(options.get("context"), f"opening {where}"):
        for name, field in trained.select("feature").items():
            _check_input(source, name, field, where)
        for name, field in labels.items():
            if name in source.fields and not scored:
                source = _order_label(source, name, field)
        unknown = _find_unknown_classes(source, labels, where, scored=scored)
        if not options.get("label"):
            source = without_fields(source, unknown)
        names = source.fields.keys() - unknown
        common = {name: field for name, field in trained.fields.items() if name in names}
        return _impute(fit_to_fields(source, common, where), common)


def open_step_arrays(
    paths: Sequence[Path], spec: InputSpec, options: Options, *, scored: bool, aligns: bool
) -> Source:
    """Open any arrays, which may differ from the trained ones. Collective like `open_table`."""
    trained, where = spec.step_data, name_files(paths)
    options = recall_array_options(spec, options)
    source = open_for_step(paths, spec.plan, options, scored=scored)
    with together(options.get("context"), f"opening {where}"):
        if not options.get("by_position"):
            source = align_with_model(source, spec.grids or None, spec.plan, where, aligns=aligns)
            known = trained.fields if trained else {}
            check_projections(source.fields, known, where, TRAINING_DATA)
        if not trained:
            return source
        check_field_units(source.fields, trained.fields, where, TRAINING_DATA)
        return _match_arrays(source, trained, where)


def recall_array_options(spec: InputSpec, options: Options) -> Options:
    """Return the options of `open_for_step`."""
    if (declared := (spec.grids or NO_GRIDS).aligned_axes) is not None:
        options = {**options, "aligned_axes": declared}
    return _recall_missing_values(spec.step_data, options) if spec.step_data else options


def _recall_missing_values(trained: StepData, options: Options) -> Options:
    """Return the options for arrays, with the training set's --missing and --missing-value."""
    plan = trained.plan or OPEN
    if any(field.missing for field in trained.fields.values()):
        options = {"missing": True, **options}
    # Declaring a missing value turns integers into floats, which ids must not become.
    names = [name for name, field in trained.fields.items() if field.role != "other"]
    arrays = {name: ArrayPlan(missing=marks) for name in names if (marks := plan.missing_in(name))}
    if plan.files or plan.columns or not arrays:  # see `open_for_step`
        return options
    recalled = ReadingPlan(arrays=arrays)
    return {**options, "plan": recalled.with_words(options.get("plan", OPEN))}


def _match_arrays(source: Source, trained: StepData, where: str) -> Source:
    """Return arrays with the class indices and the imputed values of the training set."""
    common = {name: field for name, field in trained.fields.items() if name in source.fields}
    unknown = _find_unknown_classes(source, common, where, scored=False)
    if classes := {n: f for n, f in common.items() if f.class_names and n not in unknown}:
        source = fit_to_fields(source, classes, where)
    return _impute(source, common)


def _check_input(source: Source, name: str, trained: Field, where: str) -> None:
    field = source.fields.get(name)
    if field is None or (field.ragged and not trained.ragged):
        actual = "no such column" if field is None else field.type_name
        raise DataError(
            f"the step takes {name!r} as {trained.type_name}, but the table has {actual}",
            file=where,
            column=name,
            remedy="give the table the columns of the training data, with lists of that length",
        )
    refuse_other(name, field, trained, where, TRAINING_DATA)


def _order_label(source: Source, name: str, trained: Field) -> Source:
    """Put the columns of a label into the trained order; drop the label if one is missing."""
    columns = source.fields[name].columns
    if columns == trained.columns:
        return source
    if set(columns) != set(trained.columns):
        return without_fields(source, {name})
    order = [columns.index(column) for column in trained.columns]
    ordered = source.with_arrays(lambda key, array, _: array[..., order] if key == name else array)
    return ordered.with_metadata({name: {"columns": trained.columns}})


def _find_unknown_classes(
    source: Source, trained: Mapping[str, Field], where: str, *, scored: bool
) -> set[str]:
    """Return the fields with a class that the training set lacks; raise an error if `scored`."""
    names = set()
    for name in trained.keys() & source.fields.keys():
        known = trained[name].class_names or ()
        if new := set(source.fields[name].class_names or ()).difference(known):
            if scored:
                what = f"the class {min(new)!r} is not in {TRAINING_DATA}"
                raise DataError(what, file=where, column=name, remedy="correct the labels")
            names.add(name)
    return names


def _impute(source: Source, trained: Mapping[str, Field]) -> Source:
    """Replace missing values as the training loader does."""
    fields = source.fields
    imputed = {
        name: FieldSpec.of(name, field).input_fill if field.complete else field.instead
        for name, field in trained.items()
        if field.missing and not fields[name].ragged
        if len(field.instead) == 1 or field.shape[-1:] == fields[name].shape[-1:]
    }

    def impute(name: str, array: np.ndarray, start: int) -> np.ndarray:
        if name in imputed:
            array = array.copy()
            replace_missing(array, imputed[name], fields[name].fill)
        return array

    return source.with_arrays(impute) if imputed else source
