"""Makes simulated faults happen in this process: mpidl train --simulate "kill:2@step=50".

Nothing in the training loop knows of them. They begin where the loop enters a phase
(mpidl.comm.monitoring.phases) or a collective sends a message, and do what the operating system
would do.
"""

from __future__ import annotations

import errno
import os
import signal
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

from mpidl.comm.context import Context
from mpidl.comm.monitoring import phases
from mpidl.comm.monitoring.activity import on_messages
from mpidl.errors import notice
from mpidl.fault.grammar import Fault, parse

MARKS = "simulated-faults.txt"  # in the folder of the run: which faults have happened
DISK_CALLS = ("posix_fallocate", "pwrite", "pwritev")
HOUR = 3600.0
STEP_BEGINS = "read"
LOUD = "SIMULATED FAULT"


def simulate_faults(text: str, context: Context, folder: Path, *, resumes: bool) -> Injector:
    """Make faults happen in this job, and say so. Collective.

    Args:
        text: Words of `--simulate` (see `mpidl.fault.grammar`).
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
        notice("\n  ".join([head, *lines]), LOUD)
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
        notice(f"{fault.text} on rank {self.rank} ({at})", LOUD)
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
