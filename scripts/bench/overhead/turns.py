"""Times mpidl in turns with a peer. The variable ROUNDS replaces a benchmark's repetitions."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable

import numpy as np

Contender = Callable[[], float]  # returns seconds
UNITS = {"s": 1, "ms": 1e3, "µs": 1e6}


def compare(contenders: dict[str, Contender], unit: str, rounds: int) -> dict[str, object]:
    """Return the median times as cells of a table, and the speedup of the last over the first."""
    repetitions = range(int(os.environ.get("ROUNDS", rounds)))
    times = np.median([[run() for run in contenders.values()] for _ in repetitions], axis=0)
    pairs = zip(contenders, times * UNITS[unit], strict=True)
    cells = {f"{name}, {unit}": float(value) for name, value in pairs}
    return {**cells, "speedup": f"{times[0] / times[-1]:.2f}"}


def run_command(command: str) -> float:
    """Run a command quietly, and return its seconds."""
    start = time.perf_counter()
    done = subprocess.run(command.split(), capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"{command} has failed:\n{done.stdout}{done.stderr}")
    return time.perf_counter() - start
