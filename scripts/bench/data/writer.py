"""`ShardWriter` beside h5py: speed, memory, and the busiest rank's share.

    python scripts/bench/data/writer.py

Two ranks write each kind of data, and sync. Serial h5py appends to one file for each rank. Parallel
h5py fills one contiguous dataset whose size it knows in advance. Neither computes checksums or
statistics, except in the row that says so. A snapshot is synced or committed at once. The writers
alternate, and the table has medians. CPU time includes MPI's polling.
"""

import ctypes
import hashlib
import os
import subprocess
import sys
import tempfile
import time
import tracemalloc
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np

import mpidl
from mpidl import data
from mpidl.data.storage.hdf5 import h5py
from mpidl.files import sync

GRID = (256, 256, 256)
ROUNDS = int(os.environ.get("ROUNDS", "5"))
SYNC_FILE_RANGE_WRITE = 2
FLOATS = "float32 batches"
SNAPSHOTS = "snapshots of 64 MiB"
DIRECT = "`append`, `direct=True`"
Batch = dict[str, np.ndarray]
Writer = Callable[[Path, Batch, int], None]  # writes a batch so many times


class Workload(NamedTuple):
    """What each rank writes. Speedups refer to the first writer."""

    batch: Batch
    steps: int
    writers: dict[str, Writer]


def with_mpidl(
    path: Path, batch: Batch, steps: int, *, commits: bool = False, **options: bool
) -> None:
    with data.ShardWriter(path, missing="ocean" in batch, **options) as writer:
        for step in range(1, steps + 1):
            writer.append(batch)
            if commits and step % 10 == 0:
                writer.commit(step=step)


def find_slab() -> slice:
    job = mpidl.init()
    return slice(*(GRID[0] * (job.rank + n) // job.size for n in (0, 1)))


def with_parts(path: Path, batch: Batch, steps: int, *, direct: bool = False) -> None:
    with data.ShardWriter(path, direct=direct) as writer:
        for step in range(steps):
            writer.append_parts(u=data.FieldPart(batch["u"], find_slab(), GRID))
            writer.commit(step=step)


def with_h5py_snapshots(path: Path, batch: Batch, steps: int) -> None:
    with h5py.File(path, "w", driver="mpio", comm=mpidl.init().comm) as file:
        u = file.create_dataset("u", (steps, *GRID), "f4")
        for step in range(steps):
            u[step, find_slab()] = batch["u"]
            sync(path)


def with_h5py(
    path: Path, batch: Batch, steps: int, *, checks: bool = False, early: bool = False
) -> None:
    digest = hashlib.sha256()
    start_writeback = ctypes.CDLL(None).sync_file_range
    whole_file = ctypes.c_int64(0), ctypes.c_int64(0)
    with h5py.File(f"{path}-{mpidl.init().rank}", "w") as file:
        stored = {}
        for name, array in batch.items():
            rows = len(array) if array.nbytes > 4096 else 1024
            form = {"maxshape": (None, *array.shape[1:]), "chunks": (rows, *array.shape[1:])}
            stored[name] = file.create_dataset(name, data=array[:0], **form)
        for step in range(1, steps + 1):
            for name, array in batch.items():
                stored[name].resize(step * len(array), axis=0)
                stored[name][-len(array) :] = array
                if checks:
                    digest.update(array)
                    array.min(), array.max(), array.mean(dtype="f8"), array.var(dtype="f8")
            if early and step % 4 == 0:
                start_writeback(file.id.get_vfd_handle(), *whole_file, SYNC_FILE_RANGE_WRITE)
        file.flush()
        os.fsync(file.id.get_vfd_handle())


def with_parallel_h5py(path: Path, batch: Batch, steps: int) -> None:
    job = mpidl.init()
    with h5py.File(path, "w", driver="mpio", comm=job.comm) as file:
        x = file.create_dataset("x", (steps, job.size, *batch["x"].shape), "f4")
        for step in range(steps):
            x[step, job.rank] = batch["x"]
    sync(path)


APPENDERS: dict[str, Writer] = {
    "h5py": with_h5py,
    DIRECT: partial(with_mpidl, direct=True),
    "`append`": with_mpidl,
}
VARIANTS: dict[str, Writer] = {
    "`append`, `shared=True`": partial(with_mpidl, shared=True),
    "the same with `file_sha256=False`": partial(with_mpidl, shared=True, file_sha256=False),
    f"{DIRECT}, a commit every 10 MiB": partial(with_mpidl, commits=True, direct=True),
    "h5py with early writeback": partial(with_h5py, early=True),
    "h5py with SHA-256 and statistics": partial(with_h5py, checks=True),
    "parallel h5py": with_parallel_h5py,
}
SNAPSHOT_WRITERS: dict[str, Writer] = {
    "parallel h5py": with_h5py_snapshots,
    "`append_parts`, `direct=True`": partial(with_parts, direct=True),
    "`append_parts`": with_parts,
}


def create_workloads() -> dict[str, Workload]:
    rng = np.random.default_rng(mpidl.init().rank)
    floats = {"x": rng.standard_normal((64, 64, 64), "f4")}
    images = {"x": rng.integers(256, size=(85, 64, 64, 3), dtype="u1"), "y": np.arange(85) % 10}
    ocean = rng.random((4, 180, 360), "f4")
    ocean[:, :20] = ocean[:, 60:150, 40:180] = np.nan
    sample = {"x": rng.random((1, 40), "f4"), "y": rng.random(1, "f4")}
    rows = find_slab()
    slab = rng.random((rows.stop - rows.start, *GRID[1:]), "f4")
    return {
        FLOATS: Workload(floats, 192, APPENDERS | VARIANTS),
        "uint8 images with labels": Workload(images, 96, APPENDERS),
        "ocean maps with NaN on land": Workload({"ocean": ocean}, 48, APPENDERS),
        "single samples of 164 B": Workload(sample, 3000, APPENDERS),
        SNAPSHOTS: Workload({"u": slab}, 4, SNAPSHOT_WRITERS),
    }


def measure(write: Writer, batch: Batch, steps: int) -> list[float]:
    """Return the MiB of all ranks per second, and per CPU second."""
    job = mpidl.init()
    size = sum(array.nbytes for array in batch.values()) * steps * job.size / 2**20
    with tempfile.TemporaryDirectory() as folder:
        sync(Path(folder))  # so that no writer pays for deleting its predecessor's files
        path = job.allgather_object(Path(folder, "set"), Path)[0]
        start, cpu = time.perf_counter(), time.process_time()
        write(path, batch, steps)
        cpu = sum(job.allgather_object(time.process_time() - cpu, float))
        return [size / seconds for seconds in (time.perf_counter() - start, cpu)]


def measure_peak(batch: Batch, steps: int) -> float:
    """Return the peak MiB of Python objects and arrays."""
    tracemalloc.start()
    measure(APPENDERS[DIRECT], batch, steps)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    return peak / 2**20


def count_file_bytes() -> int:
    counts = dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())
    return int(counts["rchar"]) + int(counts["wchar"])


def measure_traffic(batch: Batch, *, direct: bool) -> float:
    """Return the MiB that the busiest rank writes and reads for one snapshot."""
    write = partial(with_parts, direct=direct)
    measure(write, batch, 1)  # imports read files too
    before = count_file_bytes()
    measure(write, batch, 1)
    return max(mpidl.init().allgather_object(count_file_bytes() - before, int)) / 2**20


def report(text: str) -> None:
    if mpidl.init().is_root:
        print(text, flush=True)


def compare(title: str, workload: Workload) -> None:
    batch, steps, writers = workload
    for write in writers.values():
        measure(write, batch, max(1, steps // 8))
    rates = np.empty((len(writers), ROUNDS, 2))
    for number in range(ROUNDS):
        for row, write in enumerate(writers.values()):
            np.ones(1 << 25)  # in a virtual machine, the first use of free memory is slow
            rates[row, number] = measure(write, batch, steps)
    for row, name in enumerate(writers):
        cells = [f"{rate:,.{int(rate < 10)}f}" for rate in np.median(rates[row], axis=0)]
        low, high = np.quantile(rates[row, :, 0] / rates[0, :, 0], [0, 1])
        speedup = np.median(rates[row, :, 0]) / np.median(rates[0, :, 0])
        cells.append(f"{speedup:.2f} ({low:.2f} to {high:.2f})" if row else "1")
        report(f"| {'' if row else title} | {name} | {' | '.join(cells)} |")


def run_rank(parts: list[str]) -> None:
    workloads = create_workloads()
    if "speed" in parts:
        report("| data | writer | MiB/s | MiB per CPU second | speedup (range) |")
        for title, workload in workloads.items():
            compare(title, workload)
    if "memory" in parts:
        _, small, large = (measure_peak(workloads[FLOATS].batch, n) for n in (2, 25, 256))
        report(f"A rank's arrays peak at {large:.1f} MiB for a shard, and {small:.1f} for a tenth.")
    if "traffic" in parts:
        slab = workloads[SNAPSHOTS].batch
        journaled, direct = (measure_traffic(slab, direct=direct) for direct in (False, True))
        ranks = mpidl.init().size
        report(f"The busiest of {ranks} ranks moves {journaled:.1f} MiB, or {direct:.1f} directly.")


def run_job(ranks: int, *parts: str) -> None:
    subprocess.run(["mpirun", "-n", str(ranks), sys.executable, "-P", __file__, *parts], check=True)


if __name__ == "__main__":
    if sys.argv[1:]:
        run_rank(sys.argv[1:])
    else:
        run_job(2, "speed", "memory", "traffic")
        run_job(16, "traffic")
