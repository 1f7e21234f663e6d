"""Summarizes any data for `mpidl look`: value ranges, missing values, classes and layout."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.base.files import reading
from mpidl.base.log import logger, route_messages
from mpidl.data.prepare.fields import infer_fields
from mpidl.data.schema.field import Arrays, Field, to_storable
from mpidl.data.schema.manifest import NAME, has_shard_digest
from mpidl.data.schema.missing import with_nan
from mpidl.data.schema.moments import Moments
from mpidl.data.schema.plan import ReadingPlan, Role
from mpidl.data.schema.ragged import join_samples, values_of
from mpidl.data.schema.ranges import Ranges
from mpidl.data.sources.source import LABEL_NAMES
from mpidl.data.storage.arrays.hdf5_values import open_array_rows
from mpidl.data.storage.chunks import ChunkLayout
from mpidl.data.storage.comparison import warn_of_damage
from mpidl.data.storage.hdf5 import is_hdf5, open_file, trusted_dataset
from mpidl.data.storage.reader import EAGER_BYTES, SurveyReader
from mpidl.data.storage.verification import matches_manifest
from mpidl.errors import DataError, MpidlError, wrap
from mpidl.importers.formats import open_source
from mpidl.importers.formats.sample_list import is_sample_list
from mpidl.importers.formats.tabular import Hdf5TableImporter
from mpidl.importers.hdf5.discovery import (
    MAX_OBJECTS,
    PER_SAMPLE,
    RECORDS,
    Hdf5Variable,
    list_variables,
)
from mpidl.importers.opener.file import find_results
from mpidl.importers.planning.outline import FileOutline

BLOCKS = 256  # number of evenly spaced ranges that the scanned samples come from
SCAN_BYTES = 256 << 20  # limit on the bytes scanned, unless all samples are requested
READ_BYTES = 32 << 20  # bytes per read
LARGEST_SAMPLE = 1 << 30  # bytes; larger samples are skipped, since a file may claim any size
MAX_CLASSES = 20_000  # limit on the distinct labels counted
MAX_COLUMNS = 500  # limit on the table columns summarized individually


@dataclass(frozen=True)
class FieldGroup:
    """Fields with the same number of samples, and a function to read them.

    Attributes:
        read: Returns an array (n, *shape) per field for ascending sample ranges.
        layouts: Description of each field's storage layout, if known.
        slow: For each badly chunked field, the cost of a read.
        files: Number of samples in each file.
        total: Number of samples in the files if only a subsample was opened, otherwise None.
        plan: How the columns or axes are interpreted, if the files have columns or named axes.
        about: For some fields, a word to display instead of their role, such as "coordinate".
    """

    samples: int
    fields: dict[str, Field]
    read: Callable[[Ranges], Arrays]
    layouts: Mapping[str, str] = field(default_factory=dict)
    slow: Mapping[str, str] = field(default_factory=dict)
    files: Mapping[str, int] = field(default_factory=dict)
    plan: ReadingPlan | None = None
    total: int | None = None
    about: Mapping[str, str] = field(default_factory=dict)

    @property
    def sample_bytes(self) -> int:
        return max(1, sum(spec.sample_bytes for spec in self.fields.values()))


@dataclass
class FieldValues:
    """Running statistics of one field.

    Attributes:
        moments: Moments of the finite elements, pooled over channels.
        classes: Number of elements of each class; None if there are too many or they are not
            integers.
    """

    moments: Moments = field(default_factory=lambda: Moments.empty(1))
    nan: int = 0
    infinite: int = 0
    classes: dict[int, int] | None = None

    def add(self, array: NDArray[Any]) -> None:
        """Update the running statistics with an array of samples."""
        flat = array.reshape(-1)
        if flat.dtype.kind == "f":
            finite = np.isfinite(flat)
            nan = int(np.isnan(flat).sum())
            self.nan += nan
            self.infinite += flat.size - int(finite.sum()) - nan
            flat = flat[finite]
        if flat.size:
            self._count_classes(flat)
            self.moments.add(flat)

    def _count_classes(self, flat: NDArray[Any]) -> None:
        if self.classes is None:
            return
        values, counts = np.unique(flat, return_counts=True)
        if flat.dtype.kind not in "iu" or len(values) > MAX_CLASSES:
            self.classes = None
            return
        for value, count in zip(values.tolist(), counts.tolist(), strict=True):
            self.classes[value] = self.classes.get(value, 0) + count
        if len(self.classes) > MAX_CLASSES:
            self.classes = None

    def summary(self) -> dict[str, Any]:
        """Return the statistics for display and --json, with None for non-finite values."""
        moments = self.moments
        arrays = moments.smallest, moments.mean, moments.deviations(), moments.largest
        numbers = {
            key: float(array[0]) if moments.count[0] else math.nan
            for key, array in zip(("min", "mean", "std", "max"), arrays, strict=True)
        }
        return {
            **{key: value if math.isfinite(value) else None for key, value in numbers.items()},
            "nan": self.nan,
            "infinite": self.infinite,
        }


def choose(samples: int, wanted: int) -> list[tuple[int, int]]:
    """Return evenly spaced sample ranges that hold about `wanted` samples, or all if it is 0."""
    if not 0 < wanted < samples:
        return [(0, samples)] if samples else []
    blocks = min(wanted, BLOCKS)
    pieces = []
    for index in range(blocks):
        start, following = index * samples // blocks, (index + 1) * samples // blocks
        length = (index + 1) * wanted // blocks - index * wanted // blocks
        pieces.append((start, min(start + length, following)))
    return pieces


def affordable(part: FieldGroup, wanted: int) -> int:
    """Return the number of samples to scan, limited by `SCAN_BYTES`; 0 means all."""
    if wanted == 0 or (part.samples <= wanted and part.samples * part.sample_bytes <= SCAN_BYTES):
        return 0
    return max(1, min(wanted, part.samples, SCAN_BYTES // part.sample_bytes))


def scan(part: FieldGroup, wanted: int) -> tuple[dict[str, Any], int]:
    """Scan about `wanted` samples (0 for all), logging read errors.

    Returns:
        A summary of each field for display and --json, and the number of samples scanned.
    """
    values = {
        name: FieldValues(classes={} if spec.role == "label" else None)
        for name, spec in part.fields.items()
    }
    columns = {
        name: [FieldValues() for _ in spec.columns[:MAX_COLUMNS]]
        for name, spec in part.fields.items()
    }
    scanned = 0
    try:
        for pieces in _read_batches(part, choose(part.samples, affordable(part, wanted))):
            for name, array in part.read(pieces).items():
                values[name].add(values_of(array))
                for place, column in enumerate(columns[name]):
                    column.add(array[..., place])
            scanned += sum(stop - start for start, stop in pieces)
    except (MpidlError, OSError, MemoryError, ValueError, RuntimeError, KeyError) as error:
        logger.info(f"reading stopped after {scanned:,} samples: {wrap(error, 'reading samples')}")
    summaries = {
        name: _describe(known, values[name], part, name)
        | {"columns": {c: v.summary() for c, v in zip(known.columns, columns[name], strict=False)}}
        for name, known in part.fields.items()
    }
    return summaries, scanned


def _read_batches(part: FieldGroup, pieces: list[tuple[int, int]]) -> list[list[tuple[int, int]]]:
    """Split sample ranges into groups of at most `READ_BYTES`."""
    most = max(1, READ_BYTES // part.sample_bytes)
    groups: list[list[tuple[int, int]]] = []
    room = 0
    for start, stop in pieces:
        while start < stop:
            if room == 0:
                groups.append([])
                room = most
            end = min(stop, start + room)
            groups[-1].append((start, end))
            room -= end - start
            start = end
    return groups


def _describe(known: Field, values: FieldValues, part: FieldGroup, name: str) -> dict[str, Any]:
    summary: dict[str, Any] = {
        "dtype": known.dtype,
        "shape": list(known.shape),
        "type": known.type_name if known.ragged or known.encoded else None,
        "role": part.about.get(name, known.role),
        **values.summary(),
        "layout": part.layouts.get(name),
        "slow": part.slow.get(name),
    }
    if values.classes:
        names = known.class_names or ()
        summary["classes"] = {
            str(value): {"name": names[value] if 0 <= value < len(names) else None, "count": count}
            for value, count in sorted(values.classes.items())
        }
    return summary


SHOWN_REASONS = 8


def open_parts(
    paths: Sequence[Path], outline: FileOutline | None = None, **options: Any
) -> list[FieldGroup]:
    """Open a dataset folder or raw files, and return their fields grouped by length.

    Args:
        outline: The outline of the first file, for the case that it is too large to list.
        options: Arguments for `open_source`.

    Raises:
        DataError: The data cannot be read.
        ConfigError: An option is invalid.
    """
    first = min(paths, key=is_sample_list)
    if len(paths) == 1 and (first / NAME).is_file():
        return [_data_set(first)]
    # Other reading options need the importer, which shows the data as `mpidl shard` would copy them
    is_listed = not set(options) - {"label", "few"} and _is_hdf5(first)
    outline = outline or FileOutline()
    labels = options.get("label") or ()
    has_table = is_listed and any(map(is_sample_list, paths))
    if is_listed and (len(paths) == 1 or has_table):
        return _hdf5(first, labels, outline)
    try:
        is_large = is_listed and _has_too_many(outline)
        source = None if is_large else open_source(paths, missing=True, **options)
    except DataError as error:
        if not (is_listed and all(map(is_hdf5, paths))):
            raise
        logger.info(f"the files cannot be joined without options: {error.where}: {error.what}")
        source = None
    if source is None:
        logger.info(f"showing only {first}")
        return _hdf5(first, labels, outline)
    for text in source.notes:
        logger.info(text)

    def read(pieces: Ranges) -> Arrays:
        parts = [source.read(start, stop) for start, stop in pieces]
        return {name: to_storable(join_samples([part[name] for part in parts])) for name in fields}

    with route_messages(None):
        fields = infer_fields(source)
    return [FieldGroup(source.samples, fields, read, plan=source.plan, total=source.total)]


def _is_hdf5(path: Path) -> bool:
    """Return whether a path is a plain or encrypted HDF5 file that does not hold a table."""
    if find_results(path):
        return False
    return path.suffix != ".mat" and is_hdf5(path) and not Hdf5TableImporter.accepts(path)


def _data_set(folder: Path) -> FieldGroup:
    reader = SurveyReader(folder, driver="posix", verify=False)
    reader.check_all_files()
    _compare_if_small(reader)
    manifest = reader.manifest
    first = manifest.shards[0]
    layouts, slow = {}, {}
    with reading(reader.path(0)), open_file(reader.path(0)) as file:
        for name, field in () if first.groups or manifest.table else manifest.fields.items():
            path = first.dataset(manifest.copies.get(name, name))
            path += "/values" if field.ragged else ""
            layout = ChunkLayout.of(trusted_dataset(file, path, reader.path(0)))
            layouts[name] = layout.describe()
            if layout.is_bad:
                slow[name] = layout.describe_cost()
    files = {} if manifest.table else {shard.file: shard.samples for shard in manifest.shards}

    def read(pieces: Ranges) -> Arrays:
        arrays = reader.read(pieces)
        dense = {name: field for name, field in manifest.fields.items() if not field.ragged}
        return arrays | {name: with_nan(arrays[name], field.fill) for name, field in dense.items()}

    return FieldGroup(manifest.samples, manifest.fields, read, layouts, slow, files, manifest.plan)


def _compare_if_small(reader: SurveyReader) -> None:
    """Warn of shards that do not match their checksums, or say that they were not compared."""
    listed = enumerate(reader.manifest.shards)
    shards = {reader.path(index): shard for index, shard in listed if has_shard_digest(shard)}
    if sum(shard.bytes for shard in shards.values()) > EAGER_BYTES:
        logger.info("these values were not compared with their checksums; training compares them")
        return
    damaged = [str(path) for path, shard in shards.items() if not matches_manifest(path, shard)]
    warn_of_damage(damaged, "restore them")


def _has_too_many(outline: FileOutline) -> bool:
    return bool(outline.repeats) and sum(array.count for array in outline.arrays) > MAX_OBJECTS


def _list_arrays(
    path: Path, outline: FileOutline
) -> tuple[dict[str, Hdf5Variable], dict[str, str]]:
    """Return `list_variables` of a file; if it is too large, only the first of similar objects."""
    try:
        if not _has_too_many(outline):
            return list_variables(path)
    except DataError:  # its groups count too
        if not outline.repeats:
            raise
    logger.info(
        f"skipped {len(outline.repeats):,} groups and arrays that resemble another, such as "
        f"{min(outline.repeats)}, since the file has more than {MAX_OBJECTS:,}; --feature with a "
        "pattern examines them all"
    )
    return list_variables(path, skipped=outline.repeats)


def _hdf5(path: Path, labels: Sequence[str], outline: FileOutline) -> list[FieldGroup]:
    """Return the HDF5 datasets of a file, grouped by their number of samples."""
    variables, left_out = _list_arrays(path, outline)
    for name, variable in list(variables.items()):
        if max(variable.layout.sample_bytes, variable.layout.read_bytes) > LARGEST_SAMPLE:
            left_out[name] = f"a sample has {variable.layout.sample_bytes:,} bytes"
            del variables[name]
    reasons = [f"{name}: {why}" for name, why in left_out.items()]
    if not variables and RECORDS not in left_out.values():
        shown = "; ".join(reasons[:SHOWN_REASONS]) or "none at all"
        raise DataError(
            f"has no numeric HDF5 datasets that can be read: {shown}",
            file=path,
            remedy="see it with h5dump -H",
        )
    for text in reasons[:SHOWN_REASONS]:
        logger.info(text)
    if len(reasons) > SHOWN_REASONS:
        logger.info(
            f"{len(reasons) - SHOWN_REASONS:,} more datasets cannot be fields; {PER_SAMPLE}"
        )
    lengths: dict[int, dict[str, Hdf5Variable]] = {}
    for name, variable in variables.items():
        length = 1 if _is_single_sample(variable) else variable.samples
        lengths.setdefault(length, {})[name] = variable
    # coordinates alone come last
    parts = sorted(
        lengths.items(), key=lambda part: all(var.coordinate for var in part[1].values())
    )
    return [_hdf5_part(path, length, group, labels) for length, group in parts]


def _is_single_sample(variable: Hdf5Variable) -> bool:
    """Return whether a variable is a single spatial grid without a time axis."""
    return variable.is_map and not variable.coordinate


def _hdf5_part(
    path: Path, samples: int, variables: dict[str, Hdf5Variable], labels: Sequence[str]
) -> FieldGroup:
    """Return a `FieldGroup` for HDF5 datasets that all have `samples` samples."""
    shapes = {
        name: variable.layout.shape if _is_single_sample(variable) else variable.layout.shape[1:]
        for name, variable in variables.items()
    }

    def read(pieces: Ranges) -> Arrays:
        total = sum(stop - start for start, stop in pieces)
        arrays = {}
        with reading(path), open_file(path) as file:
            for name, variable in variables.items():
                stored = np.empty((total, *shapes[name]), variable.packing.stored)
                single = _is_single_sample(variable)
                ranges = [(0, variable.samples)] if single else pieces
                rows = stored.reshape(variable.layout.shape) if single else stored
                dataset = trusted_dataset(file, name, path)
                open_array_rows(dataset, path).read_into(ranges, rows)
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
    """Return a `ReadingPlan` with the HDF5 datasets' axis names; None if they have none."""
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
