"""Decides when checksums are verified, and verifies whole shards that have no block checksums."""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path
from typing import NamedTuple

from mpidl.base.files import reading
from mpidl.base.files.outages import retrying
from mpidl.base.files.sharedfs import PAGE
from mpidl.comm import phases
from mpidl.data.schema.manifest import Manifest, Shard, has_shard_digest
from mpidl.data.storage.shard_checks import Stamp, find_shard_damage, verify_shard
from mpidl.data.storage.staged_copy import raise_if_canceled
from mpidl.errors import DataError, UnreadableError

ENTRY_BYTES = 16  # of each shard in a progress file


class ChecksumPolicy(NamedTuple):
    """How a training run verifies the checksums of large datasets.

    Only `min_bytes` applies to datasets with block checksums.

    Attributes:
        min_bytes: Datasets up to this size are verified completely whenever they are opened.
        folder: Folder for the files that record which shards are verified; None if every job must
            verify the shards again.
        on_first_read: Verify a shard when a rank first reads it, instead of when the dataset is
            opened. Every rank that reads the shard may verify it, so use this only if few ranks
            read each shard.
        min_shards: Ranks that may read from any shard verify on first read only if there are at
            least this many shards. With fewer, they would all verify the same shards at once.
    """

    min_bytes: int
    folder: Path | None = None
    on_first_read: bool = False
    min_shards: int = 0


class ChecksumMode(Enum):
    """When a reader compares the shards with their checksums."""

    NEVER = auto()
    AT_OPENING = auto()
    BY_BLOCK = auto()  # each block when it is first read
    # For large datasets without block checksums:
    RECORDED = auto()  # at opening, except for the shards that an earlier job has verified
    BY_SHARD = auto()  # each shard when it is first read, with the same exception
    IN_JOB = auto()  # a login node checks only the sizes


class DatasetOpening(NamedTuple):
    """The circumstances in which a dataset is opened.

    Attributes:
        is_job: False on a login node, where `submit` only checks the dataset.
        has_many_files: Whether each rank has too many files to open them all at once.
        eager_bytes: The size up to which hashing a whole dataset is quick.
    """

    ranks: int
    is_job: bool
    has_many_files: bool
    uses_mpio: bool
    eager_bytes: int


def choose_checksum_mode(
    manifest: Manifest, policy: ChecksumPolicy | None, opening: DatasetOpening
) -> ChecksumMode:
    """Return when to verify a dataset that must be verified."""
    shards = manifest.shards
    if all(shard.index for shard in shards):  # they have block checksums
        limit = opening.eager_bytes
        if policy is not None:
            limit = min(limit, policy.min_bytes)
        if opening.has_many_files or sum(shard.bytes for shard in shards) > limit:
            return ChecksumMode.BY_BLOCK
        return ChecksumMode.AT_OPENING
    if policy is None or manifest.samples * manifest.sample_bytes <= policy.min_bytes:
        return ChecksumMode.AT_OPENING
    if not opening.is_job and policy.folder is not None:  # signed datasets have no such folder
        return ChecksumMode.IN_JOB
    has_enough = opening.ranks == 1 or len(shards) >= max(opening.ranks, policy.min_shards)
    if policy.on_first_read and has_enough and not opening.uses_mpio:
        return ChecksumMode.BY_SHARD
    return ChecksumMode.RECORDED


class ShardVerifier:
    """Verifies the shards of one dataset, except those that a progress file lists as verified.

    The progress file has one entry for each shard, in its own page, since all hosts write to it.
    An entry is a digest of the manifest and of the shard's size, inode, modification time and
    change time. Any write to a shard sets its change time, which programs cannot set back. An
    entry that is outdated, torn or lost only causes the shard to be verified again.

    Any thread may call `verify`: the object has no mutable state.

    Args:
        manifest: Contents of the manifest file as stored, so possibly encrypted.
        folder: Folder for the progress file; None to record nothing.
    """

    def __init__(self, manifest: bytes, folder: Path | None) -> None:
        self._key = hashlib.sha256(manifest).digest()
        self._path = None if folder is None else folder / f"verified-{self._key[:8].hex()}.bin"

    def verify(self, index: int, path: Path, shard: Shard) -> Stamp:
        """Verify shard `index`; return the file's size and modification time from before the check.

        Raises:
            DataError: The file is missing, or does not match the manifest.
            CancelledError: This is a prefetch thread, and its loader was closed.
        """
        check_shard_size(path, shard)
        with reading(path):
            status = path.stat()
        state = index, status.st_size, status.st_ino, status.st_mtime_ns, status.st_ctime_ns
        entry = hashlib.blake2b(repr(state).encode(), key=self._key, digest_size=ENTRY_BYTES)
        if has_shard_digest(shard) and self._read_entry(index) != entry.digest():
            verify_shard(path, shard, checksum=True, compare=_compare_with_progress)
            self._write_entry(index, entry.digest())
        return Stamp(status.st_size, status.st_mtime_ns)

    def _read_entry(self, index: int) -> bytes:
        if self._path is not None:
            with suppress(OSError), self._path.open("rb", buffering=0) as file:
                return os.pread(file.fileno(), ENTRY_BYTES, index * PAGE)
        return b""

    def _write_entry(self, index: int, entry: bytes) -> None:
        """Record a verified shard. Errors are ignored: they only make a later job slower."""
        if self._path is None:
            return
        with suppress(OSError):
            if not self._path.parent.is_dir():
                self._path.parent.mkdir(exist_ok=True)
            with open(os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o666), "wb") as file:
                os.pwrite(file.fileno(), entry, index * PAGE)


def check_shard_size(path: Path, shard: Shard) -> Stamp:
    """Check that a shard file exists and has the size in the manifest, without hashing it."""
    return verify_shard(path, shard, checksum=True, compare=lambda path, shard: "")


@retrying
def matches_manifest(path: Path, shard: Shard) -> bool:
    """Return whether a file exists, and has the size and the checksums of its manifest entry."""
    try:
        verify_shard(path, shard, checksum=True, compare=_compare_with_progress)
    except UnreadableError:
        raise
    except DataError:
        return False
    return True


def _compare_with_progress(path: Path, shard: Shard) -> str:
    """Call `find_shard_damage`, reporting progress so that the hang watchdog does not fire."""

    def after_block() -> None:
        phases.note_progress()
        raise_if_canceled()

    return find_shard_damage(path, shard, after_block)
