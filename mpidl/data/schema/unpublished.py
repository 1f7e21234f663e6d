"""Tells the readers of a dataset about committed samples that its manifest does not list yet."""

from __future__ import annotations

from collections.abc import Callable, Collection
from pathlib import Path

import msgspec

from mpidl.base.log import logger
from mpidl.data.schema.field import Count
from mpidl.data.schema.writer_record import load_writer_record
from mpidl.errors import MpidlError

ListFiles = Callable[[], Collection[str]]
_reported: set[Path] = set()  # a command opens its dataset many times


class _ShardSamples(msgspec.Struct, frozen=True):
    file: str
    samples: Count


class _StretchSamples(msgspec.Struct, frozen=True):
    shard: _ShardSamples | None = None
    begin: tuple[Count, Count, bytes] = (0, 0, b"")  # offset, samples and digest of a journal
    end: tuple[Count, Count, bytes] = (0, 0, b"")

    @property
    def samples(self) -> int:
        return self.shard.samples if self.shard else self.end[1] - self.begin[1]


class _RecordedSamples(msgspec.Struct, frozen=True):
    """A `WriterState` or a `CommitRecord`, without its large statistics and values."""

    generation: Count = 0
    shards: tuple[_ShardSamples, ...] = ()
    stretches: tuple[_StretchSamples, ...] = ()


def advise_publishing(folder: Path) -> str:
    """Return how to publish the commits of a job that has ended."""
    block = f"with mpidl.data.ShardWriter({str(folder)!r}, append=True): pass"
    return f"let the simulation finish, or publish its commits in Python: `{block}`"


def count_unpublished(state_file: Path, commit_file: Path, list_published: ListFiles) -> int:
    """Return the number of committed samples that the manifest lacks."""
    # No result depends on this number, and an unsigned record would have all shards hashed.
    state = load_writer_record(state_file, _RecordedSamples, checks_signature=False)
    if state is None:
        return 0
    listed = list_published()
    count = sum(shard.samples for shard in state.shards if shard.file not in listed)
    commit = load_writer_record(commit_file, _RecordedSamples, checks_signature=False)
    if commit is not None and commit.generation == state.generation:
        count += sum(stretch.samples for stretch in commit.stretches)
    return count


def warn_of_unpublished(state_file: Path, commit_file: Path, list_published: ListFiles) -> None:
    """Warn once in this process if committed samples are not published.

    Args:
        list_published: Returns the files that the dataset's manifest lists.
    """
    folder = state_file.parent
    if folder.resolve() in _reported:
        return
    try:
        if not (count := count_unpublished(state_file, commit_file, list_published)):
            return
        what = f"{count:,} committed sample(s) of {folder} are not published yet, and are omitted"
    except MpidlError as error:
        what = f"{folder} may have unpublished commits, which cannot be counted: {error.what}"
    _reported.add(folder.resolve())
    logger.warning(f"{what}\n  what to do: {advise_publishing(folder)}")
