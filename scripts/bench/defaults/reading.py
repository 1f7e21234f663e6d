"""Two epochs of a `Loader`, beside `np.memmap` and beside h5py reading a rank's share at once.

    mpirun -n 2 python scripts/bench/defaults/reading.py small|large

The data are synthetic and in the page cache. Only mpidl verifies checksums.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial

import numpy as np
from pairs import clear_output, compare, in_temporary_folder, job, measure, print_head

from mpidl import data
from mpidl.data.storage.hdf5 import h5py

FOLDER = "out/data"
FILE = f"{FOLDER}/shard-00000.h5"
DATASETS = {  # the shape of a sample, the number of samples, and a rank's batch sizes
    "small": {
        "64 MB of 32 B": ((7,), 2_000_000, (32, 1024)),
        "512 MB of 4 kB": ((1000,), 128_000, (32,)),
        "512 MB of 1 MB": ((250, 250, 4), 512, (4,)),
    },
    "large": {"2.4 GB of 4 kB": ((1000,), 600_000, (32,))},
}
Epochs = Iterator[Iterator[tuple[np.ndarray, np.ndarray]]]


def write_data(shape: tuple[int, ...], samples: int) -> None:
    """Write one file, which all contenders read."""
    clear_output()
    x = np.random.default_rng(job.rank).random((samples // job.size // 16, *shape), np.float32)
    with data.ShardWriter(FOLDER, shared=True) as writer:
        for _ in range(16):
            writer.append(x=x, y=np.arange(len(x), dtype=np.int32) % 10)


def shuffle(x: np.ndarray, y: np.ndarray, batch: int, epoch: int) -> Iterator[tuple]:
    order = np.random.default_rng(epoch).permutation(len(y))
    for start in range(0, len(y), batch):
        rows = order[start : start + batch]
        yield x.take(rows, 0), y.take(rows)


def read_plainly(batch: int, *, mapped: bool = False, **options: object) -> Epochs:
    with h5py.File(FILE, "r", **options) as file:
        arrays = [file["x"], file["y"]]
        if mapped:
            maps = (np.memmap(FILE, a.dtype, "r", a.id.get_offset(), a.shape) for a in arrays)
            arrays = [array.view(np.ndarray) for array in maps]
        count = len(file["y"]) // job.size
        x, y = (array[job.rank * count : (job.rank + 1) * count] for array in arrays)
    for epoch in range(2):
        yield shuffle(x, y, batch, epoch)


def read_with_mpidl(batch: int, **options: str) -> Epochs:
    with data.Reader(FOLDER, comm=job, **options) as reader:
        sampler = data.LaneSampler(len(reader), batch * job.size, comm=job)
        with closing(data.Loader(reader, sampler, comm=job)) as loader:
            for epoch in range(2):
                yield ((each.arrays["x"], each.arrays["y"]) for each in loader.epoch(epoch))


def time_epochs(read: Callable[[], Epochs]) -> list[float]:
    """Return the seconds of the first epoch, which includes opening, and of the second."""
    with closing(read()) as epochs:
        return [measure(lambda: deque(next(epochs), 0)) for _ in range(2)]


def main(size: str) -> None:
    print_head("dataset and samples", "batch", "epoch")
    for name, (shape, samples, batches) in DATASETS[size].items():
        write_data(shape, samples)
        for batch in batches:
            readers = [partial(read_plainly, batch, mapped=True), partial(read_with_mpidl, batch)]
            if size == "small":
                readers.insert(0, partial(read_plainly, batch))
            titles = f"{name} | {batch} | first", " | | later"
            compare(titles, *(partial(time_epochs, read) for read in readers))
        if size == "small" and h5py.get_config().mpi:
            peer = partial(read_plainly, batch, driver="mpio", comm=job.comm)
            ours = partial(read_with_mpidl, batch, driver="mpio")
            titles = f"{name}, MPI-IO | {batch} | first", " | | later"
            compare(titles, partial(time_epochs, peer), partial(time_epochs, ours))


if __name__ == "__main__":
    with in_temporary_folder():
        main(sys.argv[1])
