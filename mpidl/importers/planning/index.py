"""Creates a dataset from existing HDF5 and NetCDF-4 files in place, writing only a manifest."""

from __future__ import annotations

import dataclasses
import math
import shutil
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial, reduce
from pathlib import Path
from typing import Any

import numpy as np
from msgspec.structs import replace

from mpidl.base.files import remove_tree, sync, writing
from mpidl.base.log import WarningText, Writer, logger, route_notes
from mpidl.base.messages import MessageText
from mpidl.comm.context import Context
from mpidl.data.prepare.fields import (
    Tally,
    absent_classes,
    advise_on_gaps,
    complete_fields,
    has_statistics,
    local_segments,
    note_roles,
    note_values,
    scan_blocks,
    without_moments,
)
from mpidl.data.prepare.writer import write_origins
from mpidl.data.prepare.written_source import with_windows
from mpidl.data.schema.field import Arrays, Field
from mpidl.data.schema.manifest import Manifest, Shard, save_manifest, stored_fields
from mpidl.data.schema.missing import MissingValues, with_nan
from mpidl.data.schema.plan import OPEN, ReadingPlan
from mpidl.data.schema.plan_options import write_option
from mpidl.data.sources.source import Source
from mpidl.data.storage.arrays.shard_index import index_file_name, write_index_file
from mpidl.data.storage.described.origins_file import with_origins
from mpidl.data.storage.folder import finish_folder, start_folder
from mpidl.data.storage.reader import SurveyReader
from mpidl.errors import DataError, MpidlError
from mpidl.importers.formats import detect_format
from mpidl.importers.formats.netcdf import is_classic
from mpidl.importers.formats.sample_list import is_sample_list
from mpidl.importers.planning.in_place import PlacedSplit, find_slow_files, place_samples
from mpidl.importers.planning.planner import SampleChoice, plan_samples
from mpidl.importers.planning.source_checks import (
    find_mismatches,
    find_source_shards,
    list_source_defects,
    refuse_mismatches,
)
from mpidl.storage import choose_protection, current_operation

READ_BYTES = 32 << 20  # bytes of samples per read
Progress = Callable[[int, int], None]


@dataclass(frozen=True)
class IndexOptions(SampleChoice):
    """Options of `index_files`.

    Attributes:
        checksum: Store the SHA-256 of each file and of its blocks.
        statistics: Compute the mean and standard deviation of the features.
        sample: Fraction of the samples from which the statistics are estimated.
        overwrite: Replace an existing dataset.
        unpack: Apply `scale_factor` and `add_offset` while reading.
        accept_changes: Index shards that do not match the checksums of their dataset.
    """

    checksum: bool = False
    statistics: bool = True
    sample: float = 1.0
    overwrite: bool = False
    unpack: bool = True
    accept_changes: bool = False


@dataclass
class IndexResult:
    """The manifest of an indexed dataset, and the problems found in its files.

    Attributes:
        missing: Missing-value counts of each field that was read.
        slow: For each badly chunked file, the read costs and the command that fixes them.
        parts: The manifest of each split by its folder name, which is "" without splits.
    """

    parts: dict[str, Manifest]
    missing: dict[str, MissingValues] = field(default_factory=dict)
    slow: dict[str, dict[str, Any]] = field(default_factory=dict)

    @property
    def manifest(self) -> Manifest:
        """Return the manifest of the first split."""
        return next(iter(self.parts.values()))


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
    replaces, inputs = options.overwrite, [*paths, *options.label_files]
    unfinished = context.on_root(
        lambda: start_folder(folder, inputs, overwrite=replaces), f"preparing {folder}", Path
    )
    try:
        context.on_root(lambda: _check_options(paths, options), "reading the options")
        plan, sources = _plan(paths, options, context)
        for text, is_warning in plan.notes.items():
            note(WarningText(text) if is_warning else text)
        own = _check_sources(plan, sources, options, context)
        protection = choose_protection(context=context)  # a manifest has statistics and names

        def save(name: str, manifest: Manifest) -> None:
            (unfinished / name).mkdir(exist_ok=True)
            save_manifest(unfinished / name, manifest, protection.create_key())

        def save_complete(name: str, manifest: Manifest) -> str:
            digest = write_origins(sources[name], unfinished / name, protection.create_key())
            save(name, with_origins(manifest, digest))
            return digest

        scans = {}
        for name, split in plan.splits.items():
            current_operation().access.allow_own(unfinished / name)
            context.on_root(partial(save, name, split.manifest), f"writing {unfinished}")
            scans[name] = _Scan(unfinished / name, split, options, context, progress, own)
        with route_notes(note):
            indexed = _scan_splits(scans, plan.slow)
        for name, manifest in indexed.parts.items():
            digest = context.on_root(
                partial(save_complete, name, manifest), f"writing {folder}", str
            )
            indexed.parts[name] = with_origins(manifest, digest)
        context.on_root(
            lambda: finish_folder(unfinished, folder, overwrite=replaces), f"publishing {folder}"
        )
    except MpidlError as error:
        _abandon(unfinished, error, paths, context)
        raise
    return indexed


def _abandon(unfinished: Path, error: MpidlError, paths: Sequence[Path], context: Context) -> None:
    if context.is_root:
        remove_tree(unfinished)
        with suppress(MpidlError):
            for text in list_source_defects(error, paths):
                logger.warning(text)
    if error.agreed:
        context.barrier()  # a rank that exits would end the job before these warnings


def _check_sources(
    plan: _Plan, sources: Mapping[str, Source], options: IndexOptions, context: Context
) -> dict[str, Shard | None]:
    """Verify `plan.shards`, and return them, with None for each that differs. Collective."""
    differing = find_mismatches(plan.shards, context)

    def refuse() -> None:
        metadata = next(iter(sources.values())).metadata.values()
        blocks = {known["blocks"] for known in metadata if "blocks" in known}
        refuse_mismatches(differing, (s.manifest for s in plan.splits.values()), blocks)

    if differing and not options.accept_changes:
        context.on_root(refuse, "verifying the shards")
    return {file: None if file in differing else shard for file, shard in plan.shards.items()}


@dataclass
class _Plan:
    """What all ranks learn from the planner, before they read the values."""

    splits: dict[str, PlacedSplit]
    slow: dict[str, dict[str, Any]]
    notes: dict[str, bool]  # whether each is a warning
    shards: dict[str, Shard]  # see `find_source_shards`


def _plan(
    paths: Sequence[Path], options: IndexOptions, context: Context
) -> tuple[_Plan, dict[str, Source]]:
    """Plan the samples. Collective. Only rank 0 is sure to get their sources."""
    reading = {**options.reading, "in_place": True} | ({} if options.unpack else {"unpack": False})
    choice = dataclasses.replace(options, reading=reading)
    sources: dict[str, Source] = {}
    # The ranks divide groups among them, but each would open all files with plain rows.
    has_patterns = any({"*", "{"} & {*name} for name in options.features)
    if has_patterns or reading.get("sample_per") in ("file", "group"):
        sources |= plan_samples(paths, choice, context)

    def describe() -> _Plan:
        sources.update(sources or plan_samples(paths, choice, None))
        notes = [note for source in sources.values() for note in source.notes]
        with route_notes(notes.append):
            splits = {
                name: place_samples(source, options.plan, is_split=bool(name))
                for name, source in sources.items()
            }
        name = next(iter(sources))
        shards = find_source_shards(s.file for p in splits.values() for s in p.manifest.shards)
        folders = {Path(file).parent for file in shards}
        slow = find_slow_files(sources[name], splits[name].manifest.fields, folders)
        return _Plan(
            splits, slow, {str(text): isinstance(text, WarningText) for text in notes}, shards
        )

    return context.on_root(describe, "looking into the files", _Plan), sources


def _scan_splits(scans: Mapping[str, _Scan], slow: dict[str, dict[str, Any]]) -> IndexResult:
    """Compute the statistics of each split, and count the classes over all of them. Collective."""
    total = sum(rows // s.context.size for s in scans.values() for _, rows in s.list_passes())
    missing: dict[str, MissingValues] = {}
    for scan in scans.values():
        scan.total = total
        scan.read_all()
        for name, counts in scan.missing.items():
            missing[name] = missing.get(name, MissingValues()).merged(counts)
    hashed: dict[str, tuple[Path, Shard]] = {}
    parts = {name: scan.describe(list(scans.values()), hashed) for name, scan in scans.items()}
    return IndexResult(parts, missing, slow)


def _check_options(paths: Sequence[Path], options: IndexOptions) -> None:
    _check_format(next((path for path in paths if not is_sample_list(path)), paths[0]))
    if options.reading.get("format") not in (None, "hdf5", "netcdf"):
        what = "only the formats hdf5 and netcdf can be read in place"
        raise DataError(what, option="--format", remedy="convert the files with 'mpidl shard'")
    if not 0 < options.sample <= 1:
        raise DataError(
            f"--sample must be a fraction of the samples, but is {options.sample}",
            where="",
            option="--sample",
            remedy="choose more than 0 and at most 1",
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
    plan: PlacedSplit
    options: IndexOptions
    context: Context
    progress: Progress
    sources: Mapping[str, Shard | None]  # see `_check_sources`
    total: int = 0
    missing: dict[str, MissingValues] = field(default_factory=dict)
    tallies: list[dict[str, Tally]] = field(default_factory=list)  # of all ranks

    @property
    def _sampled(self) -> int:
        return max(1, math.ceil(self.plan.manifest.samples * self.options.sample))

    def list_passes(self) -> list[tuple[list[str], int]]:
        """Return groups of fields, each with the number of rows to read."""
        manifest = self.plan.manifest
        dense = {name: field for name, field in manifest.fields.items() if not field.ragged}
        labels = [name for name, field in dense.items() if field.role == "label"]
        features = [name for name in dense if name not in labels]
        samples = manifest.samples
        count = self._sampled
        # The target of a forecast is as large as its input, and has no classes to count.
        # Masking needs to know of every missing target, however.
        is_sampled = self.plan.windows is not None and not self.plan.missing
        targets = [name for name in labels if is_sampled and has_statistics(dense[name])]
        parts = [([name for name in labels if name not in targets], samples), (targets, count)]
        parts += [(features, count)] if self.options.statistics else []
        is_small = samples * sum(field.sample_bytes for field in dense.values()) <= READ_BYTES
        if is_small and count == samples:  # each pass would open all files again
            parts = [([name for names, _ in parts for name in names], samples)]
        return [(names, rows) for names, rows in parts if names]

    def read_all(self) -> None:
        """Fill `missing` and `tallies`. Collective."""
        fields = self.plan.manifest.fields
        tallies = {n: Tally.of(field, imputes=self.plan.missing) for n, field in fields.items()}
        for names, rows in self.list_passes():
            self.missing |= self._read(names, rows, tallies)
        tallies |= {name: Tally() for name in self._list_empty()}
        self.tallies = self.context.allgather_object(tallies, dict[str, Tally])

    def describe(self, splits: Sequence[_Scan], hashed: dict[str, tuple[Path, Shard]]) -> Manifest:
        """Return the complete manifest, after all splits were read. Collective."""
        manifest = replace(self.plan.manifest, fields=self._complete(splits))
        if self.options.checksum or self.sources:
            manifest = replace(manifest, shards=self._checksums(hashed))
        if self.options.statistics and self._sampled < manifest.samples:
            manifest = replace(manifest, sampled=self._sampled)
        if self.plan.windows is not None:
            manifest = with_windows(manifest, self.plan.windows, missing=self.plan.missing)
        note_roles(manifest.fields)
        return manifest

    def _read(
        self, names: Sequence[str], rows: int, tallies: dict[str, Tally]
    ) -> dict[str, MissingValues]:
        """Add `rows` evenly spaced samples of some fields to their statistics. Collective."""
        local = {name: MissingValues() for name in names}
        reader = SurveyReader(self.folder, comm=self.context, driver="posix", fields=names)
        with self.context.fail_together("reading the samples"), reader:
            memory: Arrays | None = None
            step = max(1, READ_BYTES // sum(field.sample_bytes for field in reader.fields.values()))
            segments = local_segments(rows, step, self.context.rank, self.context.size)
            for start, stop in scan_blocks(segments, step, [tallies[name] for name in names]):
                pieces = _evenly_spaced(start, stop, rows, len(reader))
                memory = reader.read(pieces, memory, threads=self.context.cores.used)
                numbers = np.concatenate([np.arange(*piece) for piece in pieces])
                for name, array in memory.items():
                    fill, role = reader.fields[name].fill, reader.fields[name].role
                    good = local[name].add(array, fill, numbers)
                    gaps = self._allows_missing(name)
                    tallies[name].add(with_nan(array, fill) if gaps else good, role)
                self.progress(len(numbers), self.total)
        everywhere = self.context.allgather_object(local, dict[str, MissingValues])
        return {
            name: reduce(MissingValues.merged, (part[name] for part in everywhere), MissingValues())
            for name in names
        }

    def _allows_missing(self, name: str) -> bool:
        """Return whether missing values of a field get imputed or masked."""
        is_allowed = self.plan.missing or name in self.plan.padded
        return is_allowed and has_statistics(self.plan.manifest.fields[name])

    def _list_empty(self) -> list[str]:
        """Return the dense fields that were not read, or have no valid sample."""
        valid = {n for n, counts in self.missing.items() if counts.good or self._allows_missing(n)}
        return [n for n, f in self.plan.manifest.fields.items() if not f.ragged and n not in valid]

    def _complete(self, splits: Sequence[_Scan]) -> dict[str, Field]:
        """Add classes and statistics to the fields that have valid samples. Collective."""
        fields = self.plan.manifest.fields
        missing = self.missing
        gaps = {name for name in fields if self._allows_missing(name)}
        empty = self._list_empty()
        known = fields | {name: replace(fields[name], role="other") for name in empty}
        others = (part for split in splits if split is not self for part in split.tallies)
        parts = [*self.tallies, *map(without_moments, others)]
        samples = sum(split.plan.manifest.samples for split in splits)
        plan = (self.plan.manifest.plan or OPEN).with_words(
            ReadingPlan(arrays=self.options.plan.arrays)
        )
        with self.context.fail_together("describing the fields"):
            completed = complete_fields(
                known,
                parts,
                samples,
                missing=self.plan.missing,
                optional=self.plan.optional,
                plan=plan,
                is_split=True,
            )
            for name in sorted(missing.keys() - gaps):
                self._refuse_fill_values(name)
            if self is splits[-1]:
                tallies = {split.folder.name: split.tallies for split in splits}
                note_values(completed, tallies, plan, has_options=True)
        for name, counts in missing.items():
            if counts.samples and name not in gaps:
                logger.info(counts.describe(name, fields[name].fill))
        return {
            name: replace(
                completed[name],
                role=field.role if name in empty else completed[name].role,
                absent=absent_classes(completed[name], name, self.tallies),
                gaps=missing[name].gaps(self.plan.manifest) if name in missing else None,
            )
            for name, field in fields.items()
        }

    def _refuse_fill_values(self, name: str) -> None:
        """Reject declared fill values that training would take for data, as `mpidl shard` does."""
        field, count = self.plan.manifest.fields[name], self.missing[name].filled
        if count and has_statistics(field) and self.options.plan.array(name).kind != "number":
            raise DataError(
                f"{name!r} has values that its file declares missing in {count:,} samples",
                column=name,
                remedy=MessageText(
                    advise_on_gaps(field),
                    f"; if they are data, add {write_option('--read', name, 'number')}",
                ),
            )

    def _checksums(self, hashed: dict[str, tuple[Path, Shard]]) -> tuple[Shard, ...]:
        """Write the block checksums on all ranks, and return the complete shards. Collective.

        Args:
            hashed: The index files that this rank has written for other splits, by data file.
        """
        shards = self.plan.manifest.shards
        fields = {} if self.plan.manifest.table else stored_fields(self.plan.manifest)
        protection = choose_protection(context=self.context)
        with self.context.fail_together("computing checksums"):
            seal = protection.create_key()
            local = {}
            for index in range(self.context.rank, len(shards), self.context.size):
                path = self.folder / index_file_name(index)
                shard = shards[index]
                source = self.sources.get(shard.file)
                if source and source.index and not self.options.checksum:
                    local[index] = replace(
                        shard, sha256=source.sha256, index=source.index, holds_index=True
                    )
                elif shard.file in hashed:
                    earlier, known = hashed[shard.file]
                    with writing(path):
                        sync(Path(shutil.copy(earlier, path)))
                    local[index] = replace(shard, sha256=known.sha256, index=known.index)
                else:
                    local[index] = write_index_file(path, shard, fields, seal)
                    hashed[shard.file] = path, local[index]
        everywhere = self.context.allgather_object(local, dict[int, Shard])
        return tuple(everywhere[index % len(everywhere)][index] for index in range(len(shards)))
