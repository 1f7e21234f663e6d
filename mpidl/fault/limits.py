"""How long ranks may wait for each other in each part of a run: learned from the run itself.

One limit for all is too short for an evaluation of an hour, or lets a job of short steps hang for
long. So the longest time that each part has taken counts; it is kept in the folder of the run, for
the jobs that go on with it.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Literal

import msgspec

from mpidl.collectives import watchdog
from mpidl.comm.context import Context
from mpidl.comm.monitoring import phases
from mpidl.errors import UNDECODABLE
from mpidl.fault.flight import FOLDER
from mpidl.files import write_atomically

# Seconds that each part may take in any case. Set-up may verify all data sets, which ranks divide
# by shards; the first step reads the first samples.
FLOORS: Mapping[str, float] = {
    "setup": 1800.0,
    "first step": 600.0,
    "step": 120.0,
    "evaluate": 300.0,
    "checkpoint": 600.0,
    "finish": 600.0,
}
WITHIN = frozenset(("forward", "backward", "reduce", "update"))  # a step, which begins with "read"
FACTOR, MORE = 20.0, 3600.0  # times the longest so far, but at most an hour more
NAME = "limits.json"
_current: Limits | None = None  # one run at a time trains in a process


class Limits:
    """Learns from the phases that this process enters.

    Args:
        path: File that keeps the times; None on ranks that do not write it.
        longest: Longest duration of each part so far, in seconds.
        clock: Returns the time in seconds; tests pass their own.
    """

    def __init__(
        self,
        path: Path | None,
        longest: Mapping[str, float],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.path = path
        self.longest = {part: longest.get(part, 0.0) for part in FLOORS}
        self.clock = clock
        self.part = "setup"
        self._begun = clock()

    def entered(self, phase: str, step: int) -> None:
        """Count the time of the part that ends with this phase."""
        if phase in WITHIN:
            return
        if phase == "read":
            part = "first step" if self.part == "setup" else "step"
        else:
            part = phase
        now = self.clock()
        if phase != "setup":  # ranks were lost: what others waited for was no part of the run
            self.longest[self.part] = max(self.longest[self.part], now - self._begun)
        if self.part in ("checkpoint", "evaluate") or phase == "finish":
            self.save()
        self.part, self._begun = part, now

    def allowed(self) -> float:
        """Seconds that others may be waited for now."""
        seen = self.longest[self.part]
        return max(FLOORS[self.part], min(FACTOR * seen, seen + MORE))

    def least(self) -> float:
        """Seconds that others may be waited for now also where a shorter limit is set.

        One rank may have more data to verify than the others.
        """
        return FLOORS["setup"] if self.part == "setup" else 0.0

    def save(self) -> None:
        """Keep them for later jobs; a disk that is full is no reason to end this one."""
        if self.path is not None:
            with suppress(OSError), write_atomically(self.path, durable=False) as partial:
                partial.write_bytes(msgspec.json.encode(self.longest))


def load(path: Path) -> dict[str, float]:
    """What earlier jobs have learned; nothing where the file is missing or damaged."""
    try:
        found = msgspec.json.decode(path.read_bytes(), type=dict[str, float])
    except (OSError, *UNDECODABLE):
        return {}
    return {part: seen for part, seen in found.items() if math.isfinite(seen) and seen >= 0}


def learn(run: Path, context: Context) -> Callable[[], float]:
    """Learn the limits of a run from now on. Collective.

    Returns:
        What says the limit of the moment, also in later runs of this process.
    """
    global _current
    path = run / FOLDER / NAME
    longest = context.on_root(lambda: load(path), f"reading {path}", dict[str, float])
    if _current is not None:
        phases.forget(_current.entered)
    _current = Limits(path if context.is_root else None, longest)
    phases.listen(_current.entered, WITHIN)
    return _allowed


def _allowed() -> float:
    return _current.allowed() if _current is not None else math.inf


def least() -> float:
    """See `Limits.least`; of the run that is learned from."""
    return _current.least() if _current is not None else 0.0


def start_watchdog(limit: float | Literal["auto"], run: Path, context: Context) -> None:
    """Miss ranks that others wait for, from now on. Collective.

    Before anything is read: a file system that does not answer stops a rank for ever. Once the
    watchdog runs, another call changes nothing.

    Args:
        limit: Seconds to wait; "auto": as long as the run has needed before.
    """
    watchdog.start(context.comm, None if limit == "auto" else limit, learn(run, context), least)
