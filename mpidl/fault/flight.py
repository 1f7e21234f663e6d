"""The file of the flight recorder: what one rank did last, in 12 KiB that outlive it.

Fixed places. A header, the state now, a ring of the last phases, and one of the last collectives
(`mpidl.comm.monitoring.journal`); bytes behind that are the signals that the process has received.
What is read is checked: the writer may have died at any moment.
"""

from __future__ import annotations

import faulthandler
import math
import re
import struct
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from mpidl.comm.monitoring import journal
from mpidl.comm.monitoring.phases import PHASES
from mpidl.errors import DataError
from mpidl.files import reading

STACKS_SUFFIX = ".stacks"
MOST = 1 << 20  # bytes that are read
STDERR = 2
# The thread that trains was the first, and is listed last; "current" is the one that has crashed
_THREAD = re.compile(r"^(Current thread|Thread) .*\n((?:  .*\n?)+)", re.MULTILINE)
_FATAL = re.compile(r"^Fatal Python error: (.{1,200})$", re.MULTILINE)


@dataclass(frozen=True)
class Stack:
    """What a file says.

    Attributes:
        crash: Signal that has ended the process, such as "Segmentation fault"; empty if none has.
        calls: Calls on the stack, the most recent one first, such as 'File "x.py", line 3 in f'.
    """

    crash: str = ""
    calls: tuple[str, ...] = ()


class Stacks:
    """Writes the stacks of this process, once; after a crash in any case.

    The recorder and watchdog threads call `write` and the main thread calls `close`, under a lock.

    Args:
        path: File to create.

    Raises:
        OSError: It cannot be written.
    """

    def __init__(self, path: Path) -> None:
        self._file = path.open("w")
        self._written = False
        self._lock = threading.Lock()
        self._before = faulthandler.is_enabled()
        faulthandler.enable(self._file)

    def write(self) -> None:
        """Write where all threads are now, unless that was done before."""
        with self._lock:
            if not self._written and not self._file.closed:
                self._written = True
                faulthandler.dump_traceback(self._file)

    def close(self) -> None:
        """Write no more; crashes are told on standard error again, if they were before."""
        if self._before:
            faulthandler.enable(STDERR)
        else:
            faulthandler.disable()
        with self._lock:
            self._file.close()


def read_stack(path: Path) -> Stack:
    """What is in the file of a rank; nothing where there is none."""
    try:
        with path.open("rb") as file:
            text = file.read(MOST).decode("utf-8", "replace")
    except OSError:
        return Stack()
    text = "".join(one if one.isprintable() or one == "\n" else "?" for one in text)
    fatal = _FATAL.search(text)
    threads = _THREAD.findall(text, fatal.end() if fatal else 0)
    if fatal:
        threads = [one for one in threads if one[0].startswith("Current")]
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
FOLDER, SUFFIX = "flight", ".flight"  # a folder for each job of a run, a file for each rank
SIGNALS = 64  # bytes of them that are read
PATIENCE = 1.0  # seconds in which a rank that runs says so, also on a busy machine


@dataclass(frozen=True)
class Event:
    """A phase that a rank began.

    Attributes:
        time: Seconds since 1970, by the clock of rank 0 when the job started.
        step: Step of the run, from 1.
    """

    time: float
    step: int
    phase: str


@dataclass(frozen=True)
class Collective:
    """Something that ranks did together, or were doing at the end.

    Attributes:
        what: Operation and buffer, such as "all_reduce (sum), gradients".
        state: "running", "done" or "failed".
        begun: Time of its beginning, in seconds since 1970.
        ended: Time of its end, in seconds since 1970; 0.0 while it runs.
        nbytes: Size in bytes of its buffer.
        algorithm: Name of the algorithm; empty if it has no rounds.
        round: Number of the last round that it began, from 1.
        peer: Rank whose message it awaited last; -1 if none.
        awaited: Size of that message in bytes.
        step: Step of the run.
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
        """For people: "all_reduce (sum), gradients, 4096 B, round 2 of ring, awaits rank 3"."""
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
    """What is known of one rank.

    Attributes:
        node: Host name of its node.
        process: Process ID on that node.
        started: Time of its start; this and all other times are seconds since 1970.
        alive: Time at which it was last seen to run.
        collectives: Its last collectives, in the order in which they began.
        frozen: Begin and end of the time in which it did not run at all, if that took seconds.
        end: How it has ended, one of `ENDS`; empty if it has not written that.
        ended: Time at which it wrote that.
        reason: Message of the error that has ended it.
        causes: Ranks that it holds responsible for its end.
        signals: Numbers of the signals that it has received.
        events: Its last phases, in order.
        stack: Where it was in the code when it crashed, waited for too long or was told to end.
        memory: The most bytes of memory that the process has used; 0: not known, as of 0.2.0.
        totals: Seconds in each phase that is over, by name; not of the one that it is in.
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
        """The collective in progress; the innermost one."""
        running = (one for one in reversed(self.collectives) if one.state == "running")
        return next(running, None)

    @property
    def last(self) -> Event:
        """The phase that it was in."""
        return self.phase_at(math.inf)

    @property
    def headline(self) -> str:
        """The first line of the reason."""
        return self.reason.partition("\n")[0] or "an error"

    def phase_at(self, time: float) -> Event:
        """The phase that it was in at that time."""
        begun = [event for event in self.events if event.time <= time]
        return begun[-1] if begun else Event(self.started, 0, PHASES[0])

    @property
    def seen(self) -> float:
        """When it last did anything."""
        return max(self.alive, self.last.time)


def path_of(folder: Path, rank: int) -> Path:
    """The file of a rank."""
    return folder / f"rank-{rank:05}{SUFFIX}"


def read(path: Path) -> Flight:
    """Read the file of a rank, also while it is written.

    Raises:
        DataError: It is none, or damaged.
    """
    with reading(path), path.open("rb") as file:
        data = file.read(SIZE + SIGNALS)
    if len(data) < SIZE or not data.startswith(MAGIC):
        raise DataError("is no file of the flight recorder", file=path)
    _, rank, ranks, process, wall, monotonic, node = HEADER.unpack_from(data)
    if rank >= ranks or not (math.isfinite(wall) and math.isfinite(monotonic)):
        raise DataError("is damaged: its header makes no sense", file=path)

    def clock(seconds: float) -> float:
        """A time of the process as one of the day."""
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
        causes=tuple(one for one in causes if 0 <= one < ranks) if end in ENDS else (),
        signals=tuple(data[SIZE:]),
        stack=read_stack(path.with_suffix(STACKS_SUFFIX)),
        memory=COUNT.unpack_from(data, AT_MEMORY)[0],
        totals=_totals(data),
    )


def read_all(folder: Path) -> list[Flight]:
    """The ranks of a job whose files can be read, in order."""
    found = []
    for path in sorted(folder.glob(f"*{SUFFIX}")):
        try:
            found.append(read(path))
        except DataError:  # a node died before its first block was written
            continue
    return found


def delay(ranks: int, nodes: int) -> float:
    """Seconds from one time to the next at which a rank lets other nodes see what it has written.

    On one node they see it at once: 0. Many ranks write less often, for the sake of the server.
    """
    return max(2.0, ranks / 100) if nodes > 1 else 0.0


def look(folder: Path) -> tuple[list[Flight], bool]:
    """The ranks of a job, and whether it still runs.

    It does if some rank gives a sign of life while this waits: no clocks are compared.
    """
    first = flights = read_all(folder)
    deadline = time.monotonic() + PATIENCE
    if flights:
        deadline += 2 * delay(flights[0].ranks, len({one.node for one in flights}))
    while not all(one.end for one in flights) and time.monotonic() < deadline:
        time.sleep(0.1)
        flights = read_all(folder)
        if {one.rank: one.alive for one in flights} != {one.rank: one.alive for one in first}:
            return flights, True
    return flights, False


def _events(data: bytes, clock: Callable[[float], float]) -> tuple[Event, ...]:
    (count,) = COUNT.unpack_from(data, AT_COUNT)
    found = []
    for number in range(max(0, count - KEPT), min(count, 1 << 62)):
        begun, step, phase = PHASE.unpack_from(data, AT_RING + number % KEPT * PHASE.size)
        if phase < len(PHASES):
            found.append(Event(clock(begun), step, PHASES[phase]))
    return tuple(found)


def _totals(data: bytes) -> dict[str, float]:
    found = struct.unpack_from(f"={PLACES}d", data, AT_TOTALS)
    return {phase: t for phase, t in zip(PHASES, found, strict=False) if 0 < t < math.inf}


def _collectives(
    data: bytes, ranks: int, clock: Callable[[float], float]
) -> tuple[Collective, ...]:
    """The entries of a journal."""
    count = max(0, min(memoryview(data).cast("q")[journal.COUNT], 1 << 62))
    found = []
    for number in range(max(0, count - journal.CALLS), count):
        at = (1 + number % journal.CALLS) * journal.ENTRY
        peer, awaited, turn, begun, ended, nbytes, step, phase = struct.unpack_from("=8q", data, at)
        what = _text(data[at : at + journal.ENTRY][journal.TEXT])
        if not (what and begun > 0 and 0 <= phase < len(PHASES)):
            continue  # the process died while it was written
        found.append(
            Collective(
                what=what,
                state="running" if not ended else "done" if ended > 0 else "failed",
                begun=clock(begun / 1e9),
                ended=clock(abs(ended) / 1e9) if ended else 0.0,
                nbytes=max(nbytes, 0),
                algorithm=_text(data[at + 112 : at + journal.ENTRY]),
                round=max(turn, 0),
                peer=peer if 0 <= peer < ranks else -1,
                awaited=max(awaited, 0),
                step=max(step, 0),
                phase=PHASES[phase],
            )
        )
    return tuple(found)


def _text(raw: bytes) -> str:
    """Up to the first zero, without what a terminal would obey."""
    text = raw.split(b"\0", 1)[0].decode("utf-8", "replace")
    return "".join(one if one.isprintable() or one == "\n" else "?" for one in text)


def end_record(time: float, how: str, reason: str, causes: Sequence[int]) -> bytes:
    """How a rank ends, as in its file."""
    named = [*causes, *([-1] * 8)][:8]
    return END.pack(time, *named, how.encode(), reason.encode()[:959])


def jobs(run: Path) -> Sequence[Path]:
    """The folders of the jobs of a run, the newest last."""
    return sorted(path for path in (run / FOLDER).glob("*") if path.is_dir())
