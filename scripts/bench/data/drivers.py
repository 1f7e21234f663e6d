"""Compare the values of data.driver on one shared file.

    mpirun -n 2 python scripts/bench/data/drivers.py [FOLDER]

FOLDER must be visible to all ranks; the default is the working directory. The file has 128 MiB per
rank, and is in the page cache of the nodes that have read it. The drivers alternate, and the table
has medians after the first epoch. The loader uses the window of a full-size job: by default, it
would read so small a file only once.
"""

from __future__ import annotations

import shutil
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path

import numpy as np

import mpidl
from mpidl.data import LaneSampler, Loader, Reader
from mpidl.data.prepare.writer import WriteOptions, write_dataset
from mpidl.data.sources.source import Source

DRIVERS = ("posix", "mpio", "mpio-collective")
JOBS = [(160, 1024, 136), (4096, 16, 512), (196_608, 8, 13)]  # sample bytes, local batch, window
RANK_BYTES = 128 << 20
ROUNDS = 5
context = mpidl.init()


def time_epoch(loader: Loader, epoch: int) -> tuple[float, float]:
    """Return the seconds of an epoch, and the CPU seconds of all ranks."""
    context.barrier()
    wall = time.perf_counter()
    cpu = time.process_time()
    for _ in loader.epoch(epoch):
        pass
    total = sum(context.allgather_object(time.process_time() - cpu, float))
    return time.perf_counter() - wall, total


def compare(folder: Path, size: int, batch: int, window: int) -> str:
    samples = context.size * RANK_BYTES // size
    row = np.arange(size // 4, dtype=np.float32)
    source = Source(samples, lambda low, high: {"x": np.tile(row, (high - low, 1))})
    options = WriteOptions(1, shared=True, overwrite=True)
    write_dataset(source, folder, options, context, lambda count: None)
    ranks = (context.rank, context.size)
    sampler = LaneSampler(samples, batch * context.size, *ranks, window=window, order="blocks")
    with ExitStack() as stack:
        loaders = []
        for driver in DRIVERS:
            reader = stack.enter_context(Reader(folder, comm=context, driver=driver))
            loaders.append(stack.enter_context(closing(Loader(reader, sampler, comm=context))))
        times = [[time_epoch(loader, epoch) for loader in loaders] for epoch in range(1 + ROUNDS)]
    medians = np.median(times[1:], axis=0)
    cells = (
        f"{samples * size / wall / 1e9:.1f} ({medians[0, 1] / cpu:.2f})" for wall, cpu in medians
    )
    return f"| samples of {size:,} B | {' | '.join(cells)} |"


if __name__ == "__main__":
    parent = sys.argv[1] if sys.argv[1:] else "."
    scratch = context.on_root(lambda: Path(tempfile.mkdtemp(dir=parent)), "making a folder", Path)
    lines = [compare(scratch / "data", *job) for job in JOBS]
    if context.is_root:
        shutil.rmtree(scratch)
        print(f"| GB/s (speedup in CPU time) | {' | '.join(DRIVERS)} |", *lines, sep="\n")
