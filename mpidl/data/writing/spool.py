"""The samples of one rank that are not yet published. Nothing here waits for other ranks."""

from __future__ import annotations

import secrets
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import accumulate
from pathlib import Path

import numpy as np

from mpidl.base.files import write_atomically, writing
from mpidl.base.files.outages import retrying
from mpidl.comm.context import Context
from mpidl.data.prepare.writer import SplitWriter, WriteOptions, name_shard
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.manifest import Shard
from mpidl.data.sources.source import Source
from mpidl.data.writing import choice
from mpidl.data.writing.direct.buffered import BufferedShard
from mpidl.data.writing.direct.layout import DirectLayout
from mpidl.data.writing.journal import JournalSamples, SampleJournal, read_journal
from mpidl.data.writing.records import JournalMark, SampleSchema, Stretch, Tallies
from mpidl.data.writing.tallies import join_stretches
from mpidl.storage import PLAINTEXT, Protection, write_stream
from mpidl.storage.reading import read_plaintext_blocks

SHARD_BYTES = 256 << 20  # of samples, after which a shard is finished
BLOCK_BYTES = 2 << 20  # per read of a journal


class SampleSpool:
    """Holds, in this order: the committed start of a journal, finished shards, the journal's rest.

    If samples may bypass the journal, a `BufferedShard` holds that rest until `flush`.

    Attributes:
        folder: The folder of the files, whose names are unique among all ranks and jobs.
        turn: See `Stretch`.
    """

    def __init__(
        self,
        folder: Path,
        context: Context,
        options: WriteOptions,
        *,
        is_signed: bool,
        direct: bool | None = None,
    ) -> None:
        self.folder = folder
        self.turn = 0
        self.protection = PLAINTEXT
        self.key = PLAINTEXT.create_key()
        self.choice = choice.WritePathChoice(options, direct, is_signed)
        self._context = context
        self._options = options
        self._layout: DirectLayout | None = None
        self._buffered: BufferedShard | None = None
        self._journal: SampleJournal | None = None
        self._committed = JournalMark()
        self._shards: list[Stretch] = []

    @property
    def journal(self) -> SampleJournal:
        """The journal, which is created on first use."""
        if self._journal is None:
            self._journal = self._create_journal()
            self._committed = self._journal.start
        return self._journal

    def _create_journal(self) -> SampleJournal:
        path = self.folder / f"journal-{self._context.rank}-{secrets.token_hex(6)}"
        return SampleJournal(path, self.key, is_signed=self.choice.is_signed)

    @property
    def journaled(self) -> int:
        """The number of uncommitted samples in the journal."""
        return self._journal.samples - self._committed.samples if self._journal else 0

    @property
    def uncommitted(self) -> int:
        """The number of samples since the last commit."""
        buffered = self._buffered.rows if self._buffered else 0
        return self.journaled + buffered + sum(stretch.samples for stretch in self._shards)

    def lay_out(self, schema: SampleSchema) -> DirectLayout:
        """Return the layout of the shards that are written directly."""
        if self._layout is None:
            self._layout = DirectLayout(schema, count_shard_rows(schema))
        return self._layout

    def name_new_shard(self) -> Path:
        """Return a path for a shard until it is published."""
        return self.folder / name_shard(secrets.randbits(62))

    def add(self, arrays: Arrays, count: int, schema: SampleSchema) -> None:
        """Append `count` samples."""
        if not self.choice.allows_direct((self.uncommitted + count) * schema.sample_bytes):
            self.journal.add(arrays, count)
            if self.journaled >= count_shard_rows(schema) and not self._options.shared:
                self.finish_shard(schema)
            return
        if self.journaled:  # they precede the new samples
            self.finish_shard(schema)
        done = 0
        while done < count:
            if self._buffered is None:
                self._buffered = BufferedShard(self.name_new_shard(), self.lay_out(schema))
            done += self._buffered.add(arrays, done, count)
            if self._buffered.rows == self._buffered.layout.capacity:
                self.finish_shard(schema)

    def add_streamed(self, stripes: Iterator[np.ndarray], schema: SampleSchema) -> None:
        """Append one sample, which arrives in the order of a journal."""
        size = schema.sample_bytes
        if size < choice.DIRECT_BYTES and self.choice.allows_direct((self.uncommitted + 1) * size):
            frames = (stripe.tobytes() for stripe in stripes)
            self.add(JournalSamples(schema.fields, lambda: frames).read(0, 1), 1, schema)
            return
        self.flush()
        for stripe in stripes:
            self.journal.write(stripe)
        self.journal.samples += 1

    def flush(self) -> None:
        """Make the buffered samples a shard, or else move them into the journal."""
        if (buffered := self._buffered) is None:
            return
        if self.uncommitted * buffered.layout.schema.sample_bytes >= choice.DIRECT_BYTES:
            self.insert_shard(*buffered.complete(), self.uncommitted - buffered.rows)
        else:
            self.journal.add(buffered.unwritten, buffered.rows)
        self._buffered = None

    def insert_shard(self, shard: Shard, tallies: Tallies, position: int) -> None:
        """Add a shard that was written directly, after `position` uncommitted samples."""
        if self.key is not None:  # the program has decrypted a file since the shard's last sample
            self._encrypt_shard(self.folder / shard.file)
        new = Stretch(self.turn, self._context.rank, shard.file, shard=shard, tallies=tallies)
        at = [0, *accumulate(stretch.samples for stretch in self._shards)].index(position)
        self._shards = join_stretches(self._shards[:at], [new, *self._shards[at:]])

    def list_stretches(self, *, with_committed: bool = True) -> list[Stretch]:
        """Return this rank's samples in order, except buffered ones."""
        if (journal := self._journal) is None:
            return list(self._shards)
        place = self._context.rank, journal.path.name
        first = journal.start if with_committed else self._committed
        stretches = [Stretch(self.turn, *place, first, journal.flush())]
        if self._shards or self.turn:
            rest = Stretch(self.turn, *place, self._committed, journal.flush())
            stretches = [Stretch(0, *place, first, self._committed), *self._shards, rest]
        return [stretch for stretch in stretches if stretch.samples]

    def sync(self) -> None:
        """Make all samples durable."""
        if self._journal is not None:
            self._journal.sync()

    def mark_committed(self) -> None:
        """Note that a record lists all samples. If it lists a shard, it must be published now."""
        self._shards = []
        if self._journal is not None:
            self._committed = self._journal.flush()

    def finish_shard(self, schema: SampleSchema) -> None:
        """Turn the uncommitted samples of the journal or of the buffer into a shard."""
        self.flush()
        if self.journaled:
            shard = self.write_shard(self.list_stretches(with_committed=False)[-1:], schema)
            self._shards = join_stretches(self._shards, [shard])
            self.journal.cut_back(self._committed)

    @retrying
    def write_shard(self, stretches: Sequence[Stretch], schema: SampleSchema) -> Stretch:
        """Write one shard from ranges of journals, which may be those of other ranks or jobs."""
        writer = self.create_writer(stretches, schema)
        number = secrets.randbits(62)
        try:
            for _ in writer.write_shard(number, 0, writer.source.samples):
                pass
        except Exception:
            with suppress(OSError):
                (self.folder / name_shard(number)).unlink()
            raise
        shard = writer.written[0][1]
        first = stretches[0]
        return Stretch(first.turn, first.rank, shard.file, shard=shard, tallies=writer.tallies)

    def create_writer(
        self, stretches: Sequence[Stretch], schema: SampleSchema, bounds: tuple[int, ...] = ()
    ) -> SplitWriter:
        """Return a writer of journals. With `bounds`, they are a rank's rows of a shared file."""
        samples = JournalSamples(schema.fields, partial(self._read, stretches))
        offset = bounds[self._context.rank] if bounds else 0
        source = Source(
            bounds[-1] if bounds else sum(stretch.samples for stretch in stretches),
            lambda start, stop: samples.read(start - offset, stop - offset),
            missing=schema.missing,
            bounds=bounds,
        )
        grids = schema.repeated_grids
        return SplitWriter(
            source,
            self.folder,
            schema.fields,
            self._options,
            self._context,
            lambda count: None,
            self.key,
            BLOCK_BYTES,
            grids=None if grids is None else grids.fields,
            read_box=samples.read_box,
        )

    def _read(self, stretches: Sequence[Stretch]) -> Iterator[bytes]:
        for stretch in stretches:
            path = self.folder / stretch.file
            cipher = self._journal.cipher if self._journal and self._journal.path == path else None
            yield from read_journal(path, stretch.begin, stretch.end, cipher)

    def protect(self, protection: Protection) -> None:
        """Encrypt all samples for these recipients. They can change only before a commit."""
        has_changed = protection != self.protection
        self.protection = protection
        if not has_changed:
            return
        self.flush()
        self.key = protection.create_key()
        self.choice.is_encrypted = self.key is not None
        for stretch in self._shards:
            self._encrypt_shard(self.folder / stretch.file)
        if (previous := self._journal) is not None:
            self._journal = self._copy_journal(previous)
            self._committed = self._journal.start
            previous.file.delete()

    @retrying
    def _encrypt_shard(self, path: Path) -> None:
        with writing(path), write_atomically(path) as unfinished:
            write_stream(unfinished, read_plaintext_blocks(path), self.key)

    @retrying
    def _copy_journal(self, previous: SampleJournal) -> SampleJournal:
        journal = self._create_journal()
        for frame in read_journal(previous.path, previous.start, previous.flush(), previous.cipher):
            journal.write(np.frombuffer(frame, np.uint8))
        journal.samples = previous.samples
        return journal

    def clear(self) -> None:
        """Delete the journal, after its samples have been published."""
        if self._journal is not None:
            self._journal.file.delete()
        self._journal = None
        self.turn = 0

    def close(self) -> None:
        """Close the journal without deleting it, and drop the buffered samples."""
        if self._buffered is not None:
            self._buffered.discard()
        self._buffered = None
        if self._journal is not None:
            self._journal.close()


def count_shard_rows(schema: SampleSchema) -> int:
    """Return the number of samples that fill a shard."""
    return -(-SHARD_BYTES // schema.sample_bytes)
