"""Compares whole datasets with their own checksums, for the commands that archive them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

import msgspec

from mpidl.base.files.outages import retrying
from mpidl.base.log import logger
from mpidl.comm.context import Context
from mpidl.data.schema.manifest import (
    NAME,
    Shard,
    has_shard_digest,
    holds_dataset,
    parse_manifest,
    read_stored_manifest,
)
from mpidl.data.schema.manifest_checksum import has_changed
from mpidl.data.storage.verification import matches_manifest
from mpidl.errors import DataError, SecurityError
from mpidl.storage import is_sealed

ListedShard = tuple[Path, Shard]


class ChecksumFindings(msgspec.Struct):
    """The paths that are not known to be intact. Each has been reported.

    Attributes:
        damaged: Files that readers reject.
        unverified: Datasets and files that could not be compared.
    """

    damaged: list[str] = []
    unverified: list[str] = []


def compare_signed(folder: Path, signed: Mapping[str, str] | None = None) -> ChecksumFindings:
    """Compare the unencrypted files of the datasets in a folder, and name the encrypted ones.

    Args:
        signed: The verified SHA-256 of each file, if `verify_originals` has run too.
    """
    digests = {folder / name: digest for name, digest in (signed or {}).items()}
    result = ChecksumFindings()
    manifests = sorted(folder.rglob(NAME))
    encrypted = [str(path.parent) for path in manifests if is_sealed(path)]
    for file, shard in _list_shards(manifests, result):
        if digests.get(file, "") == shard.sha256 or (signed and shard.mtime_ns):
            continue
        if is_sealed(file):
            encrypted.append(str(file))
        else:
            _compare(file, shard, result)
    if encrypted:
        result.unverified += encrypted
        logger.notice(
            "encrypted shards are not compared with the checksums of their dataset, since that "
            f"needs a key: {', '.join(encrypted[:5])}. Readers compare them"
        )
    warn_of_damage(result.damaged, "restore them, and sign the dataset again")
    return result


def compare_before_sealing(paths: Sequence[Path], context: Context) -> list[str]:
    """Compare the plaintext shards at or below `paths`, and return the damaged ones. Collective."""
    result = ChecksumFindings()

    def list_chosen() -> list[ListedShard]:
        manifests = {path.parent / NAME for path in paths if path.is_file()}
        manifests.update(manifest for path in paths for manifest in path.rglob(NAME))
        chosen = {path.absolute() for path in paths}
        return [
            (file, shard)
            for file, shard in _list_shards(sorted(manifests), result)
            if chosen & {file.absolute(), *file.absolute().parents} and not is_sealed(file)
        ]

    shards = context.on_root(list_chosen, "looking for datasets", list[ListedShard])
    with context.fail_together("comparing the shards with their checksums"):
        for file, shard in shards[context.rank :: context.size]:
            _compare(file, shard, result)
    by_rank = context.allgather_object(result.damaged, list[str])
    damaged = sorted(name for names in by_rank for name in names)
    if context.is_root:
        warn_of_damage(damaged, "restore them, and repeat this command")
    return damaged


def warn_of_damage(files: Sequence[str], remedy: str) -> None:
    """Warn of the files that do not match their checksums, if there are any."""
    if files:
        logger.warning(
            f"{len(files):,} file(s) do not match the checksums of their dataset, so readers "
            f"reject them as damaged or missing: {', '.join(files[:5])}\n  what to do: {remedy}; "
            "'mpidl index' shows how to omit their samples"
        )


def _list_shards(manifests: Iterable[Path], result: ChecksumFindings) -> list[ListedShard]:
    """Return the files with a checksum that the unencrypted manifests list."""
    listed = []
    for path in manifests:
        if is_sealed(path) or not holds_dataset(path.parent):
            continue
        try:
            stored = retrying(read_stored_manifest)(path.parent)
            manifest = parse_manifest(stored, path)
        except (DataError, SecurityError) as error:
            _warn_of_failure(path.parent, error, result)
            continue
        if has_changed(path, stored, manifest.samples):
            result.damaged.append(str(path))
        shards = filter(has_shard_digest, manifest.shards)
        listed += [(path.parent / shard.file, shard) for shard in shards]
    return listed


def _compare(file: Path, shard: Shard, result: ChecksumFindings) -> None:
    try:
        if not matches_manifest(file, shard):
            result.damaged.append(str(file))
    except (DataError, SecurityError) as error:
        _warn_of_failure(file, error, result)


def _warn_of_failure(path: Path, error: Exception, result: ChecksumFindings) -> None:
    logger.warning(f"the checksums of {path} cannot be compared: {error}")
    result.unverified.append(str(path))
