"""`ShardWriter` beside h5py: speed, memory, and the busiest rank's share.

    python scripts/bench/data/writer.py

Two ranks write 256 MiB each, and sync. Serial h5py appends to one file for each rank. Parallel h5py
fills one contiguous dataset whose size it knows in advance. Neither computes checksums or
statistics, except in the row that says so. A snapshot has 64 MiB, and is synced or committed at
once. CPU time includes MPI's polling.
"""

import hashlib
import json
import os
import subprocess
import sys
import tempfile
import time
import tracemalloc
from functools import cache, partial
from pathlib import Path

import numpy as np

import mpidl
from mpidl import data
from mpidl.data.storage.hdf5 import h5py
from mpidl.files import sync

BATCH = np.random.default_rng(0).normal(size=(64, 64, 64)).astype(np.float32)  # 1 MiB
GRID = (256, 256, 256)
BATCHES = 256
ROUNDS = 3


def with_mpidl(path: Path, batches: int, *, commits: bool = False, **options: bool) -> None:
    with data.ShardWriter(path, **options) as writer:
        for step in range(1, batches + 1):
            writer.append(x=BATCH)
            if commits and step % 10 == 0:
                writer.commit(step=step)


@cache
def create_slab() -> tuple[slice, np.ndarray]:
    job = mpidl.init()
    rows = slice(*(GRID[0] * (job.rank + n) // job.size for n in (0, 1)))
    return rows, np.random.default_rng(job.rank).random((rows.stop - rows.start, *GRID[1:]), "f4")


def with_parts(path: Path, batches: int, *, direct: bool = False) -> None:
    rows, slab = create_slab()
    with data.ShardWriter(path, direct=direct) as writer:
        for step in range(batches * BATCH.nbytes // slab.nbytes):
            writer.append_parts(u=data.FieldPart(slab, rows, GRID))
            writer.commit(step=step)


def with_h5py_snapshots(path: Path, batches: int) -> None:
    rows, slab = create_slab()
    with h5py.File(path, "w", driver="mpio", comm=mpidl.init().comm) as file:
        u = file.create_dataset("u", (batches * BATCH.nbytes // slab.nbytes, *GRID), "f4")
        for step in range(len(u)):
            u[step, rows] = slab
            sync(path)


def with_h5py(path: Path, batches: int, *, checks: bool = False) -> None:
    digest, shape = hashlib.sha256(), BATCH.shape[1:]
    with h5py.File(f"{path}-{mpidl.init().rank}", "w") as file:
        x = file.create_dataset("x", (0, *shape), "f4", maxshape=(None, *shape), chunks=BATCH.shape)
        for _ in range(batches):
            x.resize(len(x) + len(BATCH), axis=0)
            x[-len(BATCH) :] = BATCH
            if checks:
                digest.update(BATCH)
                BATCH.min(), BATCH.max(), BATCH.mean(dtype="f8"), BATCH.var(dtype="f8")
        file.flush()
        os.fsync(file.id.get_vfd_handle())


def with_parallel_h5py(path: Path, batches: int) -> None:
    job = mpidl.init()
    with h5py.File(path, "w", driver="mpio", comm=job.comm) as file:
        x = file.create_dataset("x", (batches, job.size, *BATCH.shape), "f4")
        for step in range(batches):
            x[step, job.rank] = BATCH
    sync(path)


WRITERS = {
    "h5py": with_h5py,
    "parallel h5py": with_parallel_h5py,
    "h5py, with SHA-256 and statistics": partial(with_h5py, checks=True),
    "`append`": with_mpidl,
    "`append`, `shared=True`": partial(with_mpidl, shared=True),
    "`append`, `direct=True`": partial(with_mpidl, direct=True),
    "`append`, `direct=True`, a commit every 10 MiB": partial(
        with_mpidl, commits=True, direct=True
    ),
    "snapshots: parallel h5py": with_h5py_snapshots,
    "snapshots: `append_parts`": with_parts,
    "snapshots: `append_parts`, `direct=True`": partial(with_parts, direct=True),
}


def measure(name: str, batches: int) -> list[float]:
    """Return the MiB of all ranks per second, and per CPU second."""
    job = mpidl.init()
    with tempfile.TemporaryDirectory() as folder:
        path = job.bcast_object(Path(folder, "set"), Path)
        start, cpu = time.perf_counter(), time.process_time()
        WRITERS[name](path, batches)
        cpu = sum(job.allgather_object(time.process_time() - cpu, float))
        return [batches * job.size / seconds for seconds in (time.perf_counter() - start, cpu)]


def measure_peak(batches: int) -> float:
    """Return the peak MiB of Python objects and arrays."""
    tracemalloc.start()
    measure("`append`, `direct=True`", batches)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    return peak / 2**20


def count_file_bytes() -> int:
    counts = dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())
    return int(counts["rchar"]) + int(counts["wchar"])


def measure_traffic(name: str) -> float:
    """Return the MiB that the busiest rank writes and reads for one snapshot."""
    batches = create_slab()[1].nbytes // BATCH.nbytes
    measure(name, batches)  # imports read files too
    before = count_file_bytes()
    measure(name, batches)
    return max(mpidl.init().allgather_object(count_file_bytes() - before, int)) / 2**20


def run_rank(names: list[str]) -> None:
    results = {}
    for name in names:
        if name == "memory":
            results[name] = [measure_peak(n) for n in (2, BATCHES // 10, BATCHES)][1:]
        elif name == "traffic":
            results[name] = [measure_traffic(each) for each in WRITERS if "append_parts" in each]
        else:
            measure(name, BATCHES // 8)
            results[name] = measure(name, BATCHES)
    if mpidl.init().is_root:
        print(json.dumps(results))


def run_job(*names: str, ranks: int = 2) -> dict[str, list[float]]:
    command = ["mpirun", "-n", str(ranks), sys.executable, "-P", __file__, *names]
    output = subprocess.check_output(command)
    return dict(json.loads(output))


def main() -> None:
    rounds = [run_job(*WRITERS) for _ in range(ROUNDS)]
    print("| writer | MiB/s | MiB per CPU second |\n| --- | --- | --- |")
    for name in rounds[0]:
        columns = zip(*(results[name] for results in rounds), strict=True)
        print(f"| {name} |", *(f"{min(rates):,.0f} to {max(rates):,.0f} |" for rates in columns))
    small, large = run_job("memory")["memory"]
    print(f"\nA rank's arrays peak at {large:.1f} MiB, and at {small:.1f} MiB for a tenth of this.")
    for ranks in (2, 16):
        journaled, direct = run_job("traffic", ranks=ranks)["traffic"]
        print(f"The busiest of {ranks} ranks moves {journaled:.1f} MiB, or {direct:.1f} directly.")


if __name__ == "__main__":
    if sys.argv[1:]:
        run_rank(sys.argv[1:])
    else:
        main()
