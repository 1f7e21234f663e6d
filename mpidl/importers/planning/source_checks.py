"""Lets an index of mpidl's own shards keep their checksums, and rejects shards that differ."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path

import numpy as np

from mpidl.comm.context import Context
from mpidl.data.prepare.outliers import describe_overflow
from mpidl.data.schema.description import SampleBlocks
from mpidl.data.schema.field import has_overflowed
from mpidl.data.schema.manifest import Manifest, Shard, load_published
from mpidl.data.schema.plan_options import write_omission
from mpidl.data.storage.reader import SurveyReader
from mpidl.data.storage.verification import ChecksumPolicy, matches_manifest
from mpidl.errors import DataError, MpidlError
from mpidl.importers.hdf5.discovery import absolute_path

_MISMATCH = "does not match its checksums, so it is damaged or was edited"


def find_source_shards(files: Iterable[str]) -> dict[str, Shard]:
    """Return the manifest entry of each file that is a shard of the dataset in its folder."""

    @cache
    def list_shards(folder: Path) -> dict[str, Shard]:
        manifest = load_published(folder)
        return {shard.file: shard for shard in manifest.shards} if manifest else {}

    paths = (Path(file) for file in files if "shard-" in file)
    return {str(p): shard for p in paths if (shard := list_shards(p.parent).get(p.name))}


def find_mismatches(shards: Mapping[str, Shard], context: Context) -> set[str]:
    """Return the files that differ from their manifest entries. Collective."""
    with context.fail_together("verifying the shards"):
        files = sorted(shards)[context.rank :: context.size]
        local = [file for file in files if not matches_manifest(Path(file), shards[file])]
    return {file for part in context.allgather_object(local, list[str]) for file in part}


def refuse_damaged_files(paths: Sequence[Path], context: Context) -> None:
    """Reject shard files that are named one by one, and so bypass their checksums. Collective."""
    files = [str(absolute_path(path)) for path in paths]
    shards = context.on_root(
        lambda: find_source_shards(files), "looking for checksums", dict[str, Shard]
    )
    if shards and (damaged := find_mismatches(shards, context)):
        remedy = "restore it, or omit this file; if you have edited it, copy it to another folder"
        raise DataError(_MISMATCH, file=min(damaged), remedy=remedy, agreed=True)


def _list_used_files(manifest: Manifest) -> Iterator[str]:
    if not manifest.table:
        yield from (shard.file for shard in manifest.shards)
        return
    for blocks in manifest.table.blocks:
        yield from map(blocks.file, np.unique(blocks.locate(manifest.table.numbers.values).blocks))


def _list_samples(blocks: SampleBlocks, files: Collection[str]) -> list[int]:
    is_listed = np.array([str(absolute_path(Path(path))) in files for path in blocks.paths])
    return list(np.flatnonzero(is_listed[blocks.files.values].repeat(blocks.rows.values)).tolist())


def refuse_mismatches(
    files: set[str], splits: Iterable[Manifest], sources: Iterable[SampleBlocks]
) -> None:
    """Raise a `DataError` if the splits take samples from any of these files."""
    used = sorted(files & {file for split in splits for file in _list_used_files(split)})
    if not used:
        return
    samples = [sample for blocks in sources for sample in _list_samples(blocks, used)]
    others = f", like {len(used) - 1:,} more: {', '.join(used[1:6])}" if used[1:] else ""
    raise DataError(
        _MISMATCH + others,
        file=used[0],
        option="--accept-changes",
        remedy=f"restore it, or omit its samples with {write_omission('--isel', 'sample', samples)}"
        "; if you have edited it, add --accept-changes",
    )


def list_source_defects(error: MpidlError, paths: Sequence[Path]) -> list[str]:
    """Return warnings about defects of the source datasets that may explain an error."""
    if error.option == "--accept-changes":  # it describes the defect itself
        return []
    manifests = {path: manifest for path in paths if (manifest := load_published(path))}
    warnings = []
    suspect = error.file
    for folder, manifest in manifests.items():
        if (field := manifest.fields.get(error.column)) is None or manifest.in_place:
            continue
        try:
            with SurveyReader(folder, verification=ChecksumPolicy(0)) as reader:
                if not field.shape:  # damaged times or ids fail before the shards are verified
                    reader.reopen([error.column]).read([(0, len(reader))])
        except DataError as cause:
            suspect = cause.file
        with suppress(DataError), SurveyReader(folder, verify=False) as reader:
            lost = (name for name, field in manifest.fields.items() if has_overflowed(field))
            warnings += [describe_overflow(name, folder, reader) for name in lost]
    shards = {folder / s.file: s for folder, each in manifests.items() for s in each.shards}
    for file, shard in find_source_shards([str(absolute_path(Path(suspect)))]).items():
        if shards and not matches_manifest(Path(file), shard):
            blocks = SampleBlocks.of(list(shards), [each.samples for each in shards.values()])
            option = write_omission("--isel", "sample", _list_samples(blocks, [file]))
            warnings.append(
                f"{file} {_MISMATCH}\n  what to do: restore it, or omit its samples with {option}; "
                "if it cannot be read at all, pass the other shard files instead of the folder"
            )
    return warnings
