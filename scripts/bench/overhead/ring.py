"""Compare the ring all-reduce with the same rounds in bare mpi4py, and with MPI's Allreduce.

mpirun -n 2 python scripts/bench/overhead/ring.py
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

import numpy as np
from turns import Contender, compare

import mpidl
from mpidl.collectives import all_reduce, get_group
from mpidl.observe.table import markdown_table

CALLS = {8: 400, 1 << 10: 400, 16 << 10: 200, 256 << 10: 60, 4 << 20: 16}  # by bytes


def time_calls(call: Callable[[], object], calls: int) -> float:
    ends = []
    for _ in range(calls):
        call()
        ends.append(time.perf_counter())
    return float(np.median(np.diff(ends)))


def measure(nbytes: int) -> dict[str, object]:
    group = get_group(mpidl.init().comm)
    from mpi4py import MPI

    comm = MPI.COMM_WORLD
    peer = 1 - comm.rank
    buffer = np.zeros(nbytes // 4, np.float32)
    local = buffer.reshape(2, -1)[comm.rank]
    remote = buffer.reshape(2, -1)[peer]
    scratch = local.copy()

    def bare_ring() -> None:
        comm.Sendrecv(remote, peer, 0, scratch, peer, 0)
        np.add(local, scratch, local)
        comm.Sendrecv(local, peer, 0, remote, peer, 0)

    calls: dict[str, Callable[[], object]] = {
        "bare ring": bare_ring,
        "Allreduce": partial(comm.Allreduce, MPI.IN_PLACE, buffer),
        "mpidl's ring": partial(all_reduce, buffer, comm=group, algorithm="ring"),
    }
    contenders: dict[str, Contender] = {
        name: partial(time_calls, call, CALLS[nbytes]) for name, call in calls.items()
    }
    return {"bytes": nbytes, **compare(contenders, "µs", 15)}


if __name__ == "__main__":
    rows = [measure(nbytes) for nbytes in CALLS]
    if mpidl.init().is_root:
        print(markdown_table(rows))
