"""What a compute node has."""

from __future__ import annotations

import os
import re
import shutil
from contextlib import suppress
from pathlib import Path

from mpidl.cluster.probe.facts import ComputeNode, Interface, Remark
from mpidl.cluster.probe.folders import look_at_folders
from mpidl.cluster.probe.versions import find_libraries
from mpidl.cluster.schedulers.base import answer
from mpidl.comm.startup.binding import allowed_cores
from mpidl.doctor.examine import check_blas, check_gpu, check_kernels
from mpidl.errors import PlatformError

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
