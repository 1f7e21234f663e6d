"""Opens any data for looking at it: data sets, HDF5 and NetCDF-4 files, raw data of any format."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from mpidl.data.formats import open_source
from mpidl.data.formats.hdf5_table import Hdf5TableImporter
from mpidl.data.prepare.fields import infer_fields
from mpidl.data.prepare.look import LARGEST_SAMPLE, FieldGroup, Pieces
from mpidl.data.reading.plan import ReadingPlan, Role
from mpidl.data.schema.field import Arrays, Field, to_storable
from mpidl.data.schema.manifest import NAME
from mpidl.data.schema.missing import with_nan
from mpidl.data.schema.ragged import join_samples
from mpidl.data.sources.examine import PER_SAMPLE, Hdf5Variable, list_variables
from mpidl.data.sources.source import LABEL_NAMES
from mpidl.data.storage.chunks import ChunkLayout
from mpidl.data.storage.hdf5 import SIGNATURE, open_file, read_ranges, trusted_dataset
from mpidl.data.storage.reader import Reader
from mpidl.errors import DataError
from mpidl.files import reading
from mpidl.storage import SealedFile, is_sealed

Note = Callable[[str], None]
SHOWN_REASONS = 8


def open_parts(paths: Sequence[Path], note: Note, **options: Any) -> list[FieldGroup]:
    """Open data.

    Args:
        paths: A data set folder, or what `open_source` takes.
        options: Options of `open_source`.

    Raises:
        DataError: They cannot be read.
        ConfigError: An option is impossible.
    """
    first = paths[0]
    if len(paths) == 1 and (first / NAME).is_file():
        return [_data_set(first)]
    # what the user says of columns and axes counts in a copy
    if len(paths) == 1 and not set(options) - {"label", "few"} and _is_hdf5(first):
        return _hdf5(first, options.get("label") or (), note)
    source = open_source(paths, missing=True, **options)
    for text in source.notes:
        note(text)

    def read(pieces: Pieces) -> Arrays:
        parts = [source.read(start, stop) for start, stop in pieces]
        return {name: to_storable(join_samples([part[name] for part in parts])) for name in fields}

    fields = infer_fields(source)
    return [FieldGroup(source.samples, fields, read, plan=source.plan, total=source.total)]


def _is_hdf5(path: Path) -> bool:
    """Whether it is a file, sealed or not, that begins as HDF5 does, and holds arrays."""
    if not path.is_file() or Hdf5TableImporter.accepts(path):
        return False
    with reading(path), SealedFile(path) if is_sealed(path) else open(path, "rb") as file:
        return file.read(len(SIGNATURE)) == SIGNATURE


def _data_set(folder: Path) -> FieldGroup:
    reader = Reader(folder, driver="posix", verify=False)
    manifest = reader.manifest
    first = manifest.shards[0]
    layouts, slow = {}, {}
    with reading(reader.path(0)), open_file(reader.path(0)) as file:
        for name, field in () if first.groups else manifest.fields.items():
            path = first.dataset(name) + ("/values" if field.ragged else "")
            layout = ChunkLayout.of(trusted_dataset(file, path, reader.path(0)))
            layouts[name] = layout.describe()
            if layout.is_bad:
                slow[name] = layout.describe_cost()
    files = {shard.file: shard.samples for shard in manifest.shards}

    def read(pieces: Pieces) -> Arrays:
        arrays = reader.read(pieces)
        dense = {name: field for name, field in manifest.fields.items() if not field.ragged}
        return arrays | {name: with_nan(arrays[name], field.fill) for name, field in dense.items()}

    return FieldGroup(manifest.samples, manifest.fields, read, layouts, slow, files, manifest.plan)


def _hdf5(path: Path, labels: Sequence[str], note: Note) -> list[FieldGroup]:
    """A part for each length of the datasets in a file."""
    variables, left_out = list_variables(path)
    for name, variable in list(variables.items()):
        if max(variable.layout.sample_bytes, variable.layout.read_bytes) > LARGEST_SAMPLE:
            left_out[name] = f"a sample has {variable.layout.sample_bytes:,} bytes"
            del variables[name]
    reasons = [f"{name}: {why}" for name, why in left_out.items()]
    if not variables:
        shown = "; ".join(reasons[:SHOWN_REASONS]) or "none at all"
        raise DataError(
            f"it has no datasets of numbers that can be read: {shown}",
            file=path,
            remedy="see it with h5dump -H",
        )
    for text in reasons[:SHOWN_REASONS]:
        note(text)
    if len(reasons) > SHOWN_REASONS:
        note(f"{len(reasons) - SHOWN_REASONS:,} more datasets cannot be fields; {PER_SAMPLE}")
    lengths: dict[int, dict[str, Hdf5Variable]] = {}
    for name, variable in variables.items():
        length = 1 if _is_one(variable) else variable.samples
        lengths.setdefault(length, {})[name] = variable
    # coordinates alone come last
    parts = sorted(
        lengths.items(), key=lambda part: all(var.coordinate for var in part[1].values())
    )
    return [_hdf5_part(path, length, held, labels) for length, held in parts]


def _is_one(variable: Hdf5Variable) -> bool:
    """Whether it is a map without time: one sample."""
    return variable.is_map and not variable.coordinate


def _hdf5_part(
    path: Path, samples: int, variables: dict[str, Hdf5Variable], labels: Sequence[str]
) -> FieldGroup:
    """The datasets of a file that have as many samples."""
    shapes = {
        name: variable.layout.shape if _is_one(variable) else variable.layout.shape[1:]
        for name, variable in variables.items()
    }

    def read(pieces: Pieces) -> Arrays:
        total = sum(stop - start for start, stop in pieces)
        arrays = {}
        with reading(path), open_file(path) as file:
            for name, variable in variables.items():
                stored = np.empty((total, *shapes[name]), variable.packing.stored)
                one = _is_one(variable)
                ranges = [(0, variable.samples)] if one else pieces
                rows = stored.reshape(variable.layout.shape) if one else stored
                read_ranges(trusted_dataset(file, name, path), ranges, rows)
                arrays[name] = variable.packing.decode(stored)
        return arrays

    roles = {name: _role(name, variable, labels) for name, variable in variables.items()}
    empty = {name: np.empty(0, var.packing.stored) for name, var in variables.items()}
    fields = {
        name: Field(
            variable.packing.decode(empty[name]).dtype.name,
            shapes[name],
            roles[name],
            units=variable.units,
        )
        for name, variable in variables.items()
    }
    layouts = {name: variable.layout for name, variable in variables.items()}
    return FieldGroup(
        samples,
        fields,
        read,
        {name: layout.describe() for name, layout in layouts.items()},
        {name: layout.describe_cost() for name, layout in layouts.items() if layout.is_bad},
        plan=_plan(variables, roles),
        about={name: "coordinate" for name, var in variables.items() if var.coordinate},
    )


def _plan(variables: dict[str, Hdf5Variable], roles: dict[str, Role]) -> ReadingPlan | None:
    """What the axes of datasets are, where the file names them."""
    arrays = {
        name: msgspec.structs.replace(variable.plan, role=roles[name], unit=variable.units)
        for name, variable in variables.items()
        if variable.plan.axes and not variable.coordinate
    }
    return ReadingPlan(arrays=arrays) if arrays else None


def _role(name: str, variable: Hdf5Variable, labels: Sequence[str]) -> Role:
    last = name.rpartition("/")[2]
    if variable.coordinate and name not in labels and last not in labels:
        return "other"
    if name in labels or last in labels or (not labels and last.lower() in LABEL_NAMES):
        return "label"
    looks = variable.layout.shape[1:] or "float" in variable.dtype
    return "feature" if looks else "other"
