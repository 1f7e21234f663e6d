"""Converts planned samples into a manifest that points into their files."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from msgspec import UNSET
from msgspec.structs import replace

from mpidl.data.prepare.fields import infer_fields
from mpidl.data.prepare.written_source import with_source_grids
from mpidl.data.schema.axes import PAST
from mpidl.data.schema.description import SampleBlocks, SampleTable
from mpidl.data.schema.field import Field
from mpidl.data.schema.manifest import Manifest, Shard, new_manifest
from mpidl.data.schema.plan import ReadingPlan
from mpidl.data.schema.ranges import Indices, overlaps
from mpidl.data.schema.sequences import IntSequence, pack_column
from mpidl.data.schema.windows import StoredWindows
from mpidl.data.sources.hdf5_discovery import absolute_path
from mpidl.data.sources.selection import subset
from mpidl.data.sources.source import Source
from mpidl.data.storage.chunks import ChunkLayout, repack_command
from mpidl.data.storage.hdf5 import open_file, trusted_dataset
from mpidl.errors import DataError
from mpidl.files import reading
from mpidl.log import logger

_COPY = "copy the data with 'mpidl shard'"


@dataclass
class PlacedSplit:
    """One split of a dataset in place, before its values are read.

    Attributes:
        manifest: Its samples or time steps, without classes, statistics and checksums.
        windows: The samples, if `manifest` describes their time steps.
        optional: See `Source.optional_labels`.
        missing: Whether missing values are imputed.
        padded: The labels that are padded with missing values.
    """

    manifest: Manifest
    windows: StoredWindows | None
    optional: list[str]
    missing: bool
    padded: tuple[str, ...]


def place_samples(source: Source, specified: ReadingPlan, *, is_split: bool) -> PlacedSplit:
    """Describe the samples of a source by their place in its files.

    Raises:
        DataError: A field cannot be read in place.
    """
    rows, numbers, windows = _find_rows(source, is_split=is_split)
    fields = _choose_fields(rows, specified, windows)
    slices = {}
    columns = {}
    blocks: dict[SampleBlocks, int] = {}
    has_slices = any(rows.metadata.get(name, {}).get("slice") for name in fields)
    for name, field in sorted(fields.items(), key=lambda item: -item[1].sample_bytes):
        known = rows.metadata.get(name, {})
        if stored := known.get("slice"):
            slices[name] = replace(stored, blocks=blocks.setdefault(known["blocks"], len(blocks)))
        elif has_slices and not field.shape:
            columns[name] = pack_column(rows.read_field(name, 0, rows.samples))
        else:
            raise DataError(
                f"the field {name!r} cannot be read in place", column=name, remedy=_COPY
            )
    absolute = (
        replace(b, paths=tuple(str(absolute_path(Path(p))) for p in b.paths)) for b in blocks
    )
    table = SampleTable(IntSequence.of(numbers), tuple(absolute), slices, columns)
    if shards := _list_shards(table, fields):
        manifest = new_manifest("in-place", fields, shards, source.plan)
    else:
        manifest = new_manifest("in-place", fields, _list_files(table), source.plan)
        manifest = replace(manifest, samples=len(numbers), table=table)
    optional = source.optional_labels if source.separate else []
    manifest = with_source_grids(manifest, source)
    padded = tuple(name for name, known in source.metadata.items() if known.get("is_padded"))
    return PlacedSplit(manifest, windows, optional, source.missing, padded)


def _find_rows(
    source: Source, *, is_split: bool
) -> tuple[Source, Indices | range, StoredWindows | None]:
    """Return the rows to store, their source numbers, and the windows over them."""
    ordered = source.places.windows if source.places else None
    if ordered is None:
        return source, range(source.samples) if source.numbers is None else source.numbers, None
    if (cut := source.cut) is None:
        what = "windows in place cannot skip time steps without a label"
        raise DataError(what, option="--skip-unlabeled", remedy=f"add --missing mean, or {_COPY}")
    if is_split or ordered.has_omissions:
        steps, windows = cut.cover()
    else:  # the statistics cover all selected steps
        steps = np.arange(ordered.selected.start, ordered.selected.stop)
        windows = cut.describe(cut.firsts - steps[0])
    return subset(cut.steps, steps), ordered.numbers[steps], windows


def _choose_fields(
    rows: Source, specified: ReadingPlan, windows: StoredWindows | None
) -> dict[str, Field]:
    copies = (windows and windows.copies) or {}
    fields = {name: field for name, field in infer_fields(rows).items() if name not in copies}
    for field in fields.values():
        if origin := (field.reference or {}).get(PAST):
            raise DataError(
                f"the past of the integer label {origin!r} cannot be a feature in place",
                column=str(origin),
                remedy=f"add --real-labels for a regression, or {_COPY}",
            )
    others = [
        name
        for name, field in fields.items()
        if field.role == "other" and specified.array(name).role is None and not rows.separate
    ]
    if len(others) == len(fields):
        raise DataError(
            "the features cannot be chosen automatically, because each HDF5 dataset holds only one "
            f"integer per sample: {', '.join(others)}",
            file=rows.places.blocks.paths[0] if rows.places else "",
            option="--feature",
            remedy="name one with --feature",
        )
    if unnamed := [name for name in others if specified.array(name).kind != "id"]:
        logger.info(
            f"skipped, neither features nor labels by name and shape: {', '.join(unnamed)}; "
            "choose fields with --feature and --label"
        )
    return {
        name: replace(field, classes=len(field.class_names)) if field.class_names else field
        for name, field in fields.items()
        if name not in others
    }


def _describe_file(path: str, samples: int) -> Shard:
    with reading(path):
        state = Path(path).stat()
    return Shard(path, samples, state.st_size, mtime_ns=state.st_mtime_ns, datasets={})


def _list_files(table: SampleTable) -> tuple[Shard, ...]:
    """Return an entry for each file of a table, with the number of rows that the file has."""
    counts: dict[str, int] = {}
    for blocks in table.blocks:
        sizes = np.bincount(blocks.files.values, np.diff(blocks.starts), len(blocks.paths))
        for path, size in zip(blocks.paths, sizes.tolist(), strict=True):
            counts[path] = max(counts.get(path, 0), int(size))
    return tuple(_describe_file(*entry) for entry in counts.items())


def _list_shards(table: SampleTable, fields: Mapping[str, Field]) -> tuple[Shard, ...]:
    """Return the files if each gives one range of plain rows or groups, which needs no table."""
    blocks = table.blocks[0]
    axes = {stored.sample_axis for stored in table.slices.values()}
    has_groups = axes == {None} and blocks.rows.extent == (1, 1)
    has_rows = axes == {0} and blocks.groups is None
    if table.blocks[1:] or table.columns or blocks.first or blocks.steps:
        return ()
    for name, stored in table.slices.items():
        field = fields[name]
        is_same = field.dtype.startswith("float") if stored.packing else field.dtype == stored.dtype
        is_same = is_same and not stored.differs_by_file
        is_storable = not field.ragged or (has_groups and not stored.packing)
        if not (stored.keeps_layout and stored.path and is_same and is_storable):
            return ()
    runs = table.numbers.runs
    is_ordered = (np.diff(blocks.files.values) >= has_rows).all()
    if not ((has_groups or has_rows) and is_ordered) or any(run[2] != 1 for run in runs):
        return ()
    if sum(run[3] for run in runs) > len(blocks.paths):
        return ()
    starts = blocks.starts[blocks.files.values.searchsorted(range(len(blocks.paths) + 1))].tolist()
    datasets = {name: table.slices[name].path for name in fields}
    shards = []
    ranges = (
        (first + n * period, count) for first, count, _, times, period in runs for n in range(times)
    )
    for first, count in ranges:
        for file, low, high in overlaps(starts, first, first + count):
            shard = replace(_describe_file(blocks.paths[file], high - low), first=low)
            if has_groups:
                groups = map(blocks.group, range(starts[file] + low, starts[file] + high))
                shard = replace(shard, first=0, groups=tuple(groups))
            packing = {name: s.packing[file] for name, s in table.slices.items() if s.packing}
            shards.append(replace(shard, datasets=datasets, packing=packing or UNSET))
    return tuple(shards) if len({shard.file for shard in shards}) == len(shards) else ()


def find_slow_files(
    source: Source, fields: Mapping[str, Field], skipped: Collection[Path]
) -> dict[str, dict[str, Any]]:
    """Return the read costs and the h5repack command for each file with a slow chunk layout.

    Args:
        skipped: Folders of shards, whose layout is fast, but whose headers may be damaged.
    """
    arrays: dict[str, list[str]] = {}
    for known in (source.metadata.get(name, {}) for name in fields):
        stored = known.get("slice")
        if stored and stored.sample_axis == 0 and known["blocks"].groups is None:
            for number in np.unique(known["blocks"].files.values):
                arrays.setdefault(known["blocks"].paths[number], []).append(stored.path)
    slow = {}
    for name, datasets in arrays.items():
        path = absolute_path(Path(name))
        if path.parent in skipped:
            continue
        with reading(path), open_file(path) as file:
            layouts = {
                n: ChunkLayout.of(trusted_dataset(file, n, path, records=True)) for n in datasets
            }
        if bad := {inner: layout for inner, layout in layouts.items() if layout.is_bad}:
            costs = {inner: layout.describe_cost() for inner, layout in bad.items()}
            slow[str(path)] = {"fields": costs, "command": repack_command(path, bad)}
    return slow
