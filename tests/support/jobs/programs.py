"""Runs short Python programs as MPI jobs."""

from __future__ import annotations

from tests.jobs.faults.scripts import SHORT_WATCHDOG
from tests.jobs.helpers import Job, finish, start

HEAD = f"""{SHORT_WATCHDOG}
import os, signal, sys, time
import numpy as np
import mpidl.distributed as dist
dist.init()
rank, x = dist.rank(), np.ones(100_000, np.float32)
dist.all_reduce(x)
"""


def job(ranks: int, code: str, **extra: str) -> Job:
    return finish(start(ranks, "python", "-c", HEAD + code, **({"MPIDL_WATCHDOG": "150"} | extra)))
