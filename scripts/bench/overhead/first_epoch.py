"""Compare `ShardDataset`, which verifies checksums, with plain h5py in a new DataLoader worker.

    python scripts/bench/overhead/first_epoch.py

The data are synthetic, in the page cache, and too large to be verified when they are opened.
"""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import chdir
from functools import cache, partial

import numpy as np
from torch.utils.data import DataLoader, Dataset
from turns import compare, run_command

from mpidl.data.storage.hdf5 import h5py
from mpidl.report.table import markdown_table
from mpidl.torch import ShardDataset

WORKLOADS = {  # shape, batch size
    "images, 197 kB": ((640, 256, 256, 3), 8),
    "tokens, 4 kB": ((20480, 4098), 64),
}


class PlainDataset(Dataset):
    def __init__(self) -> None:
        self.open = cache(lambda process: h5py.File("raw.h5", locking=False)["x"])

    def __len__(self) -> int:
        return len(self.open(os.getpid()))

    def __getitem__(self, index: int) -> object:
        return self.open(os.getpid())[index]


def time_epoch(batches: Iterable[object]) -> float:
    start = time.perf_counter()
    for _ in batches:
        pass
    return time.perf_counter() - start


def measure(title: str) -> Iterator[dict[str, object]]:
    shape, batch = WORKLOADS[title]
    rng = np.random.default_rng(0)
    with h5py.File("raw.h5", "w") as file:
        file["x"] = rng.integers(255, size=shape, dtype=np.uint8)
    run_command("mpidl shard raw.h5 --out data")

    order = rng.permutation(shape[0]).reshape(-1, batch)[:64].tolist()
    theirs, ours = (
        partial(time_epoch, DataLoader(dataset, batch_sampler=order, num_workers=1))
        for dataset in (PlainDataset(), ShardDataset("data", channels_first=False))
    )
    cells = compare({"h5py": theirs, "mpidl": ours}, "ms", 7)
    yield {"samples": title, "reader": "`ShardDataset`", **cells}


if __name__ == "__main__":
    rows: list[dict[str, object]] = []
    for name in WORKLOADS:
        with tempfile.TemporaryDirectory() as folder, chdir(folder):
            rows += measure(name)
    print(markdown_table(rows))
