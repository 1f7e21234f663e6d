"""All-reduce over real MPI on 5 to 9 ranks (1 to 4 are in tests/ranks), any length."""

from __future__ import annotations

import pytest

from tests.jobs.helpers import finish, start

SIZES = [5, 6, 7, 8, 9]
CODE = """
import sys
import numpy as np
from mpidl.collectives import all_reduce
from mpidl.collectives.algorithms import ALL_REDUCE
from mpidl.comm.context import init
context = init()
def check(comm):
    for dtype in (np.float32, np.float64, np.int64):
        for length in (0, 1, 2, 7, 8, 9, 64, 1001):
            parts = [
                np.random.default_rng([rank, length]).integers(-99, 99, length).astype(dtype)
                for rank in range(comm.size)
            ]
            for algorithm in (*ALL_REDUCE, "auto"):
                buffer = parts[comm.rank].copy()
                all_reduce(buffer, comm=comm, algorithm=algorithm)
                assert np.array_equal(buffer, sum(parts)), (comm.size, algorithm, dtype, length)
for size in map(int, sys.argv[1:]):
    part = context.comm.Split(int(context.rank < size), context.rank)
    if context.rank < size:
        check(part)
    context.barrier()
    if context.is_root:
        print(part.size)
"""


@pytest.mark.slow
def test_all_reduce_is_exact() -> None:
    """One job checks all sizes, each on a communicator of its first ranks."""
    job = finish(start(max(SIZES), "python", "-c", CODE, *map(str, SIZES)))
    assert job.status == 0 and list(map(int, job.out.split())) == SIZES, job.err
