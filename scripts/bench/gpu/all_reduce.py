"""Time all-reduces of GPU arrays: mpirun -n 2 python -m scripts.bench.gpu.all_reduce [--small]

The peer copies the array to pinned memory, calls MPI's `Allreduce`, and copies it back.
"""

from __future__ import annotations

import statistics
import sys
from collections.abc import Callable
from functools import partial

import cupy  # noqa: F401  (on the emulator, it provides cupyx)
import cupyx
import numpy as np
from mpi4py import MPI

from mpidl import collectives, create_ops, init
from scripts.bench.gpu.workloads import time_rounds, wait_for_turn

IS_SMALL = "--small" in sys.argv
KIBIBYTES = (4, 64) if IS_SMALL else (4, 256, 4 << 10, 16 << 10, 128 << 10)
job, ops = init(), create_ops()


def time_all(kibibytes: int) -> dict[str, float]:
    """Return the median seconds of each algorithm, and of the peer."""
    array = ops.xp.ones(kibibytes << 8, np.float32)
    pinned = cupyx.empty_pinned(array.shape, array.dtype)
    calls = 1 if IS_SMALL else max(2, min(50, (64 << 10) // kibibytes))

    def by_hand() -> None:
        array.get(out=pinned)
        job.comm.Allreduce(MPI.IN_PLACE, pinned)
        array.set(pinned)

    def take_round(reduce: Callable[[], object]) -> None:
        array.fill(1)
        for _ in range(calls):
            reduce()
        ops.synchronize()

    reducers: dict[str, Callable[[], object]] = {
        name: partial(collectives.all_reduce, array, comm=job, algorithm=name)
        for name in ("auto", "ring", "native")
    }
    seconds = {}
    for name, reduce in (reducers | {"pinned Allreduce": by_hand}).items():
        seconds[name] = statistics.median(time_rounds(partial(take_round, reduce), calls))
        np.testing.assert_allclose(ops.to_host(array), float(job.size) ** calls, rtol=1e-5)
    return seconds


if __name__ == "__main__":
    if job.is_root:
        wait_for_turn()
    job.comm.Barrier()
    for size in KIBIBYTES:
        cells = [f"{name} {1e6 * seconds:,.0f}" for name, seconds in time_all(size).items()]
        if job.is_root:
            print(f"TEXT all-reduce of {size:,} KiB on {job.size} ranks, us:", "; ".join(cells))
