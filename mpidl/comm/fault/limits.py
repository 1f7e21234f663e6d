"""Adaptive watchdog timeouts for the parts of a run, such as set-up, a step or an evaluation.

A single timeout would either be too short for an hour-long evaluation, or let a job with short
steps hang for a long time. The timeout of each part is therefore derived from the longest time that
this part has taken so far. These times are saved in the run folder for resumed jobs.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Literal

import msgspec

from mpidl.base.files import write_atomically
from mpidl.base.files.decoding import decode_json
from mpidl.base.files.outages import count_waits
from mpidl.comm import phases
from mpidl.comm.context import Context
from mpidl.comm.fault.clock import RUNNING_TIME
from mpidl.comm.fault.flight import FOLDER
from mpidl.comm.hangs import watchdog
from mpidl.errors import UNDECODABLE

# Minimum timeout of each part in seconds. Set-up may verify every shard of the datasets, and the
# first step has to load its samples.
FLOORS: Mapping[str, float] = {
    "setup": 1800.0,
    "first step": 600.0,
    "step": 120.0,
    "evaluate": 300.0,
    "checkpoint": 600.0,
    "finish": 600.0,
}
WITHIN = frozenset(("forward", "backward", "reduce", "update"))  # a step, which begins with "read"
FACTOR, MORE = 20.0, 3600.0  # timeout = min(FACTOR * longest, longest + MORE)
NAME = "limits.json"
_current: Limits | None = None  # one run at a time trains in a process


class Limits:
    """Derives watchdog timeouts from how long set-up, steps, evaluations and saves have taken.

    Args:
        path: File that stores the durations; None on ranks that do not write it.
        longest: Longest duration so far of each activity, such as "step", in seconds.
        clock: Returns the time in seconds; tests pass their own.
    """

    def __init__(
        self,
        path: Path | None,
        longest: Mapping[str, float],
        clock: Callable[[], float] = RUNNING_TIME,
    ) -> None:
        self.path = path
        self.longest = {part: longest.get(part, 0.0) for part in FLOORS}
        self.clock = clock
        self.part = "setup"
        self._begun = clock()
        self._waits = count_waits()

    def entered(self, phase: str, step: int) -> None:
        """Note that a training phase has started, and record the duration of the previous one."""
        if phase in WITHIN:
            return
        if phase == "read":
            part = "first step" if self.part == "setup" else "step"
        else:
            part = phase
        now = self.clock()
        # Ignore the wait for a failed rank, after which set-up restarts, and for a file system.
        if phase != "setup" and self._waits == count_waits():
            self.longest[self.part] = max(self.longest[self.part], now - self._begun)
        if self.part in ("checkpoint", "evaluate") or phase == "finish":
            self.save()
        self.part, self._begun = part, now
        self._waits = count_waits()

    def allowed(self) -> float:
        """Return the timeout in seconds for the current activity, such as a training step."""
        seen = self.longest[self.part]
        return max(FLOORS[self.part], min(FACTOR * seen, seen + MORE))

    def least(self) -> float:
        """Return the minimum timeout in seconds, which overrides a shorter timeout set by the user.

        A minimum is needed during set-up, when one rank may have much more data to verify than the
        others.
        """
        return FLOORS["setup"] if self.part == "setup" else 0.0

    def save(self) -> None:
        """Save the durations for later jobs, ignoring write errors."""
        if self.path is not None:
            with suppress(OSError), write_atomically(self.path, durable=False) as partial:
                partial.write_bytes(msgspec.json.encode(self.longest))


def load(path: Path) -> dict[str, float]:
    """Load the durations saved by earlier jobs; return {} if the file is missing or corrupt."""
    try:
        durations = decode_json(path.read_bytes(), dict[str, float])
    except (OSError, *UNDECODABLE):
        return {}
    return {part: seen for part, seen in durations.items() if math.isfinite(seen) and seen >= 0}


def learn(run: Path | None, context: Context) -> Callable[[], float]:
    """Start measuring a run's phase durations, for adaptive watchdog timeouts. Collective.

    Returns:
        A function that returns the timeout in seconds for the latest run of this process.
    """
    global _current
    path = None if run is None else run / FOLDER / NAME
    longest = context.on_root(
        lambda: load(path) if path else {}, f"reading {path}", dict[str, float]
    )
    if _current is not None:
        phases.forget(_current.entered)
    _current = Limits(path if context.is_root else None, longest)
    phases.listen(_current.entered, WITHIN)
    return _allowed


def _allowed() -> float:
    return _current.allowed() if _current is not None else math.inf


def least() -> float:
    """Return the current run's minimum timeout in seconds (`Limits.least`), or 0 without a run."""
    return _current.least() if _current is not None else 0.0


def start_watchdog(limit: float | Literal["auto"], run: Path | None, context: Context) -> None:
    """Start the watchdog, which reports ranks that do not reach a collective in time. Collective.

    Call this before reading any data, because an unresponsive file system blocks a rank forever. A
    watchdog that is already running is kept.

    Args:
        limit: Timeout in seconds, or "auto" to derive it from the run's earlier durations.
        run: The folder that keeps these durations for later jobs, if there is one.
    """
    watchdog.start(context.comm, None if limit == "auto" else limit, learn(run, context), least)
