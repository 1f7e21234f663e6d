"""Creates a dataset from existing HDF5 and NetCDF-4 files in place, writing only a manifest."""

from __future__ import annotations

import math
import shutil
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from functools import reduce
from itertools import accumulate
from pathlib import Path
from typing import Any

import numpy as np
from msgspec.structs import replace

from mpidl.comm.context import Context
from mpidl.data.formats import detect_format, with_named_roles
from mpidl.data.formats.hdf5_samples import Hdf5Samples, SamplePer
from mpidl.data.formats.netcdf import is_classic
from mpidl.data.prepare.fields import (
    Tally,
    absent_classes,
    complete_fields,
    has_statistics,
    local_segments,
    note_roles,
)
from mpidl.data.prepare.index_views import SeriesFiles, find_scaled, with_unpacking
from mpidl.data.schema.field import Arrays, Field, describe_field
from mpidl.data.schema.manifest import (
    VERSION,
    Manifest,
    Shard,
    new_manifest,
    save_manifest,
    stored_fields,
)
from mpidl.data.schema.missing import MissingValues, with_nan
from mpidl.data.schema.plan import OPEN, ReadingPlan, Role
from mpidl.data.schema.ranges import overlaps
from mpidl.data.schema.windows import StoredWindows
from mpidl.data.sources.axes import of_samples, seems_first
from mpidl.data.sources.hdf5_discovery import (
    ExaminedFile,
    Hdf5Variable,
    absolute_path,
    check_alike,
    doubt_rows,
    examine,
    note_packed,
    remarks,
)
from mpidl.data.sources.series_windows import Windows, require_forecast, with_windows
from mpidl.data.sources.source import Roles, infer_role
from mpidl.data.storage.arrays.shard_index import index_file_name, write_index_file
from mpidl.data.storage.arrays.unwritten import note_unwritten
from mpidl.data.storage.chunks import repack_command
from mpidl.data.storage.folder import finish_folder, start_folder
from mpidl.data.storage.reader import Reader
from mpidl.errors import DataError, MpidlError
from mpidl.log import Writer, logger, route_notes
from mpidl.storage import choose_protection, current_operation

READ_BYTES = 32 << 20  # bytes of samples per read
Progress = Callable[[int, int], None]


@dataclass(frozen=True)
class IndexOptions:
    """Options of `index_files`.

    Attributes:
        features: Names or paths of the feature HDF5 datasets; inferred if empty.
        labels: Names or paths of the label HDF5 datasets; recognized by name if empty.
        rows: The (start, stop) range of samples over all files; stop may be None.
        checksum: Store the SHA-256 of each file and of its blocks.
        statistics: Compute the mean and standard deviation of the features.
        sample: Fraction of the samples from which the statistics are estimated.
        missing: Allow missing feature values, to be imputed by the mean.
        plan: Holds the values that the user has declared as missing.
        overwrite: Replace an existing dataset.
        sample_per: What makes up one sample: a row, a file or a group. None means a row, with a
            note to the user if files or groups might be the samples instead.
        windows: Treat rows as time steps, and make each sample a sliding window over them.
        unpack: Apply `scale_factor` and `add_offset` while reading.
    """

    features: Sequence[str] = ()
    labels: Sequence[str] = ()
    rows: tuple[int, int | None] = (0, None)
    checksum: bool = False
    statistics: bool = True
    sample: float = 1.0
    missing: bool = False
    overwrite: bool = False
    plan: ReadingPlan = OPEN
    sample_per: SamplePer | None = None
    windows: Windows | None = None
    unpack: bool = True


@dataclass
class IndexResult:
    """The manifest of an indexed dataset, and the problems found in its files.

    Attributes:
        missing: Missing-value counts of each field that was read.
        slow: For each badly chunked file, the read costs and the command that fixes them.
    """

    manifest: Manifest
    missing: dict[str, MissingValues] = field(default_factory=dict)
    slow: dict[str, dict[str, Any]] = field(default_factory=dict)


def index_files(
    paths: Sequence[Path],
    folder: Path,
    options: IndexOptions,
    context: Context,
    *,
    note: Writer = lambda text: None,
    progress: Progress = lambda count, total: None,
) -> IndexResult:
    """Create the dataset `folder` atomically from files that stay in place. Collective.

    Args:
        paths: HDF5 or NetCDF-4 files in sample order.
        note: Called on every rank with a message for each anomaly in the data.
        progress: Called on every rank with the number of samples just read and this rank's total.

    Raises:
        DataError: On every rank, if a file or an option is invalid or the folder cannot be written.
    """
    replaces = options.overwrite
    unfinished = context.on_root(
        lambda: start_folder(folder, paths, overwrite=replaces), f"preparing {folder}", Path
    )
    try:
        context.on_root(lambda: _check_options(options), "reading the options")
        if options.sample_per in ("file", "group"):
            plan = _plan_groups(paths, options.sample_per, options, context)
        else:
            plan = context.on_root(lambda: _plan(paths, options), "looking into the files", _Plan)
        for text in plan.notes:
            note(text)
        protection = choose_protection(context=context)  # a manifest has statistics and names

        def save(manifest: Manifest) -> None:
            current_operation().access.allow_own(unfinished)
            save_manifest(unfinished, manifest, protection.create_key())

        context.on_root(lambda: save(plan.manifest), f"writing {unfinished}")
        with route_notes(note):
            indexed = _Scan(unfinished, plan, options, context, progress).run()
        context.on_root(lambda: save(indexed.manifest), f"writing {folder}")
        context.on_root(
            lambda: finish_folder(unfinished, folder, overwrite=replaces), f"publishing {folder}"
        )
    except MpidlError:
        if context.is_root:
            shutil.rmtree(unfinished, ignore_errors=True)
        raise
    return indexed


@dataclass
class _Plan:
    """What `mpidl index` learns from the metadata of the files, before it reads their data.

    Attributes:
        manifest: The manifest without classes, statistics and checksums.
        slow: See `IndexResult.slow`.
        optional: See `Source.optional_labels`.
        windows: The samples, if `manifest` describes their time steps.
    """

    manifest: Manifest
    slow: dict[str, dict[str, Any]]
    notes: list[str]
    optional: list[str] = field(default_factory=list)
    windows: StoredWindows | None = None


def _check_options(options: IndexOptions) -> None:
    if not 0 < options.sample <= 1:
        raise DataError(
            f"--sample must be a fraction of the samples, but is {options.sample}",
            where="",
            option="--sample",
            remedy="choose more than 0 and at most 1",
        )
    if options.windows is not None:
        options.windows.check()
        if options.sample_per in ("file", "group"):
            raise DataError(
                f"--frames cannot be used in place with --sample-per {options.sample_per}",
                where="",
                option="--frames",
                remedy="copy the data with 'mpidl shard'",
            )
    if options.missing and not options.statistics:
        raise DataError(
            "missing values cannot be imputed without statistics",
            where="--missing mean",
            option="--missing",
            remedy="remove --no-statistics; --sample 0.01 estimates them quickly",
        )


def _check_format(path: Path) -> None:
    """Raise an error that recommends `mpidl shard` if a file's format cannot be read in place."""
    try:
        name = "NetCDF-3" if is_classic(path) else detect_format(path)
    except MpidlError:
        return  # HDF5 files may have any suffix; other errors are reported when they are opened
    if name in ("NetCDF-3", "parquet", "zarr", "npz", "npy", "webdataset") or path.suffix == ".csv":
        raise DataError(
            f"has the format {name}, but only HDF5 and NetCDF-4 files can be read in place",
            file=path,
            remedy="convert it with 'mpidl shard'",
        )


def _plan(paths: Sequence[Path], options: IndexOptions) -> _Plan:
    _check_format(paths[0])
    wanted = [*options.features, *(options.labels if options.features else ())]
    files = [examine(path, wanted).lacking(options.plan) for path in paths]
    scaled = find_scaled([file.variables for file in files]) if options.unpack else set()
    check_alike(files, scaled)
    notes: list[str] = []
    fields = _roles(files[0], options, notes)
    files = [file.only(list(fields)) for file in files]
    plan = options.plan.with_words(_describe_axes(files[0], fields))
    notes += remarks(files[0], unpacked=options.unpack)
    windows = None
    if options.windows is not None:
        series = SeriesFiles.of(files)
        files = series.files
        notes += series.notes
        plan = replace(plan, series=series.plan)
        past = _find_past(files[0], options, scaled)
        windows = series.cut(options.windows, slice(*options.rows), fields, past)
    elif not options.sample_per:
        notes += doubt_rows(files, options.plan)
    rows = _select_rows([file.samples for file in files], options.rows)
    notes += note_unwritten(
        text for n, *span in rows for text in files[n].describe_unwritten(*span)
    )
    shards = tuple(files[number].shard(low, high) for number, low, high in rows)
    variables = [files[number].variables for number, _, _ in rows]
    manifest = with_unpacking(new_manifest("in-place", fields, shards, plan), variables, scaled)
    return _Plan(manifest, _slow_files(files), notes, windows=windows)


def _find_past(first: ExaminedFile, options: IndexOptions, scaled: set[str]) -> list[str]:
    """Return the labels that are also named as features, so that their past is an input."""
    features = set(map(first.field, options.features))
    past = [name for name in map(first.field, options.labels) if name in features]
    require_forecast(past, options.windows, str(first.path))
    for name in past:
        if name not in scaled and not first.variables[name].dtype.startswith("float"):
            raise DataError(
                f"the past of the integer label {name!r} cannot be a feature in place",
                file=first.path,
                column=name,
                remedy="copy the data with 'mpidl shard', with --real-labels for a regression",
            )
    return past


def _plan_groups(
    paths: Sequence[Path], per: SamplePer, options: IndexOptions, context: Context
) -> _Plan:
    """Examine files in which each file or HDF5 group is one sample. Collective."""
    roles = Roles(tuple(options.features), tuple(options.labels), plan=options.plan)
    samples = Hdf5Samples(paths, per, roles, context, raw=True)
    source = samples.source(context)

    def plan() -> _Plan:
        named = with_named_roles(source, roles, samples.files[0])
        counts = [len(samples.groups(number)) for number in range(len(samples.files))]
        shards = []
        for number, low, high in _select_rows(counts, options.rows):
            path = absolute_path(Path(samples.files[number]))
            state, groups = path.stat(), tuple(samples.groups(number)[low:high])
            shard = Shard(str(path), high - low, state.st_size, mtime_ns=state.st_mtime_ns)
            shards.append(replace(shard, datasets=samples.datasets, groups=groups))
        dense = {name for name, spec in named.fields.items() if not spec.ragged}
        scaled = find_scaled([samples.variables]) & dense if options.unpack else set()
        packed = {name: var for name, var in samples.variables.items() if name not in scaled}
        notes = [*source.notes, *note_packed(packed)]
        manifest = new_manifest("in-place", named.fields, tuple(shards), options.plan)
        manifest = with_unpacking(manifest, [samples.variables] * len(shards), scaled)
        return _Plan(manifest, {}, notes, named.optional_labels)

    with closing(samples):
        return context.on_root(plan, "looking into the files", _Plan)


def _roles(first: ExaminedFile, options: IndexOptions, notes: list[str]) -> dict[str, Field]:
    """Return the fields of a file that are features or labels.

    Roles named by the user take precedence. Otherwise they are inferred from name, dtype and shape.
    """
    labels = [first.field(name) for name in options.labels]
    features = [first.field(name) for name in options.features]
    given: dict[str, Role] = {
        **dict.fromkeys(features, "feature"),
        **dict.fromkeys(labels, "label"),
    }
    named = labels[0] if labels else ("" if features else None)
    fields = {}
    for name, variable in first.variables.items():
        sample = np.broadcast_to(np.zeros((), variable.dtype), (1, *variable.layout.shape[1:]))
        role = given.get(name) or infer_role(name, sample, named)
        fields[name] = describe_field(sample, role, variable.describe(packed=True))
    others = [name for name, spec in fields.items() if spec.role == "other"]
    if others:
        notes.append(
            f"skipped, neither features nor labels by name and shape: {', '.join(others)}; "
            "choose fields with --feature and --label"
        )
    turned = [name for name, variable in first.variables.items() if _channels_first(variable)]
    if turned:
        notes.append(
            f"{', '.join(turned)}: channels or levels come first, but models expect them last: "
            "'mpidl shard' moves them; in place, the last axis counts as channels"
        )
    chosen = {name: spec for name, spec in fields.items() if name not in others}
    if not chosen:
        raise DataError(
            "the features cannot be chosen automatically, because each HDF5 dataset holds only one "
            f"integer per sample: {', '.join(others)}",
            file=first.path,
            option="--feature",
            remedy="name one with --feature",
        )
    return chosen


def _describe_axes(first: ExaminedFile, fields: Mapping[str, Field]) -> ReadingPlan:
    """Return a `ReadingPlan` with the axis names of each field, such that no axis is moved."""
    arrays = {}
    for name, known in fields.items():
        plan = first.variables[name].plan
        if plan.axes:
            kept = ["other" if axis == "channel" else axis for axis in plan.axes[:-1]]
            axes: Any = (*kept, plan.axes[-1])
            arrays[name] = replace(plan, axes=axes, role=known.role, unit=known.units)
    return ReadingPlan(arrays=arrays)


def _channels_first(variable: Hdf5Variable) -> bool:
    """Return whether the channel axis of a sample is not its last axis."""
    shape = variable.layout.shape[1:]
    if not variable.plan.axes:
        return len(shape) == 3 and seems_first(shape)
    return "channel" in of_samples(variable.plan.axes)[:-1]


def _select_rows(counts: Sequence[int], rows: tuple[int, int | None]) -> list[tuple[int, int, int]]:
    """Map a global sample range to (file index, start, stop) for each file that it overlaps."""
    start, stop, _ = slice(*rows).indices(sum(counts))
    selected = list(overlaps([0, *accumulate(counts)], start, stop))
    if not selected:
        raise DataError(
            f"the files hold {sum(counts):,} samples, but --rows selects none of them: {rows}",
            where="",
            option="--rows",
            remedy="choose other --rows",
        )
    return selected


def _slow_files(files: Sequence[ExaminedFile]) -> dict[str, dict[str, Any]]:
    """Return the read costs and the h5repack command for each file with a slow chunk layout."""
    slow = {}
    for file in files:
        layouts = {file.paths[name]: var.layout for name, var in file.variables.items()}
        bad = {path: layout for path, layout in layouts.items() if layout.is_bad}
        if bad:
            slow[str(file.path)] = {
                "fields": {path: layout.describe_cost() for path, layout in bad.items()},
                "command": repack_command(file.path, bad),
            }
    return slow


def _evenly_spaced(start: int, stop: int, rows: int, samples: int) -> list[tuple[int, int]]:
    """Return part of an evenly spaced subsample, as (start, stop) ranges of samples.

    Args:
        start: Position in the subsample of the first sample to return.
        stop: Position in the subsample at which to stop.
        rows: Size of the subsample.
        samples: Size of the dataset.
    """
    if rows == samples:
        return [(start, stop)]
    chosen = [index * samples // rows for index in range(start, stop)]
    return [(sample, sample + 1) for sample in chosen]


@dataclass
class _Scan:
    """Computes the statistics and checksums of a dataset by reading its files on all ranks."""

    folder: Path
    plan: _Plan
    options: IndexOptions
    context: Context
    progress: Progress
    total: int = 0

    def run(self) -> IndexResult:
        """Return the result with the complete manifest. Collective."""
        manifest = self.plan.manifest
        dense = {name: field for name, field in manifest.fields.items() if not field.ragged}
        labels = [name for name, field in dense.items() if field.role == "label"]
        features = [name for name in dense if name not in labels]
        samples = manifest.samples
        count = max(1, math.ceil(samples * self.options.sample))
        # The target of a forecast is as large as its input, and has no classes to count.
        # Masking needs to know of every missing target, however.
        is_sampled = self.plan.windows is not None and not self.options.missing
        targets = [name for name in labels if is_sampled and has_statistics(dense[name])]
        parts = [([name for name in labels if name not in targets], samples), (targets, count)]
        parts += [(features, count)] if self.options.statistics else []
        tallies = {name: Tally.of(field) for name, field in manifest.fields.items()}
        missing: dict[str, MissingValues] = {}
        self.total = sum(rows // self.context.size for names, rows in parts if names)
        for names, rows in parts:
            if names:
                missing |= self._read(names, rows, tallies)
        fields = self._complete(tallies, missing)
        if self.options.checksum:
            manifest = replace(manifest, version=VERSION, shards=self._checksums())
        sampled = count if self.options.statistics and count < samples else None
        manifest = replace(manifest, fields=fields, sampled=sampled)
        if self.plan.windows is not None:
            manifest = with_windows(manifest, self.plan.windows, missing=self.options.missing)
        note_roles(manifest.fields)
        return IndexResult(manifest, missing, self.plan.slow)

    def _read(
        self, names: Sequence[str], rows: int, tallies: dict[str, Tally]
    ) -> dict[str, MissingValues]:
        """Add `rows` evenly spaced samples of some fields to their statistics. Collective."""
        local = {name: MissingValues() for name in names}
        reader = Reader(self.folder, context=self.context, driver="posix", fields=names)
        with self.context.fail_together("reading the samples"), reader:
            memory: Arrays | None = None
            step = max(1, READ_BYTES // sum(field.sample_bytes for field in reader.fields.values()))
            segments = local_segments(rows, step, self.context.rank, self.context.size)
            for segment, (low, high) in segments.items():
                for start in range(low, high, step):
                    pieces = _evenly_spaced(start, min(start + step, high), rows, len(reader))
                    memory = reader.read(pieces, memory, threads=self.context.cores.used)
                    numbers = np.concatenate([np.arange(*piece) for piece in pieces])
                    for name, array in memory.items():
                        fill, role = reader.fields[name].fill, reader.fields[name].role
                        good = local[name].add(array, fill, numbers)
                        gaps = self._allows_missing(name)
                        tallies[name].add(with_nan(array, fill) if gaps else good, role)
                    self.progress(len(numbers), self.total)
                for name in names:
                    tallies[name].finish_segment(segment)
        everywhere = self.context.allgather_object(local, dict[str, MissingValues])
        return {
            name: reduce(MissingValues.merged, (part[name] for part in everywhere), MissingValues())
            for name in names
        }

    def _allows_missing(self, name: str) -> bool:
        """Return whether missing values of a field get imputed or masked."""
        return self.options.missing and has_statistics(self.plan.manifest.fields[name])

    def _complete(
        self, tallies: dict[str, Tally], missing: Mapping[str, MissingValues]
    ) -> dict[str, Field]:
        """Add classes and statistics to the fields that have valid samples. Collective."""
        fields = self.plan.manifest.fields
        gaps = {name for name in fields if self._allows_missing(name)}
        empty = [
            name
            for name in fields
            if not fields[name].ragged
            and (name not in missing or not (missing[name].good or name in gaps))
        ]
        tallies |= {name: Tally() for name in empty}
        known = fields | {name: replace(fields[name], role="other") for name in empty}
        parts = self.context.allgather_object(tallies, dict[str, Tally])
        samples = self.plan.manifest.samples
        with self.context.fail_together("describing the fields"):
            completed = complete_fields(
                known, parts, samples, missing=bool(gaps), optional=self.plan.optional
            )
        for name, counts in missing.items():
            if counts.samples and name not in gaps:
                logger.info(counts.describe(name, fields[name].fill))
        return {
            name: replace(
                completed[name],
                role=field.role if name in empty else completed[name].role,
                absent=absent_classes(completed[name], name, parts),
                gaps=missing[name].gaps(self.plan.manifest) if name in missing else None,
            )
            for name, field in fields.items()
        }

    def _checksums(self) -> tuple[Shard, ...]:
        """Write the block checksums on all ranks, and return the complete shards. Collective."""
        shards = self.plan.manifest.shards
        fields = stored_fields(self.plan.manifest)
        protection = choose_protection(context=self.context)
        with self.context.fail_together("computing checksums"):
            seal = protection.create_key()
            local = {}
            for index in range(self.context.rank, len(shards), self.context.size):
                path = self.folder / index_file_name(index)
                local[index] = write_index_file(path, shards[index], fields, seal)
        everywhere = self.context.allgather_object(local, dict[int, Shard])
        return tuple(everywhere[index % len(everywhere)][index] for index in range(len(shards)))
