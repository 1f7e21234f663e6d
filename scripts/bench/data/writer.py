"""`ShardWriter` beside h5py: speed, and peak memory for one and ten times the samples.

    python scripts/bench/data/writer.py

h5py appends to a resizable dataset and syncs the file. It computes no checksums or statistics,
except in the row that says so.
"""

import hashlib
import os
import tempfile
import time
import tracemalloc
from functools import partial
from pathlib import Path

import numpy as np

from mpidl.data import ShardWriter
from mpidl.data.storage.hdf5 import h5py

BATCH = np.random.default_rng(0).normal(size=(64, 64, 64)).astype(np.float32)  # 1 MiB
BATCHES = 400


def with_mpidl(path: Path, batches: int, *, shared: bool = False) -> None:
    with ShardWriter(path, shared=shared) as writer:
        for _ in range(batches):
            writer.append(x=BATCH)


def with_h5py(path: Path, batches: int, *, checks: bool = False) -> None:
    digest, shape = hashlib.sha256(), BATCH.shape[1:]
    with h5py.File(path, "w") as file:
        x = file.create_dataset("x", (0, *shape), "f4", maxshape=(None, *shape), chunks=BATCH.shape)
        for _ in range(batches):
            x.resize(len(x) + len(BATCH), axis=0)
            x[-len(BATCH) :] = BATCH
            if checks:
                digest.update(BATCH)
                BATCH.min(), BATCH.max(), BATCH.mean(dtype="f8"), BATCH.var(dtype="f8")
        file.flush()
        os.fsync(file.id.get_vfd_handle())


WRITERS = {
    "h5py": with_h5py,
    "h5py, with SHA-256 and statistics": partial(with_h5py, checks=True),
    "ShardWriter": with_mpidl,
    "ShardWriter, one shared file": partial(with_mpidl, shared=True),
}


def measure(name: str, batches: int) -> tuple[float, float]:
    """Return the elapsed and the CPU seconds of writing."""
    with tempfile.TemporaryDirectory() as folder:
        start, cpu = time.perf_counter(), time.process_time()
        WRITERS[name](Path(folder, "set"), batches)
        return time.perf_counter() - start, time.process_time() - cpu


def measure_peak(name: str, batches: int) -> float:
    """Return the peak MiB of Python objects and arrays."""
    tracemalloc.start()
    measure(name, batches)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    return peak / 2**20


def main() -> None:
    rounds = [[measure(name, BATCHES) for name in WRITERS] for _ in range(3)]
    print(f"| writer | MiB/s | MiB per CPU second | peak MiB for {BATCHES // 10}; {BATCHES} MiB |")
    print("| --- | --- | --- | --- |")
    for name, (rate, cpu_rate) in zip(WRITERS, BATCHES / np.median(rounds, axis=0), strict=True):
        peaks = "; ".join(f"{measure_peak(name, n):.1f}" for n in (BATCHES // 10, BATCHES))
        print(f"| {name} | {rate:,.0f} | {cpu_rate:,.0f} | {peaks} |")


if __name__ == "__main__":
    main()
