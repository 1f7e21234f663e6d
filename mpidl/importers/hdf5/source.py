"""Builds the `Source` of a layout: the one reader of all HDF5 files with arrays."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from mpidl.comm.context import Context, together
from mpidl.data.schema.description import FieldSlice
from mpidl.data.schema.field import Field, FieldMetadata
from mpidl.data.schema.plan import ReadingPlan
from mpidl.data.schema.ranges import Indices, overlaps
from mpidl.data.sources.layout.places import SourcePlaces
from mpidl.data.sources.source import Source, name_files
from mpidl.data.storage.arrays.unwritten import LOST, LostRows, LostSamples, note_unwritten
from mpidl.errors import DataError
from mpidl.importers.common.samples import source_of_samples
from mpidl.importers.hdf5.columns import with_columns
from mpidl.importers.hdf5.fields import open_field
from mpidl.importers.hdf5.layout import Column, Hdf5Layout, LayoutKind
from mpidl.importers.hdf5.lists import ListSamples
from mpidl.importers.hdf5.pairing import SamplePairing
from mpidl.importers.hdf5.reading import RangeReader, SliceFiles
from mpidl.importers.hdf5.survey import SurveyedField, survey_fields


def open_layout(layout: Hdf5Layout, context: Context | None) -> Source:
    """Return the samples of a layout. Collective.

    Raises:
        DataError: An array is missing, or the fields do not have the same samples.
    """
    where = name_files(layout.files.paths)
    fields = survey_fields(layout, context)
    with together(context, f"opening {where}"):
        samples = SamplePairing(layout, fields)
        listed = {name: field.arrays for name, field in fields.items() if field.stored is None}
        for name in listed:
            samples.pair(fields[name])  # checks its length
    lists = None
    if listed:
        lists = source_of_samples(ListSamples(layout, listed, samples.blocks), where, context)
    with together(context, f"opening {where}"):
        roles = layout.roles
        # Planning reads little, and must not leave the user's files open.
        is_planning = layout.first is not None and roles.in_place and roles.plan.files is None
        files = SliceFiles(layout.files, keeps_open=not is_planning)
        source = _join_fields(layout, fields, samples, files, lists)
        samples.check_files()
        _refuse_unnamed_static(layout, fields, samples)
        source = with_columns(source, layout, fields, samples, files)
        source = source.with_notes([*_note_unwritten(layout, fields, samples), *layout.notes])
        return _with_roles(source, layout).with_notes(_note_axes(layout, fields, samples))


def _join_fields(
    layout: Hdf5Layout,
    fields: Mapping[str, SurveyedField],
    samples: SamplePairing,
    files: SliceFiles,
    lists: Source | None,
) -> Source:
    """Return the source of the arrays, lists and columns, in the order that datasets store."""
    readers: dict[str, Callable[[int, int], Any]] = {}
    metadata: dict[str, FieldMetadata] = {}
    sizes: dict[str, Indices] = dict(lists.sizes) if lists else {}
    packed = []
    for name, column in layout.columns.items():
        readers[name] = (reader := _open_column(name, column, samples, files)).read
        if name in layout.labels_of_strings:
            metadata[name] = {"slice": reader.stored, "blocks": reader.blocks}
    for given, name in layout.aliases.items() or zip(fields, fields, strict=True):
        if name not in fields:
            assert layout.table is not None
            cells, metadata[name] = layout.table.read_field(
                given, is_label=given in layout.roles.labels
            )
            readers[name] = partial(_slice_cells, samples.repeat_cells(cells))
        elif lists is not None and fields[name].stored is None:
            readers[name] = partial(lists.read_field, name)
            metadata[name] = lists.metadata.get(name, {})
        else:
            opened = open_field(layout, name, fields[name], samples, files)
            readers[name] = opened.reader.read
            metadata[name] = opened.metadata
            sizes |= {} if opened.sizes is None else {name: opened.sizes}
            packed += [name] if opened.stays_packed else []
    if layout.roles.in_place:
        readers |= {name: readers.pop(name) for name in layout.columns}
    plans = {name: field.arrays.plan for name, field in fields.items() if field.arrays.plan.axes}
    has_rows = layout.first is not None or samples.main.arrays.sample_axis is not None
    return Source(
        samples.samples,
        lambda start, stop: {name: read(start, stop) for name, read in readers.items()},
        metadata,
        notes=_note_packed(packed),
        column=lambda name, start, stop: readers[name](start, stop),
        plan=ReadingPlan(arrays=plans),
        parts=layout.parts,
        sizes=sizes,
        separate=layout.kind is LayoutKind.SEPARATE,
        places=SourcePlaces(samples.blocks, has_rows),
        is_scattered=layout.kind is LayoutKind.NAMED and samples.samples == len(samples.main.rows),
        aliases=layout.aliases,
    )


def _slice_cells(cells: Any, start: int, stop: int) -> Any:
    return cells[start:stop]


def _open_column(
    name: str, column: Column, samples: SamplePairing, files: SliceFiles
) -> RangeReader:
    path, dtype = column
    stored = "text" if dtype.kind in "SO" else np.dtype("u1" if dtype.kind == "b" else dtype).name
    field = Field(dtype.str, (), "other")
    return RangeReader(name, field, FieldSlice(path, stored), samples.blocks, files.use)


def _refuse_unnamed_static(
    layout: Hdf5Layout, fields: Mapping[str, SurveyedField], samples: SamplePairing
) -> None:
    """Reject an array that would repeat for each sample, although the user has not asked for it."""
    if layout.first is None or (samples.main.rows == 1).all():
        return
    for name, field in fields.items():
        if field.arrays.sample_axis is None and name not in layout.static:
            raise DataError(
                f"{name!r} has no sample axis, but the other arrays have several samples",
                file=layout.files.paths[0],
                column=name,
                remedy=f"name the features with --feature, or omit it with --read {name}=drop",
            )


def _with_roles(source: Source, layout: Hdf5Layout) -> Source:
    """Declare the roles that the names and shapes of the fields do not tell."""
    roles: dict[str, FieldMetadata] = {name: {"role": "other"} for name in layout.auxiliary}
    for given, name in layout.aliases.items():
        roles[name] = {"role": "label" if given in layout.roles.labels else "feature"}
    for name, field in source.fields.items() if source.separate else ():
        if field.role == "feature" and not field.shape:  # such as a time, unless --feature names it
            roles[name] = {"role": "other"}
    return replace(source, metadata=source.with_metadata(roles).metadata)


def _note_unwritten(
    layout: Hdf5Layout, fields: Mapping[str, SurveyedField], samples: SamplePairing
) -> list[str]:
    """Return a note on the selected samples that were never written."""
    start, stop, _ = slice(*layout.roles.rows).indices(samples.samples)
    has_rows = samples.main.arrays.sample_axis is not None
    # A static array does not make a sample, but a complete array in another file does.
    deciding = [f for f in fields.values() if (f.arrays.sample_axis is not None) == has_rows]
    files = {tuple(match.file for match in field.arrays.matches) for field in deciding}
    may_be_lost = len(files) == 1 or all(field.unwritten for field in deciding)
    texts = []
    for field in (field for field in fields.values() if field.unwritten):
        chosen, rows = samples.pair(field)
        is_deciding = any(field is each for each in deciding)
        for block, low, high in overlaps([0, *np.cumsum(rows).tolist()], start, stop):
            if unwritten := field.unwritten.get(chosen[block]):
                is_whole = (
                    field.arrays.sample_axis is None or field.arrays.matches[0].row is not None
                )
                text = unwritten.describe() if is_whole else unwritten.describe(low, high)
                is_lost = is_deciding and (may_be_lost or not unwritten.is_masked)
                texts.append(text if is_lost else text.removesuffix(LOST))
    notes = note_unwritten(texts)
    if samples.main.arrays.matches[0].row is not None:
        return notes  # they cover whole arrays, and not only the rows that the table lists
    return [LostRows(note) if isinstance(note, LostSamples) else note for note in notes]


def _note_axes(
    layout: Hdf5Layout, fields: Mapping[str, SurveyedField], samples: SamplePairing
) -> list[str]:
    """Return notes on repeated labels, and on the axes that members add."""
    notes = []
    has_rows = samples.main.arrays.sample_axis is not None
    for name, field in fields.items():
        is_repeated = has_rows and field.arrays.sample_axis is None and field.shapes.size
        if is_repeated and field.arrays.given in layout.roles.labels:
            notes.append(
                f"the label {name!r} has no sample axis, so all samples of a file or group get "
                f"the same array; --axes {name}=... names its axes"
            )
        if field.stored and len(field.stored.members) > 1:
            notes.append(f"the last axis of {name!r} holds {', '.join(field.stored.members)}")
        elif field.stored and field.stored.is_complex:
            notes.append(f"the last axis of {name!r} holds the real and the imaginary part")
    return notes


def _note_packed(names: list[str]) -> tuple[str, ...]:
    note = (
        f"{', '.join(names)}: stored as packed numbers (scale_factor, add_offset), and read as "
        "they are stored; normalized inputs are the same, but predicted values are not in the "
        "units of the file"
    )
    return (note,) if names else ()
