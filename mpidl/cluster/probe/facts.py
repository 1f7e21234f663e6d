"""Schema of the report that the probe job writes for the login node."""

from __future__ import annotations

from typing import Literal

import msgspec

Answer = Literal["yes", "no", "unknown"]


class FileSystem(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A folder as one node sees it.

    Attributes:
        use: What the folder is for: "home", "data", "temporary files", "Python".
        kind: Type of the file system, as the kernel calls it: "lustre", "nfs4", "ext4", "tmpfs".
        free_mb: Free space in MiB.
        locks: Whether file locking works; "unknown" if the folder is not writable.
        stripes: Lustre stripe count of new files; 0 if unknown.
        shared: Whether the login node sees the same folder; "unknown" if not tested.
    """

    use: str
    path: str
    exists: bool = True
    kind: str = "unknown"
    free_mb: int = 0
    locks: Answer = "unknown"
    stripes: int = 0
    shared: Answer = "unknown"


class Interface(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A network interface that is up.

    Attributes:
        name: Name of the interface, as "ib0".
        gbit: Speed in Gbit/s; 0: unknown.
    """

    name: str
    gbit: float = 0.0


class Remark(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A `mpidl doctor` finding from a compute node."""

    name: str
    value: str
    state: Literal["ok", "note", "problem"]
    advice: str


class ComputeNode(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A compute node.

    Attributes:
        cores: Number of cores available to a single rank on the node.
        memory_mb: Memory of the node in MiB.
        gpus: Names of the GPUs that a rank sees.
        libraries: Names and versions, see `find_libraries`.
        fast: High-speed network devices, such as "mlx5_0".
        interfaces: Network interfaces that are up.
        folders: Folders of users and jobs, as this node sees them.
        clock: Clock offset from the first node in seconds.
        clock_error: Error bound of `clock` in seconds.
        gflops: Float32 matmul throughput on all of the job's cores, in GFLOP/s.
        remarks: Findings of `mpidl doctor` on the node.
    """

    host: str
    cores: int
    all_cores: int
    memory_mb: int
    gpus: tuple[str, ...]
    all_gpus: int
    libraries: tuple[str, ...]
    fast: tuple[str, ...]
    interfaces: tuple[Interface, ...]
    folders: tuple[FileSystem, ...]
    clock: float = 0.0
    clock_error: float = 0.0
    gflops: float = 0.0
    remarks: tuple[Remark, ...] = ()


class Link(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Measured performance between two nodes.

    Attributes:
        first: Index of the first node.
        second: Index of the second node.
        latency_us: One-way latency of an 8-byte message in microseconds.
        gb_s: One-way bandwidth for 4 MiB messages in GB/s.
    """

    first: int
    second: int
    latency_us: float
    gb_s: float


class Report(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Results of the probe job.

    Attributes:
        nodes: Description of each probed node.
        links: Pairs of nodes that were measured.
    """

    nodes: tuple[ComputeNode, ...]
    links: tuple[Link, ...]
