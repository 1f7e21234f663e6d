"""Builds the reports that a cluster probe returns."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from mpidl.cluster.probe.facts import (
    ComputeNode,
    FileSystem,
    Interface,
    Link,
    Report,
)

HOME = FileSystem("home", "/home/me", kind="nfs4", free_mb=5000, locks="yes")
NODE = ComputeNode(
    "n0",
    cores=64,
    all_cores=64,
    memory_mb=256000,
    gpus=("A100", "A100"),
    all_gpus=2,
    libraries=("MPICH 4.2",),
    fast=("mlx5_0",),
    interfaces=(Interface("docker0"), Interface("ib0", 200.0)),
    folders=(HOME,),
    gflops=2000.0,
)


def report(links: dict[tuple[int, int], float], latency: float = 2.0, **changes: Any) -> Report:
    """Four nodes; links: GB/s; changes: of the last node."""
    nodes = [replace(NODE, host=f"n{index}") for index in range(4)]
    nodes[3] = replace(nodes[3], **changes)
    pairs = [(a, b) for a in range(4) for b in range(a + 1, 4)]
    made = tuple(Link(*pair, latency, links.get(pair, 24.0)) for pair in pairs)
    return Report(tuple(nodes), made)
