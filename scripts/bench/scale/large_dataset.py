"""Measure one of 4,096 ranks on a mock dataset of 100 TB: first batch, memory and read sizes.

    python scripts/bench/scale/large_dataset.py

The manifest lists 10^9 samples of 100 kB in 100,000 shards. The shards are
links to one sparse file of 1 GB, so the times include the checksums but no disk or network. The
reader, the sampler and the loader are the real ones, with default settings and mixup.
"""

from __future__ import annotations

import dataclasses
import os
import resource
import subprocess
import sys
import tempfile
import time
from contextlib import nullcontext
from itertools import islice
from pathlib import Path
from types import SimpleNamespace

import numpy as np

from mpidl.config import DataConfig
from mpidl.data import Loader, Reader
from mpidl.data.loading.drawing import single_stratum
from mpidl.data.loading.training import WindowSize, build_sampler
from mpidl.data.schema.field import Field
from mpidl.data.schema.manifest import Shard, new_manifest, read_stored_manifest, save_manifest
from mpidl.data.storage.verification import ChecksumPolicy
from mpidl.storage import content_sha256

RANK, RANKS, BATCH = 1234, 4096, 32_768
SHARDS, ROWS, SAMPLE_BYTES = 100_000, 10_000, 100_000


def write_dataset(folder: Path) -> None:
    """Write the manifest, and the shards that `RANK` reads or checks."""
    import h5py

    path = folder / "sparse.h5"
    with h5py.File(path, "w") as file:
        file["y"] = np.zeros(ROWS, np.int64)
        file.create_dataset("x", (ROWS, SAMPLE_BYTES), np.uint8, fill_time="never")[-1] = 1
    about = ROWS, path.stat().st_size, content_sha256(path)
    shards = tuple(Shard(f"shard-{index:05}.h5", *about) for index in range(SHARDS))
    fields = {
        "x": Field(dtype="uint8", shape=(SAMPLE_BYTES,), role="feature"),
        "y": Field(dtype="int64", shape=(), role="label", classes=2),
    }
    save_manifest(folder, new_manifest("shards", fields, shards))
    for shard in shards:
        (folder / shard.file).symlink_to(path)


def count_reads() -> np.ndarray:
    """Return the bytes that this process has read, and its number of read calls."""
    counters = dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())
    return np.array([int(counters["rchar"]), int(counters["syscr"])])


def run_rank(folder: Path, label: str) -> None:
    """Open the dataset as `RANK`, take the batches of 50 windows, and print the measurements."""
    context = SimpleNamespace(rank=RANK, size=RANKS, comm=None, is_connected=True)
    context.threads = len(os.sched_getaffinity(0))
    context.on_root = lambda *args: (str(folder), read_stored_manifest(folder))  # the broadcast
    context.fail_together = lambda activity: nullcontext()
    config, started = DataConfig(str(folder)), time.perf_counter()
    verification = ChecksumPolicy(config.window_bytes, folder / "flight", on_first_read=True)
    reader = Reader(folder, context=context, verification=verification)
    opened, reads = time.perf_counter() - started, count_reads()
    sampler = build_sampler(
        reader,
        single_stratum(len(reader)),
        global_batch=BATCH,
        ranks=(RANK, RANKS),
        seed=0,
        shuffle=True,
        window_bytes=WindowSize(*config.window_size),
        pairs=True,
    )
    sampler = dataclasses.replace(sampler, order=config.sample_order)
    loader = Loader(reader, sampler, context=context)
    batches = loader.epoch(0)
    next(batches)
    first, processor = time.perf_counter() - started, time.process_time()
    for _ in islice(batches, 50 * sampler.depth):
        pass
    loader.close()
    nbytes, calls = count_reads() - reads
    ranges = np.diff(
        [piece for window in islice(sampler.windows(0), 50) for piece in window.pieces]
    )
    print(
        f"{label}: opened in {opened:.1f} s; first batch after {first:.1f} s ({processor:.1f} s of "
        f"processor time); peak {resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 977:.0f} MB; "
        f"{sampler.depth} steps per window; mean range {ranges.mean() * SAMPLE_BYTES / 2**20:.1f} "
        f"MiB; {nbytes / 1e9:.1f} GB in {calls:,} read calls of {nbytes / calls / 2**20:.2f} MiB"
    )


def main() -> None:
    if len(sys.argv) == 3:
        return run_rank(Path(sys.argv[1]), sys.argv[2])
    with tempfile.TemporaryDirectory() as folder:
        write_dataset(Path(folder))
        for label in ("first job", "requeued job"):
            subprocess.run([sys.executable, __file__, folder, label], check=True)


if __name__ == "__main__":
    main()
