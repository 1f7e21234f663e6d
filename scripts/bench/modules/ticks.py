"""Records the time of each forward pass in a mapped file, from which run.py reads it."""

from __future__ import annotations

import functools
import mmap
import os
import time

PID, SAMPLES, COUNT, TIMES = range(4)  # the cells of a file; SAMPLES is of the latest pass
CELLS = 1 << 20
PREFIX = os.environ.get("TICKS", "")


def open_cells(prefix: str, rank: int) -> memoryview[float]:
    with open(f"{prefix}.{rank}", "a+b") as file:
        file.truncate(8 * CELLS)
        return memoryview(mmap.mmap(file.fileno(), 0)).cast("d")


@functools.cache
def _local_cells() -> memoryview[float]:
    from mpi4py import MPI

    cells = open_cells(PREFIX, MPI.COMM_WORLD.rank)
    cells[PID] = os.getpid()
    return cells


def tick(samples: int) -> None:
    if PREFIX:
        cells = _local_cells()
        cells[TIMES + int(cells[COUNT])] = time.monotonic()
        cells[SAMPLES] = samples
        cells[COUNT] += 1
