"""`python -m mpidl.cluster.probe.job FILE DATA [MARK]`: examines the nodes of a job.

One rank runs on each.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from mpidl.cluster.probe.facts import ComputeNode, Interface, Link, Remark, Report
from mpidl.cluster.probe.folders import look_at_folders
from mpidl.cluster.probe.versions import find_libraries
from mpidl.cluster.schedulers.base import answer
from mpidl.comm.binding import allowed_cores
from mpidl.comm.context import Context, clock_offset, init
from mpidl.doctor.examine import check_blas, check_gpu, check_kernels
from mpidl.errors import PlatformError
from mpidl.files import write_file

NETWORKS = Path("/sys/class/net")
INSTALLED = Path("/proc/driver/nvidia/gpus")  # also those that a job may not use
FAST = (Path("/sys/class/infiniband"), Path("/sys/class/cxi"))  # also Omni-Path; Slingshot


def describe_node(data: str, mark: str, cores: int) -> ComputeNode:
    """This node without its measurements.

    Args:
        data: The folder of data and runs.
        mark: Name of a file that the login node has made in `data`; empty: none.
        cores: Number of cores that this process had before it was bound.
    """
    findings = (*check_blas(), *check_kernels(), *check_gpu())
    return ComputeNode(
        host=os.environ.get("SLURMD_NODENAME") or os.uname().nodename,  # as --exclude takes it
        cores=cores,
        all_cores=os.cpu_count() or len(allowed_cores()),
        memory_mb=os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") >> 20,
        gpus=find_gpus(),
        all_gpus=len(list(INSTALLED.iterdir())) if INSTALLED.is_dir() else 0,
        libraries=find_libraries(),
        fast=tuple(sorted(one.name for kind in FAST if kind.is_dir() for one in kind.iterdir())),
        interfaces=find_interfaces(),
        folders=look_at_folders(data, mark),
        remarks=tuple(Remark(one.name, one.value, one.state, one.advice) for one in findings),
    )


def find_gpus() -> tuple[str, ...]:
    """Names of the NVIDIA GPUs that this process may use; without CuPy too."""
    if shutil.which("nvidia-smi") is None:
        return ()
    with suppress(PlatformError):
        chosen = os.environ.get("CUDA_VISIBLE_DEVICES")
        return visible_gpus(answer(["nvidia-smi", "-L"]).stdout, chosen)
    return ()


def visible_gpus(listed: str, chosen: str | None) -> tuple[str, ...]:
    """Names of the GPUs that CUDA shows a process, in its order.

    Args:
        listed: Output of `nvidia-smi -L`, which knows nothing of the variable.
        chosen: CUDA_VISIBLE_DEVICES; None: all.
    """
    found = re.findall(r"^GPU (\d+): (.*?)(?: \(UUID: (.*)\))?$", listed, re.MULTILINE)
    if chosen is None:
        return tuple(name for _, name, _ in found)
    names = []
    for word in map(str.strip, chosen.split(",")):
        own = [
            name
            for index, name, uuid in found
            if word == index or (word.startswith("GPU-") and uuid.startswith(word))
        ]
        if not own:  # CUDA ignores what follows
            break
        names.append(own[0])
    return tuple(names)


def find_interfaces(folder: Path = NETWORKS) -> tuple[Interface, ...]:
    """Network interfaces that are up, without the loopback."""
    found = []
    for one in sorted(folder.iterdir()) if folder.is_dir() else []:
        with suppress(OSError):
            if one.name != "lo" and (one / "operstate").read_text().strip() != "down":
                found.append(Interface(one.name, _gbit(one / "speed")))
    return tuple(found)


def _gbit(path: Path) -> float:
    """Speed in the kernel's Mbit/s; virtual interfaces have none, or -1."""
    try:
        return max(0, int(path.read_text())) / 1000
    except (OSError, ValueError):
        return 0.0


TAG = 77
SMALL, LARGE = 8, 1 << 22  # bytes
SECONDS = 0.2  # of one measurement
MOST_ROUNDS = 15  # with more nodes, each is measured with so many others
SIDE = 2048  # of the matrices


def pairs(size: int) -> Iterator[list[tuple[int, int]]]:
    """Rounds in which each of `size` ranks has at most one partner; all pairs once.

    The circle method of round-robin tournaments.
    """
    places = size + size % 2
    for turn in range(places - 1):
        ring = [0, *((turn + place) % (places - 1) + 1 for place in range(places - 1))]
        met = zip(ring[: places // 2], reversed(ring[places // 2 :]), strict=True)
        yield [(min(pair), max(pair)) for pair in met if max(pair) < size]


def measure_links(context: Context) -> list[Link]:
    """Ping-pong between the ranks, pairs at the same time. Collective.

    Returns:
        All links, on every rank.
    """
    own = []
    for number, turn in enumerate(pairs(context.size)):
        if number >= MOST_ROUNDS:
            break
        for first, second in turn:
            if context.rank in (first, second):
                other = first + second - context.rank
                latency = _one_way(context, other, SMALL, leads=context.rank == first)
                transfer = _one_way(context, other, LARGE, leads=context.rank == first)
                if context.rank == first:
                    own.append(Link(first, second, latency * 1e6, LARGE / transfer / 1e9))
        context.barrier()
    found = context.allgather_object(own, list[Link])
    return [link for links in found for link in links]


def _one_way(context: Context, other: int, nbytes: int, *, leads: bool) -> float:
    """Median seconds of a message to a partner; the one who leads says when to end."""
    comm: Any = context.comm
    buffer = np.zeros(nbytes, np.uint8)
    times: list[float] = []
    end = time.perf_counter() + SECONDS
    while True:
        begin = time.perf_counter()
        if leads:
            buffer[0] = goes_on = begin < end or len(times) < 3
            comm.Send(buffer, other, TAG)
            comm.Recv(buffer, other, TAG)
        else:
            comm.Recv(buffer, other, TAG)
            goes_on = bool(buffer[0])
            comm.Send(buffer, other, TAG)
        times.append((time.perf_counter() - begin) / 2)
        if not goes_on:
            return float(np.median(times[1:]))  # the first one connects


def gflops(clock: Callable[[], float] = time.perf_counter) -> float:
    """GFLOP/s of a matrix product in single precision, with the BLAS threads of this process."""
    a = np.ones((SIDE, SIDE), np.float32)
    out = np.empty_like(a)
    times: list[float] = []
    end = clock() + 5 * SECONDS
    while clock() < end or len(times) < 3:
        begin = clock()
        np.matmul(a, a, out=out)
        times.append(clock() - begin)
    return 2 * SIDE**3 / min(times) / 1e9


def main(file: str, data: str, mark: str = "") -> None:
    """Examine, and write a `Report` on rank 0. Collective."""
    cores = len(allowed_cores())
    context = init()
    with context.fail_together("examining the nodes"):
        node = describe_node(data, mark, cores)
    clock, error = clock_offset(context, range(1, context.size))
    context.barrier()
    speed = gflops()
    node = msgspec.structs.replace(node, clock=clock, clock_error=error, gflops=speed)
    links = measure_links(context)
    nodes = context.allgather_object(node, ComputeNode)
    report = Report(tuple(nodes), tuple(links))
    context.on_root(
        lambda: write_file(Path(file), msgspec.json.encode(report)), "writing the report"
    )


if __name__ == "__main__":
    main(*sys.argv[1:])
