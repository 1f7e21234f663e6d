"""Accelerator utilization (as in MLPerf Storage) of one rank whose file calls take 1 ms each.

The latency is emulated by slow_files.c, and a step is a sleep. The peer opens the file for each
sample in 4 DataLoader workers, as DLIO's HDF5 reader does; mpidl gets 4 cores too. The rates of the
volumes and images are DLIO's for CosmoFlow and ResNet on an H100. The windows are set, because a
loader would keep these small datasets in memory. Needs a C compiler.
"""

from __future__ import annotations

import argparse
import ctypes
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from mpidl.data import LaneSampler, Loader, Reader
from mpidl.data.storage.hdf5 import h5py

CORES = 4


class Workload(NamedTuple):
    files: int
    rows: int  # per file
    sample_bytes: int
    batch: int
    seconds: float  # per step
    window: int
    order: Any


WORKLOADS = {
    "one file per sample": Workload(200, 1, 16384, 1, 0.0035, 20, "blocks"),
    "images, in blocks": Workload(64, 20, 114688, 64, 64 / 1786, 10, "blocks"),
    "images, uniform order": Workload(64, 20, 114688, 64, 64 / 1786, 2, "uniform"),
    "4 kB of tokens, uniform order": Workload(16, 200, 4096, 64, 64 / 8000, 2, "uniform"),
}


class PeerSamples:
    def __init__(self, paths: list[Path], rows: int) -> None:
        self.paths = paths
        self.rows = rows

    def __len__(self) -> int:
        return len(self.paths) * self.rows

    def __getitem__(self, index: int) -> Any:
        with h5py.File(self.paths[index // self.rows], "r") as file:
            return file["x"][index % self.rows if self.rows > 1 else ()]


def measure_utilization(batches: Iterable[Any], seconds: float) -> str:
    """Return the time of the steps over the total time, without the first step."""
    busy = start = 0.0
    for _ in batches:
        began = time.perf_counter()
        time.sleep(seconds)
        busy += time.perf_counter() - began if start else 0
        start = start or time.perf_counter()
    return f"{100 * busy / (time.perf_counter() - start):.0f} %"


def write_files(work: Workload, folder: Path) -> list[Path]:
    (folder / "raw").mkdir(parents=True)
    paths = [folder / "raw" / f"{number:05}.h5" for number in range(work.files)]
    shape = (work.rows, work.sample_bytes // 128, 64)
    for path in paths:
        with h5py.File(path, "w") as file:
            file["x"] = np.ones(shape[1:] if work.rows == 1 else shape, "i2")
    command = ["mpidl", "index", "--no-statistics", "raw", "--out", "data"]
    command += ["--sample-per", "file"] if work.rows == 1 else []
    subprocess.run(command, check=True, capture_output=True, cwd=folder)
    return paths


def measure(work: Workload, folder: Path, stretch: float) -> list[str]:
    """Return mpidl's utilization in two epochs, and the peer's."""
    from torch.utils.data import DataLoader

    shim = ctypes.CDLL(os.environ["LD_PRELOAD"])
    latency = ctypes.c_int64.in_dll(shim, "slowfs_us")
    latency.value = 0
    samples: Any = PeerSamples(write_files(work, folder), work.rows)
    latency.value = int(1000 * stretch)
    results = []
    with Reader(folder / "data") as reader:
        sampler = LaneSampler(len(reader), work.batch, window=work.window, order=work.order)
        loader = Loader(reader, sampler)
        for epoch in range(2):
            shim.slowfs_forget()
            results.append(measure_utilization(loader.epoch(epoch), work.seconds * stretch))
        loader.close()
    shim.slowfs_forget()
    peer = DataLoader(samples, work.batch, shuffle=True, num_workers=CORES)
    return [*results, measure_utilization(peer, work.seconds * stretch)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--stretch", type=float, default=10, help="factor on steps and latency")
    stretch = parser.parse_args().stretch
    if "SLOW_FOLDER" not in os.environ:
        with tempfile.TemporaryDirectory() as folder:
            shim, source = f"{folder}/slow_files.so", Path(__file__).with_name("slow_files.c")
            compiler = ["cc", "-O1", "-shared", "-fPIC", "-o", shim, str(source), "-ldl"]
            subprocess.run(compiler, check=True)
            variables = os.environ | {"LD_PRELOAD": shim, "SLOW_FOLDER": f"{folder}/slow"}
            sys.exit(subprocess.run([sys.executable, *sys.argv], env=variables).returncode)
    vars(os)["sched_getaffinity"] = lambda process: range(CORES)
    print("| samples | mpidl, epoch 1 | epoch 2 | DataLoader |\n| --- | --- | --- | --- |")
    for number, (name, work) in enumerate(WORKLOADS.items()):
        results = measure(work, Path(os.environ["SLOW_FOLDER"], str(number)), stretch)
        print(f"| {name} | {' | '.join(results)} |", flush=True)


if __name__ == "__main__":
    main()
