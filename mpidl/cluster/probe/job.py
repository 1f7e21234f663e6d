"""`python -m mpidl.cluster.probe.job FILE DATA [MARK]`: inspects and benchmarks compute nodes.

The job runs one rank per node.
"""

from __future__ import annotations

import os
import re
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from mpidl.backend.select import find_other_gpus
from mpidl.base.files import write_file
from mpidl.cluster.doctor.examine import check_blas, check_gpu, check_kernels, list_pytorch_gpus
from mpidl.cluster.doctor.probe import GTL, LIBMPI, mapped_libraries
from mpidl.cluster.doctor.site import check_site
from mpidl.cluster.probe.advice import find_libraries, find_mpi_library
from mpidl.cluster.probe.facts import ComputeNode, Interface, Link, Report, look_at_folders
from mpidl.cluster.schedulers.base import answer
from mpidl.comm.binding import allowed_cores
from mpidl.comm.context import Context, clock_offset, init
from mpidl.comm.nodes.tcp import list_fast_devices
from mpidl.errors import PlatformError

NETWORKS = Path("/sys/class/net")
INSTALLED = Path("/proc/driver/nvidia/gpus")  # also those that a job may not use


def describe_node(data: str, mark: str, cores: int) -> ComputeNode:
    """Describe this node's hardware and software, without benchmarks.

    Args:
        data: The folder of data and runs.
        mark: Name of a marker file that the login node created in `data`; empty if none.
        cores: Number of cores that this process could use before mpidl set its CPU affinity.
    """
    site = check_site(find_mpi_library(), mapped_libraries(f"{LIBMPI}|{GTL}"))
    findings = (*check_blas(), *check_kernels(), *check_gpu(), *site)
    return ComputeNode(
        host=os.environ.get("SLURMD_NODENAME") or os.uname().nodename,  # as --exclude takes it
        cores=cores,
        all_cores=os.cpu_count() or len(allowed_cores()),
        memory_mb=os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") >> 20,
        gpus=find_gpus() or list_pytorch_gpus(),
        all_gpus=len(list(INSTALLED.iterdir())) if INSTALLED.is_dir() else 0,
        gpu_vendor=find_other_gpus(),
        libraries=find_libraries(),
        fast=tuple(sorted(item.name for item in list_fast_devices())),
        interfaces=find_interfaces(),
        folders=look_at_folders(data, mark),
        remarks=findings,
    )


def find_gpus() -> tuple[str, ...]:
    """Return the names of the NVIDIA GPUs visible to this process. Does not need CuPy."""
    with suppress(PlatformError):
        chosen = os.environ.get("CUDA_VISIBLE_DEVICES")
        return visible_gpus(answer(["nvidia-smi", "-L"]).stdout, chosen)
    return ()


def visible_gpus(listed: str, chosen: str | None) -> tuple[str, ...]:
    """Return the names of the GPUs or MIG instances that CUDA_VISIBLE_DEVICES selects, in order.

    Args:
        listed: Output of `nvidia-smi -L`, which ignores that variable.
        chosen: CUDA_VISIBLE_DEVICES; None: all.
    """
    gpus = re.findall(r"^GPU (\d+): (.*?)(?: \(UUID: (.*)\))?$", listed, re.MULTILINE)
    if chosen is None:
        return tuple(name for _, name, _ in gpus)
    parent = ""
    for line in listed.splitlines():  # MIG instances follow their GPU, and have no index in CUDA
        if gpu := re.match(r"GPU \d+: (.*?) \(UUID", line):
            parent = gpu[1]
        elif instance := re.match(r"\s+(MIG \S+)\s+Device.*\(UUID: (.*)\)", line):
            gpus.append((instance[2], f"{parent} {instance[1]}", instance[2]))
    names = []
    for word in map(str.strip, chosen.split(",")):
        matches = [
            name
            for index, name, uuid in gpus
            if word == index or (word.startswith(("GPU-", "MIG-")) and uuid.startswith(word))
        ]
        if not matches:  # CUDA ignores what follows
            break
        names.append(matches[0])
    return tuple(names)


def find_interfaces(folder: Path = NETWORKS) -> tuple[Interface, ...]:
    """Return the network interfaces that are up, except the loopback."""
    interfaces = []
    for path in sorted(folder.iterdir()) if folder.is_dir() else []:
        with suppress(OSError):
            if path.name != "lo" and (path / "operstate").read_text().strip() != "down":
                interfaces.append(Interface(path.name, _gbit(path / "speed")))
    return tuple(interfaces)


def _gbit(path: Path) -> float:
    """Read an interface's speed in Gbit/s. Return 0 for virtual interfaces."""
    try:
        return max(0, int(path.read_text())) / 1000
    except (OSError, ValueError):
        return 0.0


TAG = 77
SMALL, LARGE = 8, 1 << 22  # bytes
SECONDS = 0.2  # of one measurement
MAX_ROUNDS = 15  # with more nodes, each is measured with so many others
SIDE = 2048  # of the matrices


def pairs(size: int) -> Iterator[list[tuple[int, int]]]:
    """Yield rounds of disjoint rank pairs, such that every pair occurs exactly once.

    This is the circle method for scheduling round-robin tournaments.
    """
    places = size + size % 2
    for turn in range(places - 1):
        ring = [0, *((turn + place) % (places - 1) + 1 for place in range(places - 1))]
        met = zip(ring[: places // 2], reversed(ring[places // 2 :]), strict=True)
        yield [(min(pair), max(pair)) for pair in met if max(pair) < size]


def measure_links(context: Context) -> list[Link]:
    """Run ping-pong benchmarks between disjoint pairs of ranks concurrently. Collective.

    Returns:
        All links, on every rank.
    """
    local = []
    for turn in islice(pairs(context.size), MAX_ROUNDS):
        for first, second in turn:
            if context.rank in (first, second):
                other = first + second - context.rank
                latency = _one_way(context, other, SMALL, leads=context.rank == first)
                transfer = _one_way(context, other, LARGE, leads=context.rank == first)
                if context.rank == first:
                    local.append(Link(first, second, latency * 1e6, LARGE / transfer / 1e9))
        context.barrier()
    gathered = context.allgather_object(local, list[Link])
    return [link for links in gathered for link in links]


def _one_way(context: Context, other: int, nbytes: int, *, leads: bool) -> float:
    """Return the median one-way time of a ping-pong with rank `other`, in seconds.

    The rank for which `leads` is true decides when to stop.
    """
    comm: Any = context.comm
    buffer = np.zeros(nbytes, np.uint8)
    times: list[float] = []
    end = time.perf_counter() + SECONDS
    while True:
        begin = time.perf_counter()
        if leads:
            buffer[0] = continues = begin < end or len(times) < 3
            comm.Send(buffer, other, TAG)
            comm.Recv(buffer, other, TAG)
        else:
            comm.Recv(buffer, other, TAG)
            continues = bool(buffer[0])
            comm.Send(buffer, other, TAG)
        times.append((time.perf_counter() - begin) / 2)
        if not continues:
            return float(np.median(times[1:]))  # the first one connects


def gflops() -> float:
    """Measure float32 matmul throughput in GFLOP/s with this process's BLAS threads."""
    a = np.ones((SIDE, SIDE), np.float32)
    out = np.empty_like(a)
    times: list[float] = []
    end = time.perf_counter() + 5 * SECONDS
    while (begin := time.perf_counter()) < end or len(times) < 3:
        np.matmul(a, a, out=out)
        times.append(time.perf_counter() - begin)
    return 2 * SIDE**3 / min(times) / 1e9


def main(file: str, data: str, mark: str = "") -> None:
    """Probe all nodes, and write the `Report` to `file` on rank 0. Collective."""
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
