"""The loop of a batch job, with dynamic load balancing: idle ranks claim chunks of samples.

Each rank writes its results directly into the shared `PredictionFile`; nothing is gathered. Batch
boundaries do not depend on the rank, so the file is identical for any number of ranks and after an
interruption.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.collectives.api import Window
from mpidl.comm import phases
from mpidl.comm.context import Context
from mpidl.comm.protected import is_protected
from mpidl.comm.signals import StopRequest
from mpidl.compat.names import provide_former_names
from mpidl.errors import DataError, SecurityError
from mpidl.inference.jobs.work import ChunkWork, Computed, Failed, assemble_chunk
from mpidl.inference.results.journal import ChunkNote
from mpidl.inference.results.memory import MemoryStore
from mpidl.inference.results.store import OtherPrediction, PredictionFile
from mpidl.storage import choose_protection, current_operation

OVER = 1 << 40  # larger than any chunk number


class ChunkCounter:
    """A reusable shared counter that assigns each chunk number to exactly one rank. Collective.

    Ranks claim numbers with an atomic fetch-and-add. One-sided MPI cannot be encrypted, so ranks
    with an encrypted channel take numbers round-robin instead. So do ranks that get at most one.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._count = self._next = 0
        self._turns = True
        self._window: Window | None = None

    def open(self, count: int) -> None:
        """Reset the counter to hand out the chunk numbers 0 to `count` - 1. Collective."""
        context = self._context
        self._turns = is_protected(context.comm) or context.size >= max(count, 2)
        self._count, self._next = count, context.rank if self._turns else 0
        if context.size > 1 and not self._turns:
            self._window = self._window or Window(context.comm, int(context.is_root), np.int64)
            context.barrier()
            if context.is_root:
                self._window.reset(0)
            context.barrier()

    def take(self, most: int = 1) -> range:
        """Claim up to `most` chunk numbers. An empty range means that none are left."""
        if self._turns:
            number, self._next = self._next, self._next + self._context.size
            return range(min(number, self._count), min(number + 1, self._count))
        count = how_many(self._count - self._next, self._context.size, most)
        number = self._next
        if self._window is not None:
            number = self._window.fetch_and_add(0, increment=count)
        self._next = number + count
        return range(min(number, self._count), min(number + count, self._count))

    def serve(self) -> None:
        """Let MPI answer the claims of other ranks, which may need rank 0 to enter the library."""
        if self._window is not None and self._context.is_root:
            self._context.comm.Iprobe()

    def stop(self) -> None:
        """Stop handing out numbers. With a shared counter, this stops all ranks."""
        if self._window is None or self._turns:
            self._next = OVER
        else:
            self._window.fetch_and_add(0, increment=OVER)


def how_many(left: int, ranks: int, most: int) -> int:
    """Return how many chunks to claim: half a rank's share of those `left`, from 1 to `most`."""
    return max(1, min(most, left // (2 * ranks)))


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


class ChunkLoop:
    """Computes and stores the chunks that this rank claims. It can run many jobs. Collective.

    Args:
        skips: Record bad records in the notes of their chunks, instead of raising their errors.
    """

    def __init__(self, context: Context, *, skips: bool = False) -> None:
        self._context, self._skips = context, skips
        self._counter = ChunkCounter(context)
        self._probe: Any = None  # the inputs of `good_row`

    def run(self, work: ChunkWork, store: Store, stop: StopRequest, progress: Progress) -> int:
        """Compute chunks until none are left or a signal arrives. Collective.

        The chunks that were finished before an error are kept.

        Returns:
            The number of chunks that all ranks finished in this call.
        """
        counter, layout = self._counter, store.layout
        counter.open(len(store.pending))
        done, most = 0, 1
        finished = store.done + np.cumsum(layout.lengths(store.pending))
        self._probe = None
        phases.enter("read", 0)

        def take() -> range:
            return counter.take(most)

        with (
            ThreadPoolExecutor(1, thread_name_prefix="mpidl-read") as pool,
            self._context.fail_together("predicting"),
        ):
            try:
                for numbers, rows, inputs in _claim(take, work, store, pool):
                    begin = time.monotonic()
                    phases.enter("forward", int(store.pending[numbers.start]) + 1)
                    results = self._compute(work, rows, inputs, stop)
                    if results is None:
                        counter.stop()
                        break
                    chunks = store.pending[numbers.start : numbers.stop]
                    computed = [item for item in results if isinstance(item, Computed)]
                    notes = [_note(work, store, int(chunk), inputs, results) for chunk in chunks]
                    _check_protection(store)
                    store.write(chunks, *assemble_chunk(layout, rows, computed), notes)
                    done += len(chunks)
                    progress(int(finished[numbers.stop - 1]))
                    seconds = (time.monotonic() - begin) / len(chunks)
                    most = limit_claim(
                        work, seconds, len(finished) - numbers.stop, self._context.size
                    )
                    phases.enter("read")
            except BaseException:
                counter.stop()  # let the other ranks stop early too
                raise
            finally:
                store.close()
        phases.enter("setup")  # has the longest timeout: rank 0 writes the output alone
        return sum(self._context.allgather_object(done, int))

    def _compute(
        self, work: ChunkWork, rows: range, inputs: Any, stop: StopRequest
    ) -> list[Computed | Failed] | None:
        """Return the results of whole chunks, or None if a signal arrives before the last batch."""
        results: list[Computed | Failed] = []
        left = len(rows)
        if stop.stop_requested:
            return None
        for item in work.compute(rows, inputs):
            results.append(item)
            if isinstance(item, Failed) and not self._skips:
                remedy = "; or ".join(filter(None, (item.error.remedy, SKIP)))
                raise item.error.replace(remedy=remedy) from item.error
            left -= 1 if isinstance(item, Failed) else len(item.rows)
            if left and stop.stop_requested:
                return None
            self._counter.serve()
            phases.note_progress()
        if work.good_row is not None and any(isinstance(item, Failed) for item in results):
            # After a device error, for example, every record would seem to be bad.
            probe = range(work.good_row, work.good_row + 1)
            self._probe = self._probe or work.read(probe)
            if isinstance(item := next(work.compute(probe, self._probe)), Failed):
                raise item.error
        return results


def _note(
    work: ChunkWork, store: Store, chunk: int, inputs: Any, results: list[Computed | Failed]
) -> ChunkNote:
    rows, note = range(*store.layout.rows(chunk)), ChunkNote()
    if isinstance(store, PredictionFile) and not work.has_checksums:
        note.digest = work.digest(rows, inputs)
    for item in results:
        if isinstance(item, Failed) and item.row in rows:
            note.bad[item.row] = item.record
        elif isinstance(item, Computed) and item.rows[0] in rows:
            note.terms += item.terms
            note.counts += item.counts
    return note


def _check_protection(store: Store) -> None:
    """Reject plaintext results of an encrypted input that was opened after the job had begun."""
    inputs = current_operation().encrypted_inputs
    is_plain = isinstance(store, PredictionFile) and not store.layout.seal_for
    if inputs and is_plain and choose_protection():
        what = "is encrypted, but the results are not, because the first inputs were not"
        remedy = "add --seal-for RECIPIENT and --restart, or --plaintext"
        raise SecurityError(what, file=inputs[0].path, remedy=remedy)


def _claim(
    take: Callable[[], range], work: ChunkWork, store: Store, pool: ThreadPoolExecutor
) -> Iterator[tuple[range, range, Any]]:
    """Yield (positions in `store.pending`, samples, inputs) for the chunks that this rank claims.

    If the work allows it, the next inputs are prefetched in a thread.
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
        inputs = wait()
        ahead = read_next() if work.prefetches else None
        yield numbers, rows, inputs


provide_former_names(__name__)
