"""Horovod's timeline: a trace of the collectives, for chrome://tracing or Perfetto."""

from __future__ import annotations

import json
import os
import time
from pathlib import Path
from typing import Any

from mpidl.comm import mpi
from mpidl.distributed.negotiation import UNNAMED, Call, observers
from mpidl.storage import write_output
from mpidl.torch.ranks import rank


class _Timeline:
    """Records collectives in Chrome's Trace Event Format, with one row per tensor name."""

    def __init__(self, path: Path, mark_cycles: bool) -> None:
        self._path, self._marks_cycles, self._start = path, mark_cycles, time.time()
        self._rows: dict[str, int] = {}
        origin = {"start_time_since_epoch_in_micros": round(self._start * 1e6)}
        self._events: list[dict[str, Any]] = [
            {"name": "clock_sync", "ph": "M", "pid": 0, "args": origin}
        ]

    def __call__(self, calls: list[Call], began: float) -> None:
        ended = time.time()
        if self._marks_cycles:
            self._add("CYCLE_START", began, ph="i", s="g", pid=0)
        for call in calls:
            kind, key = call.request.kind, call.request.key
            row = self._row(kind if key.startswith(UNNAMED) else key)
            phases = (f"NEGOTIATE_{kind}", call.submitted, began), (kind, began, ended)
            for name, start, stop in phases:
                self._add(name.upper(), start, ph="X", pid=row, dur=round((stop - start) * 1e6))

    def _row(self, name: str) -> int:
        if name not in self._rows:
            self._rows[name] = row = len(self._rows) + 1
            self._add("process_name", self._start, ph="M", pid=row, args={"name": name})
        return self._rows[name]

    def _add(self, name: str, when: float, **fields: Any) -> None:
        self._events.append({"name": name, "ts": round((when - self._start) * 1e6), **fields})

    def write(self) -> None:
        """Write the events so far to the file."""
        write_output(self._path, json.dumps(self._events).encode())


def start_timeline(file_path: str | os.PathLike[str], mark_cycles: bool = False) -> None:
    """Record on rank 0 how long each collective waits for the other ranks, and how long it runs.

    The events are kept in memory until `stop_timeline` or the end of the program.

    Args:
        file_path: The JSON file to write, in Chrome's Trace Event Format.
        mark_cycles: Also add a marker each time a batch of collectives starts to run.
    """
    stop_timeline()
    if rank() == 0:
        timeline = _Timeline(Path(file_path).absolute(), mark_cycles)
        timeline.write()  # an unusable path fails now instead of after the run
        observers.append(timeline)
        mpi.before_finalize(stop_timeline)


def stop_timeline() -> None:
    """Stop recording the timeline, and write its file."""
    while observers:
        timeline: Any = observers.pop()
        timeline.write()
