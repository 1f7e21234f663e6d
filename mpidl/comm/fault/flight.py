"""File format of the flight recorder: a 12 KiB record of each rank's latest activity.

The layout of a record is fixed: a header, the current state, a ring buffer of recent phases and a
ring buffer of recent collectives (`mpidl.comm.journal`). The reader validates everything, since the
writer may have died mid-write.

The ranks of a node share one file: a header, then all records, then a text area for each rank. A
text area has the numbers of the signals received, followed by the stack traces that faulthandler
writes. Text areas take no disk space until they are written.

The reader also accepts one file for each rank, with the signals after the record and the stack
traces in a second file.
"""

from __future__ import annotations

import faulthandler
import math
import os
import re
import signal
import struct
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from mpidl.base.files import reading, remove_tree, sharedfs
from mpidl.base.files.outages import ignoring_outages
from mpidl.comm import journal
from mpidl.comm.phases import PHASES
from mpidl.errors import DataError

STACKS_SUFFIX = ".stacks"
TEXT_BYTES, SIGNAL_BYTES = 1 << 18, 1 << 12  # of a rank's text area, and of the signals in it
STDERR = 2
# faulthandler lists the main thread last; "Current thread" is the thread that crashed
_THREAD = re.compile(r"^(Current thread|Thread) .*\n((?:  .*\n?)+)", re.MULTILINE)
_FATAL = re.compile(r"^Fatal Python error: (.{1,200})$", re.MULTILINE)


@dataclass(frozen=True)
class Stack:
    """A rank's parsed stack dump.

    Attributes:
        crash: Signal that has ended the process, such as "Segmentation fault"; empty if none has.
        calls: Calls on the stack, the most recent one first, such as 'File "x.py", line 3 in f'.
    """

    crash: str = ""
    calls: tuple[str, ...] = ()


class Stacks:
    """Writes this process's stack traces to a file, on request (at most once) or on a crash.

    `write` and `close` may be called from different threads.

    Args:
        path: File to write to; it must exist.
        offset: Position in the file at which the first dump starts.

    Raises:
        OSError: The file cannot be opened.
    """

    def __init__(self, path: Path, offset: int = 0) -> None:
        self._file = path.open("rb+", buffering=0)
        self._offset = self._file.seek(offset)
        self._on_sigterm = False
        self._requested_end = self._offset  # the position after the last dump on request
        self._written = False
        self._lock = threading.Lock()
        self._before = faulthandler.is_enabled()
        faulthandler.enable(self._file)

    def write(self) -> None:
        """Dump the stacks of all threads, unless they were already dumped."""
        with self._lock:
            if not self._written and not self._file.closed:
                self._written = True
                self._dump()

    def replace(self) -> None:
        """Dump the stacks in place of all earlier dumps."""
        with self._lock:
            os.pwrite(self._file.fileno(), bytes(self._file.tell() - self._offset), self._offset)
            self._file.seek(self._offset)
            self._dump()

    def _dump(self) -> None:
        faulthandler.dump_traceback(self._file)
        self._requested_end = self._file.tell()

    def write_on_sigterm(self) -> None:
        """Dump the stacks before SIGTERM ends this process, unless a handler is installed later."""
        if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
            self._on_sigterm = True
            faulthandler.register(signal.SIGTERM, self._file, chain=True)
            os.register_at_fork(after_in_child=self._leave_sigterm)

    def defer_sigterm(self) -> None:
        """After `write_on_sigterm`, let the process continue after the dump."""
        if self._on_sigterm:
            faulthandler.unregister(signal.SIGTERM)
            faulthandler.register(signal.SIGTERM, self._file, all_threads=False)

    @property
    def has_deferred_sigterm(self) -> bool:
        """Whether SIGTERM has caused a dump."""
        with self._lock:
            return not self._file.closed and self._file.tell() != self._requested_end

    def _leave_sigterm(self) -> None:
        """Stop dumping on SIGTERM, and keep the handler that the program has installed since."""
        if self._on_sigterm and threading.current_thread() is threading.main_thread():
            self._on_sigterm, handler = False, signal.getsignal(signal.SIGTERM)
            faulthandler.unregister(signal.SIGTERM)
            signal.signal(signal.SIGTERM, handler)

    def close(self) -> None:
        """Close the file, and restore faulthandler's earlier state (disabled, or to stderr)."""
        self._leave_sigterm()
        if self._before:
            faulthandler.enable(STDERR)
        else:
            faulthandler.disable()
        with self._lock, ignoring_outages():
            self._file.close()


def _parse_stack(raw: bytes) -> Stack:
    """Parse a rank's stack dump. Empty text gives an empty `Stack`."""
    text = _text(raw)
    fatal = _FATAL.search(text)
    threads = _THREAD.findall(text, fatal.end() if fatal else 0)
    if fatal:
        threads = [thread for thread in threads if thread[0].startswith("Current")]
    calls = threads[-1][1].splitlines() if threads else []
    return Stack(fatal[1] if fatal else "", tuple(call.strip() for call in calls))


MAGIC = b"mpidlFR2"
# magic, rank, ranks, process, time of the start (of the day; monotonic), node
HEADER = struct.Struct("<8sIIQdd64s")
COUNT = struct.Struct("=Q")  # of phases so far
ALIVE = struct.Struct("<d")  # when the process was last seen to run
FROZEN = struct.Struct("<dd")  # when the process last did not run for seconds: from, to
END = struct.Struct("<d8i16s960s")  # time, the ranks that are the cause, how (ENDS), why
PHASE = struct.Struct("<dIH2x")  # time, step, number of the phase
AT_COUNT, AT_ALIVE, AT_FROZEN, AT_END = 128, 136, 144, 160
AT_MEMORY, AT_TOTALS, PLACES = 1280, 1288, 16  # most bytes in use; seconds in each phase
AT_RING, AT_JOURNAL = 2048, 4096
KEPT = (AT_JOURNAL - AT_RING) // PHASE.size  # phases
SIZE = AT_JOURNAL + journal.SIZE
ENDS = ("finished", "stopped", "error", "watchdog")
FOLDER, SUFFIX = "flight", ".flight"  # a folder for each job of a run, a file for each node
NODE_MAGIC = b"mpidlFN1"
NODE_HEADER = struct.Struct("<8sI4084x")  # magic, number of records
SIGNALS = 64  # maximum number of recorded signals to read
JOBS_KEPT = 5  # jobs of a run whose records are kept
SAMPLE = 0.1  # mean seconds between two samples of the phase of a script
PATIENCE = 1.0  # seconds within which a live rank updates its heartbeat, even under load


@dataclass(frozen=True)
class Event:
    """The moment at which a rank entered a training phase, such as the forward pass.

    Attributes:
        time: Unix time, synchronized to rank 0's clock at the start of the job.
        step: Step of the run, from 1.
    """

    time: float
    step: int
    phase: str


@dataclass(frozen=True)
class Collective:
    """A recorded collective call.

    Attributes:
        what: Operation and buffer name, such as "all_reduce (sum), gradients".
        state: "running", "done" or "failed".
        begun: Start time, in seconds since 1970.
        ended: End time, in seconds since 1970; 0.0 while running.
        nbytes: Buffer size in bytes.
        algorithm: Name of the algorithm, such as "ring"; empty if the call has no communication
            rounds.
        round: Number of the last round started, from 1.
        peer: Rank from which a message was last awaited; -1 if none.
        awaited: Size in bytes of the awaited message.
        step: Training step.
    """

    what: str
    state: str
    begun: float
    ended: float = 0.0
    nbytes: int = 0
    algorithm: str = ""
    round: int = 0
    peer: int = -1
    awaited: int = 0
    step: int = 0
    phase: str = PHASES[0]

    def __str__(self) -> str:
        """Format as "all_reduce (sum), gradients, 4096 B, round 2 of ring, awaits rank 3"."""
        parts = [self.what]
        if self.nbytes:
            parts.append(f"{self.nbytes:,} B")
        if self.algorithm:
            parts.append(f"round {self.round} of {self.algorithm.replace('_', ' ')}")
        if self.peer >= 0 and self.state == "running":
            parts.append(f"awaits rank {self.peer}")
        return ", ".join(parts)


@dataclass(frozen=True)
class Flight:
    """The last recorded activity of one rank (its flight record). Times are Unix times.

    Attributes:
        node: Host name.
        process: Process ID.
        started: Start time.
        alive: Time of the last heartbeat.
        events: Latest phases, oldest first.
        collectives: Latest collectives, oldest first.
        frozen: Start and end of the last gap of several seconds between heartbeats, if any.
        end: How the rank ended, one of `ENDS`; empty if it wrote no end record.
        ended: Time of the end record.
        reason: Message of the error that ended the rank.
        causes: Ranks that caused this rank to end.
        signals: Numbers of the signals received.
        stack: Stack trace at the time of a crash, timeout or SIGTERM.
        memory: Peak memory use in bytes; 0 if the record lacks it.
        totals: Seconds spent in each phase, excluding the phase in progress.
    """

    rank: int
    ranks: int
    node: str
    process: int
    started: float
    alive: float
    events: tuple[Event, ...]
    collectives: tuple[Collective, ...] = ()
    frozen: tuple[float, float] | None = None
    end: str = ""
    ended: float = 0.0
    reason: str = ""
    causes: tuple[int, ...] = ()
    signals: tuple[int, ...] = ()
    stack: Stack = field(default_factory=Stack)
    memory: int = 0
    totals: Mapping[str, float] = field(default_factory=dict)

    @property
    def call(self) -> Collective | None:
        """The innermost collective in progress, or None."""
        running = (call for call in reversed(self.collectives) if call.state == "running")
        return next(running, None)

    @property
    def last(self) -> Event:
        """The rank's last phase."""
        return self.phase_at(math.inf)

    @property
    def headline(self) -> str:
        """The first line of the error message with which the rank ended."""
        return self.reason.partition("\n")[0] or "an error"

    def phase_at(self, time: float) -> Event:
        """Return the phase that the rank was in at `time`."""
        begun = [event for event in self.events if event.time <= time]
        return begun[-1] if begun else Event(self.started, 0, PHASES[0])

    @property
    def is_sampled(self) -> bool:
        """Whether the phases are samples of a script, whose backward pass includes its waiting."""
        return "script" in self.totals or self.last.phase == "script"

    @property
    def may_wait(self) -> bool:
        """Return whether the rank is at a place where it waits for other ranks."""
        return bool(self.call) or (self.is_sampled and self.last.phase in ("backward", "reduce"))

    @property
    def step_seconds(self) -> float:
        """Return the mean duration of the latest steps; 0 before a step is complete."""
        begun = {event.step: event.time for event in reversed(self.events) if event.step}
        steps = sorted(begun)[len(self.events) == KEPT :]  # the ring may have cut the oldest step
        if len(steps) < 2:
            return 0.0
        return (begun[steps[-1]] - begun[steps[0]]) / (steps[-1] - steps[0])

    @property
    def seen(self) -> float:
        """Time of the last heartbeat or phase change."""
        return max(self.alive, self.last.time)


class NodeSlot(NamedTuple):
    """The position of a rank's flight record in the file that all ranks of its node share.

    Attributes:
        node: Index of the node.
        number: Index of the rank on the node.
        total: Number of ranks on the node.
    """

    node: int
    number: int = 0
    total: int = 1

    @property
    def record_offset(self) -> int:
        """Offset of the rank's record in bytes."""
        return NODE_HEADER.size + self.number * SIZE

    @property
    def text_offset(self) -> int:
        """Offset of the rank's text area in bytes."""
        return NODE_HEADER.size + self.total * SIZE + self.number * TEXT_BYTES

    def path(self, folder: Path) -> Path:
        """Return the node's file in the folder of a job."""
        return folder / f"node-{self.node:05}{SUFFIX}"


def read(path: Path) -> list[Flight]:
    """Read the flight records in a file, which may still be being written.

    Records that are missing or corrupt are skipped: a rank may have died before it wrote one.

    Raises:
        DataError: The file is not a flight recorder file.
    """
    with reading(path), path.open("rb", buffering=0) as file:
        head = file.read(SIZE + SIGNALS)
        if head.startswith(MAGIC):
            stacks = b""
            with suppress(OSError), path.with_suffix(STACKS_SUFFIX).open("rb") as text:
                stacks = text.read(TEXT_BYTES)
            records = [_decode(head[:SIZE], head[SIZE:], stacks)]
        elif head.startswith(NODE_MAGIC) and len(head) >= NODE_HEADER.size:
            total = NODE_HEADER.unpack_from(head)[1]
            stored = min(total, os.fstat(file.fileno()).st_size // SIZE)
            records = [_read_slot(file.fileno(), NodeSlot(0, n, total)) for n in range(stored)]
        else:
            raise DataError("is not a flight recorder file", file=path)
    return [record for record in records if record is not None]


def _read_slot(descriptor: int, slot: NodeSlot) -> Flight | None:
    text = os.pread(descriptor, 2 * SIGNAL_BYTES, slot.text_offset)
    if text[SIGNAL_BYTES:] and text[-1]:  # the stack dump continues
        text = os.pread(descriptor, TEXT_BYTES, slot.text_offset)
    signals = text[:SIGNALS].partition(b"\0")[0]
    return _decode(os.pread(descriptor, SIZE, slot.record_offset), signals, text[SIGNAL_BYTES:])


def _decode(data: bytes, signals: bytes, stacks: bytes) -> Flight | None:
    """Decode a rank's record; return None if it is incomplete or its header is invalid."""
    if len(data) < SIZE or not data.startswith(MAGIC):
        return None
    _, rank, ranks, process, wall, monotonic, node = HEADER.unpack_from(data)
    if rank >= ranks or not (math.isfinite(wall) and math.isfinite(monotonic)):
        return None

    def clock(seconds: float) -> float:
        """Convert the rank's monotonic time to wall-clock time."""
        return float(wall + seconds - monotonic if seconds and math.isfinite(seconds) else wall)

    (alive,) = ALIVE.unpack_from(data, AT_ALIVE)
    frozen = FROZEN.unpack_from(data, AT_FROZEN)
    ended, *causes, how, reason = END.unpack_from(data, AT_END)
    end = _text(how)
    return Flight(
        rank=rank,
        ranks=ranks,
        node=_text(node),
        process=process,
        started=wall,
        alive=clock(alive),
        events=_events(data, clock),
        collectives=_collectives(data[AT_JOURNAL:SIZE], ranks, clock),
        frozen=(clock(frozen[0]), clock(frozen[1])) if frozen[1] > frozen[0] else None,
        end=end if end in ENDS else "",
        ended=clock(ended),
        reason=_text(reason),
        causes=tuple(cause for cause in causes if 0 <= cause < ranks) if end in ENDS else (),
        signals=tuple(signals),
        stack=_parse_stack(stacks),
        memory=COUNT.unpack_from(data, AT_MEMORY)[0],
        totals=_totals(data),
    )


def read_all(folder: Path) -> list[Flight]:
    """Return the readable flight records of a job, in rank order."""
    flights = []
    for path in folder.glob(f"*{SUFFIX}"):
        with suppress(DataError):  # a node died before its first block was written
            flights += read(path)
    return sorted(flights, key=lambda flight: flight.rank)


def delay(ranks: int, nodes: int) -> float:
    """Return how often ranks flush their flight records so that other nodes can read them.

    The interval is in seconds. It is 0 on a single node, and grows with the number of ranks to
    limit the load on the file server.
    """
    return max(2.0, ranks / 100) if nodes > 1 else 0.0


def look(folder: Path) -> tuple[list[Flight], bool]:
    """Return a job's flight records and whether the job is still running.

    The job counts as running if any rank's heartbeat changes during a short wait. This avoids
    comparing the clocks of different nodes.
    """
    first = flights = read_all(folder)
    deadline = time.monotonic() + PATIENCE
    if flights:
        deadline += 2 * delay(flights[0].ranks, len({flight.node for flight in flights}))
    while not all(flight.end for flight in flights) and time.monotonic() < deadline:
        time.sleep(0.1)
        flights = read_all(folder)
        if {flight.rank: flight.alive for flight in flights} != {
            flight.rank: flight.alive for flight in first
        }:
            return flights, True
    return flights, False


def _events(data: bytes, clock: Callable[[float], float]) -> tuple[Event, ...]:
    (count,) = COUNT.unpack_from(data, AT_COUNT)
    events = []
    for number in range(max(0, count - KEPT), min(count, 1 << 62)):
        begun, step, phase = PHASE.unpack_from(data, AT_RING + number % KEPT * PHASE.size)
        if phase < len(PHASES):
            events.append(Event(clock(begun), step, PHASES[phase]))
    return tuple(events)


def _totals(data: bytes) -> dict[str, float]:
    seconds = struct.unpack_from(f"={PLACES}d", data, AT_TOTALS)
    return {phase: t for phase, t in zip(PHASES, seconds, strict=False) if 0 < t < math.inf}


def _collectives(
    data: bytes, ranks: int, clock: Callable[[float], float]
) -> tuple[Collective, ...]:
    """Decode a rank's ring buffer of recent collective calls."""
    count = max(0, min(memoryview(data).cast("q")[journal.COUNT], 1 << 62))
    calls = []
    for number in range(max(0, count - journal.CALLS), count):
        offset = (1 + number % journal.CALLS) * journal.ENTRY
        peer, awaited, turn, begun, ended, nbytes, step, phase = struct.unpack_from(
            "=8q", data, offset
        )
        what = _text(data[offset : offset + journal.ENTRY][journal.TEXT])
        if not (what and begun > 0 and 0 <= phase < len(PHASES)):
            continue  # the process died while it was written
        calls.append(
            Collective(
                what=what,
                state="running" if not ended else "done" if ended > 0 else "failed",
                begun=clock(begun / 1e9),
                ended=clock(abs(ended) / 1e9) if ended else 0.0,
                nbytes=max(nbytes, 0),
                algorithm=_text(data[offset + 112 : offset + journal.ENTRY]),
                round=max(turn, 0),
                peer=peer if 0 <= peer < ranks else -1,
                awaited=max(awaited, 0),
                step=max(step, 0),
                phase=PHASES[phase],
            )
        )
    return tuple(calls)


def _text(raw: bytes) -> str:
    """Decode a NUL-terminated string, replacing control characters."""
    text = raw.split(b"\0", 1)[0].decode("utf-8", "replace")
    return "".join(char if char.isprintable() or char == "\n" else "?" for char in text)


def end_record(time: float, how: str, reason: str, causes: Sequence[int]) -> bytes:
    """Encode the record of how a rank ended."""
    named = [*causes, *([-1] * 8)][:8]
    return END.pack(time, *named, how.encode(), reason.encode()[:959])


def batch_folder(out: Path) -> Path:
    """Return the folder that replaces a run folder for the batch job that writes `out`."""
    return Path(f"{out}.job")


def jobs(run: Path) -> Sequence[Path]:
    """Return the flight record folders of a run's jobs, oldest first."""
    return sorted(path for path in (run / FOLDER).glob("*") if path.is_dir())


def create_job(run: Path) -> Path:
    """Create the folder for the records of a new job, and return its path."""
    folder = run / FOLDER / sharedfs.next_stamp(job.name for job in jobs(run))
    folder.mkdir(parents=True)
    return folder


def prune_jobs(run: Path) -> None:
    """Delete the records of all but the most recent jobs."""
    with ignoring_outages():
        for old in jobs(run)[:-JOBS_KEPT]:
            remove_tree(old)
