"""The time that the gradient exchange adds to a step, in one script for Horovod and for mpidl.

HOROVOD_ENV names a conda-forge environment with horovod, which has its own PyTorch and MPI.
"""

from __future__ import annotations

import importlib
import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import nn

STEPS, WARMUP = 30, 3
JOBS = 5  # of each library; times vary more between jobs than within one


def time_calls(call: Callable[[], object], count: int) -> float:
    """Return the median milliseconds of a call."""
    seconds = []
    for _ in range(WARMUP + count):
        start = time.perf_counter()
        call()
        seconds.append(time.perf_counter() - start)
    return 1e3 * statistics.median(seconds[WARMUP:])


def build_dense(layers: int, width: int) -> tuple[nn.Module, Callable[[], torch.Tensor]]:
    model = nn.Sequential(*[nn.Linear(width, width) for _ in range(layers)])
    return model, partial(torch.ones, 16, width)


def build_table() -> tuple[nn.Module, Callable[[], torch.Tensor]]:
    return nn.Embedding(500_000, 32, sparse=True), partial(torch.randint, 500_000, (1024,))


def time_step(hvd: Any, build: Callable[[], Any], *, is_shared: bool) -> float:
    model, draw = build()
    optimizer = torch.optim.SGD(model.parameters(), 1e-4)
    if is_shared:
        optimizer = hvd.DistributedOptimizer(optimizer, named_parameters=model.named_parameters())

    def step() -> None:
        optimizer.zero_grad()
        model(draw()).square().mean().backward()
        optimizer.step()

    hvd.allreduce(torch.ones(1))  # the ranks start together
    return time_calls(step, STEPS)


def measure(library: str) -> None:
    hvd = importlib.import_module(f"{library}.torch")
    hvd.init()
    torch.set_num_threads(1)
    torch.manual_seed(hvd.rank())
    models: dict[str, Callable[[], Any]] = {
        "4 layers, 16 MiB": partial(build_dense, 4, 1024),
        "100 layers, 1.6 MiB": partial(build_dense, 100, 64),
        "1,024 rows of a sparse table, 61 MiB": build_table,
    }
    added = {
        name: time_step(hvd, build, is_shared=True) - time_step(hvd, build, is_shared=False)
        for name, build in models.items()
    }
    added["a scalar"] = time_calls(lambda: hvd.allreduce(torch.ones(1), name="metric"), 5 * STEPS)
    if hvd.rank() == 0:
        print(json.dumps(added))


def run_job(library: str, prefix: str) -> dict[str, float]:
    command = [f"{prefix}mpirun", "-n", "2", f"{prefix}python", __file__, library]
    output = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout
    return dict(json.loads(output.splitlines()[-1]))


def describe_range(jobs: list[dict[str, float]], name: str) -> str:
    times = [job[name] for job in jobs]
    return f"{min(times):.2f} to {max(times):.2f}"


def main() -> None:
    ours = []
    theirs = []
    for _ in range(JOBS):
        ours.append(run_job("mpidl", ""))
        theirs.append(run_job("horovod", f"{os.environ['HOROVOD_ENV']}/bin/"))
    print("| exchanged | mpidl, ms | Horovod, ms |\n| --- | --- | --- |")
    for name in ours[0]:
        print(f"| {name} | {describe_range(ours, name)} | {describe_range(theirs, name)} |")


if __name__ == "__main__":
    if sys.argv[1:]:
        measure(sys.argv[1])
    else:
        main()
