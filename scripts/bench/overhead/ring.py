"""Compare the ring all-reduce with the same rounds in bare mpi4py, and with MPI's Allreduce.

mpirun -n 2 python scripts/bench/overhead/ring.py
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace

import numpy as np
from turns import Contender, compare

import mpidl
from mpidl.collectives import Group, all_reduce
from mpidl.collectives.group import get_complete_group
from mpidl.comm import journal
from mpidl.report.table import markdown_table

CALLS = {8: 400, 1 << 10: 400, 16 << 10: 200, 256 << 10: 60, 4 << 20: 16}  # by bytes


def time_calls(
    call: Callable[[], object], calls: int, clock: Callable[[], float] = time.perf_counter
) -> float:
    ends = []
    for _ in range(calls):
        call()
        ends.append(clock())
    return float(np.median(np.diff(ends)))


def measure(nbytes: int) -> dict[str, object]:
    group = get_complete_group(mpidl.init().comm)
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


def measure_one_of_many(size: int, is_recorded: bool) -> dict[str, object]:
    """Time rank 0 of a ring of 256 KiB, whose messages go to itself."""
    from mpi4py import MPI

    def sendrecv(
        sent: np.ndarray, dest: int, tag: int, received: np.ndarray, source: int, _: int
    ) -> None:
        MPI.COMM_SELF.Sendrecv(sent, 0, 0, received, 0, 0)

    def bare_ring() -> None:
        for block in range(-1, -size, -1):
            sendrecv(blocks[block], 0, 0, scratch, 0, 0)
            blocks[block - 1] += scratch
        for block in range(0, 1 - size, -1):
            sendrecv(blocks[block], 0, 0, blocks[block - 1], 0, 0)

    buffer = np.zeros(1 << 16, np.float32)
    blocks = np.split(buffer, size)
    scratch = blocks[0].copy()
    group = Group(MPI.COMM_SELF)
    group.forget()
    group.comm = SimpleNamespace(Sendrecv=sendrecv)
    group.world = list(range(size))
    group.size = group.plan.size = size
    ring = partial(all_reduce, buffer, comm=group, algorithm="ring")
    contenders: dict[str, Contender] = {
        "bare ring": partial(time_calls, bare_ring, 6, time.thread_time),
        "mpidl's ring": partial(time_calls, ring, 6, time.thread_time),
    }
    if is_recorded:
        journal.latest.journal = journal.CollectiveJournal(memoryview(bytearray(journal.SIZE)))
    cells = compare(contenders, "µs", 15)
    journal.latest.journal = None
    return {"ranks": size, "flight recorder": is_recorded, **cells}


if __name__ == "__main__":
    rows = [measure(nbytes) for nbytes in CALLS]
    if mpidl.init().is_root:
        print(markdown_table(rows), end="\n\n")
        rows = [measure_one_of_many(n, on) for n in (64, 128, 512) for on in (False, True)]
        print(markdown_table(rows))
