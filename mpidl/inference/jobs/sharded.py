"""The loop of a batch job, with dynamic load balancing: idle ranks claim chunks of samples.

Each rank writes its results directly into the shared `PredictionFile`; nothing is gathered. Batch
boundaries do not depend on the rank, so the file is identical for any number of ranks and after an
interruption.

If a work has tiles, the samples that would leave ranks idle at the end come first instead, and a
`TileTeam` computes each. For 11 volumes on 8 ranks, 3 teams take one each, and then each rank one.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.base.files.threads import OptionalThread
from mpidl.comm import phases
from mpidl.comm.context import Context
from mpidl.comm.signals import StopRequest
from mpidl.errors import DataError, outage_code
from mpidl.inference.jobs.counter import ChunkCounter
from mpidl.inference.jobs.team import TileTeam
from mpidl.inference.jobs.work import ChunkStream, ChunkWork, Computed, Failed, assemble_chunk
from mpidl.inference.results.answers import KeptAnswers
from mpidl.inference.results.journal import ChunkNote
from mpidl.inference.results.memory import MemoryStore
from mpidl.inference.results.store import OtherPrediction, PredictionFile
from mpidl.storage import PLAINTEXT, choose_protection


def join_neighbors(numbers: range, chunks: NDArray[np.int64]) -> Iterator[range]:
    """Split a range of indices into `chunks` wherever the chunk numbers are not consecutive."""
    start = numbers.start
    for number in numbers:
        if number + 1 == numbers.stop or chunks[number + 1] != chunks[number] + 1:
            yield range(start, number + 1)
            start = number + 1


TAKEN_SECONDS = 0.1  # limit on the work claimed at once; signals are checked between claims
CLAIMED_SECONDS = 1.0  # the same for chunks that are computed and stored one by one
SKIP = "add --errors FILE to skip bad records; finished chunks are kept"
Progress = Callable[[int], None]  # receives the number of samples that all ranks have finished
Store = PredictionFile | MemoryStore


def limit_claim(work: ChunkWork, seconds: float, left: int, ranks: int) -> int:
    """Return the limit on a rank's next claim, given its time per chunk and the chunks `left`."""
    if work.joins_chunks:
        return min(work.at_once, int(TAKEN_SECONDS / max(seconds, 1e-9)))
    # The last chunks of records are small, so `left` overstates the remaining work.
    return min(work.at_once, int(CLAIMED_SECONDS / max(seconds, 1e-9)), left // (8 * ranks))


def check_inputs_unchanged(
    work: ChunkWork, store: PredictionFile, context: Context, skips: bool
) -> None:
    """Read the inputs of the finished chunks again, and compare their digests. Collective.

    Args:
        skips: Whether the job may skip bad records.

    Raises:
        OtherPrediction: The inputs of a finished chunk have changed.
    """

    def read_digests() -> list[tuple[int, bytes]]:
        notes, pending = store.read_notes(), set(store.pending.tolist())
        notes = {chunk: note for chunk, note in notes.items() if chunk not in pending}
        if not skips and any(note.bad for note in notes.values()):
            what, remedy = "the interrupted job has skipped bad records", "add --errors FILE again"
            raise DataError(what, file=store.path, option="--errors", remedy=remedy)
        return [(chunk, note.digest) for chunk, note in notes.items() if note.digest]

    digests = context.on_root(read_digests, f"reading {store.path}", list[tuple[int, bytes]])
    with context.fail_together("comparing the inputs of finished chunks"):
        unfinished = deque(store.pending.tolist())
        for chunk, digest in digests[context.rank :: context.size]:
            while unfinished and unfinished[0] < chunk:
                work.keep(range(*store.layout.rows(unfinished.popleft())))
            phases.note_progress()
            rows = range(*store.layout.rows(chunk))
            if work.digest(rows, work.read(rows)) != digest:
                raise OtherPrediction(
                    f"the input has changed: the samples {rows[0]} to {rows[-1]} differ from those "
                    "that the interrupted job has finished",
                    file=store.path,
                    remedy="restore the input, or start again with --restart",
                )


@dataclass(eq=False)
class _Claim:
    """Consecutive chunks that this rank computes.

    Attributes:
        numbers: Their positions in `store.pending`.
        left: The number of samples that have no result yet.
        digests: The result of `_digest`, if a thread computes it.
    """

    numbers: range
    rows: range
    inputs: Any
    left: int
    digests: Future[list[bytes]] | None = None
    results: list[Computed | Failed] = field(default_factory=list)


class ChunkLoop:
    """Computes and stores the chunks that this rank claims. It can run many jobs. Collective.

    Args:
        skips: Record bad records in the notes of their chunks, instead of raising their errors.
    """

    def __init__(self, context: Context, *, skips: bool = False) -> None:
        self._context, self._skips = context, skips
        self._counter = ChunkCounter(context)
        self._probe: Any = None  # the inputs of `good_row`
        self._most = 1  # chunks of the next claim

    def run(self, work: ChunkWork, store: Store, stop: StopRequest, progress: Progress) -> int:
        """Compute chunks until none are left or a signal arrives. Collective.

        The chunks that were finished before an error are kept.

        Returns:
            The number of chunks that all ranks finished in this call.
        """
        counter = self._counter
        answers = store.open_answers() if work.keeps_answers else KeptAnswers()
        shared = len(store.pending) % self._context.size if work.has_tiles else 0
        team = work.team = TileTeam(self._context, shared)
        counter.open(len(store.pending) - shared)
        finished = store.done + np.cumsum(store.layout.lengths(store.pending))
        done = furthest = 0
        self._probe = None
        self._most = 1
        phases.enter("read", 0)
        with (
            closing(counter),  # last, when no rank claims any more
            OptionalThread("mpidl-read") as pool,
            self._context.fail_together("predicting"),
        ):
            try:
                if team.is_helper:
                    phases.enter("forward", int(store.pending[team.leader]) + 1)
                    work.assist(range(*store.layout.rows(int(store.pending[team.leader]))), team)
                claims = _claim(partial(next, self._take(shared)), work, store, pool)
                if (stream := work.open_stream(answers)) is not None:
                    computed = self._compute_stream(stream, claims, store, stop)
                else:
                    computed = self._compute_each(work, claims, store, stop)
                for claim in computed:
                    self._store(work, store, claim)
                    done += len(claim.numbers)
                    furthest = max(furthest, claim.numbers.stop - 1)  # a stream has no order
                    progress(int(finished[furthest]))
                if stop.stop_requested:
                    counter.stop()
            except BaseException:
                counter.stop()  # let the other ranks stop early too
                raise
            finally:
                team.dismiss()
                try:
                    answers.sync()
                finally:
                    store.close()
        phases.enter("setup")  # has the longest timeout: rank 0 writes the output alone
        return sum(self._context.allgather_object(done, int))

    def _take(self, shared: int) -> Iterator[range]:
        """Yield this rank's positions in `store.pending`. Teams have the first `shared`."""
        if (rank := self._context.rank) < shared:
            yield range(rank, rank + 1)
        while True:
            numbers = self._counter.take(self._most)
            yield range(numbers.start + shared, numbers.stop + shared)

    def _compute_each(
        self, work: ChunkWork, claims: Iterator[_Claim], store: Store, stop: StopRequest
    ) -> Iterator[_Claim]:
        """Yield one finished claim after another, until a signal arrives before a batch."""
        for claim in claims:
            begin = time.monotonic()
            phases.enter("forward", int(store.pending[claim.numbers.start]) + 1)
            if stop.stop_requested:
                return
            for item in work.compute(claim.rows, claim.inputs):
                self._accept(claim, item)
                del item
                if claim.left and stop.stop_requested:
                    return
                self._counter.serve()
                phases.note_progress()
            yield claim
            # It is stored now, and large fields must be freed before the next are computed.
            claim.inputs = None
            claim.results.clear()
            seconds = (time.monotonic() - begin) / len(claim.numbers)
            left = len(store.pending) - claim.numbers.stop
            self._most = limit_claim(work, seconds, left, self._context.size)
            phases.enter("read")

    def _compute_stream(
        self, stream: ChunkStream, claims: Iterator[_Claim], store: Store, stop: StopRequest
    ) -> Iterator[_Claim]:
        """Yield claims as a stream finishes them, until a signal arrives before a pass."""
        unfinished: list[_Claim] = []
        while not stop.stop_requested:
            while stream.wants_input and (claim := next(claims, None)):
                phases.enter("forward", int(store.pending[claim.numbers.start]) + 1)
                _check_protection(store)  # before any answer is kept
                unfinished.append(claim)
                stream.add(claim.inputs)
            if not unfinished:
                return
            for item in stream.step():
                row = item.row if isinstance(item, Failed) else item.rows[0]
                claim = next(claim for claim in unfinished if row in claim.rows)
                self._accept(claim, item)
                if not claim.left:
                    unfinished.remove(claim)
                    yield claim
            self._counter.serve()
            phases.note_progress()

    def _accept(self, claim: _Claim, item: Computed | Failed) -> None:
        if isinstance(item, Failed) and outage_code(item.error):
            raise item.error  # the record is not bad
        if isinstance(item, Failed) and not self._skips:
            remedy = "; or ".join(filter(None, (item.error.remedy, SKIP)))
            raise item.error.replace(remedy=remedy) from item.error
        claim.results.append(item)
        claim.left -= 1 if isinstance(item, Failed) else len(item.rows)

    def _store(self, work: ChunkWork, store: Store, claim: _Claim) -> None:
        computed = [item for item in claim.results if isinstance(item, Computed)]
        if work.good_row is not None and len(computed) < len(claim.results):
            # After a device error, for example, every record would seem to be bad.
            self._probe = self._probe or work.read(range(work.good_row, work.good_row + 1))
            work.probe(self._probe)
        chunks = store.pending[claim.numbers.start : claim.numbers.stop]
        digests = claim.digests.result() if claim.digests else _digest(work, store, claim)
        notes = [
            _note(range(*store.layout.rows(int(chunk))), digest, claim.results)
            for chunk, digest in zip(chunks, digests, strict=True)
        ]
        _check_protection(store)
        store.write(chunks, *assemble_chunk(store.layout, claim.rows, computed), notes)


def _digest(work: ChunkWork, store: Store, claim: _Claim) -> list[bytes]:
    """Return the digest of each chunk's inputs, or b"" if a resumed job would not need it."""
    if not isinstance(store, PredictionFile) or work.has_checksums:
        return [b""] * len(claim.numbers)
    chunks = store.pending[claim.numbers.start : claim.numbers.stop].tolist()
    return [work.digest(range(*store.layout.rows(chunk)), claim.inputs) for chunk in chunks]


def _note(rows: range, digest: bytes, results: list[Computed | Failed]) -> ChunkNote:
    note = ChunkNote(digest)
    for item in results:
        if isinstance(item, Failed) and item.row in rows:
            note.bad[item.row] = item.record
        elif isinstance(item, Computed) and item.rows[0] in rows:
            note.terms += item.terms
            note.counts += item.counts
    return note


def _check_protection(store: Store) -> None:
    """Reject a more restricted input than those from which the recipients were chosen."""
    if isinstance(store, PredictionFile):
        remedy = "add --seal-for RECIPIENT and --restart, or --plaintext"
        choose_protection(store.layout.seal_for or PLAINTEXT).check_new_inputs(remedy)


def _claim(
    take: Callable[[], range], work: ChunkWork, store: Store, pool: ThreadPoolExecutor
) -> Iterator[_Claim]:
    """Yield the chunks that this rank claims, with their inputs.

    If the work allows it, a thread digests these inputs and prefetches the next ones.
    """
    waiting: deque[range] = deque()

    def read_next() -> tuple[range, range, Callable[[], Any]] | None:
        if not waiting:
            taken = take()
            single = (range(number, number + 1) for number in taken)
            waiting.extend(join_neighbors(taken, store.pending) if work.joins_chunks else single)
        if not waiting:
            return None
        numbers = waiting.popleft()
        first, last = (int(store.pending[number]) for number in (numbers[0], numbers[-1]))
        rows = range(store.layout.rows(first)[0], store.layout.rows(last)[1])
        read = partial(work.read, rows)
        return numbers, rows, pool.submit(read).result if work.prefetches else read

    ahead = None
    while claimed := ahead or read_next():
        numbers, rows, wait = claimed
        claim = _Claim(numbers, rows, wait(), len(rows))
        if work.prefetches:
            claim.digests = pool.submit(_digest, work, store, claim)
        ahead = read_next() if work.prefetches else None
        yield claim
