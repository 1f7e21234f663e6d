"""The shard that all ranks fill together, each with its stripes of large decomposed samples."""

from __future__ import annotations

from pathlib import Path

from mpidl.base.files.outages import retry_io
from mpidl.comm.objects import gather_to_root
from mpidl.data.writing.direct.hashed_file import WrittenPages
from mpidl.data.writing.direct.open_shard import OpenShard
from mpidl.data.writing.meeting import WriterRanks
from mpidl.data.writing.parts import DecomposedSample
from mpidl.data.writing.records import SampleSchema, Tallies
from mpidl.data.writing.spool import SampleSpool
from mpidl.data.writing.tallies import join_tallies
from mpidl.data.writing.transfer import exhausting, reduce_typed


class CommonShards:
    """Has at most one shard open. A complete shard joins the spool of rank 0."""

    def __init__(self, ranks: WriterRanks, spool: SampleSpool) -> None:
        self._ranks = ranks
        self._spool = spool
        self._shard: OpenShard | None = None
        self._position = 0  # the uncommitted samples of the spool that precede the shard

    @property
    def rows(self) -> int:
        """The number of samples in the open shard."""
        return self._shard.rows if self._shard else 0

    def add(self, sample: DecomposedSample, schema: SampleSchema) -> None:
        """Write a sample. Collective."""
        if self._ranks.context.bcast_object(self._spool.uncommitted != self._position, bool):
            self.complete()  # rank 0 has called `append`, and those samples precede this one
        shard = self._shard or self._open(schema)
        with self._ranks.working(), exhausting(sample.exchange()) as stripes:
            for stripe in stripes:
                shard.add_stripe(*stripe)
        shard.rows += 1
        if shard.rows == self._spool.lay_out(schema).capacity:
            self.complete()

    def _open(self, schema: SampleSchema) -> OpenShard:
        context = self._ranks.context
        spool = self._spool
        path = context.bcast_object(spool.name_new_shard(), Path)
        with self._ranks.working():
            layout = spool.lay_out(schema)
            self._shard = shard = OpenShard(path, layout, spans_hosts=context.nodes > 1)
            if context.is_root:
                spool.finish_shard(schema)
                shard.pages.file.truncate(0)  # creates it
        self._position = spool.uncommitted
        return shard

    def complete(self) -> None:
        """Make the open shard durable, if there is one. Collective."""
        if (shard := self._shard) is None:
            return
        ranks = self._ranks
        context = ranks.context
        with ranks.working():
            tallies = shard.end_samples()
            if context.nodes > 1:  # on one host, the ranks sync while rank 0 computes the index
                shard.close()
        written = gather_to_root(context.comm, shard.pages.summarize(), WrittenPages)
        tallies = reduce_typed(context, tallies, Tallies, lambda *pair: join_tallies(pair))
        with ranks.working():
            if context.is_root:
                for other in written[1:]:
                    shard.pages.adopt(other)
                entry = shard.complete()
            else:
                shard.close()
        if context.nodes > 1 and context.size > 1:
            with ranks.working():
                retry_io(shard.pages.read_back)
        ranks.on_root(lambda: self._spool.insert_shard(entry, tallies, self._position))
        self._shard = None

    def discard(self) -> None:
        """Drop the open shard after an error."""
        if self._shard is not None:
            self._shard.pages.file.close()
            if self._ranks.context.is_root:
                self._shard.pages.file.delete()
        self._shard = None
