"""Times mpidl, with only its required arguments, in turns with what a user would write instead.

The variable ROUNDS replaces the number of rounds. TMPDIR must be on a disk.
"""

from __future__ import annotations

import gc
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import chdir, contextmanager
from pathlib import Path

import numpy as np

import mpidl
from mpidl.base.files import sync
from mpidl.comm.objects import largest

ROUNDS = int(os.environ.get("ROUNDS", "3"))
ENVIRONMENT = dict(os.environ)  # before MPI adds the variables of this process
Contender = Callable[[], Sequence[float]]  # returns the seconds of each row
job = mpidl.init()


@contextmanager
def in_temporary_folder() -> Iterator[None]:
    folder = job.on_root(tempfile.mkdtemp, "creating a folder", str)
    try:
        with chdir(folder):
            yield
        job.barrier()
    finally:
        if job.is_root:
            shutil.rmtree(folder)


def clear_output() -> None:
    job.barrier()
    if job.is_root:
        shutil.rmtree("out", ignore_errors=True)
        Path("out").mkdir()
        sync(Path("out"))  # so that no contender pays for the deletion
    job.barrier()


def measure(function: Callable[[], object]) -> float:
    """Return the seconds of a call on the slowest rank."""
    gc.collect()  # so that no contender pays for the objects of another
    job.barrier()
    start = time.perf_counter()
    function()
    return largest(job.comm, time.perf_counter() - start)


def print_head(*columns: str) -> None:
    if job.is_root:
        print(f"| {' | '.join(columns)} | peer, ms | mpidl, ms | speedup (range) |")


def compare(titles: Sequence[str], *contenders: Contender) -> None:
    """Print a row for each title. The last contender is mpidl, and the fastest other one counts."""
    seconds = np.empty((len(titles), len(contenders), ROUNDS))
    for number in range(ROUNDS):
        for index in np.roll(range(len(contenders)), number):
            np.ones(1 << 26)  # in a virtual machine, the first use of free memory is slow
            seconds[:, index, number] = contenders[index]()
    for title, (*peers, ours) in zip(titles, 1e3 * seconds, strict=True):
        peer = min(peers, key=np.median)
        low, speedup, high = np.quantile(peer / ours, [0, 0.5, 1])
        times = " | ".join(
            f"{ms:,.0f}" if ms >= 100 else f"{ms:.3g}" for ms in map(np.median, (peer, ours))
        )
        if job.is_root:
            print(f"| {title} | {times} | {speedup:.2f} ({low:.2f} to {high:.2f}) |", flush=True)
