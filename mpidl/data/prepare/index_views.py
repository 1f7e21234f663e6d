"""Plans the views of `mpidl index`: unpacked values, and sliding windows over time steps."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial
from itertools import accumulate
from typing import Any

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from mpidl.data.schema.field import UNPACKED, Field
from mpidl.data.schema.manifest import VERSION, Manifest
from mpidl.data.schema.packing import StoredPacking
from mpidl.data.schema.plan import ReadingPlan, SeriesPlan
from mpidl.data.schema.ranges import Indices, expand_ranges
from mpidl.data.schema.windows import StoredWindows, runs_of
from mpidl.data.sources.hdf5_attributes import dimension_names, read_attribute
from mpidl.data.sources.hdf5_discovery import ExaminedFile, Hdf5Variable
from mpidl.data.sources.series_order import FILE, order_steps
from mpidl.data.sources.series_windows import Windows, find_first_steps, past_name
from mpidl.data.sources.source import Source, name_files
from mpidl.data.sources.variables import to_seconds
from mpidl.data.storage.arrays.hdf5_values import LibraryRows
from mpidl.data.storage.hdf5 import open_file, trusted_dataset
from mpidl.errors import DataError
from mpidl.files import reading

Variables = Mapping[str, Hdf5Variable]  # of one file, by field name
_COPY = "copy the data with 'mpidl shard', which sorts time steps and separates series"


def find_scaled(files: Sequence[Variables]) -> set[str]:
    """Return the fields whose scale or offset changes their values in some file."""
    return {
        name
        for variables in files
        for name, variable in variables.items()
        if (variable.packing.scale, variable.packing.offset) != (1, 0)
    }


def with_unpacking(manifest: Manifest, files: Sequence[Variables], scaled: set[str]) -> Manifest:
    """Return a manifest whose readers unpack the fields `scaled`; `files` follows its shards."""
    fields = dict(manifest.fields)
    names = [name for name in fields if name in scaled]
    if not names:
        return manifest
    for name in names:
        is_narrow = all(variables[name].packing.fits_float32 for variables in files)
        attributes = (fields[name].reference or {}).items()
        fields[name] = replace(
            fields[name],
            dtype="float32" if is_narrow else "float64",
            reference={key: value for key, value in attributes if key not in UNPACKED},
            fill=None,  # unpacking gives NaN
        )
    shards = tuple(
        replace(shard, packing={name: StoredPacking.of(variables[name].packing) for name in names})
        for shard, variables in zip(manifest.shards, files, strict=True)
    )
    return replace(manifest, version=VERSION, fields=fields, shards=shards)


@dataclass(frozen=True)
class SeriesFiles:
    """Files whose concatenated rows are the steps of time series.

    Attributes:
        files: The files in chronological order.
        stops: End of each run of steps without a gap.
    """

    files: list[ExaminedFile]
    stops: Indices
    plan: SeriesPlan
    notes: list[str]

    @staticmethod
    def of(files: Sequence[ExaminedFile]) -> SeriesFiles:
        """Sort files and find gaps, by the same rules as `mpidl shard`.

        Raises:
            DataError: A time is missing or repeated, or the steps within a file are not sorted.
        """
        where = name_files([file.path for file in files])
        counts = np.array([file.samples for file in files])
        values = cache(partial(_read_column, files))
        plan = ReadingPlan(series=_find_time_axis(files[0]))
        source = Source(int(counts.sum()), lambda start, stop: {}, plan=plan, values=values)
        try:
            steps = order_steps(source, where)
        except DataError as error:
            if "--read" not in error.remedy:
                raise
            raise error.replace(remedy=f"correct the times, or {_COPY}") from None
        notes = [note for note in steps.notes if "--read" not in note]
        if steps.plan.by:
            notes.append("the files cover the same period, so each is a separate series")
        if not steps.plan.order:
            notes.append("there is no time coordinate: rows are taken as evenly spaced steps")
        if steps.rows is not None:
            order = list(dict.fromkeys(values(FILE)[steps.rows].tolist()))
            starts = np.array([0, *accumulate(counts)])
            if not np.array_equal(expand_ranges(starts[order], counts[order]), steps.rows):
                raise DataError(
                    f"{', '.join(steps.plan.order)} must ascend within each file for --frames",
                    file=where,
                    option="--frames",
                    remedy=_COPY,
                )
            files = [files[number] for number in order]
        return SeriesFiles(list(files), steps.stops, steps.plan, notes)

    def cut(
        self, windows: Windows, rows: slice, fields: Mapping[str, Field], past: Sequence[str]
    ) -> StoredWindows:
        """Return the sliding windows within the steps `rows`.

        Args:
            past: Labels whose earlier values are features.
        """
        where = name_files([file.path for file in self.files])
        copies = {past_name(name): name for name in past}
        for name in copies.keys() & fields.keys():
            what = f"the field {name!r} has the name that the past of {copies[name]!r} needs"
            raise DataError(what, file=where, column=name, remedy="omit it from --feature")
        labels = tuple(name for name, field in fields.items() if field.role == "label")
        features = (*(name for name in fields if name not in labels), *copies)
        ahead = windows.ahead if labels else 0
        stride = windows.stride or (1 if labels else windows.frames)
        start, stop, _ = rows.indices(int(self.stops[-1]))
        stops = np.clip(self.stops, start, stop) - start
        firsts = find_first_steps(stops, windows.frames + ahead, stride, where)
        stored = StoredWindows(windows.frames, ahead, runs_of(firsts), features, labels)
        return replace(stored, copies=copies) if copies else stored


def _find_time_axis(file: ExaminedFile) -> SeriesPlan:
    """Return the order of the steps, if the first axis of a field has a time coordinate."""
    with reading(file.path), open_file(file.path) as opened:
        for name, variable in file.variables.items():
            dimension = next(iter(dimension_names(opened[file.paths[name]])))
            if variable.plan.axes[:1] == ("time",) and _find_column(file, dimension):
                return SeriesPlan(order=(dimension,), why=f"{dimension} is the coordinate of time")
    return SeriesPlan()


def _find_column(file: ExaminedFile, name: str) -> str | None:
    """Return the path of a column in the group of the fields, or in the nearest parent group."""
    groups = next(iter(file.paths.values())).split("/")
    paths = ("/".join([*groups[:depth], name]) for depth in reversed(range(len(groups))))
    return next((path for path in paths if path in file.columns), None)


def _read_column(files: Sequence[ExaminedFile], name: str) -> NDArray[Any]:
    """Return one value for each row of all files; see `Source.values`."""
    if name == FILE:
        return np.repeat(np.arange(len(files)), [file.samples for file in files])
    parts = []
    for file in files:
        if (path := _find_column(file, name)) is None:
            raise KeyError(name)
        packing = file.columns[path].packing
        with reading(file.path), open_file(file.path) as opened:
            dataset = trusted_dataset(opened, path, file.path)
            numbers = packing.decode(np.asarray(LibraryRows(dataset)[:], packing.stored))
            calendar = str(read_attribute(dataset, "calendar") or "")
        parts.append(to_seconds(numbers, file.columns[path].units or "", calendar))
    return np.concatenate(parts)
