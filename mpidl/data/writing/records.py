"""The two records of a dataset that grows: its published state, and its latest commit."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
from msgspec import UNSET, Meta, UnsetType
from msgspec.structs import replace

from mpidl.base.files import check_file_size, writing
from mpidl.base.files.outages import retrying
from mpidl.comm import codec
from mpidl.data.prepare.fields import Tally
from mpidl.data.schema.field import Count, Field
from mpidl.data.schema.grid import StoredGrids
from mpidl.data.schema.grids_file import count_large_bytes, without_large_coordinates
from mpidl.data.schema.manifest import MAX_MANIFEST_BYTES, Shard
from mpidl.data.schema.plan import ReadingPlan
from mpidl.data.schema.writer_record import SignedWriterRecord
from mpidl.migrations.stamps import add_version
from mpidl.storage import write_sealed
from mpidl.storage.signatures import sign_record

if TYPE_CHECKING:
    from mpidl.storage import SealingKey

RECORD_VERSION = 3
Tallies = dict[str, Tally]
WorkFile = Annotated[str, Meta(pattern=r"^\w[\w.-]{0,99}\Z")]
# The encoded values of each rank; an empty entry stands for the values of rank 0
RankValues = tuple[bytes, ...]


class SampleSchema(msgspec.Struct, frozen=True):
    """What all samples of a dataset have in common. Its fields need no statistics.

    Attributes:
        has_grids_file: Whether only that file has the large coordinates, and the shards omit them.
    """

    fields: dict[str, Field]
    missing: bool
    grids: StoredGrids | None = None
    plan: ReadingPlan | None = None
    has_grids_file: bool | UnsetType = UNSET

    def with_grids_file(self) -> SampleSchema:
        """Return a schema whose shards omit its large coordinates, if it has any."""
        return replace(self, has_grids_file=True) if count_large_bytes(self.grids) else self

    @property
    def repeated_grids(self) -> StoredGrids | None:
        """The grids as each shard stores them."""
        if self.grids and self.has_grids_file:
            return without_large_coordinates(self.grids)
        return self.grids

    @property
    def repeated_bytes(self) -> int:
        """The size of the large coordinates in each shard."""
        return 0 if self.has_grids_file else count_large_bytes(self.grids)

    @property
    def sample_bytes(self) -> int:
        return sum(field.sample_bytes for field in self.fields.values())


class JournalMark(msgspec.Struct, frozen=True, array_like=True):
    """A position between two frames of a journal.

    Attributes:
        digest: A chained SHA-256 of the frames before it, if the dataset is signed.
    """

    offset: Count = 0
    samples: Count = 0
    digest: bytes = b""


class Stretch(msgspec.Struct, frozen=True, omit_defaults=True):
    """Consecutive samples of one rank that are not yet published: a range of a journal, or a shard.

    Attributes:
        turn: How often all ranks had taken their turn at storing decomposed samples. The dataset
            is ordered by turn, and then by rank.
        file: The name of the journal or of the shard.
        tallies: The statistics of a shard. One shard may have those of others in its publication.
    """

    turn: Count
    rank: Count
    file: WorkFile
    begin: JournalMark = JournalMark()
    end: JournalMark = JournalMark()
    shard: Shard | None = None
    tallies: Tallies = {}

    @property
    def samples(self) -> int:
        return self.shard.samples if self.shard else self.end.samples - self.begin.samples


class CommitRecord(msgspec.Struct, frozen=True):
    """The samples that are durable but not published.

    Attributes:
        generation: The record applies only to the `WriterState` of this generation.
        is_tail: Whether the samples follow the program's last commit, at the end of its block.
        drops_tail: Whether the program has resumed from before the tail of the state.
    """

    generation: Count
    stretches: tuple[Stretch, ...]
    values: RankValues
    is_tail: bool = False
    drops_tail: bool = False

    @property
    def shards(self) -> tuple[Shard, ...]:
        return tuple(stretch.shard for stretch in self.stretches if stretch.shard)


class WriterState(msgspec.Struct, frozen=True):
    """The published samples, from which the manifest is derived.

    Attributes:
        next_shard: The number of the next file. No number is used twice.
        before_tail: The number of shards and their tallies, if further samples follow `values`.
        dropped: The files of a tail that was replaced, to be deleted after the manifest changes.
        grids_sha256: As in `Manifest`.
    """

    generation: Count = 0
    schema: SampleSchema | None = None
    shards: tuple[Shard, ...] = ()
    tallies: Tallies = {}
    next_shard: Count = 0
    values: RankValues = ()
    before_tail: tuple[Count, Tallies] | None = None
    dropped: tuple[Annotated[str, Meta(pattern=r"^shard-\d+\.h5\Z")], ...] = ()
    grids_sha256: str | UnsetType = UNSET


@retrying
def save_writer_record(
    path: Path, record: WriterState | CommitRecord, key: SealingKey | None
) -> None:
    """Replace a record durably. It contains its signature, so that one rename replaces both."""
    if isinstance(record, WriterState) and record.schema and record.grids_sha256:
        grids = record.schema.with_grids_file().repeated_grids
        record = replace(record, schema=replace(record.schema, grids=grids))
    content = codec.pack(record)
    check_file_size(path, len(content), MAX_MANIFEST_BYTES * 99 // 100)  # room for sealing
    stored = SignedWriterRecord(content, hashlib.sha256(content).digest(), sign_record(content))
    with writing(path):
        write_sealed(path, msgspec.msgpack.encode(add_version(stored, RECORD_VERSION)), key)
