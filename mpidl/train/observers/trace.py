"""Records a Perfetto trace of a range of steps on all ranks (`train.trace`).

Phases of the training loop, collectives, messages and reads become slices; ranks are processes and
threads are tracks. Flow arrows connect each send with its receive, and the same collective across
ranks. Tracing costs a few microseconds per step, and nothing when it is off.
"""

from __future__ import annotations

import re
import struct
from collections import Counter
from collections.abc import Iterator
from hashlib import blake2b
from itertools import groupby, pairwise
from pathlib import Path
from time import monotonic, monotonic_ns
from typing import Any

from mpidl.base.files import write_file
from mpidl.base.files.outages import retry_io
from mpidl.base.log import logger
from mpidl.comm import journal, objects, phases
from mpidl.comm.activity import numbers_in_world
from mpidl.comm.context import Context, clock_offset
from mpidl.errors import ConfigError
from mpidl.report.perfetto import Slice, encode_trace
from mpidl.train.observers.events import Observer, RunResult, RunStart, StepRecord

MAX_STEPS = 10_000  # steps
EVERY = journal.CALLS // 2  # collectives between two copies of the journal
_STEPS = re.compile(r"(?:steps? )?(\d{1,12})(?: ?(?:-|to) ?(\d{1,12}))?")


def read_steps(text: str) -> tuple[int, int]:
    """Parse "steps 100-120" or "100" into the first and the last step.

    Raises:
        ConfigError: The text has another form, or the range is too long.
    """
    match = _STEPS.fullmatch(text.strip())
    first, last = (int(match[1]), int(match[2] or match[1])) if match else (0, 0)
    if not 1 <= first <= last < first + MAX_STEPS:
        raise ConfigError(
            f"train.trace must be a range of steps; got {text!r}",
            setting="train.trace",
            remedy=f'write the steps, at most {MAX_STEPS:,}, as "steps 100-120"',
        )
    return first, last


class TraceObserver(Observer):
    """Write a Perfetto trace of some steps to the output directory. Needed on every rank.

    Args:
        folder: The output folder of the run.
        steps: The first and the last step to trace, counted from 1.
        together: Whether the ranks step in lockstep. If not, the trace is written when they next
            synchronize.
    """

    def __init__(
        self, folder: Path, context: Context, steps: tuple[int, int], *, together: bool = True
    ) -> None:
        self._path = folder / f"trace-{steps[0]}-{steps[1]}.pftrace"
        self._context = context
        self._first, self._last = steps
        self._together = together
        self._on, self._shift = False, 0  # whether it records; ns from this clock to rank 0's
        self._written = False
        # Flat list of (time, phase, step): keeping a tuple per entry costs four times as much.
        self._phases: list[Any] = []
        self._journals: list[bytes] = []  # copies of the journal, before it forgets
        self._spans: list[Slice] = []
        self._rounds: list[Any] = []  # likewise, the fields of `RoundTimes`
        self._known: journal.CollectiveJournal | None = None
        self._copied = 0  # number of the next collective at the last copy

    def run_started(self, start: RunStart) -> None:
        """Align the clocks, and start recording if the next step is in the range."""
        self._shift = self._compare_clocks()
        if self._first - 1 <= start.step < self._last:
            self._begin()

    def _compare_clocks(self) -> int:
        """Return the offset in ns from this rank's clock to rank 0's. Collective."""
        first: dict[int, int] = {}  # rank of each node: the others have the same clock
        for rank, node in enumerate(self._context.allgather_object(self._context.node, int)):
            first.setdefault(node, rank)
        ahead, _ = clock_offset(self._context, [*first.values()][1:], monotonic)
        every = self._context.allgather_object(ahead, float)
        return -round(1e9 * every[first[self._context.node]])

    def _begin(self) -> None:
        self._on = True
        known = self._known = journal.latest.journal
        self._copied = known.place[journal.COUNT] if known is not None else 0
        phases.listen(self._note)
        journal.listen(self._add_span)
        journal.on_round = self._rounds.extend

    def _note(self, phase: str, step: int) -> None:
        """Record the start of a phase. Called on the training thread."""
        self._phases.extend((monotonic_ns(), phase, step))
        known = self._known  # None: the run has no flight recorder
        if known is not None and known.place[0] - self._copied > EVERY:  # journal.COUNT
            self._copy(known)

    def _copy(self, known: journal.CollectiveJournal) -> None:
        self._copied = known.place[journal.COUNT]
        self._journals.append(known.copy())

    def _add_span(self, thread: str, name: str, begun: int, ended: int) -> None:
        self._spans.append(Slice(thread, name, begun, ended))

    def step_finished(self, record: StepRecord) -> None:
        """Start or stop recording. With asynchronous strategies, a rank skips step numbers."""
        if self._on and record.step >= self._last:
            self._stop()
            if self._together:
                self._write()
        elif not (self._on or self._written) and self._first - 1 <= record.step < self._last:
            self._begin()

    def ranks_met(self) -> None:
        """Write the trace of an asynchronous run once any rank is past the traced steps."""
        if not self._together and not self._written:
            through = bool(self._phases) and not self._on
            if any(self._context.allgather_object(through, bool)):
                self._write()

    def run_finished(self, result: RunResult) -> None:
        """Write a partial trace if the run ended before the last step to trace."""
        if not self._written and any(self._context.allgather_object(bool(self._phases), bool)):
            self._write()

    def _stop(self) -> None:
        if self._on:
            self._on = False
            self._note(*phases.current())
            if journal.latest.journal is not None:
                self._copy(journal.latest.journal)
            phases.forget(self._note)
            journal.listen(None)
            journal.on_round = None

    def close(self) -> None:
        """Stop recording."""
        self._stop()

    def _write(self) -> None:
        """Stop recording, gather the traces on rank 0, and write the file. Collective."""
        self._stop()
        self._written = True
        rank = self._context.rank
        encoded = encode_trace(rank + 1, f"rank {rank}", self._slices())
        self._phases, self._journals, self._spans, self._rounds = [], [], [], []
        if parts := objects.gather_to_root(self._context.comm, encoded, bytes):
            try:
                retry_io(lambda: write_file(self._path, b"".join(parts)), is_brief=True)
            except OSError as error:
                logger.warning(f"the trace {self._path} cannot be written: {error.strerror}")
                return
            logger.status(f"trace: {self._path} (open it at ui.perfetto.dev)")

    def _slices(self) -> list[Slice]:
        """Return all recorded slices, with times on the clock of rank 0."""
        if not self._phases:
            return []
        slices = [*self._spans]
        entries = zip(*(self._phases[place::3] for place in range(3)), strict=True)
        for step, group in groupby(pairwise(entries), key=lambda pair: pair[0][2]):
            parts = [Slice("steps", phase, time, until) for (time, phase, _), (until, *_) in group]
            whole = parts[0].begun, parts[-1].ended
            slices += [*parts, Slice("steps", f"step {step}", *whole, notes={"step": step})]
        slices += self._exchanges()
        slices += self._messages()
        return [
            item._replace(begun=item.begun + self._shift, ended=item.ended + self._shift)
            for item in slices
        ]

    def _exchanges(self) -> list[Slice]:
        slices = []
        same: Counter[tuple[str, int]] = Counter()  # per step, so that all ranks get the same ids
        # the later copies have the ends of what was in progress
        calls = dict(entry for copy in self._journals for entry in journal.read_entries(copy))
        for _, entry in sorted(calls.items()):
            numbers = struct.unpack_from("=8q", entry)
            begun, ended, nbytes, step = numbers[journal.BEGUN : journal.AT_STEP + 1]
            what = entry[journal.TEXT].split(b"\0", 1)[0].decode("utf-8", "replace")
            same[what, step] += 1
            if not what or ended < begun or begun < self._phases[0]:
                continue  # it had not ended, has failed, or was there before
            flow = journal.hash_words(what, str(step), str(same[what, step])) << 20 | step & 0xFFFFF
            slices.append(Slice("exchange", what, begun, ended, flow, {"bytes": nbytes}))
        return slices

    def _messages(self) -> Iterator[Slice]:
        """Yield a slice for each send and each receive."""
        world = numbers_in_world(self._context.comm)  # the number of each rank there
        rank = world[self._context.rank]
        same: Counter[tuple[object, ...]] = Counter()

        def flow(times: journal.RoundTimes, source: int, dest: int) -> int:
            """Return a message id that sender and receiver both derive from the message order."""
            name = (times.ranks, times.number, source, dest)
            same[name] += 1
            words = repr((name, same[name])).encode()
            return int.from_bytes(blake2b(words, digest_size=8).digest(), "little")

        count = len(journal.RoundTimes._fields)
        fields = (self._rounds[place::count] for place in range(count))
        for times in map(journal.RoundTimes._make, zip(*fields, strict=True)):
            if times.dest >= 0:
                name = f"to rank {world.index(times.dest)}"
                sent = flow(times, rank, times.dest)
                yield Slice("messages", name, times.begun, times.arrived, sent)
            if times.source >= 0:
                name = f"from rank {world.index(times.source)}"
                came = flow(times, times.source, rank)
                yield Slice("messages", name, times.arrived, times.ended, came)
