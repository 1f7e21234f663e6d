"""Notices that a script takes no optimizer step, and reports which rank is behind."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from mpidl.comm.fault.diagnosis import find_behind, name
from mpidl.comm.fault.flight import Flight

FIRST, SHORTEST = 600.0, 30.0  # seconds until a report: before the first step, and at least
FACTOR = 5  # a pause is unusual if it exceeds the longest earlier one by this factor
STACKS, FRAMES = 4, 16  # maximum number of different stacks in a report, and of frames in each


class StallClock:
    """Measures the pauses between optimizer steps, from a progress value that it is shown often.

    Attributes:
        idle: Seconds since the value last changed.
    """

    def __init__(self, progress: object) -> None:
        self.idle, self._progress = 0.0, progress
        self._longest: float | None = None
        self._is_reported = False

    def advance(self, progress: object, seconds: float) -> None:
        """Let `seconds` pass, at the end of which the progress value is `progress`."""
        if progress == self._progress:
            self.idle += seconds
            return
        # The start-up time does not predict the pauses between steps.
        self._longest = 0.0 if self._longest is None else max(self._longest, self.idle)
        self.idle, self._progress, self._is_reported = 0.0, progress, False

    def is_unusual(self) -> bool:
        """Return True once for each pause that is much longer than all earlier ones."""
        limit = FIRST if self._longest is None else max(SHORTEST, FACTOR * self._longest)
        is_new = self.idle > limit and not self._is_reported
        self._is_reported |= is_new
        return is_new


def describe_stall(flights: Sequence[Flight], seconds: float) -> tuple[str, list[int]]:
    """Return a report with the stacks of a stalled job, and the ranks that are behind."""
    behind = find_behind(flights)
    who = f"{name(behind)} {'is' if len(behind) == 1 else 'are'} behind"
    lines = [f"no optimizer step for {seconds:.0f} s; {who if behind else 'no rank is behind'}"]
    groups: dict[tuple[str, ...], list[Flight]] = defaultdict(list)
    for flight in (*behind, *(flight for flight in flights if flight not in behind)):
        calls = (call for call in flight.stack.calls if "/mpidl/launch/" not in call)
        groups[("its script has ended",) if flight.end else tuple(calls)].append(flight)
    for stack, ranks in list(groups.items())[:STACKS]:
        lines.append(f"  {name(ranks)}, at step {ranks[0].last.step}, most recent call first:")
        lines += [f"    {call}" for call in stack[:FRAMES] or ["it does not respond"]]
    return "\n".join(lines), [flight.rank for flight in behind]
