"""Commits and publishes the samples of all ranks. All public methods here are collective."""

from __future__ import annotations

import dataclasses
import secrets
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import accumulate
from pathlib import Path

from msgspec.structs import replace

from mpidl.base.files import remove_tree, sharedfs, writing
from mpidl.base.files.folders import complete_replacement
from mpidl.base.files.outages import retry_io, retrying
from mpidl.comm import phases
from mpidl.comm.objects import gather_to_root, largest
from mpidl.data.prepare.writer import WriteOptions
from mpidl.data.schema.manifest import WORK, Manifest, Shard, load_manifest
from mpidl.data.sources.source import rank_range
from mpidl.data.storage.folder import finish_folder, is_vacant, start_folder
from mpidl.data.writing import choice
from mpidl.data.writing.direct.common import CommonShards
from mpidl.data.writing.ledger import DatasetLedger
from mpidl.data.writing.meeting import FAILED, WriterRanks
from mpidl.data.writing.parts import DecomposedSample
from mpidl.data.writing.records import (
    CommitRecord,
    RankValues,
    SampleSchema,
    Stretch,
    Tallies,
)
from mpidl.data.writing.scan import tally_shard
from mpidl.data.writing.spool import SampleSpool, count_shard_rows
from mpidl.data.writing.states import WriterHistory, WriterPhase
from mpidl.data.writing.tallies import join_stretches, join_tallies
from mpidl.data.writing.transfer import exhausting, reduce_typed
from mpidl.errors import DataError, MpidlError
from mpidl.storage import Protection, current_operation

MERGE_BYTES = 32 << 20  # the journals of several ranks share a shard up to this size


class GrowingDataset:
    """A dataset while it is written.

    Without `append`, it stays in a temporary folder until the first commit or the end.

    Attributes:
        schema: What the ranks have agreed on, or what earlier jobs have stored.
        ledger: Only rank 0 uses it.
    """

    def __init__(
        self,
        folder: Path,
        ranks: WriterRanks,
        options: WriteOptions,
        *,
        appends: bool,
        direct: bool | None,
    ) -> None:
        context = ranks.context
        self.folder = folder
        self.schema: SampleSchema | None = None
        self.history = WriterHistory.NOTHING
        self.ledger = DatasetLedger(folder)
        is_signed = context.bcast_object(current_operation().security.sign_checkpoints, bool)
        if is_signed:  # the signature lists the SHA-256 of each whole file
            options = dataclasses.replace(options, file_sha256=True)
        self.spool = SampleSpool(
            folder / WORK, context, options, is_signed=is_signed, direct=direct
        )
        self._common = CommonShards(ranks, self.spool)
        self._in_turn = 0  # decomposed samples since rank 0 began its turn
        self._new_parts = 0  # decomposed samples since the last commit
        self._ranks = ranks
        self._context = context
        self._options = options
        self._appends = appends
        self._activity = f"writing {folder}"

    @property
    def is_temporary(self) -> bool:
        """Whether the dataset is in a temporary folder."""
        return self.ledger.folder != self.folder

    @property
    def uncommitted(self) -> int:
        """The samples since the last commit that count for this rank."""
        return self.spool.uncommitted + (self._common.rows if self._context.is_root else 0)

    def _move_to(self, folder: Path) -> None:
        self.ledger.folder = folder
        self.spool.folder = folder / WORK
        sharedfs.refresh(folder)

    # --- opening ---
    def create(self) -> None:
        """Begin a new dataset."""
        self._move_to(self._context.on_root(self._start, f"preparing {self.folder}", Path))
        self._ranks.on_root(self._create_work)

    @retrying
    def _start(self) -> Path:
        complete_replacement(self.folder)
        if not (is_vacant(self.folder) or self._options.overwrite):
            remedy = "pass append=True to continue it or overwrite=True to replace it"
            raise DataError("exists already", file=self.folder, remedy=remedy)
        return start_folder(self.folder, (), overwrite=self._options.overwrite)

    @retrying
    def _create_work(self) -> None:
        with writing(self.spool.folder):
            self.spool.folder.mkdir(exist_ok=True)
            (self.spool.folder / FAILED).unlink(missing_ok=True)

    def open(self) -> Protection | None:
        """Lock and read a dataset to continue it. Return its recipients, or None if it is new."""
        context = self._context
        ledger = self.ledger
        context.on_root(ledger.lock, self._activity)
        stored: Protection | None = context.on_root(ledger.load, self._activity, Protection | None)
        if stored is not None:
            self.history = WriterHistory.EARLIER_JOB
        self.schema = context.on_root(
            lambda: ledger.state.schema, self._activity, SampleSchema | None
        )
        return stored

    def recover(self) -> None:
        """Publish the last commit of a killed job, and drop what has followed that commit."""
        ledger = self.ledger
        if self.schema is not None and not self._context.bcast_object(ledger.is_saved, bool):
            self._tally_existing(self.schema)
        groups = self._group(ledger.commit.stretches if ledger.commit else ())
        self._ranks.on_root(partial(ledger.prepare_recovery, groups))
        self._publish()

        def clean() -> None:
            # Only a writer that has ended in order removes the folder of the journals.
            may_be_outdated = ledger.is_behind or retry_io(self.spool.folder.exists)
            if ledger.is_saved and may_be_outdated and not ledger.publications:
                ledger.update_manifest(self.spool.key)
            ledger.remove_work()
            self._create_work()

        self._ranks.on_root(clean)
        sharedfs.refresh(self.spool.folder)

    def _tally_existing(self, schema: SampleSchema) -> None:
        context = self._context
        shards = context.bcast_object(self.ledger.state.shards, tuple[Shard, ...])
        local: Tallies = {}
        with context.fail_together(f"reading {self.folder}"):
            for index in rank_range(len(shards), context):
                local = join_tallies([local, tally_shard(self.folder, shards[index], schema)])
        tallies = join_tallies(gather_to_root(context.comm, local, Tallies))
        self.ledger.state = replace(self.ledger.state, tallies=tallies)

    def resume(self) -> None:
        """Note that the program continues from the last commit, as a restart would. Collective."""
        if self.history is not WriterHistory.RESUMED_COMMIT:
            self._context.on_root(self.ledger.report_resuming, "resuming")
        if self._context.is_root:
            _announce("")
        if self.history.is_durable:
            self.history = WriterHistory.RESUMED_COMMIT
        else:
            self.history = WriterHistory.RESUMED_NOTHING

    # --- decomposed samples ---
    def add_parts(self, sample: DecomposedSample, schema: SampleSchema) -> None:
        """Write a sample from all ranks, or send it to the rank whose turn it is."""
        self._new_parts += 1
        size = schema.sample_bytes
        if size >= choice.DIRECT_BYTES and self.spool.choice.allows_direct(self._new_parts * size):
            if self._in_turn:  # the new shard must follow the journals of all ranks
                self._end_turn(schema)
            self._common.add(sample, schema)
            return
        self._common.complete()  # if encryption has begun since its last sample
        owner = self._choose_owner(schema)
        with self._ranks.working(), exhausting(sample.stream(schema, owner)) as stripes:
            if self._context.rank == owner:
                self.spool.add_streamed(stripes, schema)
        self._in_turn += 1

    def _choose_owner(self, schema: SampleSchema) -> int:
        """Return the rank that stores the next sample. Each in turn takes enough for one shard."""
        if self._options.shared:
            return 0
        if self._in_turn == count_shard_rows(schema) * self._context.size:
            self._end_turn(schema)
        return self._in_turn // count_shard_rows(schema)

    def _end_turn(self, schema: SampleSchema) -> None:
        with self._ranks.working():
            self.spool.finish_shard(schema)  # on all ranks at once
        self.spool.turn += 1
        self._in_turn = 0

    # --- committing ---
    def _complete_shards(self) -> None:
        """Leave each sample in a journal or in a durable shard, so that a record can list it."""
        self._common.complete()
        with self._ranks.working():
            self.spool.flush()

    def commit(self, values: RankValues, appended: int) -> bool:
        """Make all samples durable, and return whether they were also published.

        Args:
            appended: This rank's samples from `append` since the last publication.
        """
        self._complete_shards()
        if samples := max(self._new_parts, largest(self._context.comm, self.uncommitted)):
            assert self.schema is not None
            self.spool.choice.note_commit(int(samples), self.schema)
        self._new_parts = 0
        self._record(values)
        filled = max(appended, self._in_turn // self._context.size)
        is_full = self.schema is not None and filled >= count_shard_rows(self.schema)
        is_due = is_full or self.is_temporary or (self._context.is_root and self._has_doubled())
        publishes = bool(largest(self._context.comm, is_due))
        if publishes:
            self._publish()
            self.spool.clear()
            self._in_turn = 0
        if self.is_temporary:
            self._rename()
            self._ranks.on_root(self.ledger.lock)
        return publishes

    def _record(self, values: RankValues | None, *, is_tail: bool = False) -> None:
        """Sync and record all samples. If `values` is None, the previous values stay."""
        spool = self.spool
        has_resumed = self.history is WriterHistory.RESUMED_COMMIT
        with self._ranks.working():
            spool.sync()
        stretches = self._gather(with_committed=not is_tail)

        def record() -> None:
            ledger = self.ledger
            is_progress = bool(stretches) or values != ledger.values
            commit = CommitRecord(
                ledger.state.generation,
                tuple(stretches),
                ledger.values if values is None else values,
                is_tail,
                drops_tail=has_resumed and ledger.state.before_tail is not None,
            )
            ledger.record(commit, self.schema, spool.key)
            if is_progress and self._appends:
                _announce(secrets.token_hex(8))

        self._ranks.on_root(record)
        spool.mark_committed()
        if not has_resumed:
            self.history = WriterHistory.COMMIT

    def _gather(self, *, with_committed: bool = True) -> list[Stretch]:
        """Return the stretches of all ranks in the dataset's order, on rank 0."""
        with self._ranks.working():
            local = self.spool.list_stretches(with_committed=with_committed)
        by_rank = reduce_typed(self._context, local, list[Stretch], join_stretches)
        return sorted(by_rank, key=lambda stretch: stretch.turn) if self._context.is_root else []

    def _has_doubled(self) -> bool:
        """Return whether the commit has enough samples for the small files that it would add."""
        commit = self.ledger.commit
        assert commit is not None
        if commit.drops_tail or any(stretch.shard for stretch in commit.stretches):
            return True
        groups = self._group(commit.stretches)
        small = sum(2 * self._size(group) < MERGE_BYTES for group in groups)
        published = sum(shard.samples for shard in self.ledger.state.shards)
        repeated = len(groups) * self.schema.repeated_bytes if self.schema else 0
        if published and self._size(commit.stretches) < choice.SAMPLE_FACTOR * repeated:
            return False
        return sum(s.samples for s in commit.stretches) >= max(1, published * max(1, small))

    def _size(self, stretches: Sequence[Stretch]) -> int:
        assert self.schema is not None
        return self.schema.sample_bytes * sum(stretch.samples for stretch in stretches)

    def _group(self, stretches: Sequence[Stretch]) -> list[list[Stretch]]:
        """Return the stretches of each shard. The result must not depend on the number of ranks."""
        groups: list[list[Stretch]] = []
        room = 0
        for stretch in stretches:
            size = self._size([stretch])
            # A rank may lack the key to decrypt another rank's journal.
            stays_alone = bool(stretch.shard or self.spool.key)
            if stays_alone or size > room:
                groups.append([])
                room = 0 if stays_alone else MERGE_BYTES
            groups[-1].append(stretch)
            room -= size
        return groups

    def _write_shards(self, groups: Sequence[list[Stretch]]) -> list[Stretch]:
        """Turn the groups of rank 0 into shards, which only rank 0 returns."""
        context = self._context
        tasks = {number: group for number, group in enumerate(groups) if not group[0].shard}
        tasks = context.bcast_object(tasks, dict[int, list[Stretch]])
        writers = {number: group[0].rank % context.size for number, group in tasks.items()}
        local: list[Stretch] = []
        with self._ranks.working():
            for number, group in tasks.items():
                if writers[number] == context.rank:
                    assert self.schema is not None
                    local = join_stretches(local, [self.spool.write_shard(group, self.schema)])
        by_rank = reduce_typed(context, local, list[Stretch], join_stretches)
        if not context.is_root:
            return []
        written = dict(zip(sorted(tasks, key=writers.__getitem__), by_rank, strict=True))
        return [written.get(number, group[0]) for number, group in enumerate(groups)]

    def _publish(self) -> None:
        """Turn the last commit into shards, and replace the manifest."""
        commit = self.ledger.commit
        if self._context.bcast_object(commit is not None, bool):
            shards = self._write_shards(self._group(commit.stretches if commit else ()))
            self._ranks.on_root(partial(self.ledger.publish, shards, self.spool.key))
            self._ranks.on_root(partial(self.ledger.update_manifest, self.spool.key))

    def _rename(self) -> None:
        overwrite = self._options.overwrite
        self._ranks.on_root(
            partial(finish_folder, self.ledger.folder, self.folder, overwrite=overwrite)
        )
        self._move_to(self.folder)

    # --- ending ---
    def finish(self, *, has_parts: bool) -> Manifest | None:
        """Publish all samples, and return the manifest; None if there are only values.

        Args:
            has_parts: Whether no rank may hold a whole sample.
        """
        ledger = self.ledger
        if self.is_temporary:
            return self._finish_at_once(has_parts=has_parts)
        self._publish()
        if largest(self._context.comm, self.uncommitted):
            self._complete_shards()
            self._record(None, is_tail=self.history.is_restart_point)
            self._publish()
        self._clean_up()

        def read() -> Manifest | None:
            if not ledger.state.shards:
                return None
            ledger.describe()  # raises the error for which `update_manifest` has waited
            return ledger.manifest or load_manifest(self.folder)

        manifest: Manifest | None = self._context.on_root(read, self._activity, Manifest | None)
        return manifest

    def _finish_at_once(self, *, has_parts: bool) -> Manifest:
        """Publish a dataset without commits, for which no journal needs to be synced."""
        context = self._context
        ledger = self.ledger
        is_shared = self._options.shared
        try:
            self._complete_shards()
            if is_shared:
                shards = self._write_shared(has_parts=has_parts)
            else:
                shards = self._write_shards([[stretch] for stretch in self._gather()])
        except MpidlError as error:
            if error.agreed:
                with suppress(MpidlError):
                    self._record(None)
            raise
        self.spool.clear()

        def describe() -> Manifest:
            numbers = (
                range(len(shards)) if is_shared or has_parts else _interleave(shards, context.size)
            )
            ledger.state = ledger.add_shards(
                ledger.add_schema(self.schema, self.spool.key), shards, numbers
            )
            manifest = ledger.describe("shared" if is_shared else "shards")
            ledger.write_manifest(manifest, self.spool.key)
            ledger.remove_work()
            return manifest

        context.barrier()
        manifest: Manifest = context.on_root(describe, f"publishing {self.folder}", Manifest)
        self._rename()
        self._ranks.on_root(partial(current_operation().record, "data.written", self.folder))
        return manifest

    def _write_shared(self, *, has_parts: bool) -> list[Stretch]:
        context = self._context
        assert self.schema is not None
        with self._ranks.working():
            stretches = self.spool.list_stretches()
            if has_parts:
                self.spool.sync()
        if has_parts:  # ranks can share a file only by whole samples
            everything = self._gather()
            return self._write_shards([everything] if everything else [])
        bounds = (0, *accumulate(context.allgather_object(self.spool.uncommitted, int)))
        writer = self.spool.create_writer(stretches, self.schema, bounds)
        writer.write_shared()
        writer.gather()
        (shard,) = writer.shards
        return [Stretch(0, 0, shard.file, shard=shard, tallies=join_tallies(writer.everywhere))]

    def _clean_up(self) -> None:
        self.spool.clear()
        self._context.barrier()
        self._ranks.on_root(self.ledger.remove_work)
        if self._context.bcast_object(self.ledger.publications, int):
            self._ranks.on_root(partial(current_operation().record, "data.written", self.folder))

    def abandon(self, phase: WriterPhase, *, is_together: bool) -> str:
        """Drop the uncommitted samples after an error in `phase`. Collective if `is_together`.

        Returns:
            On rank 0, where the samples are if the error has interrupted their publication.
        """
        self._common.discard()
        self.spool.close()
        if phase is not WriterPhase.READY and (self.history.is_durable or self.schema):
            return self._keep() if self._context.is_root else ""
        if self.is_temporary:
            if self._context.is_root or not is_together:
                remove_tree(self.ledger.folder)
        elif is_together and phase is WriterPhase.READY:
            try:
                self._publish()
                self._clean_up()
            except MpidlError:
                return self._keep()
        return ""

    def _keep(self) -> str:
        folder = self.ledger.folder
        if not self.is_temporary:
            return f"the committed samples are kept in {folder}, and append=True continues them"
        with suppress(OSError):  # later writers delete old temporary folders
            folder = folder.rename(folder.with_suffix(".kept"))
        if self.history.is_durable:
            advice = "a ShardWriter with append=True publishes them there"
        elif self.ledger.manifest:
            advice = "it is a complete dataset"
        else:
            advice = "'mpidl shard' reads its files shard-*.h5"
        return f"the finished samples are kept in {folder}: {advice}"


def _interleave(shards: Sequence[Stretch], ranks: int) -> list[int]:
    """Return the file numbers: r, r + ranks, and so on, for the shards of rank r."""
    earlier: Counter[int] = Counter()
    numbers = []
    for shard in shards:
        numbers.append(earlier[shard.rank] * ranks + shard.rank)
        earlier[shard.rank] += 1
    return numbers


def _announce(mark: str) -> None:
    for listener in phases.commit_listeners:
        listener(mark)
