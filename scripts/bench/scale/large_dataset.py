"""Measure what one of 64 to 4,096 ranks reads from a mock dataset, with default settings.

    python scripts/bench/scale/large_dataset.py [NAME ...]

The reader, sampler, loader and block checksums are the real ones. The shards are links to one
sparse file, so the times include no disk or network. A rank runs its first epoch for at most 256 MB
and 4 windows, whichever is more; CPU times are extrapolated to the epoch's samples and files.
"""

from __future__ import annotations

import hashlib
import sys
import tempfile
import time
from contextlib import closing, nullcontext
from itertools import islice, product
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import msgspec
import numpy as np

from mpidl.config import DataConfig
from mpidl.data import Field, LaneSampler, Loader, Reader, Shard
from mpidl.data.loading.training import WindowSize
from mpidl.data.schema.manifest import (
    IndexLocation,
    new_manifest,
    read_stored_manifest,
    save_manifest,
)
from mpidl.data.storage.arrays.array_header import ArrayHeader
from mpidl.data.storage.arrays.hash_tree import BLOCK, list_level_sizes
from mpidl.data.storage.arrays.shard_index import ShardIndex
from mpidl.data.storage.shard_file import ShardFile

RANKS = (64, 1024, 4096)
JOBS = {  # samples, bytes of a sample, a rank's batch for each of RANKS, numbers of shards
    "imagenet": (1_281_024, 196_608, (256, 32, 8), (4, 1024)),
    "cosmoflow": (524_288, 16 << 20, (1, 1, 1), (64, 8192)),
    "tokens": (1 << 27, 4098, (16, 2, 1), (64, 1024)),
    "rows": (1 << 32, 160, (1024, 64, 16), (64, 1024)),
}
MEASURED_BYTES = 256_000_000
HEADER_BYTES = 2048  # as in an HDF5 file, the rows are not aligned with the blocks


def write_dataset(folder: Path, count: int, rows: int, width: int) -> None:
    """Write a shard of zeros. Each level of its hash tree repeats one digest, except at the end."""
    size = HEADER_BYTES + rows * width
    with open(folder / "sparse", "wb") as file:
        file.seek(size)
        usual = bytes(32)
        last = bytes(32)
        for level, length in enumerate(list_level_sizes(size)):
            whole, rest = divmod(length - 1, BLOCK)
            block = usual * (BLOCK // 32)
            end = (block + last)[-(rest + 1) :]
            if level:
                file.writelines([block * 256] * (whole // 256) + [block * (whole % 256), end])
            usual = hashlib.sha256(block).digest()
            last = hashlib.sha256(end).digest()
        header = ArrayHeader((rows, width), "|u1", "contiguous", HEADER_BYTES)
        index = msgspec.json.encode(ShardIndex(size, last, {"x": header}))
        location = IndexLocation(file.tell(), file.write(index), hashlib.sha256(index).hexdigest())
        total = file.tell()
    shards = tuple(Shard(f"{n}.h5", rows, total, "0" * 64, index=location) for n in range(count))
    save_manifest(
        folder, new_manifest("shards", {"x": Field("uint8", (width,), "feature")}, shards)
    )
    for shard in shards:
        (folder / shard.file).symlink_to("sparse")


def count_bytes_read() -> int:
    return int(Path("/proc/self/io").read_text().split()[1])


class TimedReader(Reader):
    """Records the CPU time of opening each file and locating its arrays."""

    def __init__(self, folder: Path, context: SimpleNamespace) -> None:
        super().__init__(folder, context=context)
        self.opens: list[float] = []

    def _open_shard(self, index: int) -> ShardFile:
        start = time.thread_time()
        file = super()._open_shard(index)
        file.prepare(self.fields)
        self.opens.append(time.thread_time() - start)
        return file


def count_files(sampler: LaneSampler, shard_rows: int) -> int:
    """Return the number of shards that hold a rank's samples."""
    positions = np.arange(*sampler.owned_range, sampler.depth)
    samples = sampler.layouts[0].samples(positions) if sampler.layouts else positions
    return len(np.unique(samples // shard_rows))


def measure_rank(folder: Path, ranks: int, batch: int, order: str) -> str:
    manifest = read_stored_manifest(folder)  # rank 0 broadcasts it
    context = SimpleNamespace(rank=1, size=ranks, comm=None, is_connected=True, threads=1)
    context.on_root = lambda *args: (str(folder), manifest)
    context.fail_together = lambda activity: nullcontext()
    before = count_bytes_read()
    with patch("mpidl.data.storage.reader.confirm_inputs"):
        reader = TimedReader(folder, context)
    size = WindowSize(*DataConfig("data").window_size)
    window = size.steps(reader, len(reader), ranks * batch, pairs=False)
    sampler = LaneSampler(len(reader), ranks * batch, 1, ranks, window=window, order=order)
    width = reader.manifest.sample_bytes
    window_bytes = sampler.depth * batch * width
    windows = islice(sampler.windows(0), max(4, MEASURED_BYTES // window_bytes))
    marks = []

    def list_windows(*args: object):
        for each in windows:
            marks.append(count_bytes_read())  # the second is taken when the first batch is ready
            yield each

    start = time.process_time()
    loader = Loader(reader, sampler, context=context)
    with reader, closing(loader), patch.object(LaneSampler, "windows", list_windows):
        samples = sum(batch.count for batch in loader.epoch(0))
    seconds = (time.process_time() - start - sum(reader.opens)) * len(reader) / ranks / samples
    assert len(reader.opens) == len(reader.files_read), "raise ulimit -n"
    files = count_files(sampler, reader.starts[1])
    opening = files * np.mean(reader.opens)
    return (
        f"{(marks[1] - before) / window_bytes:.2f} "
        f"| {(count_bytes_read() - before) / (samples * width):.3f} "
        f"| {files:,} | {opening / (opening + seconds):.1%}"
    )


def main() -> None:
    print(
        "| job | shards | ranks | order | windows before step 1 | read / used | opens | opening |"
    )
    for name in sys.argv[1:] or JOBS:
        samples, width, batches, counts = JOBS[name]
        for count in counts:
            with tempfile.TemporaryDirectory() as folder:
                write_dataset(Path(folder), count, samples // count, width)
                for job, order in product(zip(RANKS, batches, strict=True), ("blocks", "lanes")):
                    result = measure_rank(Path(folder), *job, order)
                    print(f"| {name} | {count} | {job[0]} | {order} | {result} |", flush=True)


if __name__ == "__main__":
    main()
