"""Tells the readers of a dataset about committed samples that its manifest does not list yet."""

from __future__ import annotations

from pathlib import Path

import msgspec

from mpidl.base.log import logger
from mpidl.data.schema.field import Count
from mpidl.data.schema.manifest import COMMIT, STATE, WORK, Shard
from mpidl.data.schema.writer_record import load_published, load_writer_record
from mpidl.errors import MpidlError

_reported: set[Path] = set()  # a command opens its dataset many times


class _StretchSamples(msgspec.Struct, frozen=True):
    shard: Shard | None = None
    begin: tuple[Count, Count, bytes] = (0, 0, b"")  # offset, samples and digest of a journal
    end: tuple[Count, Count, bytes] = (0, 0, b"")

    @property
    def samples(self) -> int:
        return self.shard.samples if self.shard else self.end[1] - self.begin[1]


class _RecordedSamples(msgspec.Struct, frozen=True):
    """A `WriterState` or a `CommitRecord`, without its large statistics and values."""

    generation: Count = 0
    shards: tuple[Shard, ...] = ()
    stretches: tuple[_StretchSamples, ...] = ()


def advise_publishing(folder: Path) -> str:
    """Return how to publish the commits of a job that has ended."""
    block = f"with mpidl.data.ShardWriter({str(folder)!r}, append=True): pass"
    return f"let the simulation finish, or publish its commits in Python: `{block}`"


def count_unpublished(folder: Path) -> int:
    """Return the number of committed samples that the manifest lacks."""
    # No result depends on this number, and an unsigned record would have all shards hashed.
    state = load_writer_record(folder / STATE, _RecordedSamples, checks_signature=False)
    if state is None:
        return 0
    manifest = load_published(folder)
    listed = {shard.file for shard in manifest.shards} if manifest else set()
    count = sum(shard.samples for shard in state.shards if shard.file not in listed)
    commit = load_writer_record(folder / WORK / COMMIT, _RecordedSamples, checks_signature=False)
    if commit is not None and commit.generation == state.generation:
        count += sum(stretch.samples for stretch in commit.stretches)
    return count


def warn_of_unpublished(folder: Path) -> None:
    """Warn once in this process if committed samples are not published."""
    if folder.resolve() in _reported:
        return
    try:
        if not (count := count_unpublished(folder)):
            return
        what = f"{count:,} committed sample(s) of {folder} are not published yet, and are omitted"
    except MpidlError as error:
        what = f"{folder} may have unpublished commits, which cannot be counted: {error.what}"
    _reported.add(folder.resolve())
    logger.warning(f"{what}\n  what to do: {advise_publishing(folder)}")
