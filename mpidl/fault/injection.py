"""Makes simulated faults happen in this process: mpidl train --simulate "kill:2@step=50".

Nothing in the training loop knows of them. They begin where the loop enters a phase
(mpidl.comm.monitoring.phases) or a collective sends a message, and do what the operating system
would do.
"""

from __future__ import annotations

import errno
import os
import re
import signal
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any, NamedTuple, NoReturn

from mpidl.comm.context import Context
from mpidl.comm.monitoring import phases
from mpidl.comm.monitoring.activity import on_messages
from mpidl.comm.monitoring.phases import PHASES
from mpidl.errors import ConfigError, nearest
from mpidl.log import logger

KINDS: Mapping[str, str] = {
    "kill": "ends at once, as by kill -9",
    "stop": "is stopped, as by SIGSTOP",
    "hang": "hangs in Python",
    "slow": "computes so many times slower from there on",
    "full": "finds the disk full from there on",
    "nan": "computes a loss that is not a number",
    "error": "raises an exception",
    "clock": "sees the time of day jump back by an hour",
}
# Phases in which a fault can begin, and collectives: between two messages of one.
PLACES = (
    *("step", *(phase for phase in PHASES if phase != "finish")),
    *("reduce_scatter", "all_gather", "all_reduce"),
)
_FAULT = re.compile(
    r"(?P<kind>[a-z]+)"
    r"(?::(?P<ranks>any|\d{1,7}(?:,\d{1,7})*)(?:x(?P<factor>\d{1,4}(?:\.\d{1,3})?))?)?"
    r"(?:[@:](?P<place>[a-z_]+)(?:=(?P<first>\d{1,9})(?:\.\.(?P<last>\d{1,9}))?)?"
    r"(?:\+(?P<delay>\d{1,4}(?:\.\d{1,6})?))?)?"
)
_SEED = re.compile(r"seed=(\d{1,18})")
OPTION = "--simulate"
REMEDY = (
    'write KIND:RANK@PLACE, for example "kill:2@step=50", "hang:1@evaluate", "slow:3x5", '
    '"full:checkpoint", "kill:any@reduce=10..90 seed=7" (docs/how-to/resuming.md)'
)


class Fault(NamedTuple):
    """A fault to simulate.

    Attributes:
        text: The words of the fault, as the user wrote them.
        kind: What happens, one of `KINDS`.
        ranks: Ranks that have the fault; empty for all.
        place: Point of a step at which it happens, one of `PLACES`.
        step: First step in which it can happen.
        delay: Seconds between that point and the fault.
        factor: How many times slower the ranks become, for "slow".
    """

    text: str
    kind: str
    ranks: tuple[int, ...]
    place: str
    step: int
    delay: float = 0.0
    factor: float = 1.0

    def __str__(self) -> str:
        """For people: "rank 2 ends at once, as by kill -9 (reduce, from step 50 on)"."""
        who = f"rank {', '.join(map(str, self.ranks))}" if self.ranks else "every rank"
        what = KINDS[self.kind].replace("so many", f"{self.factor:g}")
        where = f"at step {self.step}" if self.place == "step" else self.place
        where += f", from step {self.step} on" if self.place != "step" and self.step > 1 else ""
        return f"{who} {what} ({where}{f', after {self.delay:g} s' if self.delay else ''})"


def parse(text: str, ranks: int) -> tuple[Fault, ...]:
    """Read faults separated by spaces.

    What is random (the rank "any", a step of "10..90") is drawn from `seed=N`, alike on all ranks.

    Args:
        text: Words of `--simulate`.

    Raises:
        ConfigError: Some word is none; every rank comes to the same result.
    """
    words = text.split()
    seeds = [found[1] for word in words if (found := _SEED.fullmatch(word))]
    wanted = [word for word in words if not _SEED.fullmatch(word)]
    if not wanted:
        raise _refuse("names no fault", text)
    return tuple(
        _read(word, ranks, Random(f"{'-'.join(seeds)}/{index}/{word}"))
        for index, word in enumerate(wanted)
    )


def _read(word: str, ranks: int, random: Random) -> Fault:
    found = _FAULT.fullmatch(word)
    kind = word.partition(":")[0].partition("@")[0]
    if kind not in KINDS:
        raise _refuse(f"there is no fault {kind!r}", word, nearest(kind, KINDS))
    if found is None:
        raise _refuse("cannot be understood", word)
    place = found["place"] or "step"
    if place not in PLACES:
        raise _refuse(f"there is no place {place!r}", word, nearest(place, PLACES))
    struck = _ranks(found["ranks"], kind, ranks, random, word)
    first = int(found["first"] or 1)
    last = int(found["last"] or first)
    if last < first:
        raise _refuse(f"no step lies in {first}..{last}", word)
    factor = float(found["factor"] or 1)
    if (kind == "slow") != (found["factor"] is not None) or (kind == "slow" and factor <= 1):
        raise _refuse('"slow", and no other fault, has a factor above 1: slow:3x5', word)
    step = random.randint(first, last)
    return Fault(word, kind, struck, place, step, float(found["delay"] or 0), factor)


def _ranks(text: str | None, kind: str, ranks: int, random: Random, word: str) -> tuple[int, ...]:
    if text is None:
        if kind == "full":  # the ranks write to one file system
            return ()
        raise _refuse("does not say which rank", word)
    struck = (random.randrange(ranks),) if text == "any" else tuple(map(int, text.split(",")))
    if max(struck) >= ranks:
        raise _refuse(f"there is no rank {max(struck)}: the job has {ranks}, from 0 on", word)
    return struck


def _refuse(what: str, word: str, remedy: str = REMEDY) -> ConfigError:
    return ConfigError(what, where=f"{OPTION} {word!r}", option=OPTION, remedy=remedy, agreed=True)


MARKS = "simulated-faults.txt"  # in the folder of the run: which faults have happened
DISK_CALLS = ("posix_fallocate", "pwrite", "pwritev")
HOUR = 3600.0
STEP_BEGINS = "read"
LOUD = "SIMULATED FAULT"


def simulate_faults(text: str, context: Context, folder: Path, *, resumes: bool) -> Injector:
    """Make faults happen in this job, and say so. Collective.

    Args:
        text: Words of `--simulate` (see `mpidl.fault.injection`).
        folder: Folder of the run.
        resumes: The run may go on from a checkpoint: what has happened in it does not come again.

    Raises:
        ConfigError: `text` cannot be understood.
    """
    faults = parse(text, context.size)

    def prepare() -> None:
        folder.mkdir(parents=True, exist_ok=True)
        if not resumes:
            (folder / MARKS).unlink(missing_ok=True)

    context.on_root(prepare, f"preparing {folder}")
    if context.is_root:
        lines = [f"{fault.text}: {fault}" for fault in faults]
        head = "this run has faults on purpose (--simulate); do not use its figures"
        logger.notice("\n  ".join([head, *lines]), LOUD)
    return Injector(faults, context.rank, folder)


class SimulatedError(RuntimeError):
    """The exception of the fault "error"."""


class Injector:
    """Waits for the places of this rank's faults, from when it is made until `close`.

    A fault happens once in a run, also if that is resumed: the folder of the run remembers it. A
    slow rank stays slow.

    Args:
        faults: Faults of all ranks together.
        folder: Folder of the run.

    Attributes:
        waiting: Faults of this rank that have not happened yet.
        slower: How many times slower this rank is to compute.
        poisoned: Whether the next loss becomes NaN.
    """

    def __init__(self, faults: Iterable[Fault], rank: int, folder: Path) -> None:
        self.faults = tuple(faults)
        self.rank = rank
        self.marks = folder / MARKS
        self.slower = 1.0
        self.poisoned = False
        done = set(self.marks.read_text().splitlines()) if self.marks.exists() else set()
        own = [fault for fault in self.faults if rank in fault.ranks or not fault.ranks]
        self.waiting = [fault for fault in own if self._mark(fault) not in done]
        self._actions: dict[str, Callable[[], None]] = {
            "kill": lambda: os.kill(os.getpid(), signal.SIGKILL),
            "stop": lambda: os.kill(os.getpid(), signal.SIGSTOP),
            "hang": hang,
            "full": fill_disk,
            "nan": self._poison,
            "error": fail,
            "clock": turn_clock_back,
        }
        phases.listen(self._phase_entered)
        if any(fault.place not in (*phases.PHASES, "step") for fault in self.waiting):
            on_messages(self._message_sent)
        self._phase_entered(*phases.current())

    def again(self) -> Injector:
        """One for the same process in a run that goes on without lost ranks."""
        return Injector(self.faults, self.rank, self.marks.parent)

    def close(self) -> None:
        """Let nothing happen any more."""
        phases.forget(self._phase_entered)
        on_messages(None)
        self.waiting = []

    def _mark(self, fault: Fault) -> str:
        return f"rank {self.rank}: {fault.text}"

    def _phase_entered(self, phase: str, step: int) -> None:
        for fault in list(self.waiting):
            place = STEP_BEGINS if fault.place == "step" else fault.place
            if place == phase and (step >= fault.step or phase == "setup"):
                self._strike(fault)

    def _message_sent(self, collective: str) -> None:
        _, step = phases.current()
        for fault in list(self.waiting):
            if fault.place == collective and step >= fault.step:
                self._strike(fault)

    def _strike(self, fault: Fault) -> None:
        try:
            self.waiting.remove(fault)
        except ValueError:  # another communicating thread has just triggered it
            return
        if fault.delay:  # in C code that keeps Python's lock it comes at its end
            timer = threading.Timer(fault.delay, self._happen, (fault,))
            timer.daemon = True
            timer.start()
        else:
            self._happen(fault)

    def _happen(self, fault: Fault) -> None:
        phase, step = phases.current()
        at = f"step {step}, {phase}" if step else phase
        logger.notice(f"{fault.text} on rank {self.rank} ({at})", LOUD)
        if fault.kind == "slow":
            self.slower = fault.factor
            return
        with suppress(OSError), self.marks.open("a") as file:  # a folder that is not there yet
            file.write(f"{self._mark(fault)}\n")
        self._actions[fault.kind]()

    def _poison(self) -> None:
        self.poisoned = True


def hang() -> NoReturn:
    """Wait for ever, in Python: the watchdog shows this name in the stack."""
    while True:
        time.sleep(1)


def fail() -> NoReturn:
    """Raise an exception that no code expects."""
    raise SimulatedError("simulated by --simulate")


def turn_clock_back() -> None:
    """From now on the time of day is an hour earlier, as after a correction of the clock."""
    now = time.time
    time.time = lambda: now() - HOUR


def fill_disk() -> None:
    """From now on the calls that reserve and write blocks of files find the disk full."""

    def refuse(*args: Any, **options: Any) -> NoReturn:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    for name in DISK_CALLS:
        setattr(os, name, refuse)
