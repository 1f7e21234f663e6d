"""`ShardWriter` beside h5py: speed, memory, and the busiest rank's share.

    python scripts/bench/data/writer.py

Two ranks write each kind of data, and sync. mpidl gets no option that concerns speed. h5py knows
the number of samples in advance, and fills contiguous datasets: in a file for each rank, or in one
file through MPI-IO. It syncs whenever mpidl commits, and computes no checksums or statistics,
except in the row that says so. The writers alternate, and the table has medians. CPU time includes
MPI's polling.
"""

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
from mpidl.base.files import sync
from mpidl.data.storage.hdf5 import h5py

GRID = (256, 256, 256)
ROUNDS = int(os.environ.get("ROUNDS", "5"))
NODES = 400_000
MESH = {name: ("node", np.random.default_rng(n).random(NODES)) for n, name in enumerate("abc")}
BATCHES = "64 samples of 4 kB"
SNAPSHOTS = "snapshots of 64 MiB, a commit each"
Batch = dict[str, np.ndarray]
Writer = Callable[[Path, Batch, int], None]  # writes a batch so many times


class Workload(NamedTuple):
    """What each rank writes. Speedups refer to the first writer."""

    batch: Batch
    steps: int
    writers: dict[str, Writer]


def with_mpidl(
    path: Path, batch: Batch, steps: int, *, every: int = 0, shared: bool = False
) -> None:
    with data.ShardWriter(path, missing="ocean" in batch, shared=shared) as writer:
        if "mesh" in batch:
            writer.describe(axes={"mesh": "node"}, coordinates=MESH)
        for step in range(1, steps + 1):
            writer.append(batch)
            if every and step % every == 0:
                writer.commit(step=step)


def find_slab() -> slice:
    job = mpidl.init()
    return slice(*(GRID[0] * (job.rank + n) // job.size for n in (0, 1)))


def with_parts(path: Path, batch: Batch, steps: int) -> None:
    with data.ShardWriter(path) as writer:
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
    path: Path, batch: Batch, steps: int, *, every: int = 0, checks: bool = False
) -> None:
    job = mpidl.init()
    path = Path(f"{path}-{job.rank}")
    digest = hashlib.sha256()
    with h5py.File(path, "w") as file:
        if "mesh" in batch and job.is_root:
            file.update({name: positions for name, (_, positions) in MESH.items()})
        stored = create_datasets(file, batch, steps)
        for step in range(1, steps + 1):
            for name, array in batch.items():
                stored[name][(step - 1) * len(array) : step * len(array)] = array
                if checks:
                    digest.update(array)
                    array.min(), array.max(), array.mean(dtype="f8"), array.var(dtype="f8")
            if every and step % every == 0:
                file.flush()
                sync(path)
    sync(path)


def with_parallel_h5py(path: Path, batch: Batch, steps: int) -> None:
    job = mpidl.init()
    with h5py.File(path, "w", driver="mpio", comm=job.comm) as file:
        stored = create_datasets(file, batch, job.size * steps)
        for step in range(job.rank * steps, (job.rank + 1) * steps):
            for name, array in batch.items():
                stored[name][step * len(array) : (step + 1) * len(array)] = array
    sync(path)


def create_datasets(file: h5py.File, batch: Batch, steps: int) -> dict[str, h5py.Dataset]:
    return {
        name: file.create_dataset(name, (steps * len(array), *array.shape[1:]), array.dtype)
        for name, array in batch.items()
    }


def list_appenders(every: int = 0) -> dict[str, Writer]:
    return {"h5py": partial(with_h5py, every=every), "`append`": partial(with_mpidl, every=every)}


def create_workloads() -> dict[str, Workload]:
    rng = np.random.default_rng(mpidl.init().rank)

    def draw(count: int, *shape: int) -> Batch:
        return {
            "x": rng.random((count, *shape), "f4"),
            "y": rng.integers(10, size=count, dtype="i4"),
        }

    images = {"x": rng.integers(256, size=(85, 64, 64, 3), dtype="u1"), "y": np.arange(85) % 10}
    ocean = rng.random((4, 180, 360), "f4")
    ocean[:, :20] = ocean[:, 60:150, 40:180] = np.nan
    rows = find_slab()
    slab = rng.random((rows.stop - rows.start, *GRID[1:]), "f4")
    plain = list_appenders()
    checked = {"h5py with SHA-256 and statistics": partial(with_h5py, checks=True)}
    shared = {
        "parallel h5py": with_parallel_h5py,
        "`shared=True`": partial(with_mpidl, shared=True),
    }
    parts = {"parallel h5py": with_h5py_snapshots, "`append_parts`": with_parts}
    return {
        "one sample of 32 B": Workload(draw(1, 7), 2000, plain),
        "10,000 samples of 32 B": Workload(draw(10_000, 7), 250, plain),
        BATCHES: Workload(draw(64, 1000), 320, plain | checked),
        "one sample of 1 MB": Workload(draw(1, 250, 250, 4), 80, plain),
        "85 uint8 images": Workload(images, 48, plain),
        "4 ocean maps with NaN on land": Workload({"ocean": ocean}, 48, plain),
        f"{BATCHES}, into one file": Workload(draw(64, 1000), 320, shared),
        "one sample of 1 MB, into one file": Workload(draw(1, 250, 250, 4), 80, shared),
        f"{BATCHES}, a commit every 5 MB": Workload(draw(64, 1000), 240, list_appenders(20)),
        "a mesh of 400,000 nodes, a commit each": Workload(
            {"mesh": rng.random((1, NODES), "f4")}, 20, list_appenders(1)
        ),
        SNAPSHOTS: Workload({"u": slab}, 3, parts),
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
    measure(with_mpidl, batch, steps)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    return peak / 2**20


def count_file_bytes() -> int:
    counts = dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())
    return int(counts["rchar"]) + int(counts["wchar"])


def measure_traffic(batch: Batch) -> float:
    """Return the MiB that the busiest rank writes and reads for one snapshot."""
    measure(with_parts, batch, 1)  # imports read files too
    before = count_file_bytes()
    measure(with_parts, batch, 1)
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
        report("| each call | writer | MiB/s | MiB per CPU second | speedup (range) |")
        for title, workload in workloads.items():
            compare(title, workload)
    if "memory" in parts:
        _, small, large = (measure_peak(workloads[BATCHES].batch, n) for n in (2, 105, 1047))
        report(f"A rank's arrays peak at {large:.1f} MiB for a shard, and {small:.1f} for a tenth.")
    if "traffic" in parts:
        traffic = measure_traffic(workloads[SNAPSHOTS].batch)
        report(f"The busiest of {mpidl.init().size} ranks moves {traffic:.1f} MiB for a snapshot.")


def run_job(ranks: int, *parts: str) -> None:
    subprocess.run(["mpirun", "-n", str(ranks), sys.executable, "-P", __file__, *parts], check=True)


if __name__ == "__main__":
    if sys.argv[1:]:
        run_rank(sys.argv[1:])
    else:
        run_job(2, "speed", "memory", "traffic")
        run_job(16, "traffic")
