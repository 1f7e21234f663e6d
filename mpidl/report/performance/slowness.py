"""Diagnose a straggler node from Linux statistics on load, clock speed, heat and memory."""

from __future__ import annotations

import os
import re
from pathlib import Path

import msgspec

_CPU = "sys/devices/system/cpu"
_THROTTLE_COUNT = "thermal_throttle/core_throttle_count"


class NodeLoad(msgspec.Struct, frozen=True):
    """A snapshot of a node's load statistics. Unavailable statistics default to normal values.

    Attributes:
        waiting: Fraction of the last 10 s in which some process waited for a core (Linux PSI).
        memory: Fraction of the last 10 s in which some process waited for memory.
        load: Load average per core.
        clock: Current over maximum frequency of this rank's slowest core.
        throttled: Number of thermal throttling events on this rank's cores since boot.
        swapped: Bytes of this process that are swapped out.
    """

    waiting: float = 0.0
    memory: float = 0.0
    load: float = 0.0
    clock: float = 1.0
    throttled: int = 0
    swapped: int = 0

    @staticmethod
    def read(root: Path = Path("/"), cores: frozenset[int] | None = None) -> NodeLoad:
        """Read the current statistics of this node.

        Args:
            root: Directory that contains proc/ and sys/.
            cores: The cores of this rank. Defaults to the CPU affinity of this process.
        """
        used = sorted(os.sched_getaffinity(0) if cores is None else cores)
        load = _find(root / "proc/loadavg", r"^([\d.]+)")
        count = len(list((root / _CPU).glob("cpu[0-9]*"))) or len(used)
        folders = [root / _CPU / f"cpu{core}" for core in used]
        return NodeLoad(
            waiting=_find(root / "proc/pressure/cpu", r"some avg10=([\d.]+)") / 100,
            memory=_find(root / "proc/pressure/memory", r"some avg10=([\d.]+)") / 100,
            load=load / count,
            clock=min((_clock(folder / "cpufreq") for folder in folders), default=1.0),
            throttled=int(sum(_find(folder / _THROTTLE_COUNT, r"(\d+)") for folder in folders)),
            swapped=int(_find(root / "proc/self/status", r"VmSwap:\s+(\d+) kB") * 1024),
        )

    def reason(self, before: NodeLoad) -> str:
        """Return a message with the likely reason why the node is slow.

        Args:
            before: An earlier snapshot of the same node.
        """
        if self.swapped > before.swapped or self.memory > 0.05:
            return "it lacks memory (swapping): use fewer ranks there"
        if self.throttled > before.throttled:
            return "its cores are too hot and are being throttled: notify the administrators"
        if self.load > 1.3 or self.waiting > 0.3:
            return f"other processes use its cores ({self.load:.1f} processes per core): check top"
        if self.clock < 0.75:
            return (
                f"its cores run at {100 * self.clock:.0f} % of their clock: see its power settings"
            )
        return "its load, clock and memory are normal: probably slower hardware"


def _clock(folder: Path) -> float:
    now = _find(folder / "scaling_cur_freq", r"(\d+)")
    highest = _find(folder / "cpuinfo_max_freq", r"(\d+)")
    return now / highest if now and highest else 1.0


def _find(path: Path, pattern: str) -> float:
    """Return the number that `pattern` captures in a file, or 0 if there is none."""
    try:
        match = re.search(pattern, path.read_text(), re.MULTILINE)
    except OSError:
        return 0.0
    return float(match[1]) if match else 0.0
