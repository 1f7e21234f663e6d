"""Fault injection for testing jobs: `mpidl train --simulate "kill:2@step=50"`.

The training loop has no injection code. Faults trigger when it enters a phase
(`mpidl.comm.phases`) or a collective sends a message, and imitate real failures.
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

from mpidl.base.files.sharedfs import exists
from mpidl.base.log import logger
from mpidl.comm import phases
from mpidl.comm.activity import on_messages
from mpidl.comm.context import Context
from mpidl.comm.phases import PHASES
from mpidl.errors import ConfigError, nearest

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
# Trigger points: the start of a phase, or between two messages of a collective.
PLACES = (
    *("step", *(phase for phase in PHASES if phase not in ("finish", "script"))),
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
    '"full:checkpoint", "kill:any@reduce=10..90 seed=7" (docs/reference/checkpoints.md)'
)


class Fault(NamedTuple):
    """A fault to simulate.

    Attributes:
        text: The fault specification as the user wrote it.
        kind: What happens, one of `KINDS`.
        ranks: Ranks that have the fault; empty for all.
        place: Trigger point within a step, one of `PLACES`.
        step: First step in which it can happen.
        delay: Seconds between the trigger and the fault.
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
        """Describe the fault: "rank 2 ends at once, as by kill -9 (reduce, from step 50 on)"."""
        who = f"rank {', '.join(map(str, self.ranks))}" if self.ranks else "every rank"
        what = KINDS[self.kind].replace("so many", f"{self.factor:g}")
        where = f"at step {self.step}" if self.place == "step" else self.place
        where += f", from step {self.step} on" if self.place != "step" and self.step > 1 else ""
        return f"{who} {what} ({where}{f', after {self.delay:g} s' if self.delay else ''})"


def parse(text: str, ranks: int) -> tuple[Fault, ...]:
    """Parse the space-separated fault specifications of `--simulate`.

    Random choices (rank "any", step range "10..90") are seeded by `seed=N`, so all ranks agree.

    Raises:
        ConfigError: On every rank, if a specification is invalid.
    """
    words = text.split()
    seeds = [match[1] for word in words if (match := _SEED.fullmatch(word))]
    specs = [word for word in words if not _SEED.fullmatch(word)]
    if not specs:
        raise _refuse("no fault is specified", text)
    return tuple(
        _read(word, ranks, Random(f"{'-'.join(seeds)}/{index}/{word}"))
        for index, word in enumerate(specs)
    )


def _read(word: str, ranks: int, random: Random) -> Fault:
    match = _FAULT.fullmatch(word)
    kind = word.partition(":")[0].partition("@")[0]
    if kind not in KINDS:
        raise _refuse(f"unknown fault {kind!r}", word, nearest(kind, KINDS))
    if match is None:
        raise _refuse("invalid fault specification", word)
    place = match["place"] or "step"
    if place not in PLACES:
        raise _refuse(f"unknown trigger point {place!r}", word, nearest(place, PLACES))
    affected = _ranks(match["ranks"], kind, ranks, random, word)
    first = int(match["first"] or 1)
    last = int(match["last"] or first)
    if last < first:
        raise _refuse(f"the step range {first}..{last} is empty", word)
    factor = float(match["factor"] or 1)
    if (kind == "slow") != (match["factor"] is not None) or (kind == "slow" and factor <= 1):
        raise _refuse('only "slow" takes a factor, which must be above 1: slow:3x5', word)
    step = random.randint(first, last)
    return Fault(word, kind, affected, place, step, float(match["delay"] or 0), factor)


def _ranks(text: str | None, kind: str, ranks: int, random: Random, word: str) -> tuple[int, ...]:
    if text is None:
        if kind == "full":  # the ranks write to one file system
            return ()
        raise _refuse("the fault must specify a rank", word)
    struck = (random.randrange(ranks),) if text == "any" else tuple(map(int, text.split(",")))
    if max(struck) >= ranks:
        raise _refuse(f"there is no rank {max(struck)}: ranks are 0 to {ranks - 1}", word)
    return struck


def _refuse(what: str, word: str, remedy: str = REMEDY) -> ConfigError:
    return ConfigError(what, where=f"{OPTION} {word!r}", option=OPTION, remedy=remedy, agreed=True)


MARKS = "simulated-faults{}.txt"  # a file per rank in the run folder lists the triggered faults
DISK_CALLS = ("posix_fallocate", "pwrite", "pwritev")
HOUR = 3600.0
STEP_BEGINS = ("read", "update")  # a parameter server reads no batch
LOUD = "SIMULATED FAULT"


def simulate_faults(text: str, context: Context, folder: Path, *, resumes: bool) -> Injector:
    """Enable fault injection in this job and log a notice. Collective.

    Args:
        text: Value of `--simulate`.
        folder: Run folder.
        resumes: Whether the run may resume from a checkpoint. If so, faults that an earlier job has
            already triggered are skipped.

    Raises:
        ConfigError: `text` is invalid.
    """
    faults = parse(text, context.size)

    def prepare() -> None:
        folder.mkdir(parents=True, exist_ok=True)
        if not resumes:
            for marks in folder.glob(MARKS.format("*")):
                marks.unlink(missing_ok=True)

    context.on_root(prepare, f"preparing {folder}")
    if context.is_root:
        lines = [f"{fault.text}: {fault}" for fault in faults]
        head = "this run has faults on purpose (--simulate); do not use its figures"
        logger.notice("\n  ".join([head, *lines]), LOUD)
    return Injector(faults, context.rank, folder)


class SimulatedError(RuntimeError):
    """Raised by the "error" fault."""


class Injector:
    """Triggers the simulated faults of this rank, from construction until `close`.

    Triggered faults are recorded in the run folder, so that a resumed run does not repeat them.
    The exception is "slow", which applies again after a resume.

    Args:
        faults: Faults of all ranks.
        folder: Run folder.

    Attributes:
        waiting: This rank's faults that have not triggered yet.
        slower: Slowdown factor for this rank's computation.
        poisoned: Whether the next loss is replaced by NaN.
    """

    def __init__(self, faults: Iterable[Fault], rank: int, folder: Path) -> None:
        self.faults = tuple(faults)
        self.rank = rank
        self.marks = folder / MARKS.format(f"-{rank}")
        self.slower = 1.0
        self.poisoned = False
        done = set(self.marks.read_text().splitlines()) if exists(self.marks) else set()
        local = [fault for fault in self.faults if rank in fault.ranks or not fault.ranks]
        self.waiting = [fault for fault in local if self._mark(fault) not in done]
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
        """Return a new injector for this process, for continuing after a rank failure."""
        return Injector(self.faults, self.rank, self.marks.parent)

    def close(self) -> None:
        """Disable all remaining faults."""
        phases.forget(self._phase_entered)
        on_messages(None)
        self.waiting = []

    def _mark(self, fault: Fault) -> str:
        return f"rank {self.rank}: {fault.text}"

    def _phase_entered(self, phase: str, step: int) -> None:
        for fault in list(self.waiting):
            places = STEP_BEGINS if fault.place == "step" else (fault.place,)
            if phase in places and (step >= fault.step or phase == "setup"):
                self._trigger(fault)

    def _message_sent(self, collective: str) -> None:
        _, step = phases.current()
        for fault in list(self.waiting):
            if fault.place == collective and step >= fault.step:
                self._trigger(fault)

    def _trigger(self, fault: Fault) -> None:
        try:
            self.waiting.remove(fault)
        except ValueError:  # another communicating thread has just triggered it
            return
        if fault.delay:  # C code that holds the GIL postpones the timer until it returns
            timer = threading.Timer(fault.delay, self._apply, (fault,))
            timer.daemon = True
            timer.start()
        else:
            self._apply(fault)

    def _apply(self, fault: Fault) -> None:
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
    """Block forever. The watchdog shows this function's name in the stack trace."""
    while True:
        time.sleep(1)


def fail() -> NoReturn:
    """Raise an unexpected exception, to simulate a bug."""
    raise SimulatedError("this failure was injected on purpose: simulated by --simulate")


def turn_clock_back() -> None:
    """Set `time.time` back by an hour, like a clock correction."""
    now = time.time
    time.time = lambda: now() - HOUR


def fill_disk() -> None:
    """Make the system calls that allocate and write file blocks fail with ENOSPC."""

    def refuse(*args: Any, **options: Any) -> NoReturn:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    for name in DISK_CALLS:
        setattr(os, name, refuse)
