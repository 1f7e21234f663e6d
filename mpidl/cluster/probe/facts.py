"""Schema of the probe job's report, and the file system inspection that it contains."""

from __future__ import annotations

import errno
import fcntl
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Literal

import msgspec

from mpidl.base.files import sharedfs
from mpidl.base.files.sharedfs.kinds import find_kind, mounts
from mpidl.cluster.doctor.finding import Finding
from mpidl.cluster.schedulers.base import answer
from mpidl.errors import ENOTSUPP, PlatformError

Answer = Literal["yes", "no", "unknown"]


class FileSystem(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The properties of a folder's file system, measured on one node.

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


class ComputeNode(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A compute node.

    Attributes:
        cores: Number of cores available to a single rank on the node.
        memory_mb: Memory of the node in MiB.
        gpus: Names of the GPUs that a rank sees.
        libraries: Names and versions of the loaded libraries, such as "HDF5 1.14.5".
        fast: High-speed network devices, such as "mlx5_0".
        interfaces: Network interfaces that are up.
        folders: The file systems of the home, data, temporary and Python folders.
        clock: Clock offset from the first node in seconds.
        clock_error: Error bound of `clock` in seconds.
        gflops: Float32 matmul throughput on all of the job's cores, in GFLOP/s.
        remarks: Findings of `mpidl doctor` on the node.
        gpu_vendor: "AMD" or "Intel" if the node has such GPUs and none of NVIDIA.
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
    remarks: tuple[Finding, ...] = ()
    gpu_vendor: str = ""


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


NO_LOCKS = (errno.ENOLCK, errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL, ENOTSUPP)


def look_at_folders(data: str, mark: str = "") -> tuple[FileSystem, ...]:
    """Inspect the home, data, temporary and Python folders from this node.

    Args:
        data: The folder of data and runs.
        mark: Name of a marker file that the login node created in `data`; empty if none.
    """
    folders = {
        "home": str(Path.home()),
        "data": data,
        "temporary files": tempfile.gettempdir(),
        "Python": sys.prefix,
    }
    inspected = [look_at(use, folder) for use, folder in folders.items()]
    shared: Answer = "yes" if sharedfs.exists(Path(data) / mark) else "no"
    return tuple(
        msgspec.structs.replace(system, shared=shared) if mark and system.use == "data" else system
        for system in inspected
    )


def look_at(use: str, path: str) -> FileSystem:
    """Return the file system properties of a folder; `use` labels its purpose, such as "home"."""
    if not Path(path).is_dir():
        return FileSystem(use, path, exists=False)
    kind = find_kind(path, mounts())
    free = shutil.disk_usage(path).free >> 20
    stripes = _stripes(path) if kind == "lustre" else 0
    return FileSystem(use, path, True, kind, free, try_lock(path), stripes)


def try_lock(folder: str) -> Answer:
    """Test whether a new file in `folder` can be locked the way HDF5 does it."""
    try:
        with tempfile.TemporaryFile(dir=folder) as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        return "no" if error.errno in NO_LOCKS else "unknown"
    return "yes"


def _stripes(path: str) -> int:
    """Return the Lustre stripe count of new files: 0 if unknown, 65536 for "all targets"."""
    try:
        text = answer(["lfs", "getstripe", "-d", "-c", path]).stdout.strip()
    except PlatformError:
        return 0
    return 1 << 16 if text == "-1" else int(text) if text.isdecimal() else 0
